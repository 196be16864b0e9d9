//! Forwards requests under `/v1/sites/SITE/v1/` to a linked site, and merges the lists of all sites.
//!
//! The caller's credentials stay here. The link carries only the caller's identity, tenant and role.

use std::time::Duration;

use axum::body::Body;
use fabric::Code;
use fabric::model::Name;
use futures_util::future::join_all;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use smartnode_api_types::client::{IDEMPOTENCY_KEY, TENANT_HEADER, encode_segment};
use smartnode_api_types::freshness;

use crate::backend::{Caller, Duplex};
use crate::failure::Failure;
use crate::limits::CLIENT_RESPONSE_BYTES_MAX;
use crate::traits::SiteRelay;
use crate::types::{AllSitesList, List, Problem};

/// How long a list waits for each site.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum pages that a list reads from each site.
const PAGES_MAX: usize = 20;
const BUFFER_BYTES: usize = 64 << 10;
/// Excludes `Sec-WebSocket-Protocol`, in which a browser sends its session key.
const REQUEST_HEADERS: [HeaderName; 12] = [
    header::ACCEPT,
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::IF_MATCH,
    header::SEC_WEBSOCKET_KEY,
    header::SEC_WEBSOCKET_VERSION,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("last-event-id"),
    IDEMPOTENCY_KEY,
    TENANT_HEADER,
];
const RESPONSE_HEADERS: [HeaderName; 13] = [
    freshness::ACCEPTED_UNTIL_HEADER,
    freshness::MISSING_MACHINES_HEADER,
    freshness::PARTIAL_HEADER,
    freshness::STALENESS_HEADER,
    freshness::UNCONFIRMED_COUNT_HEADER,
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::ETAG,
    header::LOCATION,
    header::RETRY_AFTER,
    header::SEC_WEBSOCKET_ACCEPT,
    header::SEC_WEBSOCKET_PROTOCOL,
    header::UPGRADE,
];
/// Responses share the console's origin, so a site must not be able to serve a page or a script.
const CONTENT_TYPES: [&str; 5] =
    ["application/json", "application/problem+json", "application/x-ndjson", "text/event-stream", "text/csv"];

/// Removes the site prefix from a URI, and returns the site.
pub(crate) fn strip_site(uri: &mut Uri) -> Option<String> {
    let (site, rest) = uri.path_and_query()?.as_str().strip_prefix("/v1/sites/")?.split_once('/')?;
    let (site, inner) = (site.to_owned(), format!("/{}", Some(rest).filter(|rest| rest.starts_with("v1/"))?));
    *uri = inner.parse().ok()?;
    Some(site)
}

fn keep_headers(headers: &mut HeaderMap, names: &[HeaderName]) {
    let all = std::mem::take(headers);
    names.iter().for_each(|name| all.get_all(name).iter().for_each(|value| _ = headers.append(name, value.clone())));
}

fn lost(site: &str, error: &dyn std::error::Error) -> Failure {
    Failure::new(Code::UnreachableConnectionLost, format!("lost the connection to site {site}: {error}"))
        .hint("check whether the request succeeded before retrying: smartnode site list")
}

/// Closes a connection when `revoked` completes.
pub(crate) fn until(revoked: fabric::BoxFuture<()>, mut remote: Duplex) -> Duplex {
    let (outer, mut inner) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = revoked => {}
            _ = tokio::io::copy_bidirectional(&mut inner, &mut remote) => {}
        }
    });
    Box::new(outer)
}

/// Sends one request on a connection from [`SiteRelay::connect_site`].
pub(crate) async fn forward(site: &str, stream: Duplex, mut request: Request<Body>) -> Result<Response<Body>, Failure> {
    let client = request.headers().contains_key(header::UPGRADE).then(|| hyper::upgrade::on(&mut request));
    keep_headers(request.headers_mut(), &REQUEST_HEADERS);
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("localhost"));
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(|error| lost(site, &error))?;
    tokio::spawn(connection.with_upgrades());
    let mut response = sender.send_request(request).await.map_err(|error| lost(site, &error))?;
    if let Some(client) = client.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
        let remote = hyper::upgrade::on(&mut response);
        tokio::spawn(async move {
            let Ok((client, remote)) = tokio::try_join!(client, remote) else { return };
            // Either end may close the connection at any time.
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(remote)).await;
        });
    }
    if response.status().is_redirection() {
        return Err(Failure::internal(format!("site {site} returned a redirect")));
    }
    let headers = response.headers_mut();
    let declared = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let content_type = CONTENT_TYPES.into_iter().find(|known| declared.split(';').next() == Some(known));
    keep_headers(headers, &RESPONSE_HEADERS);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type.unwrap_or("application/octet-stream")));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    let location = headers.remove(header::LOCATION);
    let location = location.and_then(|path| format!("/v1/sites/{site}{}", path.to_str().ok()?).parse().ok());
    location.into_iter().for_each(|location| _ = headers.insert(header::LOCATION, location));
    Ok(response.map(Body::new))
}

type Responder<'a> = dyn Fn(Request<Body>) -> fabric::BoxFuture<Result<Response<Body>, Failure>> + Sync + 'a;

/// One site's part of a list.
enum Source<'a> {
    Local(&'a Responder<'a>),
    Remote(&'a dyn SiteRelay, &'a Caller, Option<&'a Name>),
}

async fn read_page(site: &str, source: &Source<'_>, path: &str) -> Result<List<Value>, Failure> {
    let request =
        Request::get(path).body(Body::empty()).map_err(|error| Failure::malformed("path", path, error.to_string()))?;
    let response = match source {
        Source::Local(respond) => respond(request).await?,
        Source::Remote(sites, caller, tenant) => {
            forward(site, sites.connect_site(caller, site, *tenant).await?, request).await?
        }
    };
    let (head, body) = response.into_parts();
    // Tenants receive no names of unreachable nodes, so only the header shows the gap.
    if freshness::Freshness::from_headers(&head.headers).is_partial {
        freshness::note_partial();
    }
    let body = axum::body::to_bytes(body, CLIENT_RESPONSE_BYTES_MAX).await.map_err(|error| lost(site, &error))?;
    let not_a_list = |_| Failure::invalid("site", "all", "the name of one site, since this request is not a list");
    match head.status.is_success() {
        true => serde_json::from_slice(&body).map_err(not_a_list),
        false => Err(serde_json::from_slice::<Problem>(&body).map_or_else(not_a_list, Failure::from)),
    }
}

async fn read_list(site: &str, source: Source<'_>, uri: &Uri) -> (Vec<List<Value>>, Option<Failure>) {
    let (mut pages, first) = (Vec::new(), uri.to_string());
    let read = async {
        let mut path = first.clone();
        while pages.len() < PAGES_MAX {
            let page = read_page(site, &source, &path).await?;
            let cursor = page.next_cursor.as_deref().map(encode_segment);
            pages.push(page);
            let Some(cursor) = cursor else { return Ok(()) };
            path = format!("{first}{}cursor={cursor}", if uri.query().is_some() { '&' } else { '?' });
        }
        Err(Failure::new(Code::Limit, format!("the list has more than {PAGES_MAX} pages; request it from the site")))
    };
    let result = tokio::time::timeout(LIST_TIMEOUT, read).await;
    (pages, result.unwrap_or_else(|_| Err(Failure::timeout("a response", LIST_TIMEOUT))).err())
}

/// Sends a list request to this site and all others. Only an invalid or forbidden request fails as a whole. Notes the
/// highest age and any gap for [`freshness::collect`].
pub(crate) async fn list_all(
    sites: &dyn SiteRelay,
    (caller, tenant): (&Caller, Option<&Name>),
    (method, uri): (&Method, &Uri),
    local: &Responder<'_>,
) -> Result<AllSitesList, Failure> {
    use crate::failure::Class;
    if *method != Method::GET {
        return Err(Failure::invalid("site", "all", "the name of one site, since this request is not a list"));
    }
    let (own, others) = sites.site_names(caller, tenant);
    let mut reads = vec![read_list(&own, Source::Local(local), uri)];
    reads.extend(others.iter().map(|site| read_list(site, Source::Remote(sites, caller, tenant), uri)));
    let (mut all, mut is_partial) = (AllSitesList::default(), false);
    for (site, (pages, failure)) in [&own].into_iter().chain(&others).zip(join_all(reads).await) {
        match failure {
            Some(failure) if *site == own && matches!(failure.class, Class::Invalid | Class::Denied) => {
                return Err(failure);
            }
            failure => all.missing_sites.extend(failure.map(|failure| (site.clone(), failure.refusal.message))),
        }
        for page in pages {
            all.staleness_ms = all.staleness_ms.max(page.staleness_ms);
            is_partial |= page.partial;
            all.unreachable.extend(page.unreachable.iter().map(|node| format!("{site}/{node}")));
            for mut item in page.items {
                item.as_object_mut()
                    .into_iter()
                    .for_each(|fields| _ = fields.insert("at_site".into(), site.as_str().into()));
                all.items.push(item);
            }
        }
    }
    freshness::note_data_age(all.staleness_ms);
    if is_partial || !all.missing_sites.is_empty() || !all.unreachable.is_empty() {
        freshness::note_partial();
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Forwards a request with credentials to a site that sends `response`. Also returns what the site received.
    async fn exchange(response: &'static str) -> (Result<Response<Body>, Failure>, String) {
        let (ours, mut theirs) = tokio::io::duplex(4_096);
        let request = Request::get("/v1/whoami")
            .header("authorization", "Bearer secret")
            .header("cookie", "a=secret")
            .header("sec-websocket-protocol", "secret");
        let site = async {
            let mut received = [0; 4_096];
            let length = theirs.read(&mut received).await.unwrap();
            theirs.write_all(response.as_bytes()).await.unwrap();
            String::from_utf8_lossy(&received[..length]).into_owned()
        };
        tokio::join!(forward("ams", Box::new(ours), request.body(Body::empty()).unwrap()), site)
    }

    #[tokio::test]
    async fn a_site_gets_no_credentials_and_cannot_serve_pages_or_cookies() {
        let page = "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\nset-cookie: a=b\r\ncontent-length: 0\r\n\r\n";
        let (response, received) = exchange(page).await;
        assert!(received.starts_with("GET /v1/whoami") && !received.contains("secret"), "{received}");
        let headers = response.unwrap().headers().clone();
        assert_eq!(headers[header::CONTENT_TYPE], "application/octet-stream");
        assert!(!headers.contains_key(header::SET_COOKIE));
    }

    #[tokio::test]
    async fn redirects_and_garbage_from_a_site_are_errors() {
        for response in ["HTTP/1.1 302 Found\r\nlocation: /x\r\ncontent-length: 0\r\n\r\n", "\0\0 not HTTP\r\n\r\n"] {
            assert!(exchange(response).await.0.is_err(), "{response:?}");
        }
    }
}
