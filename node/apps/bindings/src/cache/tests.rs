use std::io;
use std::time::Duration;

use futures_util::StreamExt;
use http_body_util::StreamBody;
use hyper::body::Frame;

use super::*;
use crate::conditional::header_map;

const URL: &str = "https://example.org/a?b";

/// A time in seconds since 2025-01-01.
fn at(secs: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_735_689_600 + secs)
}

fn request(method: &str, url: &str, headers: &str, body: Body) -> Request<Body> {
    let mut request = Request::builder().method(method).uri(url).body(body).unwrap();
    *request.headers_mut() = header_map(headers);
    request
}

fn message(status: u16, headers: &str, body: &str) -> String {
    let lines: String = headers.lines().map(|line| format!("{line}\r\n")).collect();
    format!("HTTP/1.1 {status} Fine\r\nTransfer-Encoding: chunked\r\n{lines}\r\n{body}")
}

async fn put(cache: &Cache, url: &str, headers: &str, message: String) -> u16 {
    cache.handle_at(request("PUT", url, headers, full(message)), at(0)).await.status().as_u16()
}

async fn get(cache: &Cache, url: &str, headers: &str) -> Option<String> {
    let response = cache.handle_at(request("GET", url, headers, full("")), at(0)).await;
    let is_hit = response.headers()[STATUS_HEADER] == "HIT";
    is_hit.then_some(String::from_utf8(response.collect().await.unwrap().to_bytes().into()).unwrap())
}

#[test]
fn lifetime_follows_the_headers_then_the_status() {
    let cases = [
        (200, "", Some(7200)),
        (302, "", Some(1200)),
        (404, "", Some(180)),
        (500, "", None),
        (500, "cache-control: max-age=5", Some(5)),
        (200, "cache-control: public, Max-Age=\"60\"\nage: 20", Some(40)),
        (200, "cache-control: max-age=10\nage: 20", None),
        (200, "cache-control: s-maxage=9\ncache-control: max-age=0", Some(9)),
        (200, "cache-control: max-age=99999999999999999999999", Some(1 << 31)),
        (200, "cache-control: max-age=0", None),
        (200, "cache-control: max-age=-1", None),
        (200, "cache-control: max-age=9, no-store", None),
        (200, "cache-control: no-cache", None),
        (200, "cache-control: private, max-age=9", None),
        (200, "expires: Wed, 01 Jan 2025 00:01:00 GMT", Some(60)),
        (200, "expires: Tue, 31 Dec 2024 00:00:00 GMT", None),
        (200, "expires: 0", None),
        (200, "expires: 0\ncache-control: max-age=9", Some(9)),
        (200, "set-cookie: a=b", None),
        (200, "set-cookie: a=b\ncache-control: private=\"X-User, Set-Cookie\", max-age=9", Some(9)),
    ];
    for (status, lines, expected) in cases {
        let mut headers = header_map(lines);
        let lifetime = freshness::admit(StatusCode::from_u16(status).unwrap(), &mut headers, at(0));
        assert_eq!(lifetime.map(|lifetime| lifetime.as_secs()), expected, "{status} {lines}");
        assert!(lifetime.is_none() || !headers.contains_key("set-cookie"));
    }
}

#[tokio::test]
async fn response_is_served_until_it_expires() {
    let cache = Cache::new(1 << 20);
    assert_eq!(put(&cache, URL, "", message(201, "Cache-Control: max-age=60\nAge: 5", "text")).await, 204);
    let response = cache.handle_at(request("GET", URL, "", full("")), at(54)).await;
    assert_eq!(response.status(), 201);
    assert_eq!(response.extensions().get::<ReasonPhrase>().unwrap().as_bytes(), b"Fine");
    let expected = "cache-control: max-age=60\nage: 59\ncf-cache-status: HIT\ncontent-length: 4";
    assert_eq!(*response.headers(), header_map(expected));
    assert_eq!(cache.handle_at(request("GET", URL, "", full("")), at(55)).await.status(), 504);
}

#[tokio::test]
async fn server_errors_are_stored_only_with_the_old_behaviour() {
    for (follows_miniflare, status, is_stored) in [(false, 500, true), (true, 500, false), (true, 404, true)] {
        let cache = Cache::new(1 << 20).following_miniflare(follows_miniflare);
        put(&cache, URL, "", message(status, "Cache-Control: max-age=60", "text")).await;
        assert_eq!(get(&cache, URL, "").await.is_some(), is_stored, "{status}");
    }
}

#[tokio::test]
async fn namespaces_urls_and_variants_are_separate() {
    let cache = Cache::new(1 << 20);
    let (named, vary) = ("cf-cache-namespace: named", "Vary: Accept-Language, Accept-Encoding");
    put(&cache, URL, named, message(200, "", "named")).await;
    put(&cache, URL, "", message(200, vary, "plain")).await;
    put(&cache, URL, "accept-language: de", message(200, vary, "alt")).await;
    put(&cache, URL, "accept-language: de", message(200, vary, "neu")).await;
    assert_eq!(get(&cache, URL, "accept-encoding: gzip").await.unwrap(), "plain");
    assert_eq!(get(&cache, URL, "accept-language: de").await.unwrap(), "neu");
    assert_eq!(get(&cache, URL, "accept-language: fr").await, None);
    assert_eq!(get(&cache, "https://example.org/a?c", "").await, None);
    for expected in [200, 404] {
        assert_eq!(cache.handle_at(request("PURGE", URL, "", full("")), at(0)).await.status(), expected);
    }
    assert_eq!(get(&cache, URL, "accept-language: de").await, None);
    assert_eq!(get(&cache, URL, named).await.unwrap(), "named");
}

#[tokio::test]
async fn least_recently_used_responses_are_evicted() {
    let cache = Cache::new(35_000);
    let url = |number: usize| format!("{URL}{number}");
    for number in 0..10 {
        assert_eq!(put(&cache, &url(number), "", message(200, "", &"x".repeat(10_000))).await, 204);
        assert!(get(&cache, &url(0), "").await.is_some());
    }
    for number in 1..10 {
        assert_eq!(get(&cache, &url(number), "").await.is_some(), number >= 8, "{number}");
    }
    for number in 10..100 {
        put(&cache, &url(number), "", message(200, "", "")).await;
    }
    assert_eq!(get(&cache, &url(10), "").await, None, "empty responses count too");
}

#[tokio::test]
async fn oversized_malformed_and_incomplete_responses_are_not_stored() {
    let cache = Cache::new(10_000);
    for rejected in [message(200, "", &"x".repeat(5_000)), message(200, "Vary: *", ""), "HTTP/1.1 200".into()] {
        assert_eq!(put(&cache, URL, "", rejected).await, 413);
    }
    let first = || Ok(Frame::data(Bytes::from(message(200, "", &"x".repeat(3_000)))));
    let broken = futures_util::stream::iter([first(), Err(io::ErrorKind::UnexpectedEof.into())]);
    assert_eq!(cache.handle(request("PUT", URL, "", StreamBody::new(broken).boxed_unsync())).await.status(), 413);
    assert_eq!(get(&cache, URL, "").await, None);

    let stalled = futures_util::stream::iter([first()]).chain(futures_util::stream::pending());
    let mut upload = Box::pin(cache.handle(request("PUT", URL, "", StreamBody::new(stalled).boxed_unsync())));
    assert!(futures_util::FutureExt::now_or_never(&mut upload).is_none());
    let second = message(200, "", &"y".repeat(3_000));
    assert_eq!(put(&cache, URL, "", second.clone()).await, 413, "uploads share one allowance");
    drop(upload);
    assert_eq!(put(&cache, URL, "", second).await, 204);
}
