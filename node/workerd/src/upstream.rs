//! Connections from the supervisor to whichever workerd process is running.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::UPGRADE;
use hyper::{Method, Request, Response, StatusCode, upgrade};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use smartnode_bindings::Body;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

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
}

impl Upstream {
    pub(crate) fn new(running: Running, socket: &str) -> Arc<Self> {
        Arc::new(Upstream { running, socket: socket.to_owned(), idle: Mutex::default() })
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
        let is_connect = request.method() == Method::CONNECT;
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
            Some(client) => drop(tokio::spawn(relay(client, upgrade::on(&mut response)))),
            None => drop(tokio::spawn(self.clone().reuse(sender))),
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

async fn relay(client: upgrade::OnUpgrade, server: upgrade::OnUpgrade) {
    if let (Ok(client), Ok(server)) = tokio::join!(client, server) {
        crate::server::relay(Box::new(TokioIo::new(client)), Box::new(TokioIo::new(server))).await;
    }
}
