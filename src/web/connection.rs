//! One connection, which speaks HTTP/1.1. Requests are limited in size and time.

use std::cell::{Cell, OnceCell};
use std::convert::Infallible;
use std::future::Future;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

/// Largest size of a request's head, in bytes.
const HEAD: usize = 8192;
/// Largest number of header fields.
const FIELDS: usize = 64;
/// How long a request's head may take.
const IDLE: Duration = Duration::from_secs(20);
/// How long a connection is kept for another request. Scripts read until the connection ends, which with Patroni is after each answer.
/// `bihactl vip` asks on one connection, but many times a second.
const REST: Duration = Duration::from_secs(1);
/// Longest life of a connection. It also ends connections of clients that read too slowly.
const MAX_LIFETIME: Duration = Duration::from_secs(3600);

/// Whoever answers the requests.
pub trait Answerer: 'static {
    /// Answers one request.
    fn answer(&self, request: Request<Incoming>, peer: &Peer) -> impl Future<Output = Response<Content>>;
}

/// The client of a connection.
pub struct Peer {
    pub address: IpAddr,
    pub is_tls: bool,
    /// A reference that is released when the connection has ended.
    pub held_until_closed: Cell<Option<Arc<()>>>,
    /// The permit of a connection that counts against the limit of `/routing` instead of the general one.
    pub subscription: OnceCell<OwnedSemaphorePermit>,
}

impl Peer {
    pub fn new(address: IpAddr, is_tls: bool) -> Self {
        // A listener for all addresses sees IPv4 clients as IPv4-mapped IPv6 addresses.
        Peer {
            address: address.to_canonical(),
            is_tls,
            held_until_closed: Cell::new(None),
            subscription: OnceCell::new(),
        }
    }
}

/// Body of an answer.
pub enum Content {
    /// The whole text; `None` when it was sent.
    Whole(Option<Bytes>),
    /// A stream of pieces.
    Live(mpsc::Receiver<Bytes>),
}

impl Content {
    /// A body with this text.
    pub fn of(text: impl Into<Bytes>) -> Self {
        Content::Whole(Some(text.into()))
    }
}

impl Body for Content {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let piece = match &mut *self {
            Content::Whole(text) => Poll::Ready(text.take()),
            Content::Live(pieces) => pieces.poll_recv(context),
        };
        piece.map(|piece| piece.map(|piece| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Content::Whole(None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Content::Whole(text) => SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64)),
            Content::Live(_) => SizeHint::default(),
        }
    }
}

/// As [`serve`], after a TLS handshake.
pub async fn serve_tls(
    answerer: Rc<impl Answerer>,
    stream: TcpStream,
    peer: Rc<Peer>,
    acceptor: TlsAcceptor,
) {
    if let Ok(Ok(stream)) = timeout(IDLE, acceptor.accept(stream)).await {
        serve(answerer, stream, peer).await;
    }
}

/// Answers all requests of a connection.
pub async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    answerer: Rc<impl Answerer>,
    stream: S,
    peer: Rc<Peer>,
) {
    let peer = &*peer;
    let asked = Cell::new(None);
    let service = service_fn(|request: Request<Incoming>| {
        asked.set(Some(Instant::now()));
        let answerer = Rc::clone(&answerer);
        async move { Ok::<Response<Content>, Infallible>(answerer.answer(request, peer).await) }
    });
    let mut connection = pin!(
        http1::Builder::new()
            .timer(TokioTimer::new())
            // netcat, socat and the like say that nothing more comes from them before they read the answer.
            .half_close(true)
            .header_read_timeout(IDLE)
            .max_buf_size(HEAD)
            .max_headers(FIELDS)
            .serve_connection(TokioIo::new(stream), service)
    );
    let end = async {
        // An error concerns the client alone.
        while timeout(REST, connection.as_mut()).await.is_err() {
            if asked.get().is_some_and(|at: Instant| at.elapsed() >= REST) {
                // An answer that is under way is completed.
                connection.as_mut().graceful_shutdown();
            }
        }
    };
    let _ = timeout(MAX_LIFETIME, end).await;
}
