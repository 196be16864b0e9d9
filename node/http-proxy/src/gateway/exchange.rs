//! Sends one request to one machine, in the protocol of its route.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::BackendProtocol;
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, Scheme};
use hyper::{Request, Response, Uri, Version, header};
use tokio::time::{Instant, sleep_until, timeout};

use super::Gateway;
use crate::backends::Http2Connection;
use crate::body::{RequestBody, UploadProgress};
use crate::limits::*;
use crate::load::InFlightGuard;
use crate::pool::{Pool, PooledConnection};
use crate::sender::Sender;
use crate::table::{MachinePort, Target};
use crate::{Duplex, backend_tls, rules};

type SendResult = Result<Response<Incoming>, TrySendError<Request<RequestBody>>>;

/// A machine, with the route that selected it.
#[derive(Clone, Copy)]
pub(super) struct Hop<'a> {
    pub host: &'a str,
    pub prefix: &'a str,
    pub target: &'a Target,
}

impl Hop<'_> {
    fn uses_tls(&self) -> bool {
        matches!(self.target.options.protocol, BackendProtocol::Https | BackendProtocol::H2)
    }

    fn timeout(&self) -> Duration {
        self.target.options.timeout_seconds.map_or(RESPONSE_TIMEOUT, |seconds| Duration::from_secs(seconds.into()))
    }
}

/// A request that may have to be sent more than once.
pub(super) struct RetryableRequest {
    pub parts: Parts,
    /// `None` once the body has been sent. After that, only requests with an empty body are retried.
    pub body: Option<RequestBody>,
    pub can_retry: bool,
}

impl RetryableRequest {
    fn next_attempt(&mut self, hop: Hop<'_>) -> (Request<RequestBody>, Arc<UploadProgress>) {
        let body = self.body.take().unwrap_or_else(RequestBody::empty);
        let progress = body.progress();
        let mut parts = self.parts.clone();
        if hop.target.options.strip_prefix {
            rules::strip_prefix(&mut parts, hop.prefix);
        }
        (Request::from_parts(parts, body), progress)
    }

    /// Waits for the response head. Takes the body back if the request was not sent.
    async fn await_response(
        &mut self,
        mut sending: Pin<&mut (dyn Future<Output = SendResult> + Send)>,
        progress: &UploadProgress,
        hop: Hop<'_>,
    ) -> Result<Response<Incoming>, ExchangeFailure> {
        let (timeout, start) = (hop.timeout(), Instant::now());
        let result = loop {
            let deadline = progress.deadline(timeout);
            tokio::select! {
                biased;
                result = &mut sending => break result,
                () = sleep_until(deadline) => {}
            }
            if progress.deadline(timeout) == deadline {
                return Err(if progress.has_ended() {
                    ExchangeFailure::ResponseTimeout
                } else {
                    ExchangeFailure::UploadTimeout
                });
            }
        };
        result.map_err(|mut error| {
            self.body = error.take_message().map(Request::into_body);
            self.can_retry &= !(error.error().is_incomplete_message() && hop.target.suspects_request(start.elapsed()));
            if self.body.is_some() { ExchangeFailure::Unsent } else { ExchangeFailure::ConnectionLost }
        })
    }
}

/// Why a machine returned no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExchangeFailure {
    /// The machine has not received the request.
    Unsent,
    /// The machine may have received the request.
    ConnectionLost,
    /// The machine took too long to respond.
    ResponseTimeout,
    /// The client takes too long to send the request.
    UploadTimeout,
}

/// A machine's response head, with the connection that carries the body.
pub(super) struct UpstreamResponse {
    pub response: Response<Incoming>,
    pub lease: Lease,
    pub busy: InFlightGuard,
}

/// A request's claim on a connection.
pub(super) enum Lease {
    Http1(PooledConnection),
    Http2(Arc<Http2Connection>),
}

impl Gateway {
    /// Sends the request on an open connection to the machine, or on a new one.
    pub(super) async fn send_to_target(
        &self,
        hop: Hop<'_>,
        message: &mut RetryableRequest,
    ) -> Result<UpstreamResponse, ExchangeFailure> {
        let busy = hop.target.load.begin_request();
        // Upgrades, such as WebSockets, exist only in HTTP/1.1.
        let is_http2 = matches!(hop.target.options.protocol, BackendProtocol::H2c | BackendProtocol::H2)
            && !message.parts.headers.contains_key(header::UPGRADE);
        let (response, lease) = match is_http2 {
            true => Box::pin(self.exchange_http2(hop, message)).await?,
            false => self.exchange_http1(hop, message).await?,
        };
        Ok(UpstreamResponse { response, lease, busy })
    }

    async fn exchange_http1(
        &self,
        hop: Hop<'_>,
        message: &mut RetryableRequest,
    ) -> Result<(Response<Incoming>, Lease), ExchangeFailure> {
        let endpoint = hop.target.endpoint;
        let pool = if hop.uses_tls() { self.backends.https_pool(hop.host) } else { self.pool.clone() };
        let max_idle = if message.can_retry { IDLE_MAX } else { IDLE_NO_RETRY_MAX };
        while let Some(sender) = pool.take_sender(endpoint, max_idle).await {
            match send_http1(sender, &pool, hop, message).await {
                // The machine closed this idle connection, which is normal. Try the next pooled connection.
                Err(ExchangeFailure::Unsent) => {}
                Err(ExchangeFailure::ConnectionLost) if message.can_retry => break,
                result => return result,
            }
        }
        let stream = self.dial(hop, b"http/1.1").await?;
        let sender = Sender::start(stream).await.ok_or(ExchangeFailure::Unsent)?;
        send_http1(sender, &pool, hop, message).await
    }

    async fn exchange_http2(
        &self,
        hop: Hop<'_>,
        message: &mut RetryableRequest,
    ) -> Result<(Response<Incoming>, Lease), ExchangeFailure> {
        let mut open = self.backends.find_http2(hop.host, hop.target);
        loop {
            let is_reused = open.is_some();
            let connection = match open.take() {
                Some(connection) => connection,
                None => {
                    let stream = self.dial(hop, b"h2").await?;
                    self.backends.open_http2(hop.host, hop.target, stream).await.ok_or(ExchangeFailure::Unsent)?
                }
            };
            let ((mut request, progress), mut sender) = (message.next_attempt(hop), connection.sender.clone());
            convert_to_http2(&mut request, hop.uses_tls());
            let sending = pin!(sender.try_send_request(request));
            let failure = match message.await_response(sending, &progress, hop).await {
                Ok(response) => return Ok((response, Lease::Http2(connection))),
                Err(failure) => failure,
            };
            self.backends.retire_http2(hop.host, &connection);
            let can_repeat =
                failure == ExchangeFailure::Unsent || (failure == ExchangeFailure::ConnectionLost && message.can_retry);
            if !(is_reused && can_repeat) {
                return Err(failure);
            }
        }
    }

    pub(crate) async fn connect(&self, endpoint: MachinePort) -> Option<Box<dyn Duplex>> {
        let connected = timeout(CONNECT_TIMEOUT, self.upstreams.connect(endpoint)).await.ok()?;
        if let Err(error) = &connected {
            tracing::debug!(machine = %endpoint.machine.short(), %error, "failed to connect to the machine");
        }
        connected.ok()
    }

    async fn dial(&self, hop: Hop<'_>, alpn: &[u8]) -> Result<Box<dyn Duplex>, ExchangeFailure> {
        let endpoint = hop.target.endpoint;
        let stream = self.connect(endpoint).await.ok_or(ExchangeFailure::Unsent)?;
        if !hop.uses_tls() {
            return Ok(stream);
        }
        let secured = timeout(HANDSHAKE_TIMEOUT, Box::pin(backend_tls::connect(stream, hop.host, alpn))).await;
        secured.map_err(|_| ExchangeFailure::Unsent)?.map_err(|error| {
            tracing::debug!(machine = %endpoint.machine.short(), %error, "TLS handshake with the machine failed");
            // Waiting does not help if the machine answers in another protocol.
            if error.kind() == std::io::ErrorKind::InvalidData {
                ExchangeFailure::ConnectionLost
            } else {
                ExchangeFailure::Unsent
            }
        })
    }
}

async fn send_http1(
    mut sender: Sender,
    pool: &Pool,
    hop: Hop<'_>,
    message: &mut RetryableRequest,
) -> Result<(Response<Incoming>, Lease), ExchangeFailure> {
    if !matches!(timeout(REUSE_TIMEOUT, sender.http.ready()).await, Ok(Ok(()))) {
        return Err(ExchangeFailure::Unsent);
    }
    let (request, progress) = message.next_attempt(hop);
    let response = message.await_response(pin!(sender.http.try_send_request(request)), &progress, hop).await?;
    Ok((
        response,
        Lease::Http1(PooledConnection { pool: pool.clone(), endpoint: hop.target.endpoint, sender, progress }),
    ))
}

fn convert_to_http2(request: &mut Request<RequestBody>, uses_tls: bool) {
    let mut uri = request.uri().clone().into_parts();
    let headers = request.headers_mut();
    uri.scheme = Some(if uses_tls { Scheme::HTTPS } else { Scheme::HTTP });
    uri.authority = headers.remove(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    headers.remove(header::TRANSFER_ENCODING);
    // gRPC servers reject requests without this header.
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
    *request.version_mut() = Version::HTTP_2;
}
