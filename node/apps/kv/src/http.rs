//! HTTP for processes in machines, on a Unix socket that serves the stores of a single app.
//!
//! ```text
//! GET    /KEY                               the value, and its metadata in CF-KV-Metadata; 404 where there is none
//! GET    /?prefix=P&key_count_limit=N&cursor=C
//!                                           {"keys": [{"name", "expiration", "metadata"}], "list_complete", "cursor"}
//! PUT    /KEY?expiration_ttl=SECONDS        or expiration=UNIX_SECONDS; metadata as above
//! DELETE /KEY
//! ```
//!
//! These are the requests that workerd sends for a KV binding, so workerd could use this socket without changes. The
//! header `Smartnode-Namespace` selects another of the app's stores by its percent-encoded binding name.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use fabric::{BoxFuture, Code, Refusal};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use url::form_urlencoded;

use crate::body::{ValueBody, read_value};
use crate::budget::{Account, Reservation};
use crate::limits::{ACCEPT_RETRY_DELAY, CONNECTIONS_MAX, HEADER_TIMEOUT, LARGE_TRANSFER_TIMEOUT, LIST_MAX};
use crate::namespace::DEFAULT_BINDING;
use crate::request::{ExpiryV1, KeyV1, KvRequestV1, KvResponseV1, PageV1};

/// Handles requests for the stores of one app. The first argument is the binding name. The reservation lasts until
/// the response is sent.
pub type KvHandler =
    Arc<dyn Fn(String, KvRequestV1, Reservation) -> BoxFuture<Result<KvResponseV1, Refusal>> + Send + Sync>;

/// The header with a key's metadata, as JSON.
const METADATA_HEADER: &str = "cf-kv-metadata";
const NAMESPACE_HEADER: &str = "smartnode-namespace";

/// Serves a store for as long as this is polled.
pub async fn serve(listener: UnixListener, handler: KvHandler, account: Account) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let at_capacity = watch::Sender::new(());
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if slots.available_permits() == 0 {
            // Idle connections hold slots too. Close them so that the new one need not wait for their timeout.
            at_capacity.send_replace(());
        }
        // The semaphore is never closed.
        let Ok(slot) = slots.clone().acquire_owned().await else { return };
        let (handler, account, at_capacity) = (handler.clone(), account.clone(), at_capacity.subscribe());
        connections.spawn(async move {
            let _slot = slot;
            handle_connection(stream, handler, account, at_capacity).await;
        });
    }
}

/// Serves one connection. When `at_capacity` signals that another connection needs a slot, closes this one: immediately
/// if it is idle, otherwise after the current response.
async fn handle_connection(
    stream: UnixStream,
    handler: KvHandler,
    account: Account,
    mut at_capacity: watch::Receiver<()>,
) {
    let service = service_fn(move |request| {
        let (handler, reservation) = (handler.clone(), account.reservation());
        async move { Ok::<_, Infallible>(respond(request, &handler, reservation).await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    // Clients may disconnect at any time.
    tokio::select! {
        _ = connection.as_mut() => return,
        _ = at_capacity.changed() => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = connection.await;
}

async fn respond(request: Request<Incoming>, handler: &KvHandler, reservation: Reservation) -> Response<ValueBody> {
    let result = async {
        let (head, body) = request.into_parts();
        let value = read_value(body, &reservation, LARGE_TRANSFER_TIMEOUT).await?;
        let request = parse_request(&head.method, &head.uri, &head.headers, value)?;
        handler(parse_binding(&head.headers)?, request, reservation.clone()).await
    };
    let result = result.await;
    result.map_or_else(|refusal| error_response(&refusal), |response| to_http_response(response, reservation))
}

/// Decodes percent escapes such as `%2F`. Returns `None` for a malformed escape or invalid UTF-8.
fn percent_decode(text: &str) -> Option<String> {
    let decoded = percent_decode_str(text).decode_utf8().ok()?;
    // The decoder keeps a malformed escape, and shortens each valid one by two bytes.
    let is_well_formed = decoded.len() + 2 * text.matches('%').count() == text.len();
    is_well_formed.then(|| decoded.into_owned())
}

fn parse_binding(headers: &HeaderMap) -> Result<String, Refusal> {
    let Some(value) = headers.get(NAMESPACE_HEADER) else { return Ok(DEFAULT_BINDING.to_owned()) };
    let binding = value.to_str().ok().and_then(percent_decode);
    binding.ok_or_else(|| Refusal::new(Code::Invalid, "invalid KV namespace: expected percent-encoded UTF-8 text"))
}

/// Converts an HTTP request into a store request.
fn parse_request(method: &Method, uri: &Uri, headers: &HeaderMap, value: Vec<u8>) -> Result<KvRequestV1, Refusal> {
    let invalid = |what: &str| Refusal::new(Code::Invalid, format!("invalid {what}"));
    let key = percent_decode(uri.path().trim_start_matches('/')).ok_or_else(|| invalid("key: expected UTF-8 text"))?;
    let pairs: Vec<(String, String)> =
        form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
    let text = |name: &str| pairs.iter().find(|(param, _)| param == name).map(|(_, value)| value.clone());
    let number = |name: &str| -> Result<Option<u64>, Refusal> {
        let parsed = text(name).map(|value| value.parse().map_err(|_| invalid(&format!("{name} {value:?}"))));
        parsed.transpose()
    };
    match *method {
        Method::GET if key.is_empty() => Ok(KvRequestV1::List {
            prefix: text("prefix").unwrap_or_default(),
            after: text("cursor").filter(|cursor| !cursor.is_empty()),
            limit: number("key_count_limit")?.map_or(LIST_MAX, |limit| u32::try_from(limit).unwrap_or(u32::MAX)),
        }),
        Method::GET => Ok(KvRequestV1::Get { key }),
        Method::DELETE => Ok(KvRequestV1::Delete { key }),
        Method::PUT => {
            let metadata = headers.get(METADATA_HEADER).map(|value| String::from_utf8(value.as_bytes().to_vec()));
            let metadata = metadata.transpose().map_err(|_| invalid("metadata: expected UTF-8 text"))?;
            let after = number("expiration_ttl")?.map(ExpiryV1::After);
            let expiry = after.or(number("expiration")?.map(ExpiryV1::At));
            Ok(KvRequestV1::Put { key, value, metadata, expiry })
        }
        _ => Err(invalid("method: expected GET, PUT or DELETE")),
    }
}

fn page_json(page: PageV1) -> Value {
    let key = |key: KeyV1| {
        let mut entry = json!({ "name": key.name });
        if let Some(expires_ms) = key.expires_ms {
            entry["expiration"] = (expires_ms / 1_000).into();
        }
        if let Some(metadata) = key.metadata {
            entry["metadata"] = metadata.into();
        }
        entry
    };
    let keys: Vec<Value> = page.keys.into_iter().map(key).collect();
    match page.next {
        Some(cursor) => json!({ "keys": keys, "list_complete": false, "cursor": cursor }),
        None => json!({ "keys": keys, "list_complete": true }),
    }
}

fn plain_response(status: StatusCode, body: impl Into<Bytes>) -> Response<ValueBody> {
    let mut response = Response::new(ValueBody::whole(body));
    *response.status_mut() = status;
    response
}

fn to_http_response(result: KvResponseV1, reservation: Reservation) -> Response<ValueBody> {
    match result {
        KvResponseV1::Done => plain_response(StatusCode::OK, ""),
        KvResponseV1::Value(None) => plain_response(StatusCode::NOT_FOUND, ""),
        KvResponseV1::Value(Some(value)) => {
            let mut response = Response::new(ValueBody::new(value.bytes, reservation));
            let metadata = value.metadata.and_then(|metadata| HeaderValue::from_bytes(metadata.as_bytes()).ok());
            if let Some(metadata) = metadata {
                response.headers_mut().insert(METADATA_HEADER, metadata);
            }
            response
        }
        KvResponseV1::Page(page) => {
            let mut response = plain_response(StatusCode::OK, page_json(page).to_string());
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            response
        }
    }
}

fn error_response(refusal: &Refusal) -> Response<ValueBody> {
    let status = match refusal.code {
        Code::Invalid => StatusCode::BAD_REQUEST,
        Code::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Code::SlowRequest => StatusCode::REQUEST_TIMEOUT,
        Code::Limit => StatusCode::INSUFFICIENT_STORAGE,
        Code::NotReady | Code::Unreachable | Code::Timeout => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    plain_response(status, refusal.message.clone())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn read(method: Method, uri: &str, metadata: &str) -> Result<KvRequestV1, String> {
        let mut headers = HeaderMap::new();
        headers.insert(METADATA_HEADER, HeaderValue::from_bytes(metadata.as_bytes()).unwrap());
        parse_request(&method, &uri.parse().unwrap(), &headers, b"v".to_vec()).map_err(|refusal| refusal.message)
    }

    #[test]
    fn parses_workerd_requests() {
        let key = "a/b ü".to_owned();
        let path = "/a%2Fb%20%C3%BC?urlencoded=true";
        assert_eq!(read(Method::GET, path, ""), Ok(KvRequestV1::Get { key: key.clone() }));
        assert_eq!(
            read(Method::GET, &format!("https://fake-host{path}"), ""),
            Ok(KvRequestV1::Get { key: key.clone() })
        );
        assert_eq!(read(Method::DELETE, path, ""), Ok(KvRequestV1::Delete { key: key.clone() }));
        let put = KvRequestV1::Put {
            key,
            value: b"v".to_vec(),
            metadata: Some("{\"é\":1}".to_owned()),
            expiry: Some(ExpiryV1::After(90)),
        };
        assert_eq!(read(Method::PUT, &format!("{path}&expiration_ttl=90"), "{\"é\":1}"), Ok(put));
        let list = KvRequestV1::List { prefix: "a b".into(), after: Some("a b1".into()), limit: 7 };
        assert_eq!(read(Method::GET, "/?key_count_limit=7&prefix=a+b&cursor=a%20b1", ""), Ok(list));
        for (method, wrong) in
            [(Method::GET, "/%ff"), (Method::GET, "/%2"), (Method::POST, "/a"), (Method::PUT, "/a?expiration=x")]
        {
            assert!(read(method, wrong, "1").is_err(), "{wrong}");
        }
    }

    #[test]
    fn listing_includes_a_continuation_cursor() {
        let key = KeyV1 { name: "a".into(), bytes: 1, expires_ms: Some(61_500), metadata: Some("1".into()) };
        let page = PageV1 { keys: vec![key], next: Some("a".into()) };
        let keys = json!([{ "name": "a", "expiration": 61, "metadata": "1" }]);
        assert_eq!(page_json(page), json!({ "keys": keys, "list_complete": false, "cursor": "a" }));
        assert_eq!(page_json(PageV1::default()), json!({ "keys": [], "list_complete": true }));
    }

    /// Requests a key and leaves the connection open.
    async fn get_key(stream: &mut UnixStream) -> String {
        stream.write_all(b"GET /a HTTP/1.1\r\nHost: kv\r\n\r\n").await.unwrap();
        let mut reply = Vec::new();
        while !reply.ends_with(b"\r\n\r\n") {
            reply.push(stream.read_u8().await.unwrap());
        }
        String::from_utf8(reply).unwrap()
    }

    #[tokio::test]
    async fn idle_connections_are_closed_at_the_limit() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("kv.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let handler: KvHandler = Arc::new(|_, _, _| Box::pin(async { Ok(KvResponseV1::Value(None)) }));
        tokio::spawn(serve(listener, handler, Account::standalone()));
        let mut open = Vec::new();
        for _ in 0..2 * CONNECTIONS_MAX {
            let mut stream = UnixStream::connect(&path).await.unwrap();
            let reply = tokio::time::timeout(HEADER_TIMEOUT / 2, get_key(&mut stream)).await;
            let reply = reply.expect("no connection waits until an idle one times out");
            assert!(reply.starts_with("HTTP/1.1 404"), "{reply}");
            open.push(stream);
        }
    }
}
