//! The proxy's requests to a node: their timeout, and the choice between HTTP and HTTPS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use biha_io::routing::PERIOD_MS;
use rustls::ClientConfig;
use tokio::time::timeout;

use crate::http::{Connection, Framing, REQUIRES_TLS};
use crate::ops::proxy::endpoint::Endpoint;
use crate::ops::proxy::resolver::Resolver;

/// A node that sends nothing for this long is not heard any more. That is shorter than the default election timeout.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(3 * PERIOD_MS);

/// [`Connection::line`] within that time.
pub async fn next_line(body: &mut Connection) -> io::Result<Option<String>> {
    timeout(SILENCE_TIMEOUT, body.line()).await?
}

/// The HTTP server of a node.
pub struct Client {
    address: Endpoint,
    resolver: Arc<Resolver>,
    tls: Arc<ClientConfig>,
    https_only: bool,
    uses_tls: bool,
}

impl Client {
    pub fn new(address: Endpoint, resolver: Arc<Resolver>, tls: Arc<ClientConfig>, https_only: bool) -> Self {
        Client { address, resolver, tls, https_only, uses_tls: https_only }
    }

    pub fn port(&self) -> u16 {
        self.address.port
    }

    /// Returns the status and the body. If the node has turned `biha.http_ssl` on or off, this request fails and the next one adapts.
    pub async fn get(&mut self, path: &str) -> io::Result<(u16, Connection)> {
        let socket = self.resolver.connect(&self.address).await?;
        let opened = Connection::open(socket, self.uses_tls.then(|| Arc::clone(&self.tls)));
        let mut connection =
            timeout(SILENCE_TIMEOUT, opened).await?.inspect_err(|_| self.uses_tls = self.https_only)?;
        let head =
            timeout(SILENCE_TIMEOUT, connection.get(&self.address.to_string(), path, Framing::Close)).await?;
        let head = head.inspect_err(|error| self.uses_tls |= error.kind() == REQUIRES_TLS)?;
        Ok((head.status, connection))
    }
}
