//! Sends one request to one machine, in the protocol of its route.

use std::error::Error;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{BackendProtocol, RouteOptions};
use hyper::body::{Body, Incoming};
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, Scheme};
use hyper::{Request, Response, StatusCode, Uri, Version, header};
use tokio::time::{Instant, sleep_until, timeout};

use super::Gateway;
use crate::access_log::{Attempt, Cause};
use crate::backends::Http2Connection;
use crate::interim::Interim;
use crate::limits::*;
use crate::load::InFlightGuard;
use crate::pool::{Pool, PooledConnection};
use crate::private_pools::PrivatePools;
use crate::sender::{SendResult, Sender};
use crate::table::{MachinePort, Target};
use crate::upload::{RequestBody, Rewind, UploadProgress};
use crate::{Duplex, access, backend_tls, compress, headers, rules};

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
}

pub(super) fn response_timeout(options: &RouteOptions) -> Duration {
    options.timeout_seconds.map_or(RESPONSE_TIMEOUT, |seconds| Duration::from_secs(seconds.into()))
}

/// A request that may have to be sent more than once.
pub(super) struct RetryableRequest<'a> {
    pub parts: Parts,
    /// `None` once the body has been sent. After that, only requests with an empty body are retried.
    pub body: Option<RequestBody>,
    pub can_retry: bool,
    pub interim: Option<Interim>,
    /// The client and its connections, if it uses a login that is bound to a connection.
    pub private: Option<(IpAddr, PrivatePools)>,
    pub is_from_trusted_proxy: bool,
    pub attempt: &'a mut Attempt,
}

impl<'a> RetryableRequest<'a> {
    pub(super) fn new(parts: Parts, body: RequestBody, attempt: &'a mut Attempt) -> Self {
        let can_retry = parts.method.is_idempotent() && body.is_end_stream();
        RetryableRequest {
            parts,
            body: Some(body),
            can_retry,
            interim: None,
            private: None,
            is_from_trusted_proxy: false,
            attempt,
        }
    }

    fn next_attempt(&mut self, hop: Hop<'_>) -> (Request<RequestBody>, Arc<UploadProgress>) {
        *self.attempt = Attempt { machine: Some(hop.target.endpoint.machine), failure: None };
        let body = self.body.take().unwrap_or_else(RequestBody::empty);
        let progress = body.progress();
        let mut parts = self.parts.clone();
        if hop.target.options.strip_prefix {
            rules::strip_prefix(&mut parts, hop.prefix);
        }
        if hop.target.options.compress {
            compress::restore_tags(&mut parts.headers);
        }
        if hop.target.is_app && !self.is_from_trusted_proxy {
            headers::remove_edge_headers(&mut parts.headers);
        }
        rules::set_request_headers(&hop.target.options, &mut parts.headers);
        access::set_verified_headers(&mut parts);
        (Request::from_parts(parts, body), progress)
    }

    /// Waits for the response head. Takes the body back if the request was not sent.
    async fn await_response(
        &mut self,
        mut sending: Pin<&mut (dyn Future<Output = SendResult> + Send)>,
        progress: &UploadProgress,
        hop: Hop<'_>,
    ) -> Result<Response<Incoming>, ExchangeFailure> {
        let (timeout, start) = (response_timeout(&hop.target.options), Instant::now());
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
            match error.error() {
                _ if self.body.is_some() => ExchangeFailure::Unsent(Cause::ConnectionLost),
                error if is_refused(error) => ExchangeFailure::Refused,
                error if error.is_parse() => ExchangeFailure::Lost(Cause::InvalidResponse),
                _ => ExchangeFailure::Lost(Cause::ConnectionLost),
            }
        })
    }
}

/// Whether an HTTP/2 server guarantees that it has not processed the request (RFC 9113, section 8.7). `h2` reports a
/// graceful GOAWAY only to the streams after the last accepted one.
fn is_refused(error: &hyper::Error) -> bool {
    error.source().and_then(|source| source.downcast_ref::<h2::Error>()).is_some_and(|error| {
        let expected = if error.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
        error.is_remote() && error.reason() == Some(expected)
    })
}

/// Why a machine returned no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExchangeFailure {
    /// The machine has not received the request.
    Unsent(Cause),
    /// The machine has not processed the request, but part of the body is consumed.
    Refused,
    /// The machine may have received the request.
    Lost(Cause),
    /// The machine took too long to respond.
    ResponseTimeout,
    /// The client takes too long to send the request.
    UploadTimeout,
}

const NOT_CONNECTED: ExchangeFailure = ExchangeFailure::Unsent(Cause::ConnectFailed);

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
        message: &mut RetryableRequest<'_>,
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
        message: &mut RetryableRequest<'_>,
    ) -> Result<(Response<Incoming>, Lease), ExchangeFailure> {
        let (endpoint, options) = (hop.target.endpoint, &hop.target.options);
        let https = hop.uses_tls().then(|| self.backends.https_pool(hop.host, hop.target));
        let shared = https.as_ref().unwrap_or(&self.pool);
        let logs_in = headers::has_connection_login(&message.parts.headers);
        let private = message.private.as_ref().and_then(|(client, pools)| pools.select(*client, shared, logs_in));
        let (pool, keep_alive) = match &private {
            // A login takes several requests on one connection, even if the route disables keep-alive.
            Some(private) => (private, rules::keep_alive(options).max(IDLE_MAX)),
            // A request of the ingress itself has no client that could own the connection.
            None if logs_in => (shared, Duration::ZERO),
            None => (shared, rules::keep_alive(options)),
        };
        // A stopping daemon does not wait for an upgrade that it has seen, but a reused connection may bypass it.
        let is_upgrade = message.parts.headers.contains_key(header::UPGRADE);
        let max_idle = if is_upgrade { Duration::ZERO } else { rules::max_idle(options, message.can_retry) };
        'reuse: for (source, max_idle) in [(private.as_ref(), keep_alive), (Some(shared), max_idle)] {
            let Some(source) = source else { continue };
            while let Some(sender) = source.take_sender(endpoint, max_idle).await {
                match send_http1(sender, pool, keep_alive, hop, message).await {
                    // The machine closed this idle connection, which is normal. Try the next pooled connection.
                    Err(ExchangeFailure::Unsent(_)) => {}
                    Err(ExchangeFailure::Lost(_)) if message.can_retry => break 'reuse,
                    result => return result,
                }
            }
        }
        let stream = self.dial(hop, b"http/1.1").await?;
        let sender = Sender::start(stream).await.ok_or(NOT_CONNECTED)?;
        send_http1(sender, pool, keep_alive, hop, message).await
    }

    async fn exchange_http2(
        &self,
        hop: Hop<'_>,
        message: &mut RetryableRequest<'_>,
    ) -> Result<(Response<Incoming>, Lease), ExchangeFailure> {
        let Hop { host, target, .. } = hop;
        let is_shared =
            !rules::keep_alive(&target.options).is_zero() && !headers::has_connection_login(&message.parts.headers);
        let mut may_reuse = is_shared;
        for _ in 0..HTTP2_ATTEMPTS_MAX {
            let open = if may_reuse { self.backends.find_http2(host, target) } else { None };
            let is_reused = open.is_some();
            let connection = match open {
                Some(connection) => connection,
                None => Http2Connection::open(self.dial(hop, b"h2").await?).await.ok_or(NOT_CONNECTED)?,
            };
            if is_shared && !is_reused {
                self.backends.share_http2(host, target, connection.clone());
            }
            let (mut request, progress) = message.next_attempt(hop);
            convert_to_http2(&mut request, hop.uses_tls());
            let rewind = Rewind::record(request.body_mut());
            let result = match connection.send(request) {
                Some(sending) => message.await_response(pin!(sending), &progress, hop).await,
                None => Err(ExchangeFailure::Unsent(Cause::ConnectionLost)),
            };
            let failure = match result {
                Ok(response) => return Ok((response, Lease::Http2(connection))),
                Err(failure) => failure,
            };
            self.backends.retire_http2(host, target, &connection);
            match failure {
                ExchangeFailure::Unsent(_) | ExchangeFailure::Refused => {
                    message.body = Some(rewind.into_body().ok_or(ExchangeFailure::Refused)?);
                }
                ExchangeFailure::Lost(_) if is_reused && message.can_retry => may_reuse = false,
                _ => return Err(failure),
            }
        }
        Err(ExchangeFailure::Unsent(Cause::ConnectionLost))
    }

    pub(crate) async fn connect(&self, endpoint: MachinePort) -> Result<Box<dyn Duplex>, Cause> {
        let connected = timeout(CONNECT_TIMEOUT, self.upstreams.connect(endpoint)).await;
        connected.map_err(|_| Cause::ConnectTimeout)?.map_err(|error| {
            tracing::debug!(machine = %endpoint.machine.short(), %error, "failed to connect to the machine");
            Cause::of_connect_error(&error)
        })
    }

    async fn dial(&self, hop: Hop<'_>, alpn: &[u8]) -> Result<Box<dyn Duplex>, ExchangeFailure> {
        let endpoint = hop.target.endpoint;
        let stream = self.connect(endpoint).await.map_err(ExchangeFailure::Unsent)?;
        if !hop.uses_tls() {
            return Ok(stream);
        }
        let handshake = Box::pin(backend_tls::connect(stream, hop.host, hop.target.options.verify.as_ref(), alpn));
        let secured = timeout(HANDSHAKE_TIMEOUT, handshake).await;
        secured.map_err(|_| ExchangeFailure::Unsent(Cause::TlsFailed))?.map_err(|error| {
            tracing::debug!(machine = %endpoint.machine.short(), %error, "TLS handshake with the machine failed");
            // Waiting does not help if the machine has the wrong certificate, or answers in another protocol.
            match error.kind() {
                _ if backend_tls::is_certificate_error(&error) => ExchangeFailure::Lost(Cause::CertificateRejected),
                std::io::ErrorKind::InvalidData => ExchangeFailure::Lost(Cause::TlsFailed),
                _ => ExchangeFailure::Unsent(Cause::TlsFailed),
            }
        })
    }
}

/// After the response, `pool` keeps the connection for `keep_alive`.
async fn send_http1(
    mut sender: Sender,
    pool: &Pool,
    keep_alive: Duration,
    hop: Hop<'_>,
    message: &mut RetryableRequest<'_>,
) -> Result<(Response<Incoming>, Lease), ExchangeFailure> {
    if !matches!(timeout(REUSE_TIMEOUT, sender.http.ready()).await, Ok(Ok(()))) {
        return Err(ExchangeFailure::Unsent(Cause::ConnectionLost));
    }
    let (mut request, progress) = message.next_attempt(hop);
    if let Some(interim) = &message.interim {
        forward_interim_responses(&mut request, interim.clone());
    }
    let sending = pin!(sender.http.try_send_request(request));
    // If another thread has just closed hyper's queue, the request is returned only once the sender is dropped.
    let sender = (!sender.http.is_closed()).then_some(sender);
    let response = message.await_response(sending, &progress, hop).await?;
    let pooled = PooledConnection { pool: pool.clone(), endpoint: hop.target.endpoint, sender, keep_alive, progress };
    Ok((response, Lease::Http1(pooled)))
}

/// Lets the machine send early hints, and refuse a body for which the client expects `100 Continue`.
fn forward_interim_responses(request: &mut Request<RequestBody>, interim: Interim) {
    let progress = request.body().progress();
    if progress.awaits_continue() {
        request.headers_mut().insert(header::EXPECT, HeaderValue::from_static("100-continue"));
        request.body_mut().wait_for_continue();
    }
    hyper::ext::on_informational(request, move |response| match response.status() {
        StatusCode::CONTINUE => progress.allow_body(),
        status => interim.forward(status, response.headers()),
    });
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
