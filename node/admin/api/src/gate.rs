//! Checks that run before the router: Host and Origin, authentication (token, session or peer uid), and the size and
//! time limits of the body.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, Uri};
use axum::response::IntoResponse;
use fabric::model::Name;
use fabric::{BoxFuture, Code, CustomCertificate, NodeId, RateLimiter, Share, Shares, TokenId};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use netvirt::budget::Account;
use serde_json::Value;
use smartnode_api_types::freshness::STALENESS_HEADER;
use smartnode_kv::limits::{LARGE_REQUEST_TIMEOUT, SMALL_VALUE_BYTES_MAX};
use tokio::time::Instant;
use tower::ServiceExt;

use super::anonymous_limits::AnonymousRateLimiter;
use super::auth_failures::FailedAttempts;
use super::backend::{Caller, LimitScope, Rights, SessionId};
use super::denials::RequestTrace;
use super::extract::{body_too_large, too_large};
use super::failure::{Class, Failure};
use super::metrics::HttpMetrics;
use super::session_routes::no_console_on_worker;
use super::sessions::{self, CODE_PREFIX, Credential, SESSION_PATH, Sessions};
use crate::hooks::ApiHooks;
use crate::limits::*;
use crate::operations;
use crate::referral;
use crate::relay::{self, Forwarded, Relay, VOTER_DNS_NAME};
use crate::respond::{ApiError, PROBLEM_JSON, render_for};
use crate::time_budget;
use crate::traits::Authenticator;

use crate::shared::{ApiState, HandlerState};
use crate::site_proxy;
use crate::types::ALL_SITES;

/// Path of the OpenAPI document, which is the same for all callers.
pub(crate) const OPENAPI_PATH: &str = "/v1/openapi.json";

/// Serves a web console file, given the request's path and headers. Returns `None` if the path is not a console file.
pub type PageHandler = fn(&str, &HeaderMap) -> Option<Response<Body>>;

/// Determines a request's timeout and body size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    Standard,
    /// Needs no token.
    Public,
    /// Packs an image.
    PackImage,
    /// Sends an archive, keys or the content of a volume as its body.
    Import,
    /// Writes its body as a value to a key-value store.
    KvValue,
    /// Uploads files: a project, an app, chunks or their digests.
    Bulk,
}

impl RequestKind {
    fn classify(parts: &Parts) -> Self {
        if parts.method == Method::GET && !operations::is_public(parts.uri.path()) {
            return RequestKind::Standard;
        }
        // The segments after `/v1/tenants/NAME`.
        let segments: Vec<&str> = parts.uri.path().split('/').skip(4).collect();
        let is_bulk = match segments[..] {
            ["projects" | "apps" | "chunks", _] => parts.method == Method::PUT,
            ["chunks"] | ["projects", _, "down"] | ["images", _, "import"] | ["apps", _, "secrets"] => {
                parts.method == Method::POST
            }
            _ => false,
        };
        let is_store = matches!(segments[..], ["kv", _, _]);
        match parts.uri.path().rsplit('/').next() {
            _ if operations::is_public(parts.uri.path()) => RequestKind::Public,
            _ if is_bulk => RequestKind::Bulk,
            Some("images") if parts.method == Method::POST => RequestKind::PackImage,
            Some("archives" | "content") if parts.method == Method::POST => RequestKind::Import,
            Some("import") if parts.method == Method::POST && is_store => RequestKind::Import,
            Some("value") if parts.method == Method::PUT && is_store => RequestKind::KvValue,
            _ => RequestKind::Standard,
        }
    }

    /// Maximum time until the response starts.
    fn timeout(self) -> Duration {
        match self {
            RequestKind::Standard | RequestKind::Public => API_REQUEST_TIMEOUT,
            RequestKind::KvValue => LARGE_REQUEST_TIMEOUT,
            RequestKind::PackImage | RequestKind::Bulk => API_PACK_TIMEOUT,
            RequestKind::Import => API_IMPORT_TIMEOUT,
        }
    }

    /// Whether the handler reads the body. It must reserve memory for a value that may be large.
    fn is_streamed(self, body: &Incoming) -> bool {
        let is_small = body.size_hint().exact().is_some_and(|bytes| bytes <= SMALL_VALUE_BYTES_MAX as u64);
        self == RequestKind::Import || (self == RequestKind::KvValue && !is_small)
    }

    fn body_bytes_max(self) -> usize {
        match self {
            RequestKind::Public => API_UNAUTHENTICATED_BODY_BYTES_MAX,
            RequestKind::KvValue => SMALL_VALUE_BYTES_MAX,
            _ => API_BODY_BYTES_MAX,
        }
    }
}

/// The listener that a connection came through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    /// The Unix socket, with the peer's uid from `SO_PEERCRED`.
    Unix { uid: u32 },
    /// The TCP port, with the client's address.
    Tcp(IpAddr),
    /// The TCP port with TLS.
    Tls {
        client_ip: IpAddr,
        /// The local address that the client connected to.
        local_ip: IpAddr,
    },
    /// A link from another site, which has authenticated the caller.
    Site,
    /// A TLS connection that a worker has passed unopened. The address is only the worker's claim.
    Passed { worker: NodeId, client_ip: IpAddr },
    /// A stream from a node outside Raft, which has checked the request and authenticated the caller.
    Forwarded { client_ip: Option<IpAddr> },
}

impl Transport {
    /// The client's address, or `None` on the Unix socket.
    fn client_ip(self) -> Option<IpAddr> {
        match self {
            Transport::Unix { .. } | Transport::Site => None,
            Transport::Tcp(from) | Transport::Tls { client_ip: from, .. } => Some(from),
            Transport::Passed { client_ip, .. } => Some(client_ip),
            Transport::Forwarded { client_ip } => client_ip,
        }
    }

    /// The address that rate limits count. A worker could evade them with false addresses, or use up another client's
    /// share, so its clients count together. Their key is a multicast address, which no real client has.
    fn rate_limit_key(self) -> Option<IpAddr> {
        let Transport::Passed { worker, .. } = self else { return self.client_ip() };
        let mut octets = [0xff; 16];
        octets[1..].copy_from_slice(&worker.0[..15]);
        Some(Ipv6Addr::from(octets).into())
    }

    /// The client, for the log of denied requests.
    fn describe_client(self) -> String {
        match (self, self.client_ip()) {
            (Transport::Passed { .. }, Some(from)) => format!("unverified {}", from.to_canonical()),
            (_, Some(from)) => from.to_canonical().to_string(),
            (Transport::Unix { uid }, None) => format!("uid {uid}"),
            (Transport::Site, None) => "site link".to_owned(),
            (_, None) => "another node's socket".to_owned(),
        }
    }

    /// Whether the client is on another host, possibly behind a reverse proxy on this one.
    fn is_remote(self, headers: &HeaderMap) -> bool {
        !matches!(self, Transport::Unix { .. } | Transport::Tcp(_))
            || ["forwarded", "x-forwarded-for"].into_iter().any(|name| headers.contains_key(name))
    }
}

/// The request checks and rate limits shared by all connections of an admin port.
pub(crate) struct Gate {
    pub router: Router,
    pub state: ApiState,
    pub hooks: Arc<ApiHooks>,
    /// Host names, besides loopback, by which browsers may reach the TCP port.
    pub allowed_hosts: Vec<String>,
    /// A custom TLS certificate, served to clients that send SNI. The names that it covers are also accepted in the
    /// `Host` header.
    pub custom_cert: Option<Arc<CustomCertificate>>,
    /// Serves the web console's files.
    pub page_handler: Option<PageHandler>,
    /// Reaches a voter for the requests that this node cannot serve.
    pub relay: Option<Arc<dyn Relay>>,
    pub sessions: Arc<Sessions>,
    pub metrics: Arc<HttpMetrics>,
    /// In-flight requests per token.
    pub token_requests: Arc<Shares<TokenId>>,
    /// In-flight requests per tenant.
    pub tenant_requests: Arc<Shares<Name>>,
    /// Request rate limiter per tenant.
    pub tenant_rate: RateLimiter<Name>,
    /// In-flight uploads per top-level tenant. The key is `None` for callers without a tenant.
    pub upload_slots: Arc<Shares<Option<Name>>>,
    /// Rate limiter for requests without a token.
    pub anonymous_rate: AnonymousRateLimiter,
    /// Failed authentication attempts per remote host.
    pub auth_failures: Mutex<FailedAttempts>,
}

/// Strips the port and converts to lower case. `[::1]` keeps its brackets.
fn without_port(authority: &str) -> Cow<'_, str> {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => authority,
    };
    if host.bytes().any(|b| b.is_ascii_uppercase()) { host.to_ascii_lowercase().into() } else { host.into() }
}

impl Gate {
    /// A gate that serves no console and accepts only loopback host names.
    pub(crate) fn new(state: HandlerState) -> Self {
        let state = ApiState(state.into());
        Gate {
            page_handler: None,
            relay: None,
            sessions: state.sessions.clone(),
            hooks: state.hooks.clone(),
            metrics: state.metrics.clone(),
            router: crate::router::router(state.clone()),
            state,
            allowed_hosts: Vec::new(),
            custom_cert: None,
            token_requests: Shares::new(API_ALL_TOKENS_REQUESTS_MAX, API_REQUESTS_PER_TOKEN_MAX),
            tenant_requests: Shares::new(API_ALL_TENANTS_REQUESTS_MAX, API_ALL_TENANTS_REQUESTS_MAX),
            tenant_rate: RateLimiter::new(API_BURST_WINDOW, API_BURST_WINDOW),
            upload_slots: Shares::new(API_BULK_REQUESTS_MAX, API_BULK_REQUESTS_MAX),
            anonymous_rate: Default::default(),
            auth_failures: FailedAttempts::default().into(),
        }
    }

    /// Serves a request for another site, or for all sites. Ends it if the caller loses access.
    async fn forward(
        &self,
        site: &str,
        caller: &Caller,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, Failure> {
        let (sites, (parts, body)) = (&*self.hooks.sites, request.into_parts());
        let tenant = crate::request_tenant::request_tenant(&parts.uri, &parts.headers);
        if site == ALL_SITES {
            let (router, auth, own) = (self.router.clone(), self.hooks.auth.clone(), caller.clone());
            let local = move |mut request: Request<Body>| -> BoxFuture<_> {
                let (router, auth, caller) = (router.clone(), auth.clone(), own.clone());
                request.extensions_mut().insert(caller.clone());
                Box::pin(async move {
                    let Ok(response) = render_for(Some(&caller), router.oneshot(request)).await;
                    Ok(redact_response(&*auth, &caller, response).await)
                })
            };
            let list = site_proxy::list_all(sites, (caller, tenant.as_ref()), (&parts.method, &parts.uri), &local);
            let (list, freshness) = smartnode_api_types::freshness::collect(list).await;
            let mut response = crate::respond::Json(list?).into_response();
            freshness.write_to(response.headers_mut());
            return Ok(response);
        }
        let timeout = RequestKind::classify(&parts).timeout();
        let remote = sites.connect_site(caller, site, tenant.as_ref()).await?;
        let stream = site_proxy::until(self.state.wait_for_revocation(caller), remote);
        let response = site_proxy::forward(site, stream, Request::from_parts(parts, Body::new(body)));
        let response = tokio::time::timeout(timeout, response).await;
        response.unwrap_or_else(|_| Err(Failure::timeout(&format!("a response from site {site}"), timeout)))
    }

    fn is_allowed_host(&self, transport: Transport, authority: &str) -> bool {
        let host = without_port(authority);
        // Accept this node's own IP address, but not host names that resolve to it, since an attacker can register such
        // a name.
        if let Transport::Tls { local_ip: local, .. } = transport {
            let bare = host.trim_start_matches('[').trim_end_matches(']');
            if bare.parse() == Ok(local)
                || bare == VOTER_DNS_NAME
                || self.custom_cert.as_ref().is_some_and(|cert| cert.covers_host(bare))
            {
                return true;
            }
        }
        ["localhost", "127.0.0.1", "[::1]"].contains(&&*host)
            || (matches!(transport, Transport::Passed { .. }) && host == VOTER_DNS_NAME)
            || self.allowed_hosts.iter().any(|name| name.eq_ignore_ascii_case(&host))
    }

    /// Rejects requests from other web sites. The `Host` check stops DNS rebinding, and the `Origin` check stops
    /// cross-origin requests.
    fn check_host_and_origin(&self, transport: Transport, headers: &HeaderMap) -> Result<(), Failure> {
        if matches!(transport, Transport::Forwarded { .. }) {
            return Ok(());
        }
        let text = |value: &HeaderValue| value.to_str().unwrap_or("").to_owned();
        if !matches!(transport, Transport::Unix { .. }) {
            let mut hosts = headers.get_all(HOST).iter();
            let host = hosts.next().and_then(|value| value.to_str().ok()).unwrap_or_default();
            if host.is_empty() || hosts.next().is_some() || !self.is_allowed_host(transport, host) {
                return Err(fabric::Refusal::new(
                    Code::Denied,
                    format!("host name {host:?} is not allowed on the admin port"),
                )
                .field("Host", host)
                .hint("use 127.0.0.1, or add the name to admin_names in smartnode.toml")
                .into());
            }
        }
        if let Some(origin) = headers.get(ORIGIN).map(text) {
            let authority = origin.split_once("://").map_or("", |(_, authority)| authority);
            if !self.is_allowed_host(transport, authority) {
                return Err(fabric::Refusal::new(
                    Code::Denied,
                    format!("cross-origin requests from {origin} are not allowed"),
                )
                .field("Origin", origin)
                .hint(
                    "open the page directly at the node's admin address, or add the page's host name to admin_names \
                     in smartnode.toml",
                )
                .into());
            }
        }
        Ok(())
    }

    /// Fails on a worker or witness, which has no sessions and no access to the identity provider.
    fn check_accepts_logins(&self) -> Result<(), Failure> {
        if self.relay.as_ref().is_some_and(|relay| relay.is_worker()) {
            return Err(Failure::new(Code::Misdirected, "this node is a worker or witness and accepts no logins"));
        }
        Ok(())
    }

    /// Returns the request's credential and, if it came from a browser session, the session's id.
    fn extract_credential(
        &self,
        transport: Transport,
        request: &Request<Incoming>,
    ) -> Result<(Credential, Option<SessionId>), Failure> {
        const AUTH_HINT: &str =
            "pass --token-file FILE (API: Authorization: Bearer TOKEN), or use the Unix socket as root";
        let headers = request.headers();
        if let Some(value) = headers.get(AUTHORIZATION) {
            let token = value.to_str().ok().and_then(|text| text.strip_prefix("Bearer ")).map(str::trim);
            let token = token.filter(|token| !token.is_empty());
            let token = token.ok_or_else(|| {
                Failure::new(Code::Unauthenticated, "invalid Authorization header: expected a bearer token")
                    .hint(AUTH_HINT)
            })?;
            if !token.starts_with(CODE_PREFIX)
                || (request.method(), request.uri().path()) != (&Method::POST, SESSION_PATH)
            {
                return Ok((Credential::Token(token.to_owned()), None));
            }
            let invalid_code = || {
                Failure::new(Code::Unauthenticated, "the login code has expired or was already used")
                    .hint("smartnode ui")
            };
            return Ok((
                self.sessions.redeem(token).ok_or_else(|| self.record_auth_failure(transport, invalid_code()))?,
                None,
            ));
        }
        if let Some(key) = sessions::extract_key(headers) {
            self.check_accepts_logins()?;
            let expired = || Failure::new(Code::Unauthenticated, "the session has expired").hint("log in again");
            return self.sessions.find(key, headers).map(|(id, credential)| (credential, Some(id))).ok_or_else(expired);
        }
        match transport {
            Transport::Unix { uid: 0 } => Ok((Credential::Root, None)),
            Transport::Unix { uid } => {
                Err(Failure::new(Code::Unauthenticated, format!("a token is required for non-root users (uid {uid})"))
                    .hint(AUTH_HINT))
            }
            _ => Err(Failure::new(Code::Unauthenticated, "a token is required for TCP connections").hint(AUTH_HINT)),
        }
    }

    async fn authenticate(&self, transport: Transport, request: &mut Request<Incoming>) -> Result<Caller, Failure> {
        if let (Transport::Site | Transport::Forwarded { .. }, Some(caller)) =
            (transport, request.extensions().get::<Caller>())
        {
            return Ok(caller.clone());
        }
        let (credential, session) = self.extract_credential(transport, request)?;
        let caller = match &credential {
            Credential::Root => self.hooks.auth.root_caller(),
            Credential::Token(token) => {
                let tenant = crate::request_tenant::request_tenant(request.uri(), request.headers());
                let result = self.hooks.auth.authenticate_in(token, transport.client_ip(), tenant.as_ref()).await;
                let caller = result.map_err(|failure| {
                    if session.is_some() { failure } else { self.record_auth_failure(transport, failure) }
                })?;
                // A worker could claim any address, so the token must also be valid without one.
                if matches!(transport, Transport::Passed { .. }) {
                    let result = self.hooks.auth.authenticate_in(token, None, tenant.as_ref()).await;
                    result.map_err(restricted_token_through_worker)?;
                }
                caller
            }
        };
        // No other handler needs the secret itself.
        if request.uri().path().starts_with(SESSION_PATH) {
            request.extensions_mut().insert(credential);
        }
        Ok(Caller { session, is_ip_unverified: matches!(transport, Transport::Passed { .. }), ..caller })
    }

    /// Serves a web console file. No token is required.
    fn serve_page(&self, request: &Request<Incoming>) -> Option<Result<Response<Body>, Failure>> {
        let pages = self.page_handler.filter(|_| matches!(*request.method(), Method::GET | Method::HEAD))?;
        let page = pages(request.uri().path(), request.headers())?;
        Some(if self.hooks.auth.root_caller().rights == Rights::Operator {
            Ok(page)
        } else {
            Err(no_console_on_worker())
        })
    }

    /// Sends a browser that a worker has refused to a voter's console, if one has a published name.
    async fn redirect_if_refused(
        &self,
        page: Result<Response<Body>, Failure>,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, Failure> {
        let refusal = match page {
            Ok(page) => return Ok(page),
            Err(refusal) => refusal,
        };
        let url = referral::voter_url(self.relay.as_deref(), headers.get(HOST)).await;
        referral::redirect_to_console(refusal, url.as_deref())
    }

    /// Counts a failed authentication, and throttles a host that has too many.
    pub(crate) fn record_auth_failure(&self, transport: Transport, failure: Failure) -> Failure {
        let from =
            transport.rate_limit_key().filter(|from| failure.class == Class::Unauthenticated && !from.is_loopback());
        let Some(from) = from else { return failure };
        let count =
            self.auth_failures.lock().unwrap_or_else(PoisonError::into_inner).record_failure(from, Instant::now());
        if !FailedAttempts::exceeds_limit(count) {
            return failure;
        }
        if count == API_AUTH_FAILURES_MAX + 1 {
            let from = transport.describe_client();
            tracing::warn!(%from, "throttled a client after repeated authentication failures");
        }
        Failure::new(Code::Busy, "too many failed authentication attempts from your address").hint("retry in a minute")
    }

    /// Acquires a request slot for the caller's tenant and waits for its rate limiter.
    pub(crate) async fn acquire_tenant_slot(&self, caller: Option<&Caller>) -> Result<Option<Share<Name>>, Failure> {
        let Some(Rights::Tenant(tenant)) = caller.map(|caller| &caller.rights) else { return Ok(None) };
        let LimitScope { name, per_second } = self.hooks.limits.limit_scope(tenant);
        let busy = || Failure::new(Code::Busy, "too many requests from this tenant").hint("retry in a few seconds");
        let slot = self.tenant_requests.try_acquire(&name).ok_or_else(busy)?;
        match per_second {
            Some(per_second) if !self.tenant_rate.wait(&name, per_second).await => Err(busy()),
            _ => Ok(Some(slot)),
        }
    }

    async fn acquire_upload_slot(&self, caller: &Caller) -> Result<Share<Option<Name>>, Failure> {
        let tenant = if let Rights::Tenant(tenant) = &caller.rights {
            Some(self.hooks.limits.limit_scope(tenant).name)
        } else {
            None
        };
        let slot = tokio::time::timeout(API_WAIT_MAX, self.upload_slots.acquire(&tenant)).await;
        slot.map_err(|_| Failure::new(Code::Busy, "too many concurrent uploads").hint("retry later"))
    }

    /// Refuses a request that would stop the voter instead of the worker that the client has dialed, a login on a
    /// worker, and a remote readiness probe of a node on which requests would fail.
    async fn check_target(&self, transport: Transport, uri: &Uri, headers: &HeaderMap) -> Result<(), Failure> {
        if matches!(transport, Transport::Passed { .. }) && uri.path().starts_with("/v1/self/") {
            return Err(Failure::denied("this address belongs to a worker, which only local clients can control")
                .hint("run the command as root on that node"));
        }
        if uri.path().starts_with("/v1/login") {
            self.check_accepts_logins()?;
        }
        let is_local_probe = uri.query().unwrap_or_default().split('&').any(|pair| pair == "local=true");
        let is_remote_probe = uri.path() == "/readyz" && !is_local_probe && transport.is_remote(headers);
        match &self.relay {
            Some(voters) if is_remote_probe => voters.check_serving().await,
            _ => Ok(()),
        }
    }

    /// Serves a request here or, if it needs a key that this node lacks, on a voter.
    async fn route_or_forward(
        &self,
        transport: Transport,
        caller: Option<&Caller>,
        request: Request<Body>,
        timeout: Duration,
    ) -> Result<Response<Body>, Failure> {
        if let Some(voters) = &self.relay
            && !matches!(transport, Transport::Passed { .. } | Transport::Forwarded { .. })
            && relay::needs_keys(request.method(), request.uri().path())
            && let Some(stream) = voters.open_forwarded(caller, transport.client_ip()).await
        {
            let is_write = !request.method().is_safe();
            let response = tokio::time::timeout(timeout, Box::pin(relay::forward(stream, request))).await;
            let response = response.map_err(|_| Failure::timeout("a response from a voter", timeout))??;
            if is_write && response.status().is_success() {
                voters.catch_up().await;
            }
            return Ok(response);
        }
        self.route(caller, request, timeout).await
    }

    async fn handle(
        &self,
        transport: Transport,
        mut request: Request<Incoming>,
        trace: &mut RequestTrace,
    ) -> Result<Response<Body>, Failure> {
        self.check_host_and_origin(transport, request.headers())?;
        reject_token_in_url(request.uri())?;
        let site = site_proxy::strip_site(request.uri_mut()).filter(|site| !self.hooks.sites.is_local_site(site));
        let (page, is_public) = (self.serve_page(&request), operations::is_public(request.uri().path()));
        if (site.is_some() || transport == Transport::Site)
            && (is_public || request.uri().path().starts_with(SESSION_PATH))
        {
            return Err(Failure::denied("logins and sessions are not available through a site link"));
        }
        if (is_public || page.is_some()) && !matches!(transport, Transport::Unix { uid: 0 }) {
            self.anonymous_rate.admit(transport.rate_limit_key(), request.uri().path()).await?;
        }
        self.check_target(transport, request.uri(), request.headers()).await?;
        if let Some(page) = page {
            return self.redirect_if_refused(page, request.headers()).await;
        }
        trace.caller = if is_public { None } else { Some(self.authenticate(transport, &mut request).await?) };
        let caller = trace.caller.as_ref();
        let token = caller.and_then(|caller| caller.token);
        let _token_slot =
            token.map(|token| self.token_requests.try_acquire(&token).ok_or_else(too_many_requests)).transpose()?;
        let _tenant_slot = self.acquire_tenant_slot(caller).await?;
        if let (Some(site), Some(caller)) = (site, caller) {
            return Box::pin(self.forward(&site, caller, request)).await;
        }
        let (mut parts, body) = request.into_parts();
        if let Some(caller) = caller {
            parts.extensions.insert(caller.clone());
        }
        let kind = RequestKind::classify(&parts);
        let _upload_slot = match (kind, caller) {
            (RequestKind::Bulk, Some(caller)) => Some(self.acquire_upload_slot(caller).await?),
            _ => None,
        };
        let body = match parts.method {
            Method::GET | Method::HEAD => Body::empty(),
            _ if kind.is_streamed(&body) => Body::new(body),
            _ if kind == RequestKind::Bulk => Body::from(read_body(body, API_BULK_BYTES_MAX, API_BULK_TIMEOUT).await?),
            _ => Body::from(read_body(body, kind.body_bytes_max(), API_BODY_TIMEOUT).await?),
        };
        // Uploads have their own limits. Charging them would let one large image delay the rest of its deployment.
        let account = match (caller.map(|caller| &caller.rights), kind) {
            (Some(Rights::Tenant(tenant)), RequestKind::Standard | RequestKind::KvValue) => {
                time_budget::admit(&self.hooks, tenant).await?
            }
            _ => Account::default(),
        };
        if kind == RequestKind::Standard && !parts.method.is_safe() {
            account.charge(time_budget::WRITE_COST);
        }
        let request = Request::from_parts(parts, body);
        account.measure(pin!(self.route_or_forward(transport, caller, request, kind.timeout()))).await
    }

    async fn route(
        &self,
        caller: Option<&Caller>,
        request: Request<Body>,
        timeout: Duration,
    ) -> Result<Response<Body>, Failure> {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let caller = caller.filter(|_| uri.path() != OPENAPI_PATH);
        match tokio::time::timeout(timeout, render_for(caller, self.router.clone().oneshot(request))).await {
            Ok(Ok(response)) => Ok(match caller {
                Some(caller) => redact_response(&*self.hooks.auth, caller, response).await,
                None => response,
            }),
            Ok(Err(never)) => match never {},
            Err(_) => Err(Failure::timeout(&format!("a response to {method} {}", uri.path()), timeout)),
        }
    }

    pub(crate) async fn serve(&self, transport: Transport, request: Request<Incoming>) -> Response<Body> {
        let mut trace = RequestTrace::from_request(&request);
        let (uri, host) = (request.uri().clone(), request.headers().get(HOST).cloned());
        let result = self.handle(transport, request, &mut trace).await;
        let mut response = match result {
            Ok(response) => response,
            Err(failure) if failure.class == Class::Misdirected => {
                let url = referral::voter_url(self.relay.as_deref(), host.as_ref()).await;
                referral::misdirected(failure, url.as_deref(), &uri)
            }
            Err(failure) => {
                let mut response = ApiError(failure).into_response();
                // The router adds the age to all other responses. Anonymous clients learn nothing about the cluster.
                if trace.caller.is_some() {
                    let age_ms = self.hooks.quorum.ledger_age_ms();
                    response.headers_mut().insert(STALENESS_HEADER, HeaderValue::from(age_ms));
                }
                response
            }
        };
        if response.extensions().get::<Forwarded>().is_none() {
            trace.record_if_denied(&self.hooks, &response, &|| transport.describe_client());
        }
        if response.body().size_hint().exact().is_none() {
            // Stops nginx from buffering event and log streams.
            response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
        }
        self.metrics.record_response(response.status().as_u16());
        response
    }
}

fn restricted_token_through_worker(failure: Failure) -> Failure {
    if failure.class != Class::Unauthenticated {
        return failure;
    }
    Failure::new(Code::Unauthenticated, "a token that is limited to certain addresses is not accepted through a worker")
        .hint("connect to another node")
}

pub(crate) fn too_many_requests() -> Failure {
    let message = format!("this token has reached the limit of {API_REQUESTS_PER_TOKEN_MAX} concurrent requests");
    Failure::new(Code::Busy, message).hint("retry after some of them have finished")
}

/// Rejects a URL that contains a token, since servers and proxies log URLs.
fn reject_token_in_url(uri: &Uri) -> Result<(), Failure> {
    let parts = [uri.authority().map(|it| it.as_str()), uri.path_and_query().map(|it| it.as_str())];
    if !parts.into_iter().flatten().any(fabric::contains_token) {
        return Ok(());
    }
    Err(Failure::new(Code::Invalid, "the request URL contains a token, which may leak through logs")
        .hint("revoke the token, and send a new one as Authorization: Bearer TOKEN"))
}

/// Removes from a JSON response the data that the caller may not read.
pub(crate) async fn redact_response(
    auth: &dyn Authenticator,
    caller: &Caller,
    response: Response<Body>,
) -> Response<Body> {
    let kind = response.headers().get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    if kind != b"application/json" && kind != PROBLEM_JSON.as_bytes() {
        return response;
    }
    let Some(redaction) = auth.redaction_for(caller) else { return response };
    let (mut parts, body) = response.into_parts();
    // No size limit is needed, since the handler has already built the whole response in memory.
    let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let Ok(mut json) = serde_json::from_slice::<Value>(&bytes) else {
        return Response::from_parts(parts, Body::from(bytes));
    };
    match parts.extensions.get::<Failure>() {
        Some(failure) => redaction.redact_problem(&mut json, &failure.refusal),
        None => redaction.redact_value(&mut json),
    }
    crate::rights::hints::restrict(caller, &mut json);
    parts.headers.remove(CONTENT_LENGTH);
    Response::from_parts(parts, Body::from(json.to_string()))
}

/// Reads the whole body, enforcing the size limit and the timeout.
pub(crate) async fn read_body(mut body: Incoming, bytes_max: usize, timeout: Duration) -> Result<Bytes, Failure> {
    let declared_bytes = body.size_hint().lower();
    if declared_bytes > bytes_max as u64 {
        return Err(body_too_large(&declared_bytes.to_string(), bytes_max));
    }
    // Append each frame to one buffer instead of collecting the frames. With one-byte frames, the per-frame overhead
    // would be forty times the body size.
    let read = async {
        let mut content = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Failure::malformed("body", "truncated", error.to_string()))?;
            let data = frame.into_data().unwrap_or_default();
            if content.len() + data.len() > bytes_max {
                return Err(too_large(bytes_max));
            }
            content.extend_from_slice(&data);
        }
        Ok(content.into())
    };
    match tokio::time::timeout(timeout, read).await {
        Ok(result) => result,
        Err(_) => {
            let message = format!("timed out waiting for the request body after {}", fabric::human::duration(timeout));
            Err(Failure::new(Code::SlowRequest, message).hint("check your connection and retry"))
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;

    use super::{Transport, without_port};
    use crate::auth_failures::client_key;

    #[test]
    fn address_from_a_worker_affects_no_rate_limit_and_is_marked() {
        let passed = |worker: u8, address: &str| Transport::Passed {
            worker: NodeId([worker; 32]),
            client_ip: address.parse().unwrap(),
        };
        let key = |transport: Transport| client_key(transport.rate_limit_key().unwrap());
        assert_eq!(key(passed(1, "192.0.2.7")), key(passed(1, "127.0.0.1")));
        assert_ne!(key(passed(1, "192.0.2.7")), key(passed(2, "192.0.2.7")));
        assert!(key(passed(1, "127.0.0.1")).is_multicast());
        assert_eq!(passed(1, "192.0.2.7").describe_client(), "unverified 192.0.2.7");
    }

    #[test]
    fn a_host_is_compared_without_its_port() {
        assert_eq!(without_port("LocalHost:7421"), "localhost");
        assert_eq!(without_port("[::1]:7421"), "[::1]");
        assert_eq!(without_port("[::1]"), "[::1]");
        assert_eq!(without_port("127.0.0.1"), "127.0.0.1");
        assert_eq!(without_port("localhost.evil.example"), "localhost.evil.example");
    }
}
