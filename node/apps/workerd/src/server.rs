//! Listeners and HTTP connections, shared by the public port, the bindings and calls between apps.

use std::convert::Infallible;
use std::net::IpAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use smartnode_bindings::Body;
use smartnode_http_escape::EscapedStream;
use smartnode_js_engine::limits::{CONNECTIONS_MAX, HEADER_TIMEOUT};
use smartnode_js_engine::server::Listen;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::error::Error;

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);

pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

pub(crate) type Stream = Box<dyn Io>;
pub(crate) type Handler = Arc<dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;
/// Becomes true when connections should close after their current response.
pub(crate) type Closing = watch::Receiver<bool>;

#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    pub async fn bind(address: &Listen) -> Result<Self, Error> {
        match address {
            Listen::Tcp(address) => match TcpListener::bind(address).await {
                Ok(listener) => Ok(Listener::Tcp(listener)),
                Err(source) => Err(Error::Listen { address: address.to_string(), source }),
            },
            Listen::Unix(path) => Listener::bind_unix(path),
        }
    }

    pub(crate) fn bind_unix(path: &Path) -> Result<Self, Error> {
        let _ = fs::remove_file(path);
        let listener = UnixListener::bind(path);
        listener.map(Listener::Unix).map_err(|source| Error::Listen { address: path.display().to_string(), source })
    }

    pub(crate) fn url(&self) -> io::Result<String> {
        Ok(match self {
            Listener::Tcp(listener) => format!("http://{}", listener.local_addr()?),
            Listener::Unix(listener) => {
                format!("unix:{}", listener.local_addr()?.as_pathname().unwrap_or(Path::new("")).display())
            }
        })
    }

    async fn accept(&self) -> io::Result<(Stream, Option<IpAddr>)> {
        match self {
            Listener::Tcp(listener) => {
                let (stream, address) = listener.accept().await?;
                stream.set_nodelay(true)?;
                Ok((Box::new(stream), Some(address.ip())))
            }
            Listener::Unix(listener) => Ok((Box::new(listener.accept().await?.0), None)),
        }
    }

    /// Runs a task per connection. After `closing`, waits for those tasks. Dropping the future aborts them.
    pub(crate) async fn serve(&self, closing: Closing, task: &(dyn Fn(Stream) -> BoxFuture<'static, ()> + Sync)) {
        self.serve_from(closing, &|stream, _| task(stream)).await;
    }

    async fn serve_from(
        &self,
        mut closing: Closing,
        task: &(dyn Fn(Stream, Option<IpAddr>) -> BoxFuture<'static, ()> + Sync),
    ) {
        let mut tasks = JoinSet::new();
        while !*closing.borrow() {
            tokio::select! {
                accepted = self.accept(), if tasks.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, peer)) => drop(tasks.spawn(task(stream, peer))),
                    // The client already disconnected, or the host is out of resources.
                    Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
                },
                Some(_) = tasks.join_next() => {}
                Ok(()) = closing.changed() => {}
            }
        }
        while tasks.join_next().await.is_some() {}
    }

    /// Each request has the peer's address as an extension, of type `Option<IpAddr>`.
    pub(crate) async fn serve_http(&self, closing: Closing, handler: Handler) {
        let task = |stream, peer: Option<IpAddr>| -> BoxFuture<'static, ()> {
            let handler = handler.clone();
            let with_peer: Handler = Arc::new(move |mut request| {
                request.extensions_mut().insert(peer);
                handler(request)
            });
            Box::pin(serve_http(stream, closing.clone(), with_peer))
        };
        self.serve_from(closing.clone(), &task).await;
    }
}

/// A [`Closing`] that stays false.
pub(crate) fn never_closing() -> Closing {
    watch::channel(false).1
}

pub(crate) fn boxed(body: Incoming) -> Body {
    body.map_err(io::Error::other).boxed_unsync()
}

pub(crate) fn http_server() -> http1::Builder {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    http
}

pub(crate) async fn serve_http(stream: Stream, mut closing: Closing, handler: Handler) {
    let service = service_fn(move |request: Request<Incoming>| {
        let response = handler(request.map(boxed));
        async move { Ok::<_, Infallible>(response.await) }
    });
    let stream = TokioIo::new(EscapedStream::new(stream));
    let mut connection = pin!(http_server().serve_connection(stream, service).with_upgrades());
    // Clients may disconnect at any time, so errors are ignored.
    tokio::select! {
        _ = connection.as_mut() => return,
        Ok(()) = async { closing.wait_for(|is_closing| *is_closing).await.map(drop) } => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = connection.await;
}

/// Copies bytes in both directions until both sides have closed.
pub(crate) async fn relay(mut first: Stream, mut second: Stream) {
    let _ = tokio::io::copy_bidirectional(&mut first, &mut second).await;
}
