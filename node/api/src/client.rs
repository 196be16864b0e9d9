//! The typed client of the admin API, for the command line, `demo` and tests.
//!
//! One connection is kept and made anew when it broke. A write carries an idempotency key, so it is repeated once when
//! its answer was lost; a read is repeated likewise.

mod trust;

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, UPGRADE};
use axum::http::{HeaderName, HeaderValue, Method, Request, Response};
use fabric::identity::Trust;
use fabric::seams::real::KernelEntropy;
use fabric::seams::{Entropy, draw};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::net::{TcpStream, UnixStream};

use self::trust::Tls;
use super::backend::Duplex;
use super::extract::IDEMPOTENCY_KEY;
use super::failure::Failure;
use super::handlers::streams::UPGRADE_PROTOCOL;
use super::types::Problem;
use crate::limits::{
    API_IMPORT_TIMEOUT, CLIENT_ANSWER_BYTES_MAX, CLIENT_CONNECT_TIMEOUT, CLIENT_LINE_BYTES_MAX, CLIENT_TIMEOUT,
};

pub use self::trust::ca_with_fingerprint;

/// Port of the admin API (TCP).
pub const ADMIN_PORT: u16 = 7421;

/// The address of an admin port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// A unix socket.
    Unix(PathBuf),
    /// `host:port`.
    Tcp(String),
    /// `host:port`, with TLS.
    Tls(String),
}

/// A text that is no address of an admin port.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[error("{0} is no admin port: write it as unix:/path/of/admin.sock, http://127.0.0.1:7421 or https://10.0.0.1:7421")]
pub struct AddressError(String);

impl FromStr for Address {
    type Err = AddressError;
    fn from_str(text: &str) -> Result<Self, AddressError> {
        // The text may be a secret, if somebody has put a password or a token into it.
        let is_secret = text.contains('@') || fabric::token::is_in(text);
        let shown: String = text.chars().take(120).collect();
        let refused = || AddressError(if is_secret { "this".to_owned() } else { format!("{shown:?}") });
        let text = text.trim();
        let path = text.strip_prefix("unix:").map(|path| path.strip_prefix("//").unwrap_or(path));
        if path.is_some() || text.starts_with('/') {
            let path = path.unwrap_or(text);
            return if path.starts_with('/') { Ok(Address::Unix(path.into())) } else { Err(refused()) };
        }
        let (scheme, authority) = text.split_once("://").unwrap_or(("", text));
        let authority = authority.trim_end_matches('/');
        let uri: axum::http::uri::Authority = authority.parse().map_err(|_| refused())?;
        let authority = match uri.port_u16() {
            _ if authority.contains('@') || uri.host().is_empty() => return Err(refused()),
            Some(_) => authority.to_owned(),
            // Without a scheme the port is required: a bare word may be anything.
            None if scheme.is_empty() || authority.ends_with(':') => return Err(refused()),
            None => format!("{authority}:{ADMIN_PORT}"),
        };
        match scheme {
            "http" => Ok(Address::Tcp(authority)),
            "https" => Ok(Address::Tls(authority)),
            // The port speaks plain HTTP on loopback addresses, and TLS on others.
            "" if is_loopback(uri.host()) => Ok(Address::Tcp(authority)),
            "" => Ok(Address::Tls(authority)),
            _ => Err(refused()),
        }
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Address::Unix(path) => write!(f, "unix:{}", path.display()),
            Address::Tcp(authority) => write!(f, "http://{authority}"),
            Address::Tls(authority) => write!(f, "https://{authority}"),
        }
    }
}

/// Whether a host, as it stands in a URL, is the one that asks.
fn is_loopback(host: &str) -> bool {
    // `127.1` is an address, too, and `127.example.org` is none.
    let is_v4 = host.starts_with("127.") && host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    is_v4 || host == "[::1]" || host.eq_ignore_ascii_case("localhost")
}

/// Whether a token is a service's. A service asks the gateway of its own network, which is on the same host and has no TLS. Only
/// tokens of services have dots.
fn is_of_service(token: &str) -> bool {
    token.contains('.')
}

impl Address {
    /// Whether others could read on the way what a client sends: plain HTTP to another host.
    pub fn is_open(&self) -> bool {
        let Address::Tcp(authority) = self else { return false };
        !is_loopback(authority.rsplit_once(':').map_or(authority.as_str(), |(host, _)| host))
    }
}

/// A client of one node.
#[derive(Debug)]
pub struct Client {
    address: Address,
    token: Option<String>,
    tls: Option<Tls>,
    connection: Option<SendRequest<Body>>,
    /// A request without a stream is given up after this.
    pub timeout: Duration,
    /// The idempotency key of writes; with none, each write gets a random one.
    pub idempotency_key: Option<String>,
}

/// A request that can be sent again.
#[derive(Debug, Clone)]
struct ClientRequest {
    method: Method,
    path: String,
    body: Bytes,
    headers: Vec<(HeaderName, HeaderValue)>,
}

/// A streamed answer, read line by line.
pub struct Lines {
    body: Incoming,
    buffer: Vec<u8>,
    searched: usize,
}

impl Client {
    /// A client; nothing is connected yet.
    pub fn new(address: Address, token: Option<String>) -> Self {
        Client { address, token, tls: None, connection: None, timeout: CLIENT_TIMEOUT, idempotency_key: None }
    }

    /// Sets the CAs that the client trusts: at an https address it accepts only nodes with a certificate of one of
    /// them.
    pub fn trusting(mut self, cas: Trust) -> Self {
        self.tls = Some(Tls::of_cluster(cas));
        self
    }

    /// Accepts at an https address every server with a certificate for its host name by a CA that this host trusts.
    ///
    /// # Errors
    /// When this host has no CAs.
    pub fn trusting_this_host(mut self) -> Result<Self, Failure> {
        self.tls = Some(Tls::of_this_host()?);
        Ok(self)
    }

    /// Another client of the same node.
    pub fn another(&self) -> Self {
        Client { timeout: self.timeout, tls: self.tls.clone(), ..Client::new(self.address.clone(), self.token.clone()) }
    }

    /// The address of the node.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Whether the node proves itself by the cluster's own CA, whose kind of key browsers do not accept.
    pub fn trusts_cluster(&self) -> bool {
        matches!(self.tls, Some(Tls::Cluster(_)))
    }

    /// Opens a connection to a node that speaks TLS, for bytes of the caller's own. No token is sent on it.
    ///
    /// # Errors
    /// When no trusted node answers in time.
    pub async fn tunnel(&self) -> std::io::Result<Duplex> {
        let (Address::Tls(authority), Some(tls)) = (&self.address, &self.tls) else {
            return Err(std::io::Error::other("this address has no TLS"));
        };
        Ok(Box::new(tokio::time::timeout(CLIENT_CONNECT_TIMEOUT, tls.connect(authority)).await??))
    }

    /// Asks for JSON.
    ///
    /// # Errors
    /// The problem that the node names; `unreachable`, `timeout`.
    pub async fn get<T: DeserializeOwned>(&mut self, path: &str) -> Result<T, Failure> {
        let ask = ClientRequest { method: Method::GET, path: path.into(), body: Bytes::new(), headers: vec![] };
        parse(&self.answer(ask).await?.1)
    }

    /// Asks for text.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get_text(&mut self, path: &str) -> Result<String, Failure> {
        Ok(String::from_utf8_lossy(&self.get_bytes(path).await?).into_owned())
    }

    /// Asks for bytes, whatever they are.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get_bytes(&mut self, path: &str) -> Result<Bytes, Failure> {
        let ask = ClientRequest { method: Method::GET, path: path.into(), body: Bytes::new(), headers: vec![] };
        Ok(self.answer(ask).await?.1)
    }

    /// Asks for JSON that may be absent (204).
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get_or_gone<T: DeserializeOwned>(&mut self, path: &str) -> Result<Option<T>, Failure> {
        let ask = ClientRequest { method: Method::GET, path: path.into(), body: Bytes::new(), headers: vec![] };
        let (status, body) = self.answer(ask).await?;
        if status == 204 { Ok(None) } else { parse(&body).map(Some) }
    }

    /// Writes, with an idempotency key.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn send<B: Serialize, T: DeserializeOwned>(
        &mut self,
        method: Method,
        path: &str,
        body: &B,
    ) -> Result<T, Failure> {
        parse(&self.write(method, path, body).await?)
    }

    /// Writes, when nothing is to be read from the answer.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn send_only<B: Serialize>(&mut self, method: Method, path: &str, body: &B) -> Result<(), Failure> {
        self.write(method, path, body).await.map(drop)
    }

    /// Writes bytes, when nothing is to be read from the answer.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn send_bytes(&mut self, method: Method, path: &str, bytes: Vec<u8>) -> Result<(), Failure> {
        let headers = self.headers_of_write("application/octet-stream");
        self.answer(ClientRequest { method, path: path.into(), body: bytes.into(), headers }).await.map(drop)
    }

    /// Sends a streamed body, once: it cannot be repeated. The answer may take as long as [`API_IMPORT_TIMEOUT`].
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn upload<T: DeserializeOwned>(&mut self, path: &str, body: Body) -> Result<T, Failure> {
        let headers = self.headers_of_write("application/octet-stream");
        let ask = ClientRequest { method: Method::POST, path: path.into(), body: Bytes::new(), headers };
        self.connection = None;
        let asked = tokio::time::timeout(API_IMPORT_TIMEOUT, self.request(ask, Some(body))).await;
        self.connection = None;
        let response = asked.map_err(|_| Failure::timeout(&format!("POST {path}"), API_IMPORT_TIMEOUT))??;
        if !response.status().is_success() {
            return Err(refused(response).await);
        }
        let collected = Limited::new(response.into_body(), CLIENT_ANSWER_BYTES_MAX).collect().await;
        parse(&collected.map_err(|error| lost(&error.to_string()))?.to_bytes())
    }

    /// Headers of a write: the type of its body, and its idempotency key.
    fn headers_of_write(&self, content: &'static str) -> Vec<(HeaderName, HeaderValue)> {
        let key = self.idempotency_key.clone().unwrap_or_else(|| {
            let drawn: [u8; 16] = draw(&KernelEntropy as &dyn Entropy);
            drawn.iter().map(|byte| format!("{byte:02x}")).collect()
        });
        let key = HeaderValue::from_str(&key).ok().map(|key| (IDEMPOTENCY_KEY, key));
        [(CONTENT_TYPE, HeaderValue::from_static(content))].into_iter().chain(key).collect()
    }

    async fn write<B: Serialize>(&mut self, method: Method, path: &str, body: &B) -> Result<Bytes, Failure> {
        let json = serde_json::to_vec(body).map_err(|error| Failure::internal(error.to_string()))?;
        let headers = self.headers_of_write("application/json");
        let ask = ClientRequest { method, path: path.into(), body: json.into(), headers };
        Ok(self.answer(ask).await?.1)
    }

    /// Opens a streamed answer.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn lines(&mut self, path: &str, last_event: Option<&str>) -> Result<Lines, Failure> {
        let mut headers = vec![];
        if let Some(value) = last_event.and_then(|cursor| HeaderValue::from_str(cursor).ok()) {
            headers.push((HeaderName::from_static("last-event-id"), value));
        }
        self.open(ClientRequest { method: Method::GET, path: path.into(), body: Bytes::new(), headers }).await
    }

    /// Opens a streamed answer to a request with a body. It need not be text: see [`Lines::bytes`].
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn download<B: Serialize>(&mut self, path: &str, body: &B) -> Result<Lines, Failure> {
        let json = serde_json::to_vec(body).map_err(|error| Failure::internal(error.to_string()))?;
        let headers = vec![(CONTENT_TYPE, HeaderValue::from_static("application/json"))];
        self.open(ClientRequest { method: Method::POST, path: path.into(), body: json.into(), headers }).await
    }

    async fn open(&mut self, ask: ClientRequest) -> Result<Lines, Failure> {
        let response = self.within(self.timeout, ask).await?;
        // The connection belongs to the stream from now on.
        self.connection = None;
        let body =
            if response.status().is_success() { response.into_body() } else { return Err(refused(response).await) };
        Ok(Lines { body, buffer: vec![], searched: 0 })
    }

    /// Takes the connection over for a stream of bytes.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn upgrade<B: Serialize>(&mut self, path: &str, body: &B) -> Result<TokioIo<Upgraded>, Failure> {
        let json = serde_json::to_vec(body).map_err(|error| Failure::internal(error.to_string()))?;
        let headers = vec![
            (CONTENT_TYPE, HeaderValue::from_static("application/json")),
            (CONNECTION, HeaderValue::from_static("upgrade")),
            (UPGRADE, HeaderValue::from_static(UPGRADE_PROTOCOL)),
        ];
        let ask = ClientRequest { method: Method::POST, path: path.into(), body: json.into(), headers };
        let response = self.within(self.timeout, ask).await?;
        self.connection = None;
        if response.status().as_u16() != 101 {
            return Err(refused(response).await);
        }
        let upgraded = hyper::upgrade::on(response).await;
        upgraded.map(TokioIo::new).map_err(|error| Failure::unreachable(format!("the connection broke: {error}")))
    }

    /// Sends a request and reads the whole answer. If the connection breaks before that, the request is sent once more.
    async fn answer(&mut self, ask: ClientRequest) -> Result<(u16, Bytes), Failure> {
        let kept = self.connection.is_some();
        let first = self.once(ask.clone()).await;
        match first {
            Err(failure) if failure.refusal.code == LOST => {
                tracing::debug!(kept, "the answer was lost with its connection: asking again");
                self.once(ask).await
            }
            other => other,
        }
    }

    async fn once(&mut self, ask: ClientRequest) -> Result<(u16, Bytes), Failure> {
        let response = self.within(self.timeout, ask).await?;
        let status = response.status();
        if !status.is_success() {
            return Err(refused(response).await);
        }
        let collected = Limited::new(response.into_body(), CLIENT_ANSWER_BYTES_MAX).collect();
        match tokio::time::timeout(self.timeout, collected).await {
            Ok(Ok(body)) => Ok((status.as_u16(), body.to_bytes())),
            Ok(Err(error)) => Err(lost(&error.to_string())),
            Err(_) => Err(Failure::timeout("the answer did not end", self.timeout)),
        }
    }

    async fn within(&mut self, timeout: Duration, ask: ClientRequest) -> Result<Response<Incoming>, Failure> {
        let what = format!("{} {}", ask.method, ask.path);
        let asked = tokio::time::timeout(timeout, self.request(ask, None)).await;
        let failed = match asked {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(failure)) => failure,
            Err(_) => Failure::timeout(&what, timeout),
        };
        self.connection = None;
        Err(failed)
    }

    /// Sends a request. A `stream` takes the place of its own body.
    async fn request(&mut self, ask: ClientRequest, stream: Option<Body>) -> Result<Response<Incoming>, Failure> {
        if self.token.as_ref().is_some_and(|token| !is_of_service(token)) && self.address.is_open() {
            let words = format!("{} has no TLS: others could read the token on the way", self.address);
            return Err(Failure::new("tls-required", words).hint("ask https:// instead"));
        }
        let host: &str = match &self.address {
            // A proxy that serves several sites chooses by this name.
            Address::Tls(authority) if self.tls.as_ref().is_none_or(Tls::is_by_name) => authority,
            Address::Tcp(authority) => authority,
            // The node has proved that it is the cluster's, whatever name led there.
            Address::Unix(_) | Address::Tls(_) => "localhost",
        };
        let mut request = Request::builder().method(ask.method).uri(&ask.path).header(HOST, host);
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        for (name, value) in ask.headers {
            request = request.header(name, value);
        }
        let request = request.body(stream.unwrap_or_else(|| Body::from(ask.body)));
        let request = request.map_err(|error| Failure::invalid("request", ask.path, error.to_string()))?;
        let connection = match &mut self.connection {
            Some(connection) if !connection.is_closed() => connection,
            empty => empty.insert(connect(&self.address, self.tls.as_ref()).await?),
        };
        if connection.ready().await.is_err() {
            return Err(lost("it was closed"));
        }
        connection.send_request(request).await.map_err(|error| lost(&error.to_string()))
    }
}

/// Code of a connection that broke before the whole answer was there.
const LOST: &str = "unreachable-connection-lost";

fn lost(cause: &str) -> Failure {
    let mut failure = Failure::unreachable(format!("the connection to the daemon broke: {cause}"))
        .hint("look whether it was done before you repeat it: smartnode status");
    failure.refusal.code = LOST.into();
    failure
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(body).map_err(|error| {
        Failure::internal(format!("the node's answer is not understood: {error}"))
            .hint("do this program and the daemon have one version? smartnode version")
    })
}

async fn refused(response: Response<Incoming>) -> Failure {
    let status = response.status();
    let body = Limited::new(response.into_body(), CLIENT_ANSWER_BYTES_MAX).collect().await;
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    match serde_json::from_slice::<Problem>(&body) {
        Ok(problem) => problem.into(),
        Err(_) => Failure {
            class: super::failure::Class::of_status(status.as_u16()),
            ..Failure::internal(format!("the admin port answered {status}"))
        },
    }
}

async fn connect(address: &Address, tls: Option<&Tls>) -> Result<SendRequest<Body>, Failure> {
    let failed = |cause: String| {
        Failure::unreachable(format!("no daemon answers at {address}: {cause}"))
            .hint("is it running? smartnode start, or name another one by --admin")
    };
    let connected = async {
        match address {
            Address::Unix(path) => handshake(TokioIo::new(UnixStream::connect(path).await?)).await,
            Address::Tcp(authority) => {
                let stream = TcpStream::connect(authority).await?;
                stream.set_nodelay(true)?;
                handshake(TokioIo::new(stream)).await
            }
            Address::Tls(authority) => {
                let tls = tls.ok_or_else(|| std::io::Error::other("the cluster's CA is not known here"))?;
                handshake(TokioIo::new(tls.connect(authority).await?)).await
            }
        }
    };
    match tokio::time::timeout(CLIENT_CONNECT_TIMEOUT, connected).await {
        Ok(Ok(sender)) => Ok(sender),
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            Err(Failure::denied(format!("no access to {address}")).hint("run it as root, or with --token-file"))
        }
        Ok(Err(error)) => Err(match tls_error(&error) {
            Some(words) => Failure::denied(format!("no trusted node answers at {address}: {words}"))
                .hint("is it this cluster's? --ca names the file with its CA, <data-dir>/ca.pem on its nodes"),
            None => failed(error.to_string()),
        }),
        Err(_) => Err(failed(format!("no connection within {}", fabric::human::duration(CLIENT_CONNECT_TIMEOUT)))),
    }
}

/// The reason why TLS refused a node; none for other errors.
fn tls_error(error: &std::io::Error) -> Option<String> {
    match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::General(words) => Some(words.clone()),
        rustls::Error::InvalidMessage(_) => Some("it does not speak TLS (http:// would)".into()),
        other => Some(other.to_string()),
    }
}

async fn handshake<S>(stream: TokioIo<S>) -> std::io::Result<SendRequest<Body>>
where
    TokioIo<S>: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let (sender, connection) = http1::handshake(stream).await.map_err(std::io::Error::other)?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "the connection to the admin port ended");
        }
    });
    Ok(sender)
}

impl Lines {
    /// The next line without its end; none at the end.
    ///
    /// # Errors
    /// `unreachable` when the connection broke, `internal` for a line beyond its bound.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        loop {
            if let Some(at) = self.buffer[self.searched..].iter().position(|byte| *byte == b'\n') {
                let mut line: Vec<u8> = self.buffer.drain(..=self.searched + at).collect();
                self.searched = 0;
                line.pop();
                if line.last() == Some(&b'\r') {
                    line.pop();
                }
                return Ok(Some(line));
            }
            self.searched = self.buffer.len();
            if self.buffer.len() > CLIENT_LINE_BYTES_MAX {
                return Err(Failure::internal("the node sent a line without an end"));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
                Some(Err(error)) => return Err(lost(&error.to_string())),
                None if self.buffer.is_empty() => return Ok(None),
                None => {
                    self.searched = 0;
                    return Ok(Some(std::mem::take(&mut self.buffer)));
                }
            }
        }
    }

    /// The next bytes as they come, whatever they are; none at the end.
    ///
    /// # Errors
    /// `unreachable` when the connection broke.
    pub async fn bytes(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
                Some(Err(error)) => return Err(lost(&error.to_string())),
                None => return Ok(None),
            }
        }
    }

    /// The data of the next server-sent event: an event, or the problem that ends the stream.
    ///
    /// # Errors
    /// As [`Lines::next`]; the problem.
    pub async fn event<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Failure> {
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

/// A segment of a path, percent-encoded.
pub fn segment(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => out.push(byte as char),
            _ => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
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
        let token = fabric::token::api::ApiToken::new(Default::default(), [7; 20], Default::default()).to_string();
        for secret in [format!("https://{token}@n1"), format!("ftp://n1/{token}"), "https://anna:hunter2@n1".into()] {
            let refused = secret.parse::<Address>().unwrap_err().to_string();
            assert!(refused.starts_with("this is no admin port"), "{refused}");
        }
        assert_eq!(segment("a/b é"), "a%2Fb%20%C3%A9");
    }

    #[tokio::test]
    async fn no_token_leaves_this_host_in_plain_text() {
        for (address, is_open) in [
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
            assert_eq!(address.parse::<Address>().unwrap().is_open(), is_open, "{address}");
        }
        // It is refused before the name is looked up.
        let api = fabric::token::api::ApiToken::new(Default::default(), [7; 20], Default::default()).to_string();
        for token in [api, "0a".repeat(32)] {
            let mut client = Client::new("http://n1.invalid".parse().unwrap(), Some(token));
            let refused = client.get_text("/v1/whoami").await.unwrap_err();
            assert_eq!(refused.refusal.code, "tls-required");
        }
        assert!(is_of_service(&format!("acme.web.{}", "0a".repeat(32))), "it asks the gateway of its network");
    }

    proptest::proptest! {
        #[test]
        fn no_address_panics(text in "(unix:|http://|https://)?.{0,40}") {
            let _ = text.parse::<Address>();
        }

        #[test]
        fn no_problem_panics(body in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..200)) {
            let _ = (parse::<Problem>(&body), parse::<crate::types::Event>(&body));
        }
    }
}
