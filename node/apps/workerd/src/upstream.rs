//! Connections from the supervisor to whichever workerd process is running.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_TYPE, HeaderValue, UPGRADE};
use hyper::{Method, Request, Response, StatusCode, upgrade};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use smartnode_bindings::Body;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::process::Ports;
use crate::server::boxed;

/// How long a request waits for workerd to restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than workerd's own idle timeout. Idle connections also delay the watchdog.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The ports of the running process; `None` while there is none.
pub(crate) type Running = watch::Receiver<Option<Ports>>;

/// One of workerd's sockets.
pub(crate) struct Upstream {
    running: Running,
    socket: String,
    idle: Mutex<Vec<(Instant, SendRequest<Body>)>>,
    /// When WebSockets and event streams are closed.
    streams_end: watch::Sender<Option<Instant>>,
}

impl Upstream {
    pub(crate) fn new(running: Running, socket: &str) -> Arc<Self> {
        let (idle, streams_end) = Default::default();
        Arc::new(Upstream { running, socket: socket.to_owned(), idle, streams_end })
    }

    /// Closes the WebSockets and event streams after `delay`. Their clients reconnect.
    pub(crate) fn end_streams(&self, delay: Duration) {
        self.streams_end.send_replace(Some(Instant::now() + delay));
    }

    async fn streams_ended(self: Arc<Self>) {
        let end = self.streams_end.subscribe().wait_for(Option::is_some).await.ok().and_then(|end| *end);
        sleep_until(end.unwrap_or_else(Instant::now)).await;
    }

    pub(crate) async fn connect(&self) -> io::Result<TcpStream> {
        let mut running = self.running.clone();
        let connect = async {
            loop {
                let port = running.borrow_and_update().as_ref().and_then(|ports| ports.get(&self.socket).copied());
                if let Some(port) = port {
                    match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
                        // The process has just exited.
                        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
                        stream => return stream,
                    }
                }
                running.changed().await.map_err(io::Error::other)?;
            }
        };
        let stream = timeout(RESTART_TIMEOUT, connect).await??;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    pub(crate) async fn handshake(&self) -> io::Result<SendRequest<Body>> {
        let (sender, connection) =
            http1::handshake(TokioIo::new(self.connect().await?)).await.map_err(io::Error::other)?;
        tokio::spawn(connection.with_upgrades());
        Ok(sender)
    }

    /// Forwards a request, with streamed bodies. After an upgrade or a `CONNECT`, relays bytes in both directions.
    pub(crate) async fn forward(self: &Arc<Self>, mut request: Request<Body>) -> io::Result<Response<Body>> {
        let (is_connect, is_get) = (request.method() == Method::CONNECT, request.method() == Method::GET);
        let client = (is_connect || request.headers().contains_key(UPGRADE)).then(|| upgrade::on(&mut request));
        let (mut response, sender) = loop {
            let pooled = self.idle.lock().pop();
            let is_pooled = pooled.is_some();
            let mut sender = match pooled {
                Some((_, sender)) => sender,
                None => self.handshake().await?,
            };
            match sender.try_send_request(request).await {
                Ok(response) => break (response, sender),
                // The request is returned only if none of it was sent.
                Err(mut error) => match error.take_message().filter(|_| is_pooled) {
                    Some(unsent) => request = unsent,
                    None => return Err(io::Error::other(error.into_error())),
                },
            }
        };
        let status = response.status();
        match client.filter(|_| status == StatusCode::SWITCHING_PROTOCOLS || (is_connect && status.is_success())) {
            Some(client) => drop(tokio::spawn(relay(client, upgrade::on(&mut response), self.clone().streams_ended()))),
            None => drop(tokio::spawn(self.clone().reuse(sender))),
        }
        // The stream that answers another method, such as generated text, has an end and cannot be resumed.
        let is_event_stream = |value: &HeaderValue| value.as_bytes().starts_with(b"text/event-stream");
        if is_get && response.headers().get(CONTENT_TYPE).is_some_and(is_event_stream) {
            return Ok(response.map(|body| abort_after(boxed(body), self.clone().streams_ended())));
        }
        Ok(response.map(boxed))
    }

    /// Pools a connection once its response has ended.
    async fn reuse(self: Arc<Self>, mut sender: SendRequest<Body>) {
        if sender.ready().await.is_ok() {
            self.idle.lock().push((Instant::now(), sender));
        }
    }

    /// Closes idle connections for as long as the future is polled.
    pub(crate) async fn close_idle(&self) {
        loop {
            sleep(IDLE_TIMEOUT).await;
            self.idle.lock().retain(|(since, _)| since.elapsed() < IDLE_TIMEOUT);
        }
    }
}

async fn relay(client: upgrade::OnUpgrade, server: upgrade::OnUpgrade, end: impl Future<Output = ()>) {
    if let (Ok(client), Ok(server)) = tokio::join!(client, server) {
        tokio::select! {
            () = crate::server::relay(Box::new(TokioIo::new(client)), Box::new(TokioIo::new(server))) => {}
            () = end => {}
        }
    }
}

/// Makes a body fail once `end` completes.
fn abort_after(body: Body, end: impl Future<Output = ()> + Send + 'static) -> Body {
    let frames = stream::unfold(Some((body, Box::pin(end))), |state| async move {
        let (mut body, mut end) = state?;
        let frame = tokio::select! {
            frame = body.frame() => frame?,
            () = &mut end => return Some((Err(io::ErrorKind::ConnectionAborted.into()), None)),
        };
        Some((frame, Some((body, end))))
    });
    StreamBody::new(frames).boxed_unsync()
}
