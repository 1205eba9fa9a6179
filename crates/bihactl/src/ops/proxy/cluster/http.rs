//! The proxy's requests to a node: their timeout, and the choice between HTTP and HTTPS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use biha_io::routing::PERIOD_MS;
use rustls::ClientConfig;
use tokio::time::timeout;

use crate::http::{Connection, REQUIRES_TLS, Response};
use crate::ops::proxy::endpoint::Endpoint;
use crate::ops::proxy::resolver::Resolver;

/// A node that sends nothing for this long is not heard any more. That is shorter than the default election timeout.
pub const SILENCE_TIMEOUT: Duration = Duration::from_millis(3 * PERIOD_MS);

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

    /// If the node has turned `biha.http_ssl` on or off, this request fails and the next one adapts.
    pub async fn get(&mut self, path: &str) -> io::Result<Response> {
        let socket = self.resolver.connect(&self.address).await?;
        let opened = Connection::open(socket, self.uses_tls.then(|| Arc::clone(&self.tls)));
        let mut connection =
            timeout(SILENCE_TIMEOUT, opened).await?.inspect_err(|_| self.uses_tls = self.https_only)?;
        let response =
            timeout(SILENCE_TIMEOUT, connection.request("GET", &self.address.to_string(), path)).await?;
        response.inspect_err(|error| self.uses_tls |= error.kind() == REQUIRES_TLS)
    }
}
