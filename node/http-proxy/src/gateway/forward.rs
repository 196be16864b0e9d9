//! Forwards requests to machines, and their responses to clients.
//!
//! A request waits while no machine is ready, so that clients notice a restart, a move or a failover only as a delay.
//! If a machine does not accept the request, it is sent to another one. If a machine fails after it may have received
//! the request, the request is retried only if it is idempotent (RFC 9110, section 9.2.2) and has no body.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fabric::MachineId;
use fabric::model::BackendProtocol;
use hyper::body::{Body, Incoming};
use hyper::header::HeaderValue;
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Request, Response, StatusCode, Uri, Version, header};
use hyper_util::rt::TokioIo;
use netvirt::proxy::{self, ProxyTimeouts};
use tokio::time::{Instant, sleep};

use super::exchange::{ExchangeFailure, Hop, Lease, RetryableRequest, UpstreamResponse};
use super::{FailedAttempt, Gateway, RequestedUrl, Routed};
use crate::balancer::{choose, in_share};
use crate::body::{RequestBody, ResponseBody};
use crate::clients::ClientConnection;
use crate::limits::*;
use crate::login::{self, IdentityV1};
use crate::rules::{self, StickyCookie};
use crate::table::Target;
use crate::{compress, headers, pages};

impl Gateway {
    pub(super) async fn forward(
        &self,
        conn: &Arc<ClientConnection>,
        route: Routed<'_>,
        identity: Option<IdentityV1>,
        mut request: Request<Incoming>,
    ) -> Response<ResponseBody> {
        let wants_upgrade = headers::upgrade_protocol(request.headers()).is_some();
        let client = wants_upgrade.then(|| (upgrade::on(&mut request), conn.clone()));
        let (mut parts, body) = request.into_parts();
        let body = RequestBody::new(&parts, body);
        headers::rewrite_request(&mut parts.headers, route.origin);
        identity.iter().for_each(|user| login::set_identity(&mut parts.headers, user));
        if !body.is_end_stream() && body.size_hint().exact().is_none() {
            // Without this header, hyper drops the body of a `GET` request. Some services rely on such bodies.
            parts.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        parts.uri = parts.uri.path_and_query().map_or_else(Uri::default, |path| Uri::from(path.clone()));
        parts.version = Version::HTTP_11;
        // The other extensions stay, since one holds the original case of the header names.
        parts.extensions.remove::<OnUpgrade>();
        let sticky = route.options.sticky.then(|| StickyCookie::read(&parts.headers, route.prefix));
        let can_retry = parts.method.is_idempotent() && body.is_end_stream();
        let mut message = RetryableRequest { parts, body: Some(body), can_retry };
        let preferred = sticky.as_ref().and_then(|cookie| cookie.machine);
        let (upstream, target) = match self.send_with_retries(route.url, preferred, &mut message).await {
            Ok(answered) => answered,
            Err(status) => return route.with_headers(pages::error_page(status)),
        };
        let mut response = self.relay_response(upstream, client);
        rules::set_headers(&target.options, response.headers_mut());
        if let Some(cookie) = sticky {
            cookie.update(response.headers_mut(), target.endpoint.machine, route.origin.scheme);
        }
        if target.options.compress
            && compress::negotiate(&message.parts, &mut response)
            && let Some(share) = self.compressions.try_acquire(&route.vhost.tenant)
        {
            return compress::gzip(response).map(|body| body.holding(Box::new(share)));
        }
        response
    }

    /// Tries machines until one responds, starting with the `preferred` one if it is ready.
    async fn send_with_retries(
        &self,
        url: &RequestedUrl,
        preferred: Option<MachineId>,
        message: &mut RetryableRequest,
    ) -> Result<(UpstreamResponse, Target), StatusCode> {
        let (mut tables, mut became_ready) = (self.tables.clone(), self.became_ready.subscribe());
        let earlier = message.parts.extensions.remove::<FailedAttempt>();
        let deadline = earlier.map_or_else(Instant::now, |attempt| attempt.start) + READY_WAIT_TIMEOUT;
        let mut failed = Vec::from_iter(earlier.map(|attempt| attempt.endpoint));
        let mut lost_connections = usize::from(earlier.is_some_and(|attempt| attempt.was_sent));
        loop {
            let table = tables.borrow_and_update().clone();
            let vhost = table.find(&url.host).ok_or(StatusCode::NOT_FOUND)?;
            let (prefix, targets) = vhost.route(&url.path).ok_or(StatusCode::NOT_FOUND)?;
            let request_number = self.request_counter.fetch_add(1, Ordering::Relaxed);
            if vhost
                .scaled_to_zero
                .get(prefix)
                .is_some_and(|shares| shares.iter().any(|share| in_share(*share, request_number)))
            {
                self.wake(&vhost.name, prefix);
            }
            let pinned = preferred.and_then(|id| targets.iter().find(|target| target.endpoint.machine == id));
            let pinned = pinned.and_then(|target| choose(std::slice::from_ref(target), &failed, request_number));
            let Some(target) = pinned.or_else(|| choose(targets, &failed, request_number)) else {
                if Instant::now() >= deadline {
                    return Err(if lost_connections > 0 {
                        StatusCode::BAD_GATEWAY
                    } else {
                        StatusCode::SERVICE_UNAVAILABLE
                    });
                }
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
            match self.send_to_target(Hop { host: &vhost.name, prefix, target }, message).await {
                Ok(upstream) => return Ok((upstream, target.clone())),
                Err(ExchangeFailure::ResponseTimeout) => return Err(StatusCode::GATEWAY_TIMEOUT),
                Err(ExchangeFailure::UploadTimeout) => return Err(StatusCode::REQUEST_TIMEOUT),
                Err(ExchangeFailure::Unsent) => {}
                Err(ExchangeFailure::ConnectionLost) => {
                    lost_connections += 1;
                    if !message.can_retry || lost_connections >= FAILED_ATTEMPTS_MAX {
                        return Err(StatusCode::BAD_GATEWAY);
                    }
                }
            }
            target.load.penalize();
            failed.push(target.endpoint);
        }
    }

    /// Wakes a service that is scaled to zero. Does not wait, since another machine may be able to serve this request.
    fn wake(&self, host: &str, path: &str) {
        let (upstreams, host, path) = (self.upstreams.clone(), host.to_owned(), path.to_owned());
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
            let (upstreams, pool, became_ready, endpoint) =
                (self.upstreams.clone(), self.pool.clone(), self.became_ready.clone(), target.endpoint);
            tokio::spawn(async move {
                let Ok(stream) = upstreams.connect_when_ready(endpoint).await else { return };
                if is_plain {
                    pool.put_stream(endpoint, stream);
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
        // The client did not request an upgrade, so the response is invalid.
        let Some((client, conn)) = client else { return pages::error_page(StatusCode::BAD_GATEWAY) };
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
