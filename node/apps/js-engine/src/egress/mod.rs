//! Executes `fetch`, `env.KV` and `env.DB` calls on tokio, off the engine's thread.

mod error;
pub mod policy;
mod store;

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use nix::net::if_::InterfaceFlags;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::*;
use reqwest::{Client, Method, Response, StatusCode};
use smartnode_http_client::Trust;
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, mpsc};
use tokio::task::AbortHandle;
use tokio_tungstenite::tungstenite::protocol::Role;
use url::Url;

use crate::database::{DEFAULT_BINDING, Database, Databases};
use crate::engine::{AppRequest, Event, Settings};
use crate::limits::{CONNECT_TIMEOUT, REDIRECTS_MAX};
use crate::socket::{Socket, accept_key};
pub use error::CallError;
pub(crate) use error::with_causes;
use policy::{EgressPolicy, PolicyError};
pub use store::Store;

/// Connection-level headers, which the app may not set.
const CONNECTION_HEADERS: [&str; 8] = [
    "host",
    "connection",
    "content-length",
    "keep-alive",
    "transfer-encoding",
    "upgrade",
    "sec-websocket-accept",
    "sec-websocket-extensions",
];

type BoxError = Box<dyn Error + Send + Sync>;

/// A response and, for `env.KV` calls, the connection permit to hold until the body has been read.
type CallResult = Result<(Response, Option<OwnedSemaphorePermit>), CallError>;

/// How `fetch` handles redirects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Redirect {
    Follow,
    /// Return the redirect response to the app.
    Manual,
    Error,
}

impl Redirect {
    /// Parses the Fetch API's `redirect` option.
    pub fn from_name(name: &str) -> Self {
        match name {
            "manual" => Redirect::Manual,
            "error" => Redirect::Error,
            _ => Redirect::Follow,
        }
    }
}

/// A DNS resolver that leaves out addresses which apps may not reach.
struct FilteringResolver(EgressPolicy);

impl Resolve for FilteringResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let policy = self.0;
        Box::pin(async move {
            let resolved = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let allowed: Vec<SocketAddr> = resolved.filter(|address| policy.allows(address.ip())).collect();
            match allowed.is_empty() {
                true => Err::<Addrs, BoxError>(PolicyError::Blocked { host: name.as_str().to_owned() }.into()),
                false => Ok(Box::new(allowed.into_iter()) as Addrs),
            }
        })
    }
}

/// A client that follows no redirects, and resolves names only to allowed addresses. Callers must check each URL with
/// [`EgressPolicy::check`].
pub fn build_client(policy: EgressPolicy) -> reqwest::Result<Client> {
    smartnode_http_client::build_client(Trust::HostIfAny, |builder| {
        builder.no_proxy().connect_timeout(CONNECT_TIMEOUT).dns_resolver(Arc::new(FilteringResolver(policy)))
    })
}

/// Converts headers to the JavaScript engine's format: a flat list of alternating names and values. Each byte of a
/// value becomes one character (Latin-1).
pub fn flatten_headers(headers: &HeaderMap) -> Vec<String> {
    let text = |value: &HeaderValue| value.as_bytes().iter().map(|byte| char::from(*byte)).collect::<String>();
    headers.iter().flat_map(|(name, value)| [name.as_str().to_owned(), text(value)]).collect()
}

/// The inverse of [`flatten_headers`]. Drops invalid and connection-level headers.
pub fn unflatten_headers(flat: &[String]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for pair in flat.as_chunks::<2>().0 {
        let bytes: Vec<u8> = pair[1].chars().filter_map(|letter| u8::try_from(letter).ok()).collect();
        let name = HeaderName::from_bytes(pair[0].as_bytes());
        if let (Ok(name), Ok(value)) = (name, HeaderValue::from_bytes(&bytes))
            && !CONNECTION_HEADERS.contains(&name.as_str())
        {
            headers.append(name, value);
        }
    }
    headers
}

pub fn is_websocket_upgrade(flat: &[String]) -> bool {
    flat.as_chunks::<2>().0.iter().any(|pair| pair[0] == "upgrade" && pair[1].eq_ignore_ascii_case("websocket"))
}

/// A request that may be redirected.
struct Request {
    method: Method,
    url: Url,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl Request {
    fn new(app_request: AppRequest) -> Result<Self, CallError> {
        let mut headers = unflatten_headers(&app_request.headers);
        if is_websocket_upgrade(&app_request.headers) {
            for (name, value) in [(CONNECTION, "upgrade"), (UPGRADE, "websocket"), (SEC_WEBSOCKET_VERSION, "13")] {
                headers.insert(name, HeaderValue::from_static(value));
            }
        }
        Ok(Request {
            method: Method::from_bytes(app_request.method.as_bytes())?,
            url: Url::parse(&app_request.url)?,
            headers,
            body: app_request.body,
        })
    }

    /// Whether the response accepts this request's websocket handshake.
    fn is_upgrade_accepted(&self, response: &Response) -> bool {
        let key = self.headers.get(SEC_WEBSOCKET_KEY).and_then(|key| key.to_str().ok());
        key.is_some_and(|key| {
            response.headers().get(SEC_WEBSOCKET_ACCEPT).is_some_and(|value| *value == accept_key(key))
        })
    }

    async fn send(&self, client: &Client) -> reqwest::Result<Response> {
        let builder = client.request(self.method.clone(), self.url.clone()).headers(self.headers.clone());
        let builder = if self.body.is_empty() { builder } else { builder.body(self.body.clone()) };
        builder.send().await
    }

    /// Builds the request that follows a redirect.
    fn follow_redirect(mut self, status: StatusCode, location: &str) -> Result<Self, CallError> {
        let url = self
            .url
            .join(location)
            .map_err(|cause| CallError::InvalidRedirect { location: location.to_owned(), cause })?;
        let becomes_get = match status {
            StatusCode::SEE_OTHER => self.method != Method::HEAD,
            StatusCode::MOVED_PERMANENTLY | StatusCode::FOUND => self.method == Method::POST,
            _ => false,
        };
        if becomes_get {
            self.method = Method::GET;
            self.body.clear();
            let is_body_header = |name: &HeaderName| name.as_str().starts_with("content-");
            let names: Vec<HeaderName> = self.headers.keys().filter(|name| is_body_header(name)).cloned().collect();
            names.iter().for_each(|name| drop(self.headers.remove(name)));
        }
        if url.origin() != self.url.origin() {
            // Credentials for one host are not sent to another.
            [AUTHORIZATION, COOKIE].iter().for_each(|name| drop(self.headers.remove(name)));
        }
        self.url = url;
        Ok(self)
    }
}

/// Whether this host or machine has an address besides its loopback.
fn has_network() -> bool {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    interfaces.filter(|interface| !interface.flags.contains(InterfaceFlags::IFF_LOOPBACK)).any(|interface| {
        interface
            .address
            .is_some_and(|address| address.as_sockaddr_in().is_some() || address.as_sockaddr_in6().is_some())
    })
}

/// Reports a connection failure as `NoNetwork` if the machine has no network, because the underlying DNS error would be
/// misleading.
fn classify_error(error: reqwest::Error, policy: EgressPolicy) -> CallError {
    match error.is_connect() && !policy.allow_loopback && !has_network() {
        true => CallError::NoNetwork(error),
        false => CallError::Http(error),
    }
}

async fn fetch(
    client: &Client,
    policy: EgressPolicy,
    app_request: AppRequest,
    redirect: Redirect,
) -> Result<Response, CallError> {
    let mut request = Request::new(app_request)?;
    for _ in 0..=REDIRECTS_MAX {
        policy.check(&request.url)?;
        let response = request.send(client).await.map_err(|error| classify_error(error, policy))?;
        let status = response.status();
        if status == StatusCode::SWITCHING_PROTOCOLS && !request.is_upgrade_accepted(&response) {
            return Err(CallError::UnexpectedUpgrade);
        }
        let is_redirect = matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308);
        let location = response.headers().get(LOCATION).and_then(|location| location.to_str().ok()).map(str::to_owned);
        match location.filter(|_| is_redirect && redirect != Redirect::Manual) {
            None => return Ok(response),
            Some(location) if redirect == Redirect::Error => return Err(CallError::Redirected { location }),
            Some(location) => request = request.follow_redirect(status, &location)?,
        }
    }
    Err(CallError::TooManyRedirects)
}

/// Passes a response to the engine, one chunk each time the app requests more. A websocket is served by its own task.
async fn relay_response(
    call: u32,
    mut response: Response,
    socket: Option<Socket>,
    mut pull: mpsc::UnboundedReceiver<()>,
    inbox: &Sender<Event>,
) {
    let status = response.status();
    let head = Event::ResponseHead {
        call,
        status: status.as_u16(),
        reason: status.canonical_reason().unwrap_or_default().to_owned(),
        url: response.url().to_string(),
        headers: flatten_headers(response.headers()),
    };
    if let Some(socket) = socket.filter(|_| status == StatusCode::SWITCHING_PROTOCOLS) {
        match response.upgrade().await {
            Ok(stream) => {
                let _ = inbox.send(head);
                tokio::spawn(socket.run(stream, Role::Client));
            }
            Err(error) => drop(inbox.send(Event::CallFailed { call, message: with_causes(&error) })),
        }
        return;
    }
    let mut has_more = inbox.send(head).is_ok();
    while has_more && pull.recv().await.is_some() {
        let chunk = response.chunk().await;
        has_more = matches!(chunk, Ok(Some(_)));
        let event = match chunk {
            Ok(content) => Event::ResponseChunk { call, content: content.map(|bytes| bytes.to_vec()) },
            Err(error) => Event::CallFailed { call, message: with_causes(&error) },
        };
        has_more &= inbox.send(event).is_ok();
    }
}

/// A request in progress.
#[derive(Debug)]
pub struct Call {
    /// Requests the next response chunk.
    pub pull: mpsc::UnboundedSender<()>,
    /// Cancels the request.
    pub task: AbortHandle,
}

/// Executes an app's outbound requests.
pub struct Egress {
    tokio: Handle,
    policy: EgressPolicy,
    inbox: Sender<Event>,
    client: Arc<OnceCell<Client>>,
    store: Option<Arc<Store>>,
    database: Option<Database>,
    declared_databases: Databases,
}

impl Egress {
    /// Connections are set up lazily, on the first request.
    pub(crate) fn new(tokio: Handle, settings: &Settings, inbox: Sender<Event>) -> Self {
        let store = settings.store.clone().map(|socket| Arc::new(Store::new(socket)));
        let (policy, database) = (settings.egress_policy, settings.database.clone());
        let declared_databases = settings.bindings.databases.clone();
        Egress { tokio, policy, inbox, client: Arc::default(), store, database, declared_databases }
    }

    /// Starts a request. The engine receives the result as events tagged with `call`. `socket` is used if the
    /// connection is upgraded to a websocket.
    pub fn start_fetch(&self, call: u32, app_request: AppRequest, redirect: Redirect, socket: Option<Socket>) -> Call {
        let (client_cell, policy) = (self.client.clone(), self.policy);
        self.spawn_call(call, socket, async move {
            let client =
                client_cell.get_or_try_init(|| async { build_client(policy).map_err(CallError::Http) }).await?;
            Ok((fetch(client, policy, app_request, redirect).await?, None))
        })
    }

    /// Sends a request to the app's key-value store. The engine receives the result as for [`Egress::start_fetch`].
    pub fn query_store(&self, call: u32, request: AppRequest) -> Call {
        let store = self.store.clone();
        self.spawn_call(call, None, async move {
            match store {
                Some(store) => store.send(request).await,
                None => Err(CallError::NoStore),
            }
        })
    }

    /// Sends a query to one of the app's databases. The result is a single JSON document.
    pub fn query_database(&self, call: u32, binding: &str, query: String) -> Call {
        let default = self.database.as_ref().filter(|_| binding == DEFAULT_BINDING);
        let pending = self.declared_databases.get(binding).or(default).map(|database| database.request(query));
        let inbox = self.inbox.clone();
        let task = self.tokio.spawn(async move {
            let _ = inbox.send(match pending {
                Some(pending) => Event::DatabaseResult { call, json: pending.await },
                None => Event::CallFailed { call, message: "no database is available".to_owned() },
            });
        });
        Call { pull: mpsc::unbounded_channel().0, task: task.abort_handle() }
    }

    fn spawn_call(
        &self,
        call: u32,
        socket: Option<Socket>,
        pending: impl Future<Output = CallResult> + Send + 'static,
    ) -> Call {
        let (pull, pull_rx) = mpsc::unbounded_channel();
        let inbox = self.inbox.clone();
        let task = self.tokio.spawn(async move {
            match pending.await {
                // The permit is released once the response has been read or cancelled.
                Ok((response, _permit)) => relay_response(call, response, socket, pull_rx, &inbox).await,
                Err(error) => drop(inbox.send(Event::CallFailed { call, message: error.to_string() })),
            }
        });
        Call { pull, task: task.abort_handle() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: &str, url: &str) -> Request {
        let headers = ["authorization", "secret", "content-type", "text/plain", "accept", "*/*"].map(str::to_owned);
        let app_request =
            AppRequest { method: method.into(), url: url.into(), headers: headers.into(), body: b"body".into() };
        Request::new(app_request).unwrap()
    }

    #[test]
    fn redirect_drops_body_and_credentials_where_required() {
        let next = request("POST", "https://a.example/x").follow_redirect(StatusCode::SEE_OTHER, "../y").unwrap();
        assert_eq!((next.method, next.url.as_str(), next.body.len()), (Method::GET, "https://a.example/y", 0));
        assert!(next.headers.contains_key(AUTHORIZATION) && !next.headers.contains_key("content-type"));
        let next = request("PUT", "https://a.example/x")
            .follow_redirect(StatusCode::TEMPORARY_REDIRECT, "https://b.example/")
            .unwrap();
        assert_eq!((next.method, next.body.len()), (Method::PUT, 4));
        assert!(!next.headers.contains_key(AUTHORIZATION) && next.headers.contains_key("content-type"));
    }

    #[test]
    fn connection_and_invalid_headers_are_dropped() {
        let given = ["Host", "x", "X-Name", "J\u{f6}rg", "bad name", "x", "x-bad", "a\nb"].map(str::to_owned);
        assert_eq!(flatten_headers(&unflatten_headers(&given)), ["x-name", "J\u{f6}rg"]);
    }
}
