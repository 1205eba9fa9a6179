//! The reports of `/routing` at a Unix socket, for the `bihactl run` that has started this server. Its forwarding thus depends neither
//! on `biha.http_listen` nor on a certificate.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use std::{env, io};

use biha_io::routing::SOCKET_VARIABLE;
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::routing::Subscription;
use super::shared::Shared;

/// Pause after a failure. The worker of a killed server may hold the name for a moment.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The socket's abstract name, if `bihactl run` has started this server.
pub fn name() -> Option<String> {
    env::var(SOCKET_VARIABLE).ok().filter(|name| !name.is_empty())
}

/// Serves the socket until the process ends.
pub async fn serve(shared: Arc<Shared>, name: String) {
    loop {
        if let Ok(listener) = listen(&name) {
            while let Ok((stream, _)) = listener.accept().await {
                if is_own_user(&stream) {
                    spawn_local(send(Subscription::new(&shared), stream));
                }
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn listen(name: &str) -> io::Result<UnixListener> {
    let listener = net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// An abstract socket has no file permissions.
fn is_own_user(stream: &UnixStream) -> bool {
    stream.peer_cred().is_ok_and(|peer| peer.uid() == crate::pg::process::user_id())
}

async fn send(mut subscription: Subscription, mut stream: UnixStream) {
    while let Some(event) = subscription.next().await {
        if stream.write_all(&event).await.is_err() {
            return;
        }
    }
}
