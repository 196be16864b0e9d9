//! Checks before every handler: the request is meant for this port (Host, Origin), its caller is known (token, session or
//! peer uid), and its body is small and quick enough. Only then does it reach the router.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, Uri};
use axum::response::IntoResponse;
use fabric::ids::TokenId;
use fabric::model::Name;
use fabric::shares::{Pace, Share, Shares};
use fabric::transport::GivenCertificate;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use serde_json::Value;
use smartnode_kv::limits::VALUE_BYTES_MAX;
use tokio::time::Instant;
use tower::ServiceExt;

use super::anonymous::AnonymousRate;
use super::attempts::WrongTokens;
use super::backend::{Backend, Caller, Party, Rights, SessionId};
use super::denials::RequestTrace;
use super::extract::{body_too_large, too_large};
use super::failure::{Class, Failure};
use super::handlers::sessions::not_on_workers;
use super::metrics::HttpMetrics;
use super::redact::Redaction;
use super::respond::PROBLEM_JSON;
use super::sessions::{self, CODE, Credential, SESSION, Sessions};
use crate::limits::*;

/// Paths that need no token.
pub const OPEN: [&str; 5] = ["/healthz", "/readyz", "/v1/login", "/v1/login/begin", "/v1/login/finish"];
/// The path of the API's description, which is the same for everybody.
pub const DOCUMENT: &str = "/v1/openapi.json";

/// Answers a request for a file of the console by its path and its headers; none for other paths.
pub type Pages = fn(&str, &HeaderMap) -> Option<Response<Body>>;

/// Kinds of requests, which differ in their time-outs and in the size of their bodies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    /// Most requests.
    Usual,
    /// Needs no token.
    Open,
    /// Packs an image.
    Pack,
    /// Sends an archive or the content of a volume as its body.
    Import,
    /// Writes a value of a key-value store, which is its body.
    Value,
    /// Brings files: a project, an app, chunks or their digests.
    Bulk,
}

impl RequestKind {
    fn of(parts: &Parts) -> Self {
        // What follows `/v1/tenants/NAME`.
        let below: Vec<&str> = parts.uri.path().split('/').skip(4).collect();
        let is_bulk = match below[..] {
            ["projects" | "apps" | "chunks", _] => parts.method == Method::PUT,
            ["chunks"] | ["projects", _, "down"] | ["images", _, "import"] => parts.method == Method::POST,
            _ => false,
        };
        match parts.uri.path().rsplit('/').next() {
            _ if OPEN.contains(&parts.uri.path()) => RequestKind::Open,
            _ if is_bulk => RequestKind::Bulk,
            Some("images") if parts.method == Method::POST => RequestKind::Pack,
            Some("archives" | "content") if parts.method == Method::POST => RequestKind::Import,
            Some("value") if parts.method == Method::PUT => RequestKind::Value,
            _ => RequestKind::Usual,
        }
    }

    /// How long it may take until its answer begins.
    fn patience(self) -> Duration {
        match self {
            RequestKind::Usual | RequestKind::Open | RequestKind::Value => API_REQUEST_TIMEOUT,
            RequestKind::Pack | RequestKind::Bulk => API_PACK_TIMEOUT,
            RequestKind::Import => API_IMPORT_TIMEOUT,
        }
    }

    /// Bytes of its body.
    fn body_bytes_max(self) -> usize {
        match self {
            RequestKind::Open => API_OPEN_BYTES_MAX,
            RequestKind::Value => VALUE_BYTES_MAX,
            _ => API_BODY_BYTES_MAX,
        }
    }
}

/// The listener that a connection came through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Door {
    /// The unix socket, with the peer's uid by `SO_PEERCRED`.
    Unix {
        /// The peer's uid.
        uid: u32,
    },
    /// The TCP port, with the client's address.
    Tcp(IpAddr),
    /// The TCP port with TLS.
    Tls {
        /// The client's address.
        from: IpAddr,
        /// The address of this host that the client has dialled.
        local: IpAddr,
    },
}

impl Door {
    /// The client's address; none at the socket.
    fn client(self) -> Option<IpAddr> {
        match self {
            Door::Unix { .. } => None,
            Door::Tcp(from) | Door::Tls { from, .. } => Some(from),
        }
    }
}

/// State that all connections of a port share.
pub struct Gate {
    /// The handlers.
    pub router: Router,
    /// The node.
    pub backend: Arc<dyn Backend>,
    /// Names besides loopback's under which browsers may reach the TCP port.
    pub names: Vec<String>,
    /// The certificate that clients see who ask for a host by name. Its names are the port's, too.
    pub given: Option<Arc<GivenCertificate>>,
    /// The files of the console.
    pub pages: Option<Pages>,
    /// Sessions of browsers.
    pub sessions: Arc<Sessions>,
    /// Counters.
    pub metrics: Arc<HttpMetrics>,
    /// Requests under way by the token that they have shown.
    pub requests: Arc<Shares<TokenId>>,
    /// The same by tenant.
    pub of_tenants: Arc<Shares<Name>>,
    /// The rate of requests by tenant.
    pub pace: Pace<Name>,
    /// Requests with files under way, by the tenant of their caller.
    pub bulk: Arc<Shares<Option<Name>>>,
    /// The rate of requests without a token.
    pub anonymous: AnonymousRate,
    /// Wrong tokens of other hosts.
    pub wrong: Mutex<WrongTokens>,
}

/// The name that the certificates of all voters have, by which clients such as curl can check them.
const VOTER_NAME: &str = "voter.role.smartnode";

/// `localhost:7421` without its port, in lower case; `[::1]` keeps its brackets.
fn without_port(authority: &str) -> String {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => authority,
    };
    host.to_ascii_lowercase()
}

impl Gate {
    fn is_our_name(&self, door: Door, authority: &str) -> bool {
        let host = without_port(authority);
        // Only the address itself counts: a foreign name may resolve to it, too.
        if let Door::Tls { local, .. } = door {
            let bare = host.trim_start_matches('[').trim_end_matches(']');
            if bare.parse() == Ok(local)
                || bare == VOTER_NAME
                || self.given.as_ref().is_some_and(|given| given.is_for(bare))
            {
                return true;
            }
        }
        ["localhost", "127.0.0.1", "[::1]"].contains(&host.as_str())
            || self.names.iter().any(|name| name.eq_ignore_ascii_case(&host))
    }

    /// Refuses pages of other sites: by `Host` those whose name resolves to this host (DNS rebinding), by `Origin`
    /// those that simply send requests here.
    fn meant_for_us(&self, door: Door, headers: &HeaderMap) -> Result<(), Failure> {
        let text = |value: &HeaderValue| value.to_str().unwrap_or("").to_owned();
        if !matches!(door, Door::Unix { .. }) {
            let host = headers.get(HOST).map(text).unwrap_or_default();
            if headers.get_all(HOST).iter().count() != 1 || !self.is_our_name(door, &host) {
                return Err(fabric::rpc::Refusal::new("denied", format!("this port does not serve the host {host:?}"))
                    .field("Host", host)
                    .hint("use 127.0.0.1, or add the name to admin_names in smartnode.toml")
                    .into());
            }
        }
        if let Some(origin) = headers.get(ORIGIN).map(text) {
            let authority = origin.split_once("://").map_or("", |(_, authority)| authority);
            if !self.is_our_name(door, authority) {
                return Err(fabric::rpc::Refusal::new("denied", format!("pages of {origin} may not use this port"))
                    .field("Origin", origin)
                    .hint("open the page from this port itself, or add its name to admin_names in smartnode.toml")
                    .into());
            }
        }
        Ok(())
    }

    /// What a request shows, and the session by which it does.
    fn shown(&self, door: Door, request: &Request<Incoming>) -> Result<(Credential, Option<SessionId>), Failure> {
        const HOW: &str = "send Authorization: Bearer TOKEN (the command line: --token-file FILE), \
                           or use the unix socket as root";
        let headers = request.headers();
        if let Some(value) = headers.get(AUTHORIZATION) {
            let token = value.to_str().ok().and_then(|text| text.strip_prefix("Bearer ")).map(str::trim);
            let token = token.filter(|token| !token.is_empty());
            let token = token.ok_or_else(|| Failure::new("unauthenticated", "this is no bearer token").hint(HOW))?;
            if !token.starts_with(CODE) || (request.method(), request.uri().path()) != (&Method::POST, SESSION) {
                return Ok((Credential::Token(token.to_owned()), None));
            }
            let void =
                || Failure::new("unauthenticated", "this code was used, or its time is over").hint("smartnode ui");
            return Ok((self.sessions.redeem(token).ok_or_else(|| self.count_wrong(door, void()))?, None));
        }
        if let Some(key) = sessions::key_in(headers) {
            let over = || Failure::new("unauthenticated", "this session is over").hint("log in again");
            return self.sessions.find(key, headers).map(|(id, credential)| (credential, Some(id))).ok_or_else(over);
        }
        match door {
            Door::Unix { uid: 0 } => Ok((Credential::Root, None)),
            Door::Unix { uid } => {
                Err(Failure::new("unauthenticated", format!("user {uid} needs a token here")).hint(HOW))
            }
            Door::Tcp(_) | Door::Tls { .. } => {
                Err(Failure::new("unauthenticated", "the TCP port always needs a token").hint(HOW))
            }
        }
    }

    async fn who(&self, door: Door, request: &mut Request<Incoming>) -> Result<Caller, Failure> {
        let (credential, session) = self.shown(door, request)?;
        let caller = match &credential {
            Credential::Root => self.backend.root(),
            Credential::Token(token) => {
                let known = self.backend.authenticate(token, door.client()).await;
                known.map_err(|failure| if session.is_some() { failure } else { self.count_wrong(door, failure) })?
            }
        };
        request.extensions_mut().insert(credential);
        Ok(Caller { session, ..caller })
    }

    /// A file of the console, which needs no token.
    fn page(&self, request: &Request<Incoming>) -> Option<Result<Response<Body>, Failure>> {
        let pages = self.pages.filter(|_| matches!(*request.method(), Method::GET | Method::HEAD))?;
        let page = pages(request.uri().path(), request.headers())?;
        Some(if self.backend.root().rights == Rights::Operator { Ok(page) } else { Err(not_on_workers()) })
    }

    /// Counts a wrong token, and tells a host that sends many of them to wait.
    fn count_wrong(&self, door: Door, failure: Failure) -> Failure {
        let from = door.client().filter(|from| failure.class == Class::Unauthenticated && !from.is_loopback());
        let Some(from) = from else { return failure };
        let count = self.wrong.lock().unwrap_or_else(PoisonError::into_inner).count(from, Instant::now());
        if !WrongTokens::are_too_many(count) {
            return failure;
        }
        if count == API_WRONG_TOKENS_MAX + 1 {
            tracing::warn!(%from, "many wrong tokens come from this address");
        }
        Failure::new("busy", "too many wrong tokens have come from your address").hint("wait a minute")
    }

    /// Takes one of the places of a caller's tenant, and waits for its turn.
    async fn turn(&self, caller: Option<&Caller>) -> Result<Option<Share<Name>>, Failure> {
        let Some(Rights::Tenant(tenant)) = caller.map(|caller| &caller.rights) else { return Ok(None) };
        let Party { name, per_second } = self.backend.party(tenant);
        let busy = || {
            Failure::new("busy", "the tokens of this tenant make too many requests")
                .hint("wait a moment, then ask again")
        };
        let share = self.of_tenants.take(&name).ok_or_else(busy)?;
        match per_second {
            Some(per_second) if !self.pace.wait(&name, per_second).await => Err(busy()),
            _ => Ok(Some(share)),
        }
    }

    async fn place_for_files(&self, caller: &Caller) -> Result<Share<Option<Name>>, Failure> {
        let tenant =
            if let Rights::Tenant(tenant) = &caller.rights { Some(self.backend.party(tenant).name) } else { None };
        let place = tokio::time::timeout(API_WAIT_MAX, self.bulk.wait(&tenant)).await;
        place.map_err(|_| Failure::new("busy", "too many requests with files are under way").hint("ask again"))
    }

    async fn answer(
        &self,
        door: Door,
        mut request: Request<Incoming>,
        trace: &mut RequestTrace,
    ) -> Result<Response<Body>, Failure> {
        self.meant_for_us(door, request.headers())?;
        without_token(request.uri())?;
        let (page, open) = (self.page(&request), OPEN.contains(&request.uri().path()));
        if (open || page.is_some()) && !matches!(door, Door::Unix { uid: 0 }) {
            self.anonymous.admit(door.client(), request.uri().path()).await?;
        }
        if let Some(page) = page {
            return page;
        }
        let caller = if open { None } else { Some(self.who(door, &mut request).await?) };
        trace.caller.clone_from(&caller);
        let token = caller.as_ref().and_then(|caller| caller.token);
        let _share = token.map(|token| self.requests.take(&token).ok_or_else(too_many)).transpose()?;
        let _turn = self.turn(caller.as_ref()).await?;
        let (mut parts, body) = request.into_parts();
        if let Some(caller) = &caller {
            parts.extensions.insert(caller.clone());
        }
        let work = RequestKind::of(&parts);
        let _place = match (work, &caller) {
            (RequestKind::Bulk, Some(caller)) => Some(self.place_for_files(caller).await?),
            _ => None,
        };
        let body = match parts.method {
            Method::GET | Method::HEAD => Body::empty(),
            // The handler reads the body piece by piece.
            _ if work == RequestKind::Import => Body::new(body),
            _ if work == RequestKind::Bulk => Body::from(read_body(body, API_BULK_BYTES_MAX, API_BULK_TIMEOUT).await?),
            _ => Body::from(read_body(body, work.body_bytes_max(), API_BODY_TIMEOUT).await?),
        };
        let (method, uri) = (parts.method.clone(), parts.uri.clone());
        let caller = caller.filter(|_| parts.uri.path() != DOCUMENT);
        let patience = work.patience();
        let request = Request::from_parts(parts, body);
        match tokio::time::timeout(patience, self.router.clone().oneshot(request)).await {
            Ok(Ok(response)) => Ok(match &caller {
                Some(caller) => redacted(&*self.backend, caller, response).await,
                None => response,
            }),
            Ok(Err(never)) => match never {},
            Err(_) => Err(Failure::timeout(&format!("{method} {}", uri.path()), patience)),
        }
    }

    /// Serves one request.
    pub async fn serve(&self, door: Door, request: Request<Incoming>) -> Response<Body> {
        let mut trace = RequestTrace::of(&request);
        let mut response = self.answer(door, request, &mut trace).await.unwrap_or_else(IntoResponse::into_response);
        trace.finish(&*self.backend, &response, &|| match door {
            Door::Unix { uid } => format!("uid {uid}"),
            Door::Tcp(from) | Door::Tls { from, .. } => from.to_canonical().to_string(),
        });
        if response.body().size_hint().exact().is_none() {
            // Otherwise nginx holds events and lines of logs back.
            response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
        }
        self.metrics.answered(response.status().as_u16());
        response
    }
}

fn too_many() -> Failure {
    let words = format!("this token has too many requests under way: at most {API_REQUESTS_OF_TOKEN_MAX}");
    Failure::new("busy", words).hint("wait for their answers, then ask again")
}

/// Refuses a request whose address has a token in it: servers and proxies write addresses to their logs.
fn without_token(uri: &Uri) -> Result<(), Failure> {
    let parts = [uri.authority().map(|it| it.as_str()), uri.path_and_query().map(|it| it.as_str())];
    if !parts.into_iter().flatten().any(fabric::token::is_in) {
        return Ok(());
    }
    Err(Failure::new("invalid", "the address of this request has a token in it, where others may read it")
        .hint("revoke that token, and send the next one as Authorization: Bearer TOKEN"))
}

/// Takes from an answer in JSON what its caller may not read.
pub async fn redacted(backend: &dyn Backend, caller: &Caller, response: Response<Body>) -> Response<Body> {
    let kind = response.headers().get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    if kind != b"application/json" && kind != PROBLEM_JSON.as_bytes() {
        return response;
    }
    let Some(redaction) = Redaction::of(backend, caller) else { return response };
    let (mut parts, body) = response.into_parts();
    // The handler has put the whole answer together already.
    let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let Ok(mut answer) = serde_json::from_slice::<Value>(&bytes) else {
        return Response::from_parts(parts, Body::from(bytes));
    };
    redaction.value(&mut answer);
    parts.headers.remove(CONTENT_LENGTH);
    Response::from_parts(parts, Body::from(answer.to_string()))
}

/// The whole body, within its bounds of size and time.
pub async fn read_body(mut body: Incoming, bytes_max: usize, timeout: Duration) -> Result<Bytes, Failure> {
    let announced = body.size_hint().lower();
    if announced > bytes_max as u64 {
        return Err(body_too_large(&announced.to_string(), bytes_max));
    }
    // Frames are copied at once: a list of one-byte frames would take forty times the size of the body.
    let read = async {
        let mut content = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Failure::invalid("body", "cut off", error.to_string()))?;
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
            let words = format!("the body did not arrive within {}", fabric::human::duration(timeout));
            Err(Failure::new("slow-request", words).hint("send it at once"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::without_port;

    #[test]
    fn a_host_is_compared_without_its_port() {
        assert_eq!(without_port("LocalHost:7421"), "localhost");
        assert_eq!(without_port("[::1]:7421"), "[::1]");
        assert_eq!(without_port("[::1]"), "[::1]");
        assert_eq!(without_port("127.0.0.1"), "127.0.0.1");
        assert_eq!(without_port("localhost.evil.example"), "localhost.evil.example");
    }
}
