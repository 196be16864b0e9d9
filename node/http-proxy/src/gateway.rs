//! Admits requests: finds their domain, applies limits and the login, and answers those that need no machine.

mod exchange;
mod forward;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use fabric::Shares;
use fabric::model::RouteOptions;
use hyper::body::Incoming;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, header};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::backends::Backends;
use crate::body::{RequestBody, ResponseBody};
use crate::clients::{ClientConnection, ClientLimiter, LoginRateLimiter};
use crate::forwarded::TrustedProxies;
use crate::headers::{Origin, is_valid_authority};
use crate::login::{self, AuthCheckV1, AuthVerdictV1, IdentityV1, exceptions};
use crate::pool::Pool;
use crate::table::{MachinePort, Table, VirtualHost, normalize_host};
use crate::{Upstreams, pages, rules};

/// Path prefix of ACME challenges (RFC 8555, section 8.3).
pub(crate) const CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";
/// Reports whether this site can serve a domain, for DNS failover.
pub(crate) const HEALTH_PATH: &str = "/.well-known/smartnode-health";
/// The default HTTPS port, which URLs omit.
const HTTPS_PORT: u16 = 443;
const HTTP_PORT: u16 = 80;

pub(crate) struct Gateway {
    pub(crate) upstreams: Arc<dyn Upstreams>,
    pub(crate) tables: watch::Receiver<Arc<Table>>,
    pub(crate) trusted: TrustedProxies,
    pub(crate) clients: ClientLimiter,
    pub(crate) logins: LoginRateLimiter,
    pub(crate) pool: Pool,
    pub(crate) backends: Backends,
    /// Responses that are being compressed, by tenant.
    pub(crate) compressions: Arc<Shares<Arc<str>>>,
    /// Requests in flight, by tenant.
    pub(crate) in_flight: Arc<Shares<Arc<str>>>,
    /// Request counter for round-robin balancing.
    pub(crate) request_counter: AtomicUsize,
    /// Incremented whenever an awaited machine becomes ready, to wake the waiting requests.
    pub(crate) became_ready: watch::Sender<u64>,
    /// Connections that were upgraded to another protocol.
    pub(crate) upgraded: TaskTracker,
    /// Cancelled when connections should close after their next response.
    pub(crate) draining: CancellationToken,
}

/// A request extension: the direct path has already tried one machine.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedAttempt {
    pub endpoint: MachinePort,
    /// The machine may have received the request.
    pub was_sent: bool,
    pub start: Instant,
}

/// The original client of a request.
struct Caller {
    conn: Arc<ClientConnection>,
    /// The scheme that the client used.
    scheme: &'static str,
    /// The HTTPS port, if the client may be redirected to it.
    https_port: Option<u16>,
}

/// A request's route and origin.
#[derive(Clone, Copy)]
struct Routed<'a> {
    url: &'a RequestedUrl,
    origin: Origin<'a>,
    vhost: &'a VirtualHost,
    prefix: &'a str,
    /// The options that apply before a machine is chosen.
    options: &'a RouteOptions,
}

impl Routed<'_> {
    /// Adds the route's headers to a response from the ingress itself.
    fn with_headers(&self, mut response: Response<ResponseBody>) -> Response<ResponseBody> {
        rules::set_headers(self.options, response.headers_mut());
        if self.options.bearer && response.status() == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

/// The outcome of the login check.
enum Access {
    Granted(Option<IdentityV1>),
    NeedsLogin,
    Failed(StatusCode),
}

struct RequestedUrl {
    /// Host and port, as the client wrote them.
    authority: String,
    host: String,
    path: String,
}

impl RequestedUrl {
    fn from_request(request: &Request<Incoming>) -> Option<Self> {
        let uri = request.uri();
        let authority = match uri.authority() {
            Some(authority) => authority.as_str(),
            None => {
                let mut hosts = request.headers().get_all(header::HOST).iter();
                // Two `Host` headers are ambiguous.
                let host = hosts.next().filter(|_| hosts.next().is_none())?;
                host.to_str().ok()?
            }
        };
        if !is_valid_authority(authority) {
            return None;
        }
        Some(RequestedUrl {
            authority: authority.to_owned(),
            host: normalize_host(authority),
            path: uri.path().to_owned(),
        })
    }
}

impl Gateway {
    /// Handles a request received over `scheme`.
    pub(crate) async fn respond(
        &self,
        conn: &Arc<ClientConnection>,
        scheme: &'static str,
        request: Request<Incoming>,
    ) -> Response<ResponseBody> {
        let start = request.extensions().get::<FailedAttempt>().map_or_else(Instant::now, |attempt| attempt.start);
        let Some(url) = RequestedUrl::from_request(&request) else {
            return respond_early(request, pages::error_page(StatusCode::BAD_REQUEST));
        };
        let table = self.tables.borrow().clone();
        let Some(vhost) = table.find(&url.host) else {
            return respond_early(request, pages::error_page(StatusCode::NOT_FOUND));
        };
        vhost.account.charge_task();
        let response = match self.identify_caller(conn, scheme, table.https_port, request.headers()) {
            Some(caller) => self.serve(caller, &url, vhost, request).await,
            None => respond_early(request, pages::error_page(StatusCode::TOO_MANY_REQUESTS)),
        };
        vhost.metrics.record(response.status().as_u16(), start.elapsed());
        response
    }

    async fn serve(
        &self,
        Caller { conn, scheme, https_port: https }: Caller,
        url: &RequestedUrl,
        vhost: &VirtualHost,
        mut request: Request<Incoming>,
    ) -> Response<ResponseBody> {
        let origin = Origin { client: conn.address, scheme, authority: &url.authority };
        if let Some(response) = local_response(origin, url, vhost, https, &request) {
            return respond_early(request, response);
        }
        let Some(_share) = self.in_flight.try_acquire(&vhost.tenant) else {
            return respond_early(request, pages::error_page(StatusCode::SERVICE_UNAVAILABLE));
        };
        let Some(_pending) = conn.admit_request() else {
            return respond_early(request, pages::error_page(StatusCode::TOO_MANY_REQUESTS));
        };
        let (prefix, defaults) = (vhost.route(&url.path).map_or("", |(prefix, _)| prefix), RouteOptions::default());
        let route = Routed { url, origin, vhost, prefix, options: vhost.rule(prefix).unwrap_or(&defaults) };
        let identity = match self.check_access(route, &mut request).await {
            Access::Granted(identity) => identity,
            Access::Failed(status) => return respond_early(request, route.with_headers(pages::error_page(status))),
            Access::NeedsLogin => {
                let check = |check| self.upstreams.auth_check(&vhost.tenant, &url.host, check);
                let response = login::handle(&format!("{scheme}://{}", url.authority), request, check).await;
                // Scripts on other origins need the route's CORS headers to see a 401. Login pages keep their own.
                let is_refusal = response.status() == StatusCode::UNAUTHORIZED;
                return if is_refusal { route.with_headers(response) } else { response };
            }
        };
        vhost.billable_requests.fetch_add(1, Ordering::Relaxed);
        if let Some(to) = &route.options.redirect {
            let location = rules::redirect_location(to, origin, prefix, request.uri());
            let response = pages::redirect(request.method().is_safe(), &location);
            return respond_early(request, route.with_headers(response));
        }
        self.forward(&conn, route, identity, request).await
    }

    async fn check_access(&self, route: Routed<'_>, request: &mut Request<Incoming>) -> Access {
        let Routed { url, origin, vhost, options, .. } = route;
        if !vhost.requires_login {
            return Access::Granted(None);
        }
        if url.path.starts_with(login::AUTH_PREFIX) {
            let is_admitted = self.logins.admit(origin.client);
            return if is_admitted { Access::NeedsLogin } else { Access::Failed(StatusCode::TOO_MANY_REQUESTS) };
        }
        let token = if options.bearer { exceptions::take_bearer_token(request.headers_mut()) } else { None };
        let has_token = token.is_some();
        let session = login::session_cookie(request, origin.scheme).map(AuthCheckV1::Session);
        let verdict = match token.map(AuthCheckV1::Bearer).or(session) {
            Some(check) => self.upstreams.auth_check(&vhost.tenant, &url.host, check).await,
            None => AuthVerdictV1::Refused,
        };
        match verdict {
            AuthVerdictV1::Allow(user) => Access::Granted(Some(user)),
            _ if exceptions::is_exempt(options, request) => {
                exceptions::restrict(request.headers_mut());
                Access::Granted(None)
            }
            AuthVerdictV1::Unavailable => Access::Failed(StatusCode::SERVICE_UNAVAILABLE),
            _ if has_token => Access::Failed(StatusCode::UNAUTHORIZED),
            _ => Access::NeedsLogin,
        }
    }

    /// Identifies the original client, which a trusted proxy reports in headers. `None` if that client is over its
    /// limit.
    fn identify_caller(
        &self,
        conn: &Arc<ClientConnection>,
        scheme: &'static str,
        https: Option<u16>,
        headers: &HeaderMap,
    ) -> Option<Caller> {
        let Some(client) = self.trusted.client_of(headers, conn.address) else {
            return Some(Caller { conn: conn.clone(), scheme, https_port: https });
        };
        let is_direct = client.address == conn.address;
        let conn = if is_direct { conn.clone() } else { Arc::new(self.clients.admit(client.address)?) };
        // Behind a proxy, redirect to port 443, since clients connect to the proxy's ports. Do not redirect if the
        // proxy omits the scheme: the client may already use HTTPS, and the redirect would loop.
        let https = https.and(client.scheme).map(|_| HTTPS_PORT);
        Some(Caller { conn, scheme: client.scheme.unwrap_or(scheme), https_port: https })
    }
}

/// Responds without reading the request body.
pub(crate) fn respond_early(request: Request<Incoming>, response: Response<ResponseBody>) -> Response<ResponseBody> {
    let (parts, body) = request.into_parts();
    drop(RequestBody::new(&parts, body));
    response
}

/// Responses that need no machine: ACME challenges, health checks, refusals and redirects to HTTPS.
fn local_response(
    origin: Origin<'_>,
    url: &RequestedUrl,
    vhost: &VirtualHost,
    https: Option<u16>,
    request: &Request<Incoming>,
) -> Option<Response<ResponseBody>> {
    let token = url.path.strip_prefix(CHALLENGE_PREFIX).filter(|token| is_acme_token(token));
    if let (Some(thumbprint), Some(token)) = (&vhost.thumbprint, token) {
        return Some(pages::challenge(format!("{token}.{thumbprint}")));
    }
    if url.path == HEALTH_PATH {
        return Some(match vhost.is_healthy() {
            true => pages::text(StatusCode::OK, "ok\n"),
            false => pages::error_page(StatusCode::SERVICE_UNAVAILABLE),
        });
    }
    let method = request.method();
    if *method == Method::CONNECT {
        return Some(pages::error_page(StatusCode::METHOD_NOT_ALLOWED));
    }
    // A domain with a certificate is served by HTTPS only.
    let port = https.filter(|_| origin.scheme == "http" && vhost.key.is_some())?;
    // A client that used port 80 may have passed a router that forwards the default ports to this node's.
    let is_default = port == HTTPS_PORT || origin.port().is_none_or(|port| port == HTTP_PORT);
    let port = if is_default { String::new() } else { format!(":{port}") };
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    Some(pages::redirect(method.is_safe(), &format!("https://{}{port}{path}", url.host)))
}

/// Whether `text` is a valid ACME challenge token (RFC 8555, section 8.1). Only valid tokens are echoed to clients.
fn is_acme_token(text: &str) -> bool {
    (1..=128).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}
