//! The thread that answers requests. It limits how many connections there are.

use std::collections::VecDeque;
use std::future::{Future, pending};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::runtime;
use tokio::task::{AbortHandle, LocalSet, spawn_local};
use tokio::time::sleep;

use super::address::{self, Complaint};
use super::connection::{self, Answerer, Peer};
use super::routing_socket;
use super::shared::{News, Shared};
use super::tls::ReloadingAcceptor;

/// Largest number of connections. When there is one more, the oldest is closed. So a health check is answered however many
/// connections others leave open. Subscribers of `/routing` have a limit of their own.
const CONNECTIONS: usize = 128;
/// Pause between two attempts to listen.
const RETRY: Duration = Duration::from_secs(5);
/// Pause after a connection could not be accepted, since there may be no file descriptors left.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Tells the main thread when this thread ends, also by a panic.
struct Last<'a>(&'a Shared);

impl Drop for Last<'_> {
    fn drop(&mut self) {
        self.0.tell(News::Ended);
    }
}

/// Answers until the process ends.
pub fn run(shared: &Arc<Shared>, value: Option<&str>, is_tls: bool) {
    let _last = Last(shared);
    block_on(async {
        if let Some(name) = routing_socket::name() {
            spawn_local(routing_socket::serve(Arc::clone(shared), name));
        }
        let Some(value) = value else { return pending().await };
        let listener = listen(shared, value).await;
        let greeter = is_tls.then(Rc::<ReloadingAcceptor>::default);
        if let Some(greeter) = greeter.clone() {
            let files = shared.files();
            let shared = Arc::clone(shared);
            let tell = move |loaded: Result<(), _>| {
                shared.tell(loaded.map_or_else(News::Complaint, |()| News::CertificateLoaded))
            };
            spawn_local(async move { greeter.keep(files, tell).await });
        }
        accept(&Rc::new(Arc::clone(shared)), &listener, greeter.as_deref()).await;
    });
}

/// Does the work in this thread, together with the tasks that it spawns.
pub fn block_on(work: impl Future<Output = ()>) {
    if let Ok(runtime) = runtime::Builder::new_current_thread().enable_io().enable_time().build() {
        LocalSet::new().block_on(&runtime, work);
    }
}

/// Listens, and tries again until that works: another program may free the port, or the host may get the address later. Each
/// reason for a failure is logged once.
async fn listen(shared: &Shared, value: &str) -> TcpListener {
    let mut told = None;
    loop {
        let complaint = match address::listen(value).map(adopt) {
            Ok(Ok(listener)) => {
                let address = listener.local_addr().map_or_else(|_| value.to_owned(), |a| a.to_string());
                shared.tell(News::Listens(address));
                return listener;
            }
            Ok(Err(error)) => Complaint { text: error.to_string(), hint: String::new() },
            Err(complaint) => complaint,
        };
        if told.as_ref() != Some(&complaint) {
            told = Some(complaint.clone());
            shared.tell(News::Complaint(complaint));
        }
        sleep(RETRY).await;
    }
}

/// Lets the present runtime use the listener.
pub fn adopt(listener: std::net::TcpListener) -> io::Result<TcpListener> {
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

/// Accepts connections until the process ends, over TLS if there is a greeter.
pub async fn accept(
    answerer: &Rc<impl Answerer>,
    listener: &TcpListener,
    greeter: Option<&ReloadingAcceptor>,
) {
    let mut open: VecDeque<(AbortHandle, Weak<Peer>)> = VecDeque::new();
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_INTERVAL).await;
            continue;
        };
        open.retain(|(_, peer)| peer.upgrade().is_some_and(|peer| peer.subscription.get().is_none()));
        if open.len() >= CONNECTIONS
            && let Some((oldest, _)) = open.pop_front()
        {
            oldest.abort();
        }
        // Otherwise an event would wait until the client has acknowledged the previous one.
        let _ = stream.set_nodelay(true);
        let answerer = Rc::clone(answerer);
        let peer = Rc::new(Peer::new(client.ip(), greeter.is_some()));
        let watched = Rc::downgrade(&peer);
        let connection = match greeter.map(ReloadingAcceptor::acceptor) {
            None => spawn_local(connection::serve(answerer, stream, peer)),
            Some(Some(acceptor)) => spawn_local(connection::serve_tls(answerer, stream, peer, acceptor)),
            // There is no certificate yet. With `biha.http_ssl` nothing is answered without TLS.
            Some(None) => continue,
        };
        open.push_back((connection.abort_handle(), watched));
    }
}
