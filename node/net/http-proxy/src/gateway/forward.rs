//! Forwards requests to machines, and their responses to clients.
//!
//! A request waits while no machine is ready, so that clients notice a restart, a move or a failover only as a delay.
//! If a machine does not accept the request, it is sent to another one. If a machine fails after it may have received
//! the request, the request is retried only if it is idempotent (RFC 9110, section 9.2.2) and has no body.

use std::sync::Arc;

use fabric::MachineId;
use fabric::model::BackendProtocol;
use hyper::body::Body;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Request, Response, StatusCode, Uri, Version, header};
use hyper_util::rt::TokioIo;
use netvirt::proxy::{self, ProxyTimeouts};
use tokio::time::{Instant, sleep};

use super::exchange::{ExchangeFailure, Hop, Lease, RetryableRequest, UpstreamResponse, response_timeout};
use super::{FailedAttempt, Gateway, RequestedUrl, Routed};
use crate::access_log::{Attempt, Cause};
use crate::balancer::{choose, in_share, number_request};
use crate::body::{ClientBody, RequestBody, ResponseBody};
use crate::clients::ClientConnection;
use crate::limits::*;
use crate::login::{self, IdentityV1};
use crate::private_pools::PrivatePools;
use crate::rules::{self, StickyCookie};
use crate::spool::SpoolError;
use crate::table::{Target, VirtualHost};
use crate::{access, compress, headers, pages};

/// Why a request gets an error page.
#[derive(Debug, Clone, Copy)]
pub(super) struct Failure {
    status: StatusCode,
    cause: Cause,
}

const TOO_LARGE: Failure = Failure::new(StatusCode::PAYLOAD_TOO_LARGE, Cause::BodyTooLarge);
const NO_ROUTE: Failure = Failure::new(StatusCode::NOT_FOUND, Cause::NoRoute);

impl Failure {
    const fn new(status: StatusCode, cause: Cause) -> Self {
        Failure { status, cause }
    }

    fn of_exchange(failure: ExchangeFailure) -> Self {
        let (status, cause) = match failure {
            ExchangeFailure::Unsent(cause) => (StatusCode::SERVICE_UNAVAILABLE, cause),
            ExchangeFailure::Lost(cause) => (StatusCode::BAD_GATEWAY, cause),
            ExchangeFailure::Refused => (StatusCode::BAD_GATEWAY, Cause::ConnectionLost),
            ExchangeFailure::ResponseTimeout => (StatusCode::GATEWAY_TIMEOUT, Cause::ResponseTimeout),
            ExchangeFailure::UploadTimeout => (StatusCode::REQUEST_TIMEOUT, Cause::UploadTimeout),
        };
        Failure { status, cause }
    }

    fn of_direct_path(attempt: FailedAttempt) -> Self {
        let failure = match attempt.was_sent {
            true => ExchangeFailure::Lost(attempt.cause),
            false => ExchangeFailure::Unsent(attempt.cause),
        };
        Failure::of_exchange(failure)
    }

    fn of_spool(error: SpoolError) -> Self {
        tracing::debug!(%error, "failed to buffer a request body");
        match error {
            SpoolError::TooLarge => TOO_LARGE,
            SpoolError::Full | SpoolError::Disk(_) => Failure::new(StatusCode::SERVICE_UNAVAILABLE, Cause::BufferFull),
            SpoolError::Timeout => Failure::new(StatusCode::REQUEST_TIMEOUT, Cause::UploadTimeout),
            SpoolError::Incomplete => Failure::new(StatusCode::BAD_REQUEST, Cause::ClientClosed),
        }
    }

    fn into_page(self) -> Response<ResponseBody> {
        self.cause.tag(pages::error_page(self.status))
    }
}

/// Turns the head of a client's request into that for any of the route's machines.
fn rewrite_head(parts: &mut Parts, route: Routed<'_>, identity: Option<IdentityV1>) {
    let kept = route.is_from_trusted_proxy.then(|| rules::kept_headers(route.options, &parts.headers));
    headers::rewrite_request(&mut parts.headers, route.origin);
    if let Some(kept) = kept {
        parts.headers.extend(kept);
    }
    identity.iter().for_each(|user| login::set_identity(&mut parts.headers, user));
    parts.uri = parts.uri.path_and_query().map_or_else(Uri::default, |path| Uri::from(path.clone()));
    parts.version = Version::HTTP_11;
    // The other extensions stay, since one holds the original case of the header names.
    parts.extensions.remove::<OnUpgrade>();
}

/// Counts a request's first lost connection as an error of the machine, so that a retry does not hide it.
fn count_lost_connection(target: &Target, lost_connections: &mut usize) {
    if *lost_connections == 0 {
        target.load.record_response(StatusCode::BAD_GATEWAY.as_u16());
    }
    *lost_connections += 1;
}

impl Gateway {
    pub(super) async fn forward(
        &self,
        conn: &Arc<ClientConnection>,
        route: Routed<'_>,
        identity: Option<IdentityV1>,
        mut request: Request<ClientBody>,
        attempt: &mut Attempt,
    ) -> Response<ResponseBody> {
        let wants_upgrade = headers::upgrade_protocol(request.headers()).is_some();
        let client = wants_upgrade.then(|| (upgrade::on(&mut request), conn.clone()));
        let (mut parts, body) = request.into_parts();
        let (interim, is_http1) = (body.interim.clone(), parts.version < Version::HTTP_2);
        let body = RequestBody::new(&parts, body);
        let upload = body.progress();
        rewrite_head(&mut parts, route, identity);
        if let Some(location) = rules::slash_location(route.options, route.prefix, &parts) {
            return route.with_headers(pages::redirect(true, &location));
        }
        let private = parts.extensions.remove::<PrivatePools>().map(|pools| (route.origin.client, pools));
        let result = match self.prepare_body(route, &mut parts, body).await {
            Ok(body) => {
                let (is_from_trusted_proxy, message) =
                    (route.is_from_trusted_proxy, RetryableRequest::new(parts, body, attempt));
                let message = RetryableRequest { interim, private, is_from_trusted_proxy, ..message };
                self.fetch_response(route, message, client).await
            }
            Err(failure) => Err(failure),
        };
        let result = result.map_err(|failure| if upload.is_too_large() { TOO_LARGE } else { failure });
        let mut response = result.unwrap_or_else(|failure| route.with_headers(failure.into_page()));
        if is_http1 && upload.awaits_continue() {
            // The client may or may not send the body now, so the start of its next request is unknown.
            response.headers_mut().entry(header::CONNECTION).or_insert(HeaderValue::from_static("close"));
        }
        response
    }

    /// Applies the route's body limit and buffering, and sets the framing headers.
    async fn prepare_body(
        &self,
        route: Routed<'_>,
        parts: &mut Parts,
        mut body: RequestBody,
    ) -> Result<RequestBody, Failure> {
        if route.options.max_body_bytes.is_some_and(|bytes| !body.limit(bytes)) {
            return Err(TOO_LARGE);
        }
        if route.options.buffer && !body.is_end_stream() {
            let (directory, pause_max) = (self.upstreams.spool_dir(), response_timeout(route.options));
            let storing = Box::pin(self.spool.store(body, &route.vhost.tenant, directory, pause_max));
            body = storing.await.map_err(Failure::of_spool)?;
            parts.headers.insert(header::CONTENT_LENGTH, body.size_hint().lower().into());
            parts.headers.remove(header::TRAILER);
        } else if body.size_hint().exact().is_none() {
            // Without this header, hyper drops the body of a `GET` request. Some services rely on such bodies.
            parts.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        Ok(body)
    }

    /// Gets a machine's response, and applies the route's options to it.
    async fn fetch_response(
        &self,
        route: Routed<'_>,
        mut message: RetryableRequest<'_>,
        client: Option<(OnUpgrade, Arc<ClientConnection>)>,
    ) -> Result<Response<ResponseBody>, Failure> {
        let endpoints = || route.vhost.paths.get(route.prefix).into_iter().flatten().map(|target| target.endpoint);
        let is_routed = |id: MachineId| endpoints().any(|endpoint| endpoint.machine == id);
        let sticky = route.options.sticky.then(|| StickyCookie::read(&message.parts.headers, route.prefix, is_routed));
        let private = message.private.as_ref();
        let logged_in = private.and_then(|(client, pools)| endpoints().find(|it| pools.has_connection(*client, *it)));
        let preferred = logged_in.map(|endpoint| endpoint.machine).or_else(|| sticky.as_ref()?.machine);
        let (upstream, target) = self.send_with_retries(route.url, preferred, &mut message).await?;
        let mut response = self.relay_response(upstream, client);
        rules::set_headers(&target.options, response.headers_mut());
        if let Some(cookie) = sticky {
            cookie.update(response.headers_mut(), target.endpoint.machine, route.origin.scheme);
        }
        if target.options.compress
            && compress::negotiate(&message.parts, &mut response)
            && let Some(share) = self.compressions.try_acquire(&route.vhost.tenant)
        {
            return Ok(compress::gzip(response).map(|body| body.holding(Box::new(share))));
        }
        Ok(response)
    }

    /// Sends a request of the ingress itself, without a body.
    pub(super) async fn subrequest(&self, url: &RequestedUrl, parts: Parts) -> Result<Response<ResponseBody>, Failure> {
        let mut unlogged = Attempt::default();
        let mut message = RetryableRequest::new(parts, RequestBody::empty(), &mut unlogged);
        let (upstream, _) = self.send_with_retries(url, None, &mut message).await?;
        Ok(self.relay_response(upstream, None))
    }

    /// Tries machines until one responds, starting with the `preferred` one if it is ready.
    async fn send_with_retries(
        &self,
        url: &RequestedUrl,
        preferred: Option<MachineId>,
        message: &mut RetryableRequest<'_>,
    ) -> Result<(UpstreamResponse, Target), Failure> {
        let (mut tables, mut became_ready) = (self.tables.clone(), self.became_ready.subscribe());
        let earlier = message.parts.extensions.remove::<FailedAttempt>();
        let start = earlier.map_or_else(Instant::now, |attempt| attempt.start);
        let mut failed = Vec::from_iter(earlier.map(|attempt| attempt.endpoint));
        let mut lost_connections = usize::from(earlier.is_some_and(|attempt| attempt.was_sent));
        let untried = Failure::new(StatusCode::SERVICE_UNAVAILABLE, Cause::NoReadyMachine);
        let mut last = earlier.map_or(untried, Failure::of_direct_path);
        *message.attempt =
            Attempt { machine: earlier.map(|it| it.endpoint.machine), failure: earlier.map(|it| it.cause) };
        loop {
            let table = tables.borrow_and_update().clone();
            let vhost = table.find(&url.host).ok_or(NO_ROUTE)?;
            if !access::is_still_admitted(&message.parts, vhost, &url.path) {
                return Err(Failure::new(StatusCode::SERVICE_UNAVAILABLE, Cause::RulesChanged));
            }
            let (prefix, targets) = vhost.route(&url.path).ok_or(NO_ROUTE)?;
            let pinned = preferred.and_then(|id| targets.iter().find(|target| target.endpoint.machine == id));
            let pinned = pinned.and_then(|target| choose(std::slice::from_ref(target), &failed, 0));
            // Returning clients do not count, or new ones could all get the same machine.
            let request_number = number_request(vhost, prefix, if pinned.is_some() { 1 } else { targets.len() });
            self.wake(vhost, prefix, request_number);
            let Some(target) = pinned.or_else(|| choose(targets, &failed, request_number)) else {
                let limit = if vhost.recent_apps.contains(prefix) { APP_WAIT_TIMEOUT } else { READY_WAIT_TIMEOUT };
                if start.elapsed() >= limit {
                    let status = if lost_connections > 0 { StatusCode::BAD_GATEWAY } else { last.status };
                    return Err(Failure { status, ..last });
                }
                message.attempt.failure = Some(last.cause);
                failed.clear();
                self.watch_readiness(targets);
                tokio::select! {
                    biased;
                    Ok(()) = tables.changed() => {}
                    Ok(()) = became_ready.changed() => {}
                    () = sleep(RETRY_DELAY) => {}
                }
                continue;
            };
            if message.attempt.machine.is_none() {
                *message.attempt = Attempt { machine: Some(target.endpoint.machine), failure: None };
            }
            let failure = match self.send_to_target(Hop { host: &vhost.name, prefix, target }, message).await {
                Ok(upstream) => {
                    target.load.record_response(upstream.response.status().as_u16());
                    return Ok((upstream, target.clone()));
                }
                Err(failure) => failure,
            };
            last = Failure::of_exchange(failure);
            *message.attempt = Attempt { machine: Some(target.endpoint.machine), failure: Some(last.cause) };
            match failure {
                ExchangeFailure::Unsent(_) => {}
                ExchangeFailure::Lost(_) if message.can_retry && lost_connections + 1 < FAILED_ATTEMPTS_MAX => {
                    count_lost_connection(target, &mut lost_connections);
                }
                _ => {
                    target.load.record_response(last.status.as_u16());
                    return Err(last);
                }
            }
            target.load.penalize();
            failed.push(target.endpoint);
        }
    }

    /// Wakes a service that is scaled to zero, if the request is in its share. Does not wait, since another machine may
    /// be able to serve the request.
    fn wake(&self, vhost: &VirtualHost, prefix: &str, request_number: usize) {
        if !vhost.scaled_to_zero.get(prefix).into_iter().flatten().any(|share| in_share(*share, request_number)) {
            return;
        }
        let (upstreams, host, path) = (self.upstreams.clone(), vhost.name.clone(), prefix.to_owned());
        tokio::spawn(async move { upstreams.wake(&host, &path).await });
    }

    /// Watches for machines to become ready, with at most one watch per machine across all requests. A watch is a
    /// connection attempt that the machine's node completes once the machine is ready. A plain HTTP connection is then
    /// added to the pool.
    fn watch_readiness(&self, targets: &[Target]) {
        let eligible = targets.iter().filter(|target| target.share[0] < target.share[1]);
        for target in eligible.take(READINESS_WATCHES_MAX) {
            let Some(awaited) = target.load.try_begin_wait() else { continue };
            let is_plain = target.options.protocol == BackendProtocol::Http;
            let keep_alive = rules::keep_alive(&target.options);
            let (upstreams, pool, became_ready, endpoint) =
                (self.upstreams.clone(), self.pool.clone(), self.became_ready.clone(), target.endpoint);
            tokio::spawn(async move {
                let Ok(stream) = upstreams.connect_when_ready(endpoint).await else { return };
                if is_plain {
                    pool.put_stream(endpoint, stream, keep_alive);
                }
                awaited.mark_ready();
                became_ready.send_modify(|count| *count = count.wrapping_add(1));
            });
        }
    }

    /// Returns a machine's response to the client, and bridges the two connections after a protocol upgrade.
    fn relay_response(
        &self,
        upstream: UpstreamResponse,
        client: Option<(OnUpgrade, Arc<ClientConnection>)>,
    ) -> Response<ResponseBody> {
        let UpstreamResponse { mut response, lease, busy } = upstream;
        *response.version_mut() = Version::HTTP_11;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            headers::rewrite_response(response.headers_mut(), false);
            return response.map(|body| match lease {
                Lease::Http1(pooled) => ResponseBody::from_machine(body, pooled, busy),
                Lease::Http2(shared) => {
                    ResponseBody::Machine { body, connection: None, busy: Some(busy) }.holding(Box::new(shared))
                }
            });
        }
        let Some((client, conn)) = client.filter(|_| !headers::upgrades_to_http(response.headers())) else {
            // The machine was not offered this upgrade.
            return Failure::new(StatusCode::BAD_GATEWAY, Cause::InvalidResponse).into_page();
        };
        let machine = upgrade::on(&mut response);
        self.upgraded.spawn(netvirt::budget::metered(async move {
            // Keep counting towards the client's connection limit and the machine's load until the upgraded connection
            // closes.
            let (evicted, _guards) = (conn.evicted(), (conn, busy));
            let joined = async {
                let (client, machine) = tokio::try_join!(client, machine).ok()?;
                proxy::copy_bidirectional(TokioIo::new(client), TokioIo::new(machine), ProxyTimeouts::DEFAULT)
                    .await
                    .ok()
            };
            tokio::select! {
                biased;
                () = evicted => {}
                // Errors are ignored, since either side may close the connection at any time.
                _ = joined => {}
            }
        }));
        headers::rewrite_response(response.headers_mut(), true);
        response.map(|_| ResponseBody::Text(None))
    }
}
