//! The client of the admin API. `calls` sends declared operations. The methods that take a path are for tests, which
//! also send invalid requests.
//!
//! One connection is kept, and reopened when it breaks. A read whose response was lost is repeated once, at any address. A write
//! is repeated once with its idempotency key, and only at the same address.

mod address;
mod body;
mod calls;
mod cluster_cas;
mod dial;
mod failover;
#[cfg(test)]
mod failover_tests;
mod proxy;
mod trust;

use std::time::Duration;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use fabric::{Code, Entropy, KernelEntropy, Trust, random_bytes};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::http::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, UPGRADE};
use hyper::http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::trust::Tls;
use super::backend::Duplex;
use super::failure::Failure;
use super::frames::UPGRADE_PROTOCOL;
use super::freshness::Freshness;
use super::types::Problem;
use crate::limits::{
    API_IMPORT_TIMEOUT, API_WAIT_MAX, CLIENT_LINE_BYTES_MAX, CLIENT_RESPONSE_BYTES_MAX, CLIENT_TIMEOUT,
};

pub use self::address::{ADMIN_PORT, Address, AddressError};
pub use self::failover::merge_failures;
pub use self::trust::fetch_pinned_ca;
pub use crate::ops::encode_segment;
pub use body::Body;

pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Selects a grant of an SSO login, for requests whose URL names no tenant.
pub const TENANT_HEADER: HeaderName = HeaderName::from_static("smartnode-tenant");

/// Whether this is a service token, the only kind that contains dots. Such tokens may be sent without TLS, because
/// services connect to their network's gateway on the same host.
fn is_service_token(token: &str) -> bool {
    token.contains('.')
}

/// An admin API client. It is connected to at most one node at a time.
#[derive(Debug)]
pub struct Client {
    /// The address in use, then its fallbacks.
    addresses: Vec<Address>,
    token: Option<String>,
    tls: Option<Tls>,
    connection: Option<SendRequest<Body>>,
    /// Timeout for non-streaming requests.
    pub timeout: Duration,
    /// The idempotency key for writes. With `None`, each write gets a random one.
    pub idempotency_key: Option<String>,
    /// Sent as [`TENANT_HEADER`].
    pub tenant: Option<String>,
    /// The linked site to which the node forwards API requests.
    pub site: Option<String>,
    /// Receives the freshness headers of every response. The first argument is true for a GET request.
    pub on_response: Option<fn(bool, &Freshness)>,
}

/// A request that can be sent again.
#[derive(Debug, Clone)]
struct ClientRequest {
    method: Method,
    path: String,
    body: Bytes,
    headers: Vec<(HeaderName, HeaderValue)>,
}

/// A streamed response, read line by line.
pub struct ResponseStream {
    body: Incoming,
    buffer: Vec<u8>,
    scanned_bytes: usize,
}

impl Client {
    /// Creates a client without connecting.
    pub fn new(address: Address, token: Option<String>) -> Self {
        let (addresses, timeout) = (vec![address], CLIENT_TIMEOUT);
        Client {
            addresses,
            token,
            tls: None,
            connection: None,
            timeout,
            idempotency_key: None,
            tenant: None,
            site: None,
            on_response: None,
        }
    }

    /// Adds other addresses of the same cluster to fail over to.
    pub fn with_fallbacks(mut self, fallbacks: Vec<Address>) -> Self {
        self.addresses.extend(fallbacks);
        self
    }

    /// Connects to the first address at which a node is ready. No token is sent.
    ///
    /// # Errors
    /// When no trusted node responds at any address.
    pub async fn select_address(&mut self) -> Result<(), Failure> {
        let selected = failover::select(&self.addresses, self.tls.as_ref()).await?;
        self.addresses.swap(0, selected.index);
        self.connection = Some(selected.connection);
        Ok(())
    }

    /// Sets the trusted cluster CAs. At an https address, the node's certificate must be signed by one of them.
    pub fn with_cas(self, cas: Trust) -> Self {
        self.with_rotating_cas(cas, Box::new(|_| {}))
    }

    /// Like [`Client::with_cas`], and calls `on_change` when the client detects a CA rotation.
    pub fn with_rotating_cas(mut self, cas: Trust, on_change: cluster_cas::OnCaChange) -> Self {
        self.tls = Some(Tls::with_cluster_cas(cas, on_change));
        self
    }

    /// Verifies servers by host name against the system's CAs.
    ///
    /// # Errors
    /// Fails if this host has no CAs.
    pub fn with_system_cas(mut self) -> Result<Self, Failure> {
        self.tls = Some(Tls::with_system_roots()?);
        Ok(self)
    }

    /// A client with the same configuration and its own connection.
    pub fn duplicate(&self) -> Self {
        Client { addresses: self.addresses.clone(), ..self.without_fallbacks() }
    }

    fn without_fallbacks(&self) -> Self {
        let client = Client::new(self.address().clone(), self.token.clone());
        Client {
            timeout: self.timeout,
            tls: self.tls.clone(),
            tenant: self.tenant.clone(),
            site: self.site.clone(),
            on_response: self.on_response,
            ..client
        }
    }

    pub fn address(&self) -> &Address {
        &self.addresses[0]
    }

    /// Whether the node's certificate is verified against the cluster CA. Browsers cannot verify the node in that
    /// case, because they do not support the CA's key type.
    pub fn uses_cluster_ca(&self) -> bool {
        matches!(self.tls, Some(Tls::Cluster(_)))
    }

    /// Opens a raw TLS connection to the node. No token is sent.
    ///
    /// # Errors
    /// Fails if no trusted node responds in time.
    pub async fn open_tunnel(&self) -> std::io::Result<Duplex> {
        let (Address::Tls(_), Some(tls)) = (self.address(), &self.tls) else {
            return Err(std::io::Error::other("the address does not use TLS"));
        };
        Ok(Box::new(dial::connect_tls(self.address(), tls).await.map_err(std::io::Error::other)?))
    }

    /// Sends a GET request and parses the JSON response.
    ///
    /// # Errors
    /// The problem that the node reports, `unreachable` or `timeout`.
    pub async fn get<T: DeserializeOwned>(&mut self, path: &str) -> Result<T, Failure> {
        let request = ClientRequest { method: Method::GET, path: path.into(), body: Bytes::new(), headers: vec![] };
        parse(&self.fetch(request).await?.1)
    }

    pub async fn get_text(&mut self, path: &str) -> Result<String, Failure> {
        Ok(String::from_utf8_lossy(&self.get_bytes(path).await?).into_owned())
    }

    pub async fn get_bytes(&mut self, path: &str) -> Result<Bytes, Failure> {
        let request = ClientRequest { method: Method::GET, path: path.into(), body: Bytes::new(), headers: vec![] };
        Ok(self.fetch(request).await?.1)
    }

    /// Like [`Client::get`], but returns `None` for status 204.
    pub async fn get_optional<T: DeserializeOwned>(&mut self, path: &str) -> Result<Option<T>, Failure> {
        let request = ClientRequest { method: Method::GET, path: path.into(), body: Bytes::new(), headers: vec![] };
        let (status, body) = self.fetch(request).await?;
        if status == 204 { Ok(None) } else { parse(&body).map(Some) }
    }

    /// Sends a write with an idempotency key and parses the JSON response.
    pub async fn send<B: Serialize, T: DeserializeOwned>(
        &mut self,
        method: Method,
        path: &str,
        body: &B,
    ) -> Result<T, Failure> {
        parse(&self.write(method, path, body).await?)
    }

    /// Like [`Client::send`], but discards the response body.
    pub async fn send_only<B: Serialize>(&mut self, method: Method, path: &str, body: &B) -> Result<(), Failure> {
        self.write(method, path, body).await.map(drop)
    }

    /// Sends a write with a binary body and discards the response body.
    pub async fn send_bytes(&mut self, method: Method, path: &str, bytes: Vec<u8>) -> Result<(), Failure> {
        let headers = self.write_headers("application/octet-stream");
        self.fetch(ClientRequest { method, path: path.into(), body: bytes.into(), headers }).await.map(drop)
    }

    /// Sends a streamed body, which cannot be retried. The response may take up to [`API_IMPORT_TIMEOUT`].
    pub async fn upload<T: DeserializeOwned>(&mut self, path: &str, body: Body) -> Result<T, Failure> {
        let headers = self.write_headers("application/octet-stream");
        let request = ClientRequest { method: Method::POST, path: path.into(), body: Bytes::new(), headers };
        self.connection = None;
        let result = tokio::time::timeout(API_IMPORT_TIMEOUT, self.request(request, Some(body))).await;
        self.connection = None;
        let response =
            result.map_err(|_| Failure::timeout(&format!("a response to POST {path}"), API_IMPORT_TIMEOUT))??;
        if !response.status().is_success() {
            return Err(read_failure(response).await);
        }
        let collected = Limited::new(response.into_body(), CLIENT_RESPONSE_BYTES_MAX).collect().await;
        parse(&collected.map_err(|error| connection_lost(&error.to_string()))?.to_bytes())
    }

    /// The content type and idempotency key of a write.
    fn write_headers(&self, content: &'static str) -> Vec<(HeaderName, HeaderValue)> {
        let key = self.idempotency_key.clone().unwrap_or_else(|| {
            let random: [u8; 16] = random_bytes(&KernelEntropy as &dyn Entropy);
            HEXLOWER.encode(&random)
        });
        let key = HeaderValue::from_str(&key).ok().map(|key| (IDEMPOTENCY_KEY, key));
        [(CONTENT_TYPE, HeaderValue::from_static(content))].into_iter().chain(key).collect()
    }

    async fn write<B: Serialize>(&mut self, method: Method, path: &str, body: &B) -> Result<Bytes, Failure> {
        let json = serde_json::to_vec(body).map_err(|error| Failure::internal(error.to_string()))?;
        let headers = self.write_headers("application/json");
        let request = ClientRequest { method, path: path.into(), body: json.into(), headers };
        Ok(self.fetch(request).await?.1)
    }

    /// Sends a GET request and streams the response.
    pub async fn get_stream(&mut self, path: &str, last_event: Option<&str>) -> Result<ResponseStream, Failure> {
        let mut headers = vec![];
        if let Some(value) = last_event.and_then(|cursor| HeaderValue::from_str(cursor).ok()) {
            headers.push((HeaderName::from_static("last-event-id"), value));
        }
        self.open_stream(ClientRequest { method: Method::GET, path: path.into(), body: Bytes::new(), headers }).await
    }

    /// Sends a POST request and streams the response. Use [`ResponseStream::next_chunk`] for binary data.
    pub async fn download<B: Serialize>(&mut self, path: &str, body: &B) -> Result<ResponseStream, Failure> {
        let json = serde_json::to_vec(body).map_err(|error| Failure::internal(error.to_string()))?;
        let headers = vec![(CONTENT_TYPE, HeaderValue::from_static("application/json"))];
        self.open_stream(ClientRequest { method: Method::POST, path: path.into(), body: json.into(), headers }).await
    }

    async fn open_stream(&mut self, request: ClientRequest) -> Result<ResponseStream, Failure> {
        let response = self.request_with_timeout(self.timeout, request).await?;
        // The connection belongs to the stream from now on.
        self.connection = None;
        let body = if response.status().is_success() {
            response.into_body()
        } else {
            return Err(read_failure(response).await);
        };
        Ok(ResponseStream { body, buffer: vec![], scanned_bytes: 0 })
    }

    /// Upgrades the connection to a two-way byte stream.
    pub async fn upgrade<B: Serialize>(&mut self, path: &str, body: &B) -> Result<TokioIo<Upgraded>, Failure> {
        let json = serde_json::to_vec(body).map_err(|error| Failure::internal(error.to_string()))?;
        self.upgrade_with(path, json.into()).await
    }

    async fn upgrade_with(&mut self, path: &str, body: Bytes) -> Result<TokioIo<Upgraded>, Failure> {
        let headers = vec![
            (CONTENT_TYPE, HeaderValue::from_static("application/json")),
            (CONNECTION, HeaderValue::from_static("upgrade")),
            (UPGRADE, HeaderValue::from_static(UPGRADE_PROTOCOL)),
        ];
        let request = ClientRequest { method: Method::POST, path: path.into(), body, headers };
        let response = self.request_with_timeout(self.timeout, request).await?;
        self.connection = None;
        if response.status().as_u16() != 101 {
            return Err(read_failure(response).await);
        }
        let upgraded = hyper::upgrade::on(response).await;
        upgraded.map(TokioIo::new).map_err(|error| Failure::unreachable(format!("connection lost: {error}")))
    }

    /// Sends a request and reads the whole response. Retries once if the connection breaks.
    async fn fetch(&mut self, request: ClientRequest) -> Result<(u16, Bytes), Failure> {
        let is_read = request.method == Method::GET;
        let failure = match self.fetch_once(request.clone()).await {
            Ok((status, body)) if status.is_success() => return Ok((status.as_u16(), body)),
            Ok((status, body)) if is_read => parse_failure(status, &body),
            // Do not retry a write after a 502, because a load balancer could send the retry to a different node.
            Ok((status, body)) => return Err(parse_failure(status, &body)),
            Err(failure) => failure,
        };
        if failure.refusal.code != Code::UnreachableConnectionLost {
            return Err(failure);
        }
        tracing::debug!("no response received; retrying the request");
        self.connection = None;
        let (status, body) = match is_read {
            true => self.fetch_once(request).await?,
            // Return the first error: it warns that the write may have been applied.
            false => self.without_fallbacks().fetch_once(request).await.map_err(|_| failure)?,
        };
        if status.is_success() { Ok((status.as_u16(), body)) } else { Err(parse_failure(status, &body)) }
    }

    async fn fetch_once(&mut self, request: ClientRequest) -> Result<(StatusCode, Bytes), Failure> {
        let response = self.request_with_timeout(self.timeout, request).await?;
        let status = response.status();
        let collected = Limited::new(response.into_body(), CLIENT_RESPONSE_BYTES_MAX).collect();
        match tokio::time::timeout(self.timeout, collected).await {
            Ok(Ok(body)) => Ok((status, body.to_bytes())),
            Ok(Err(error)) => Err(connection_lost(&error.to_string())),
            Err(_) => Err(Failure::timeout("the response body", self.timeout)),
        }
    }

    async fn request_with_timeout(
        &mut self,
        timeout: Duration,
        request: ClientRequest,
    ) -> Result<Response<Incoming>, Failure> {
        let timeout = timeout.max(long_poll_timeout(&request.path));
        let label = format!("a response to {} {}", request.method, request.path);
        let is_read = request.method == Method::GET;
        let result = tokio::time::timeout(timeout, self.request(request, None)).await;
        let failed = match result {
            Ok(Ok(response)) => {
                if let Some(on_response) = self.on_response {
                    on_response(is_read, &Freshness::from_headers(response.headers()));
                }
                return Ok(response);
            }
            Ok(Err(failure)) => failure,
            Err(_) => Failure::timeout(&label, timeout),
        };
        self.connection = None;
        Err(failed)
    }

    /// Sends a request. `stream`, if given, replaces its body.
    async fn request(&mut self, parts: ClientRequest, stream: Option<Body>) -> Result<Response<Incoming>, Failure> {
        if self.token.as_ref().is_some_and(|token| !is_service_token(token))
            && let Some(insecure) = self.addresses.iter().find(|address| address.is_insecure())
        {
            let message = format!("refusing to send the token to {insecure} without TLS");
            return Err(Failure::new(Code::TlsRequired, message).hint("use an https:// address"));
        }
        // Boxed, so that the TLS handshake does not enlarge the future of every command.
        let connection = Box::pin(self.take_connection()).await?;
        let (base_path, host) = (self.address().base_path(), dial::host_header(self.address(), self.tls.as_ref()));
        let site = self.site.as_deref().map(|site| format!("/v1/sites/{}", encode_segment(site)));
        let uri = format!("{base_path}{}{}", site.unwrap_or_default(), parts.path);
        let mut request = Request::builder().method(parts.method).uri(uri).header(HOST, host);
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        if let Some(Ok(tenant)) = self.tenant.as_deref().map(HeaderValue::from_str) {
            request = request.header(TENANT_HEADER, tenant);
        }
        for (name, value) in parts.headers {
            request = request.header(name, value);
        }
        let request = request.body(stream.unwrap_or_else(|| Body::from(parts.body)));
        let request = request.map_err(|error| Failure::malformed("request", parts.path, error.to_string()))?;
        self.connection
            .insert(connection)
            .send_request(request)
            .await
            .map_err(|error| connection_lost(&error.to_string()))
    }

    /// Takes the cached connection or opens a new one.
    async fn take_connection(&mut self) -> Result<SendRequest<Body>, Failure> {
        if self.addresses.len() > 1 && self.connection.as_ref().is_none_or(SendRequest::is_closed) {
            self.select_address().await?;
        }
        if let Some(mut connection) = self.connection.take()
            && connection.ready().await.is_ok()
        {
            return Ok(connection);
        }
        dial::connect_http(self.address(), self.tls.as_ref()).await
    }
}

/// The time that a long poll needs, since the node's own response gives the reason for a timeout. Zero for other
/// requests.
fn long_poll_timeout(path: &str) -> Duration {
    let wait_ms = path.split(['?', '&']).find_map(|pair| pair.strip_prefix("timeout_ms=")?.parse::<u64>().ok());
    wait_ms.map_or(Duration::ZERO, |ms| Duration::from_millis(ms).min(API_WAIT_MAX) + LONG_POLL_MARGIN)
}

/// The time that a node may need for its last check after a long poll has expired.
const LONG_POLL_MARGIN: Duration = Duration::from_secs(10);

fn connection_lost(cause: &str) -> Failure {
    let mut failure = Failure::unreachable(format!("lost the connection to the daemon: {cause}"))
        .hint("check whether the request succeeded before retrying: smartnode status");
    failure.refusal.code = Code::UnreachableConnectionLost;
    failure
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(body).map_err(|error| {
        Failure::internal(format!("failed to parse the node's response: {error}"))
            .hint("compare the client version (smartnode version) with the daemon version (smartnode status)")
    })
}

async fn read_failure(response: Response<Incoming>) -> Failure {
    let status = response.status();
    let body = Limited::new(response.into_body(), CLIENT_RESPONSE_BYTES_MAX).collect().await;
    parse_failure(status, &body.map(|body| body.to_bytes()).unwrap_or_default())
}

/// Converts an error response to a failure. Nodes send problem documents, so any other body comes from a reverse proxy
/// or another server.
fn parse_failure(status: StatusCode, body: &[u8]) -> Failure {
    if let Ok(problem) = serde_json::from_slice::<Problem>(body) {
        return problem.into();
    }
    let hint = match status.as_u16() {
        502..=504 => return connection_lost(&format!("a reverse proxy returned {status}")),
        413 => "raise the reverse proxy's body size limit (nginx: client_max_body_size 0)",
        _ => "check the URL's path and the reverse proxy's configuration",
    };
    let failure = Failure::internal(format!("the server returned {status}, which is not an admin API response"));
    match status {
        // Do not map a proxy's 404 to `not-found`, which commands treat as proof that an object does not exist.
        StatusCode::NOT_FOUND => failure.hint(hint),
        _ => Failure { class: super::failure::Class::from_status(status.as_u16()), ..failure.hint(hint) },
    }
}

impl ResponseStream {
    /// The next line without its terminator, or `None` at the end.
    ///
    /// # Errors
    /// `unreachable` if the connection broke, `internal` if a line is too long.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        loop {
            if let Some(at) = self.buffer[self.scanned_bytes..].iter().position(|byte| *byte == b'\n') {
                let mut line: Vec<u8> = self.buffer.drain(..=self.scanned_bytes + at).collect();
                self.scanned_bytes = 0;
                line.pop();
                if line.last() == Some(&b'\r') {
                    line.pop();
                }
                return Ok(Some(line));
            }
            self.scanned_bytes = self.buffer.len();
            if self.buffer.len() > CLIENT_LINE_BYTES_MAX {
                return Err(Failure::internal("a line of the response exceeds the length limit"));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
                Some(Err(error)) => return Err(connection_lost(&error.to_string())),
                None if self.buffer.is_empty() => return Ok(None),
                None => {
                    self.scanned_bytes = 0;
                    return Ok(Some(std::mem::take(&mut self.buffer)));
                }
            }
        }
    }

    /// The next chunk of raw bytes, or `None` at the end.
    ///
    /// # Errors
    /// `unreachable` if the connection broke.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
                Some(Err(error)) => return Err(connection_lost(&error.to_string())),
                None => return Ok(None),
            }
        }
    }

    /// Parses the next server-sent event.
    ///
    /// # Errors
    /// As [`ResponseStream::next`], or the problem that ends the stream.
    pub async fn next_event<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Failure> {
        let mut data: Vec<u8> = vec![];
        let mut problem = false;
        while let Some(line) = self.next().await? {
            if line.is_empty() && !data.is_empty() {
                return if problem { Err(parse::<Problem>(&data)?.into()) } else { parse(&data).map(Some) };
            } else if let Some(text) = line.strip_prefix(b"data:") {
                data.extend_from_slice(text.strip_prefix(b" ").unwrap_or(text));
            } else if let Some(kind) = line.strip_prefix(b"event:") {
                problem = kind.trim_ascii() == b"problem";
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_and_printed() {
        assert_eq!("unix:/run/a.sock".parse(), Ok(Address::Unix("/run/a.sock".into())));
        assert_eq!("unix:///run/a.sock".parse(), Ok(Address::Unix("/run/a.sock".into())));
        assert_eq!("http://[::1]:7421/".parse(), Ok(Address::Tcp("[::1]:7421".into())));
        assert_eq!("https://10.0.0.1:7421".parse(), Ok(Address::Tls("10.0.0.1:7421".into())));
        assert_eq!(" /run/a.sock\n".parse(), Ok(Address::Unix("/run/a.sock".into())));
        assert_eq!("https://n1/".parse(), Ok(Address::Tls("n1:7421".into())));
        assert_eq!("10.0.0.1:7431".parse(), Ok(Address::Tls("10.0.0.1:7431".into())));
        assert_eq!("localhost:7421".parse(), Ok(Address::Tcp("localhost:7421".into())));
        for bad in ["", "unix:a.sock", "a.sock", "n1", "ftp://n1:7421", "https://", "http://:7421", "http://a@b:1"] {
            assert!(bad.parse::<Address>().is_err(), "{bad}");
        }
        let token = fabric::ApiToken::new(Default::default(), [7; 20], Default::default()).to_string();
        for secret in [format!("https://{token}@n1"), format!("https://n1/{token}"), "https://anna:hunter2@n1".into()] {
            let refused = secret.parse::<Address>().unwrap_err().to_string();
            assert!(refused.starts_with("invalid admin address (redacted)"), "{refused}");
        }
        assert_eq!(encode_segment("a/b é"), "a%2Fb%20%C3%A9");
    }

    #[test]
    fn only_long_polls_extend_the_timeout() {
        assert_eq!(long_poll_timeout("/v1/api-tokens/01"), Duration::ZERO);
        assert_eq!(long_poll_timeout("/v1/status?wait_well=true&timeout_ms=0"), LONG_POLL_MARGIN);
        assert_eq!(long_poll_timeout("/v1/status?timeout_ms=99999999"), API_WAIT_MAX + LONG_POLL_MARGIN);
    }

    #[tokio::test]
    async fn no_token_leaves_this_host_in_plain_text() {
        for (address, is_insecure) in [
            ("http://n1.invalid", true),
            ("http://10.0.0.1:7421", true),
            ("http://127.example.org", true),
            ("https://n1.invalid", false),
            ("127.example.org:7421", false),
            ("http://127.1:7421", false),
            ("http://[::1]:7421", false),
            ("http://LocalHost:7421", false),
            ("unix:/run/a.sock", false),
        ] {
            assert_eq!(address.parse::<Address>().unwrap().is_insecure(), is_insecure, "{address}");
        }
        // The request is refused before the name is resolved.
        let api = fabric::ApiToken::new(Default::default(), [7; 20], Default::default()).to_string();
        for token in [api, "0a".repeat(32)] {
            let mut client = Client::new("http://n1.invalid".parse().unwrap(), Some(token));
            let refused = client.get_text("/v1/whoami").await.unwrap_err();
            assert_eq!(refused.refusal.code, Code::TlsRequired);
        }
        assert!(is_service_token(&format!("acme.web.{}", "0a".repeat(32))), "it asks the gateway of its network");
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_address_does_not_panic(text in "(unix:|http://|https://)?.{0,40}") {
            let _ = text.parse::<Address>();
        }

        #[test]
        fn arbitrary_response_body_does_not_panic(body in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..200)) {
            let _ = (parse::<Problem>(&body), parse::<crate::types::Event>(&body));
        }
    }
}
