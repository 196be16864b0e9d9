//! The Cache API: `caches.default` and `caches.open`, in the memory of one instance.
//!
//! workerd sends `PUT`, `GET` or `PURGE` with the URL and headers of the app's request. The body of a `PUT` is a whole
//! HTTP response, which is never chunked, whatever its headers say.

mod freshness;
mod store;
#[cfg(test)]
mod tests;

use std::time::SystemTime;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::ext::ReasonPhrase;
use hyper::header::{
    ACCEPT_ENCODING, AGE, CONNECTION, CONTENT_LENGTH, HOST, HeaderMap, HeaderName, HeaderValue, TRANSFER_ENCODING, VARY,
};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use self::store::{Entry, Key, Store};
use crate::conditional::{self, header_text};
use crate::http::{Body, full, text_response};

/// Names the cache of `caches.open`. workerd does not remove it for `caches.default`, so it must be removed from the
/// requests of clients.
pub const NAMESPACE_HEADER: HeaderName = HeaderName::from_static("cf-cache-namespace");
const STATUS_HEADER: HeaderName = HeaderName::from_static("cf-cache-status");
const HEADERS_MAX: usize = 256;
const STORED_STATUSES: [u16; 14] = [200, 203, 204, 300, 301, 302, 303, 307, 308, 404, 405, 410, 414, 501];

#[derive(Debug)]
pub struct Cache {
    store: Mutex<Store>,
    /// One permit for each byte of the responses that are being received.
    uploads: Semaphore,
    follows_miniflare: bool,
}

impl Cache {
    /// A cache that stores `bytes_max` bytes. Responses that are being received can use half as much again, which also
    /// limits the size of one response.
    pub fn new(bytes_max: usize) -> Self {
        let uploads = Semaphore::new((bytes_max / 2).min(Semaphore::MAX_PERMITS));
        Cache { store: Mutex::new(Store::new(bytes_max)), uploads, follows_miniflare: false }
    }

    /// Whether to store only the statuses that Miniflare stores, whatever the headers say.
    pub fn following_miniflare(self, follows_miniflare: bool) -> Self {
        Cache { follows_miniflare, ..self }
    }

    #[expect(clippy::disallowed_methods, reason = "runs in the app's process, which is not simulated")]
    pub async fn handle(&self, request: Request<Body>) -> Response<Body> {
        self.handle_at(request, SystemTime::now()).await
    }

    async fn handle_at(&self, request: Request<Body>, now: SystemTime) -> Response<Body> {
        let (request, body) = request.into_parts();
        match request.method.as_str() {
            "GET" => self.get(&request, now),
            "PUT" => empty(match self.put(&request, body, now).await {
                Some(()) => StatusCode::NO_CONTENT,
                // workerd expects this status for any response that is not stored, and reports no error to the app.
                None => StatusCode::PAYLOAD_TOO_LARGE,
            }),
            "PURGE" if self.store.lock().take(&key(&request), now).is_empty() => empty(StatusCode::NOT_FOUND),
            "PURGE" => empty(StatusCode::OK),
            _ => text_response(StatusCode::METHOD_NOT_ALLOWED, "expected GET, PUT or PURGE"),
        }
    }

    fn get(&self, request: &Parts, now: SystemTime) -> Response<Body> {
        let Some(entry) = self.store.lock().get(key(request), &request.headers, now) else {
            let mut response = empty(StatusCode::GATEWAY_TIMEOUT);
            response.headers_mut().insert(STATUS_HEADER, HeaderValue::from_static("MISS"));
            return response;
        };
        let mut headers = entry.headers.clone();
        let age = freshness::initial_age(&headers) + now.duration_since(entry.stored_at).unwrap_or_default();
        headers.insert(AGE, age.as_secs().into());
        headers.insert(STATUS_HEADER, HeaderValue::from_static("HIT"));
        let conditional::Selection { status, range } =
            conditional::select(&request.headers, entry.status, &mut headers, entry.body.len() as u64);
        let mut response = Response::new(full(entry.body.slice(range.start as usize..range.end as usize)));
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        if let Some(reason) = entry.reason.clone().filter(|_| status == entry.status) {
            response.extensions_mut().insert(reason);
        }
        response
    }

    async fn put(&self, request: &Parts, mut body: Body, now: SystemTime) -> Option<()> {
        let Some((message, _permits)) = self.receive(&mut body).await else {
            // Closing the connection early would cancel the stream, which the app may also be sending to its client.
            while let Some(Ok(_)) = body.frame().await {}
            return None;
        };
        let entry = parse_entry(message, &request.headers, now)?;
        if self.follows_miniflare && !STORED_STATUSES.contains(&entry.status.as_u16()) {
            return None;
        }
        self.store.lock().put(key(request), &request.headers, entry);
        Some(())
    }

    /// `None` if the body is incomplete, or if there is no memory for it.
    async fn receive(&self, body: &mut Body) -> Option<(Vec<u8>, SemaphorePermit<'_>)> {
        let (mut message, mut permits) = (Vec::new(), self.uploads.try_acquire_many(0).ok()?);
        while let Some(frame) = body.frame().await {
            if let Ok(chunk) = frame.ok()?.into_data() {
                permits.merge(self.uploads.try_acquire_many(chunk.len().try_into().ok()?).ok()?);
                message.extend_from_slice(&chunk);
            }
        }
        Some((message, permits))
    }
}

fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(full(""));
    *response.status_mut() = status;
    response
}

fn key(request: &Parts) -> Key {
    let host = header_text(&request.headers, &HOST).filter(|_| request.uri.authority().is_none());
    let namespace = request.headers.get(NAMESPACE_HEADER).map(|name| name.as_bytes().to_vec());
    Key { namespace, url: format!("{}{}", host.unwrap_or_default(), request.uri) }
}

/// `None` if the response is malformed or must not be cached.
fn parse_entry(mut message: Vec<u8>, request: &HeaderMap, now: SystemTime) -> Option<Entry> {
    let mut fields = vec![httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut head = httparse::Response::new(&mut fields);
    let httparse::Status::Complete(head_bytes) = head.parse(&message).ok()? else { return None };
    let status = StatusCode::from_u16(head.code?).ok()?;
    let reason = head.reason.and_then(|reason| ReasonPhrase::try_from(reason.as_bytes()).ok());
    let mut headers = HeaderMap::new();
    for field in head.headers {
        let name = HeaderName::try_from(field.name).ok()?;
        if ![CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING].contains(&name) {
            headers.append(name, HeaderValue::from_bytes(field.value).ok()?);
        }
    }
    let mut varies = Vec::new();
    for name in freshness::list_items(&headers, &VARY).iter().filter(|name| !name.is_empty()) {
        let name = HeaderName::try_from(name).ok().filter(|name| name != "*")?;
        // workerd decompresses a cached response, so one copy serves all encodings.
        if name != ACCEPT_ENCODING {
            let values = store::joined_values(request, &name);
            varies.push((name, values));
        }
    }
    let expires_at = now + freshness::admit(status, &mut headers, now)?;
    message.drain(..head_bytes);
    let body = Bytes::from(message.into_boxed_slice());
    Some(Entry { status, reason, headers, body, varies, stored_at: now, expires_at })
}
