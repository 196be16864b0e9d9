//! Admits requests: finds their domain, applies limits and the login, and answers those that need no machine.

mod exchange;
mod forward;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use fabric::Shares;
use fabric::model::RouteOptions;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode, header};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::access::{AccessControl, Admission, AuthTransport, Denial, remove_claims};
use crate::access_log::{Attempt, Cause, RequestInfo};
use crate::backends::Backends;
use crate::body::{ClientBody, RequestBody, ResponseBody};
use crate::clients::{ClientConnection, ClientLimiter, LoginRateLimiter};
use crate::credentials::BASIC_CHALLENGE;
use crate::forwarded::{TrustedProxies, reported_scheme};
use crate::headers::{Origin, is_valid_authority};
use crate::limits::{ACCESS_RECHECKS_MAX, HEAD_TIMEOUT, PROXY_IDLE_TIMEOUT};
use crate::login::{self, AuthCheckV1, AuthVerdictV1, IdentityV1, exceptions};
use crate::pool::Pool;
use crate::spool::Spool;
use crate::table::{MachinePort, Table, VirtualHost, normalize_host};
use crate::{Upstreams, pages, rules};

/// Path prefix of ACME challenges (RFC 8555, section 8.3).
pub(crate) const CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";
/// Reports whether this site can serve a domain, for DNS failover. Without a domain, reports that the ingress runs.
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
    pub(crate) access: AccessControl,
    pub(crate) spool: Spool,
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
    pub cause: Cause,
    pub start: Instant,
}

/// The original client of a request.
struct Caller {
    conn: Arc<ClientConnection>,
    /// The scheme that the client used.
    scheme: &'static str,
    https: HttpsRedirect,
    is_from_trusted_proxy: bool,
}

/// Where a client that uses plain HTTP can be redirected.
#[derive(Clone, Copy)]
enum HttpsRedirect {
    To(u16),
    PortClosed,
    /// A proxy has omitted the scheme. The client may already use HTTPS, so a redirect could loop.
    SchemeUnknown,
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
    is_from_trusted_proxy: bool,
}

impl Routed<'_> {
    /// Adds the route's headers to a response from the ingress itself.
    fn with_headers(&self, mut response: Response<ResponseBody>) -> Response<ResponseBody> {
        rules::set_headers(self.options, response.headers_mut());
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
    fn from_request(request: &Request<ClientBody>) -> Option<Self> {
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

    /// Whether the response describes the requested domain itself, so that no other domain can provide it.
    fn is_reserved(&self) -> bool {
        self.path == HEALTH_PATH || self.path.starts_with(CHALLENGE_PREFIX)
    }

    /// Routes this URL like one of the default domain. The machine still receives the client's `Host`.
    fn use_default_host<'t>(&mut self, table: &'t Table) -> Option<&'t VirtualHost> {
        self.host = table.default_host.clone().filter(|_| !self.is_reserved())?;
        table.find(&self.host)
    }
}

impl Gateway {
    /// Handles a request received over `scheme`.
    pub(crate) async fn respond(
        &self,
        conn: &Arc<ClientConnection>,
        scheme: &'static str,
        request: Request<ClientBody>,
    ) -> Response<ResponseBody> {
        let start = request.extensions().get::<FailedAttempt>().map_or_else(Instant::now, |attempt| attempt.start);
        let url = RequestedUrl::from_request(&request);
        if request.uri().path() == HEALTH_PATH && url.as_ref().is_none_or(|url| is_address(&url.host)) {
            return respond_early(request, pages::text(StatusCode::OK, "ok\n"));
        }
        let Some(mut url) = url else {
            return respond_early(request, pages::error_page(StatusCode::BAD_REQUEST));
        };
        let table = self.tables.borrow().clone();
        let known = table.find(&url.host);
        let unknown_host = known.is_none().then(|| url.host.clone());
        let Some(vhost) = known.or_else(|| url.use_default_host(&table)) else {
            return respond_early(request, pages::error_page(StatusCode::NOT_FOUND));
        };
        vhost.account.charge_task();
        let caller = self.identify_caller(conn, scheme, table.https_port, request.headers());
        let (client, scheme) = caller.as_ref().map_or((conn.address, scheme), |it| (it.conn.address, it.scheme));
        let prefix = vhost.route(&url.path).map(|(prefix, _)| prefix).filter(|_| !url.is_reserved());
        let host = unknown_host.as_ref().unwrap_or(&url.host);
        let mut entry = vhost.access_log.begin(prefix, &RequestInfo::of(&request, client, scheme, host), start);
        let response = match caller {
            Some(caller) => self.serve(caller, &url, vhost, request, &mut entry.attempt, 0).await,
            None => respond_early(request, refusal(Cause::ClientLimit, StatusCode::TOO_MANY_REQUESTS)),
        };
        vhost.metrics.record(response.status().as_u16(), start.elapsed());
        entry.attach(response)
    }

    /// How long an HTTP/1 connection may wait for the headers of its next request.
    pub(crate) fn idle_timeout(&self, conn: &ClientConnection) -> Duration {
        let default = if self.trusted.contains(conn.address) { PROXY_IDLE_TIMEOUT } else { HEAD_TIMEOUT };
        self.tables.borrow().client_idle_timeout.unwrap_or(default)
    }

    async fn serve(
        &self,
        Caller { conn, scheme, https, is_from_trusted_proxy }: Caller,
        url: &RequestedUrl,
        vhost: &VirtualHost,
        mut request: Request<ClientBody>,
        attempt: &mut Attempt,
        rechecks: usize,
    ) -> Response<ResponseBody> {
        let origin = Origin { client: conn.address, scheme, authority: &url.authority };
        let (prefix, defaults) = (vhost.route(&url.path).map_or("", |(prefix, _)| prefix), RouteOptions::default());
        let options = vhost.rule(prefix).unwrap_or(&defaults);
        let route = Routed { url, origin, vhost, prefix, options, is_from_trusted_proxy };
        if let Some(response) =
            local_response(route, https, &request).or_else(|| canonical_redirect(route, https, &request))
        {
            return respond_early(request, response);
        }
        let mut admission = Admission::new(vhost, &url.path);
        if is_from_trusted_proxy && admission.has_allow_list() && self.trusted.hides_client(request.headers()) {
            return respond_early(request, route.with_headers(Denial::Address.into_response()));
        }
        if let Err(denial) = self.access.check_client(vhost, &admission, origin.client) {
            return respond_early(request, route.with_headers(denial.into_response()));
        }
        let Some(share) = self.in_flight.try_acquire(&vhost.tenant) else {
            return respond_early(request, refusal(Cause::TenantLimit, StatusCode::SERVICE_UNAVAILABLE));
        };
        let Some(pending) = conn.admit_request() else {
            return respond_early(request, refusal(Cause::ClientLimit, StatusCode::TOO_MANY_REQUESTS));
        };
        // Authentication removes the credentials, which a recheck needs.
        let original_headers = (vhost.requires_login || admission.authenticates()).then(|| request.headers().clone());
        let identity = match self.check_login(route, &mut request).await {
            Access::Granted(identity) => identity,
            Access::Failed(status) => return Box::pin(self.login_response(route, Some(status), request)).await,
            Access::NeedsLogin => return Box::pin(self.login_response(route, None, request)).await,
        };
        if !vhost.policies.is_empty() {
            let kept: &[String] = if is_from_trusted_proxy { &options.keep_headers } else { &[] };
            remove_claims(vhost, request.headers_mut(), kept);
            let checked = Box::pin(self.access.authenticate(self, vhost, origin, &mut admission, &mut request)).await;
            if let Err(denial) = checked {
                return respond_early(request, route.with_headers(denial.into_response()));
            }
        }
        if let Some(headers) = original_headers.filter(|_| rechecks < ACCESS_RECHECKS_MAX)
            && let Some(current) = self.host_with_new_rules(route, &admission)
        {
            drop((share, pending));
            *request.headers_mut() = headers;
            let caller = Caller { conn: conn.clone(), scheme, https, is_from_trusted_proxy };
            return Box::pin(self.serve(caller, url, &current, request, attempt, rechecks + 1)).await;
        }
        let cookies = std::mem::take(&mut admission.cookies);
        request.extensions_mut().insert(admission);
        vhost.billable_requests.fetch_add(1, Ordering::Relaxed);
        let mut response = if let Some(to) = &options.redirect {
            let location = rules::redirect_location(to, origin, prefix, request.uri());
            let response = pages::redirect(request.method().is_safe(), &location);
            respond_early(request, route.with_headers(response))
        } else {
            self.forward(&conn, route, identity, request, attempt).await
        };
        for cookie in cookies {
            response.headers_mut().append(header::SET_COOKIE, cookie);
        }
        response
    }

    /// The current version of the request's domain, if it has rules that the request has not passed.
    fn host_with_new_rules(&self, route: Routed<'_>, passed: &Admission) -> Option<Box<VirtualHost>> {
        let table = self.tables.borrow().clone();
        let current = table.find(&route.url.host).filter(|it| it.tenant == route.vhost.tenant)?;
        (!passed.covers(current, &route.url.path)).then(|| Box::new(current.clone()))
    }

    /// Responds to a request that has not passed the login: with `failure`, or else with the login's next step.
    async fn login_response(
        &self,
        route: Routed<'_>,
        failure: Option<StatusCode>,
        request: Request<ClientBody>,
    ) -> Response<ResponseBody> {
        let Routed { url, origin, vhost, options, .. } = route;
        let is_browser = ["sec-fetch-mode", "referer"].iter().any(|name| request.headers().contains_key(*name));
        let check = |check| self.upstreams.auth_check(&vhost.tenant, &url.host, check);
        let mut response = match failure {
            Some(status) => respond_early(request, pages::error_page(status)),
            None => login::handle(&format!("{}://{}", origin.scheme, url.authority), request, check).await,
        };
        let status = response.status();
        // Scripts on other origins need the route's CORS headers to see a 401. Login pages keep their own.
        if failure.is_some() || status == StatusCode::UNAUTHORIZED {
            response = route.with_headers(response);
        }
        if options.bearer && status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            // git sends a password only after this challenge. A browser would open a password dialog.
            if !is_browser {
                response.headers_mut().append(header::WWW_AUTHENTICATE, HeaderValue::from_static(BASIC_CHALLENGE));
            }
        }
        match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Cause::AuthDenied.tag(response),
            StatusCode::TOO_MANY_REQUESTS => Cause::ClientLimit.tag(response),
            StatusCode::SERVICE_UNAVAILABLE => Cause::AuthUnavailable.tag(response),
            _ => response,
        }
    }

    async fn check_login(&self, route: Routed<'_>, request: &mut Request<ClientBody>) -> Access {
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
            // After a PROXY header, the HTTP headers may be the client's own. They cannot change its address, and a
            // false claim of HTTPS exposes only the client itself.
            let scheme = if conn.is_proxied && reported_scheme(headers) == Some("https") { "https" } else { scheme };
            let https = https.map_or(HttpsRedirect::PortClosed, HttpsRedirect::To);
            return Some(Caller { conn: conn.clone(), scheme, https, is_from_trusted_proxy: false });
        };
        let is_direct = client.address == conn.address;
        let conn = if is_direct { conn.clone() } else { Arc::new(self.clients.admit(client.address)?) };
        // Clients connect to the proxy's ports.
        let https = client.scheme.map_or(HttpsRedirect::SchemeUnknown, |_| HttpsRedirect::To(HTTPS_PORT));
        Some(Caller { conn, scheme: client.scheme.unwrap_or(scheme), https, is_from_trusted_proxy: true })
    }
}

#[async_trait]
impl AuthTransport for Gateway {
    fn table(&self) -> Arc<Table> {
        self.tables.borrow().clone()
    }

    async fn send_auth_request(&self, host: &str, request: Parts) -> Option<Response<ResponseBody>> {
        let path = request.uri.path().to_owned();
        let url = RequestedUrl { authority: host.to_owned(), host: host.to_owned(), path };
        self.subrequest(&url, request).await.ok()
    }
}

fn refusal(cause: Cause, status: StatusCode) -> Response<ResponseBody> {
    cause.tag(pages::error_page(status))
}

fn is_address(host: &str) -> bool {
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// Responds without reading the request body.
pub(crate) fn respond_early(request: Request<ClientBody>, response: Response<ResponseBody>) -> Response<ResponseBody> {
    let (parts, body) = request.into_parts();
    drop(RequestBody::new(&parts, body));
    response
}

/// Responses that need no machine: ACME challenges, health checks and refusals.
fn local_response(
    route: Routed<'_>,
    https: HttpsRedirect,
    request: &Request<ClientBody>,
) -> Option<Response<ResponseBody>> {
    let Routed { url, vhost, .. } = route;
    let token = url.path.strip_prefix(CHALLENGE_PREFIX).filter(|token| is_acme_token(token));
    if let (Some(thumbprint), Some(token)) = (&vhost.thumbprint, token) {
        return Some(pages::challenge(format!("{token}.{thumbprint}")));
    }
    if url.path == HEALTH_PATH {
        // A trusted proxy may end TLS itself, and a check over HTTPS can verify the certificate.
        let is_plain = route.origin.scheme == "http" && !route.is_from_trusted_proxy;
        if is_plain && crate::certificates::lacks_https(vhost, !matches!(https, HttpsRedirect::PortClosed)) {
            return Some(refusal(Cause::HttpsUnavailable, StatusCode::SERVICE_UNAVAILABLE));
        }
        return Some(match vhost.is_healthy() {
            true => pages::text(StatusCode::OK, "ok\n"),
            false => refusal(Cause::NoReadyMachine, StatusCode::SERVICE_UNAVAILABLE),
        });
    }
    (request.method() == Method::CONNECT).then(|| pages::error_page(StatusCode::METHOD_NOT_ALLOWED))
}

/// Sends the client to HTTPS, or from an unknown host to the default domain, if the domain requires that.
fn canonical_redirect(
    route: Routed<'_>,
    https: HttpsRedirect,
    request: &Request<ClientBody>,
) -> Option<Response<ResponseBody>> {
    let Routed { url, origin, vhost, options, .. } = route;
    let location = |scheme: &str, port: Option<u16>| {
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        format!("{scheme}://{}{port}{}", url.host, request.uri().path_and_query().map_or("/", |path| path.as_str()))
    };
    let is_unknown_host = || normalize_host(&url.authority) != url.host;
    let is_plain = origin.scheme == "http";
    let exposes_credentials = is_plain && vhost.credentials_need_https(&url.path);
    let needs_https = exposes_credentials || (is_plain && vhost.is_https_only() && !options.allow_http);
    let location = match https {
        HttpsRedirect::To(port) if needs_https => {
            // A client that used port 80 may have passed a router that forwards the default ports to this node's.
            let is_default = port == HTTPS_PORT || origin.port().is_none_or(|port| port == HTTP_PORT);
            location("https", (!is_default).then_some(port))
        }
        HttpsRedirect::PortClosed if needs_https => {
            return Some(refusal(Cause::HttpsUnavailable, StatusCode::SERVICE_UNAVAILABLE));
        }
        HttpsRedirect::SchemeUnknown if exposes_credentials => {
            let text =
                "503 Service Unavailable\n\nThis page requires HTTPS, but the proxy sent no X-Forwarded-Proto.\n";
            return Some(Cause::HttpsUnavailable.tag(pages::text(StatusCode::SERVICE_UNAVAILABLE, text)));
        }
        // Sessions, and the rules of authentication services, depend on the host name.
        _ if (vhost.requires_login || vhost.policies.has_forward_auth()) && is_unknown_host() => {
            location(origin.scheme, origin.port())
        }
        _ => return None,
    };
    Some(pages::redirect(request.method().is_safe(), &location))
}

/// Whether `text` is a valid ACME challenge token (RFC 8555, section 8.1). Only valid tokens are echoed to clients.
fn is_acme_token(text: &str) -> bool {
    (1..=128).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}
