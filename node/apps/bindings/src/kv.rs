//! KV: forwards workerd's requests to the node's socket, which speaks the same protocol except for bulk reads.
//!
//! A header names the binding. The node derives the store from it and from the socket's app.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use hyper::ext::ReasonPhrase;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use smartnode_js_engine::egress::{Store, flatten_headers};
use smartnode_js_engine::engine::AppRequest;

use crate::http::{Body, full, text_response};

const NAMESPACE_HEADER: &str = "smartnode-namespace";
const METADATA_HEADER: &str = "cf-kv-metadata";
/// The node's limit for a value. Checked here too, since the body is buffered so that it can be sent again.
const BODY_BYTES_MAX: usize = 25 << 20;
const BULK_KEYS_MAX: usize = 100;
const BULK_BYTES_MAX: usize = 25 << 20;
/// Concurrent reads of one bulk request.
const BULK_CONCURRENCY: usize = 8;
const REASON_CHARS_MAX: usize = 300;

/// An error that the app receives as `KV GET failed: STATUS MESSAGE`.
struct Failure {
    status: StatusCode,
    message: String,
}

impl Failure {
    fn invalid(message: impl Into<String>) -> Self {
        Failure { status: StatusCode::BAD_REQUEST, message: message.into() }
    }

    fn too_large(what: &str, bytes_max: usize) -> Self {
        let message = format!("{what} exceeds the limit of {bytes_max} bytes");
        Failure { status: StatusCode::PAYLOAD_TOO_LARGE, message }
    }

    fn unavailable(error: &dyn std::error::Error) -> Self {
        let message = format!("the key-value store is unavailable: {error}");
        Failure { status: StatusCode::SERVICE_UNAVAILABLE, message }
    }

    /// workerd reports only the status line, so the message is also the reason phrase.
    fn into_response(self) -> Response<Body> {
        let printable = |c: char| if c.is_ascii_graphic() { c } else { ' ' };
        let reason: String = self.message.chars().map(printable).take(REASON_CHARS_MAX).collect();
        let mut response = text_response(self.status, self.message);
        if let Ok(reason) = ReasonPhrase::try_from(reason) {
            response.extensions_mut().insert(reason);
        }
        response
    }
}

/// A successful response of the node. A missing key has status 404.
struct Reply {
    status: StatusCode,
    metadata: Option<HeaderValue>,
    body: Bytes,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BulkRequest {
    keys: Vec<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    #[serde(default)]
    with_metadata: bool,
}

impl BulkRequest {
    fn parse(body: &[u8]) -> Result<Self, Failure> {
        let request: Self = serde_json::from_slice(body).map_err(|error| Failure::invalid(error.to_string()))?;
        match (request.keys.len(), request.kind.as_deref()) {
            (0, _) => Err(Failure::invalid("expected at least one key")),
            (count, _) if count > BULK_KEYS_MAX => {
                Err(Failure::invalid(format!("request for {count} keys exceeds the limit of {BULK_KEYS_MAX}")))
            }
            (_, None | Some("text" | "json")) => Ok(request),
            (_, Some(kind)) => Err(Failure::invalid(format!("invalid type {kind:?}: expected text or json"))),
        }
    }

    /// Formats the result for one key as JSON. Stored JSON is not encoded again, which would reorder its fields.
    fn entry(&self, key: &str, reply: &Reply, follows_miniflare: bool) -> Result<String, Failure> {
        let text = String::from_utf8_lossy(&reply.body);
        let value = match self.kind.as_deref() {
            _ if reply.status == StatusCode::NOT_FOUND => "null".to_owned(),
            Some("json") if serde_json::from_str::<IgnoredAny>(&text).is_ok() => text.into_owned(),
            Some("json") => return Err(Failure::invalid(format!("the value of key {key:?} is not valid JSON"))),
            _ => Value::from(text).to_string(),
        };
        let key = Value::from(key);
        if !self.with_metadata || (follows_miniflare && reply.status == StatusCode::NOT_FOUND) {
            return Ok(format!("{key}:{value}"));
        }
        let metadata = String::from_utf8_lossy(reply.metadata.as_ref().map_or(b"null", HeaderValue::as_bytes));
        Ok(format!(r#"{key}:{{"value":{value},"metadata":{metadata}}}"#))
    }
}

/// The node stores only valid Unicode. The metadata comes from `JSON.stringify`, which escapes a surrogate only if it
/// has no partner.
fn replace_lone_surrogates(metadata: &HeaderValue) -> HeaderValue {
    let (mut json, mut at) = (metadata.as_bytes().to_vec(), 0);
    while at < json.len() {
        if let [b'\\', b'u', b'd', b'8' | b'9' | b'a'..=b'f', _, _, ..] = json[at..] {
            json[at + 2..at + 6].copy_from_slice(b"fffd");
        }
        at += if json[at] == b'\\' { 2 } else { 1 };
    }
    HeaderValue::from_bytes(&json).unwrap_or_else(|_| metadata.clone())
}

async fn read_body(mut body: Body) -> Result<Vec<u8>, Failure> {
    let mut content = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Failure::invalid(format!("failed to read the value: {error}")))?;
        let data = frame.into_data().unwrap_or_default();
        if content.len() + data.len() > BODY_BYTES_MAX {
            drop(content);
            // workerd reads the response only after it has sent the whole value.
            while let Some(Ok(_)) = body.frame().await {}
            return Err(Failure::too_large("the value", BODY_BYTES_MAX));
        }
        content.extend_from_slice(&data);
    }
    Ok(content)
}

/// The KV namespaces of an app. They share one pool of connections.
pub struct Namespaces {
    store: Store,
    follows_miniflare: bool,
}

impl Namespaces {
    /// Connects on the first request.
    pub fn new(socket: impl Into<PathBuf>, follows_miniflare: bool) -> Self {
        Namespaces { store: Store::new(socket.into()), follows_miniflare }
    }

    pub async fn handle(&self, binding: &str, request: Request<Body>) -> Response<Body> {
        self.forward(binding, request).await.unwrap_or_else(Failure::into_response)
    }

    async fn forward(&self, binding: &str, request: Request<Body>) -> Result<Response<Body>, Failure> {
        let (head, body) = request.into_parts();
        let body = read_body(body).await?;
        if head.method == Method::POST && head.uri.path() == "/bulk/get" {
            return Ok(Response::new(full(self.bulk_get(binding, &BulkRequest::parse(&body)?).await?)));
        }
        let mut headers = HeaderMap::new();
        if let Some(metadata) = head.headers.get(METADATA_HEADER) {
            headers.insert(METADATA_HEADER, replace_lone_surrogates(metadata));
        }
        let headers = flatten_headers(&headers);
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let (method, url) = (head.method.to_string(), format!("http://kv{path}"));
        let reply = self.send(binding, AppRequest { method, url, headers, body }, None).await?;
        let mut response = Response::new(full(reply.body));
        *response.status_mut() = reply.status;
        if let Some(metadata) = reply.metadata {
            response.headers_mut().insert(METADATA_HEADER, metadata);
        }
        Ok(response)
    }

    /// `bulk_bytes` counts the values of a bulk read, so that those beyond its limit are never loaded.
    async fn send(
        &self,
        binding: &str,
        mut request: AppRequest,
        bulk_bytes: Option<&AtomicU64>,
    ) -> Result<Reply, Failure> {
        let binding = utf8_percent_encode(binding, NON_ALPHANUMERIC).to_string();
        request.headers.extend([NAMESPACE_HEADER.to_owned(), binding]);
        let is_read = request.method == Method::GET.as_str();
        let (response, _permit) = self.store.send(request).await.map_err(|error| Failure::unavailable(&error))?;
        let (status, metadata) = (response.status(), response.headers().get(METADATA_HEADER).cloned());
        let length = response.content_length().unwrap_or(0);
        if bulk_bytes.is_some_and(|total| total.fetch_add(length, Ordering::Relaxed) + length > BULK_BYTES_MAX as u64) {
            return Err(Failure::too_large("the response", BULK_BYTES_MAX));
        }
        let body = response.bytes().await.map_err(|error| Failure::unavailable(&error))?;
        match status.is_success() || (is_read && status == StatusCode::NOT_FOUND) {
            true => Ok(Reply { status, metadata, body }),
            false => Err(Failure { status, message: String::from_utf8_lossy(&body).into_owned() }),
        }
    }

    async fn get(&self, binding: &str, key: &str, bulk_bytes: &AtomicU64) -> Result<Reply, Failure> {
        // As a path, each of these would request a listing.
        if matches!(key, "" | "." | "..") {
            return Err(Failure::invalid(format!("invalid key {key:?}: must not be empty, \".\" or \"..\"")));
        }
        let url = format!("http://kv/{}", utf8_percent_encode(key, NON_ALPHANUMERIC));
        self.send(
            binding,
            AppRequest { method: Method::GET.to_string(), url, ..AppRequest::default() },
            Some(bulk_bytes),
        )
        .await
    }

    async fn bulk_get(&self, binding: &str, request: &BulkRequest) -> Result<String, Failure> {
        let loaded = AtomicU64::new(0);
        let reads: Vec<_> = request.keys.iter().map(|key| self.get(binding, key, &loaded)).collect();
        let mut replies = stream::iter(reads).buffered(BULK_CONCURRENCY);
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while let Some(reply) = replies.next().await {
            let entry = request.entry(&request.keys[entries.len()], &reply?, self.follows_miniflare)?;
            bytes += entry.len();
            if bytes > BULK_BYTES_MAX {
                return Err(Failure::too_large("the response", BULK_BYTES_MAX));
            }
            entries.push(entry);
        }
        Ok(format!("{{{}}}", entries.join(",")))
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::net::UnixListener;

    use super::*;

    /// Serves the key `a`, whose value names the namespace. Closes each connection after one response.
    fn namespaces(folder: &std::path::Path) -> Namespaces {
        let respond = async |request: Request<hyper::body::Incoming>| {
            let namespace = request.headers()[NAMESPACE_HEADER].to_str().unwrap();
            let mut response = match request.uri().path() {
                "/a" => text_response(StatusCode::OK, format!(r#"{{"z":"{namespace}","a":1}}"#)),
                "/text" => text_response(StatusCode::OK, "no JSON"),
                "/full" => text_response(StatusCode::INSUFFICIENT_STORAGE, "the store\nis full"),
                _ => return Ok::<_, Infallible>(text_response(StatusCode::NOT_FOUND, "")),
            };
            response.headers_mut().insert(METADATA_HEADER, HeaderValue::from_static("[1]"));
            Ok(response)
        };
        let listener = UnixListener::bind(folder.join("kv.sock")).unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let stream = TokioIo::new(stream);
                let _ = http1::Builder::new().keep_alive(false).serve_connection(stream, service_fn(respond)).await;
            }
        });
        Namespaces::new(folder.join("kv.sock"), false)
    }

    /// Returns the body, or the status and reason of an error.
    async fn call(namespaces: &Namespaces, method: Method, path: &str, body: impl Into<Bytes>) -> String {
        let request = Request::builder().method(method).uri(format!("https://fake-host{path}"));
        let request = request.header(NAMESPACE_HEADER, "OTHER").body(full(body)).unwrap();
        let response = namespaces.handle("CACHE", request).await;
        if let Some(reason) = response.extensions().get::<ReasonPhrase>() {
            return format!("{} {}", response.status().as_u16(), String::from_utf8_lossy(reason.as_bytes()));
        }
        String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().into()).unwrap()
    }

    #[tokio::test]
    async fn requests_name_their_binding_and_errors_their_cause() {
        let folder = tempfile::tempdir().unwrap();
        let kv = namespaces(folder.path());
        assert_eq!(call(&kv, Method::GET, "/a?urlencoded=true", "").await, r#"{"z":"CACHE","a":1}"#);
        assert_eq!(call(&kv, Method::PUT, "/full", "").await, "507 the store is full");
        assert!(call(&kv, Method::PUT, "/a", vec![0; BODY_BYTES_MAX + 1]).await.starts_with("413 the value"));
    }

    #[test]
    fn only_lone_surrogates_in_metadata_are_replaced() {
        let metadata = HeaderValue::from_bytes(r#"["😀\ud83d","\ude00\u0001","\\ud83d"]"#.as_bytes()).unwrap();
        let expected = r#"["😀\ufffd","\ufffd\u0001","\\ud83d"]"#;
        assert_eq!(replace_lone_surrogates(&metadata).as_bytes(), expected.as_bytes());
    }

    #[tokio::test]
    async fn missing_key_of_a_bulk_read_is_null_as_in_miniflare() {
        let folder = tempfile::tempdir().unwrap();
        let (kv, body) = (namespaces(folder.path()), r#"{"keys":["b"],"withMetadata":true}"#);
        assert_eq!(call(&kv, Method::POST, "/bulk/get", body).await, r#"{"b":{"value":null,"metadata":null}}"#);
        let kv = Namespaces { follows_miniflare: true, ..kv };
        assert_eq!(call(&kv, Method::POST, "/bulk/get", body).await, r#"{"b":null}"#);
    }

    #[tokio::test]
    async fn bulk_read_keeps_the_order_of_keys_and_fields() {
        let folder = tempfile::tempdir().unwrap();
        let kv = namespaces(folder.path());
        let bulk = async |body: &str| call(&kv, Method::POST, "/bulk/get", body.to_owned()).await;
        assert_eq!(bulk(r#"{"keys":["text","b"]}"#).await, r#"{"text":"no JSON","b":null}"#);
        let found = bulk(r#"{"keys":["a"],"type":"json","withMetadata":true,"cacheTtl":"60"}"#).await;
        assert_eq!(found, r#"{"a":{"value":{"z":"CACHE","a":1},"metadata":[1]}}"#);
        let many = serde_json::json!({ "keys": vec!["a"; BULK_KEYS_MAX + 1] }).to_string();
        let wrong = [r#"{"keys":[]}"#, r#"{"keys":[".."]}"#, r#"{"keys":["text"],"type":"json"}"#, &many, "{"];
        for body in wrong.into_iter().chain([r#"{"keys":["a"],"type":"stream"}"#]) {
            assert!(bulk(body).await.starts_with("400 "), "{body}");
        }
    }
}
