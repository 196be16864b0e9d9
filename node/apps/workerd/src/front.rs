//! Serves static assets, and forwards other requests to workerd. Most deployed apps without assets do not need it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use hyper::header::{HOST, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Version};
use smartnode_bindings::{Body, text_response};
use smartnode_http_escape::edge_headers;
use smartnode_js_engine::client_headers::{FORWARDED_FOR, REAL_IP, TrustedProxies};
use smartnode_js_engine::engine::Log;
use smartnode_js_engine::responses;
use smartnode_js_engine::server::ScheduledEvent;
use tokio::time::Instant;

use crate::app::Bundle;
use crate::config::Route;
use crate::error::Error;
use crate::events::Events;
use crate::server::Handler;
use crate::services::Services;
use crate::shutdown::may_stream;
use crate::upstream::Upstream;

/// In development, a request to either path triggers the `scheduled` handler. The second is wrangler's.
const TRIGGER_PATHS: [&str; 2] = ["/__scheduled", "/cdn-cgi/handler/scheduled"];
/// Holds the client's address, as on Cloudflare.
const CLIENT_HEADER: &str = "cf-connecting-ip";
/// Holds the same address, if a request has this header.
const TRUE_CLIENT_HEADER: &str = "true-client-ip";

/// Whether requests must pass through the supervisor. Connecting to workerd itself is faster, but workerd cannot tell
/// proxies from other clients, count its responses, or end streams before other requests.
pub(crate) fn is_needed(bundle: &Bundle, has_volume: bool) -> bool {
    responses::is_reporting()
        || bundle.manifest.assets.is_some()
        || bundle.manifest.is_static
        || (has_volume && may_stream(bundle))
        || bundle.program.modules.values().any(|source| names_client_header(source))
}

/// Whether the source contains the name of a header that describes the client.
fn names_client_header(source: &str) -> bool {
    source.match_indices('-').any(|(dash, _)| {
        let word_bytes =
            source.as_bytes()[..dash].iter().rev().take(5).take_while(|it| it.is_ascii_alphabetic()).count();
        let rest = &source.as_bytes()[dash - word_bytes..];
        let starts_with =
            |name: &str| rest.get(..name.len()).is_some_and(|it| it.eq_ignore_ascii_case(name.as_bytes()));
        ["cf-", "true-", "x-"].into_iter().any(starts_with)
            && edge_headers::all().chain([FORWARDED_FOR, REAL_IP]).any(starts_with)
    })
}

pub(crate) struct Front {
    pub proxies: TrustedProxies,
    pub services: Arc<Services>,
    /// `None` for a static site.
    pub upstream: Option<Arc<Upstream>>,
    pub development: Option<Development>,
}

pub(crate) struct Development {
    pub events: Events,
    pub log: Log,
}

impl Front {
    pub(crate) fn into_handler(self) -> Handler {
        let front = Arc::new(self);
        Arc::new(move |request| {
            let front = front.clone();
            Box::pin(async move {
                let is_health_check = responses::is_health_check(request.headers());
                let response = front.handle(request).await;
                if !is_health_check {
                    responses::record(response.status());
                }
                response
            })
        })
    }

    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        let Some(Development { events, log }) = &self.development else { return self.route(request).await };
        let (started, request_line) = (Instant::now(), format!("{} {}", request.method(), request.uri()));
        let response = match self.upstream.is_some() && TRIGGER_PATHS.contains(&request.uri().path()) {
            true => trigger_scheduled(events, requested_cron(request.uri().query().unwrap_or_default())).await,
            false => self.route(request).await,
        };
        log(true, &format!("{request_line} {} {:.0?}", response.status().as_u16(), started.elapsed()));
        response
    }

    async fn route(&self, request: Request<Body>) -> Response<Body> {
        let (mut head, body) = request.into_parts();
        // Other apps open RPC sessions with CONNECT.
        let is_file = head.method != Method::CONNECT
            && self.services.files.as_ref().is_some_and(|files| files.serves(&head, self.upstream.is_some()));
        let Some(upstream) = self.upstream.as_ref().filter(|_| !is_file) else {
            return self.services.handle(&Route::Assets, Request::from_parts(head, body)).await;
        };
        head.version = Version::HTTP_11;
        self.proxies.sanitize(&mut head.headers, head.extensions.get::<Option<IpAddr>>().copied().flatten());
        set_client_headers(&mut head.headers, self.development.is_some());
        head.headers.entry(HOST).or_insert(HeaderValue::from_static("localhost"));
        upstream.forward(Request::from_parts(head, body)).await.unwrap_or_else(|_| {
            text_response(StatusCode::SERVICE_UNAVAILABLE, "the app failed to respond; see the app logs for details\n")
        })
    }
}

/// Replaces the client's address with the one in `X-Forwarded-For`. The ingress overwrites that header, and takes
/// trusted proxies into account. Other proxies append to it, so only the last entry is reliable.
fn set_client_headers(headers: &mut HeaderMap, is_development: bool) {
    let forwarded = headers.get_all(FORWARDED_FOR).iter().next_back();
    let last = forwarded.and_then(|list| list.as_bytes().rsplit(|byte| *byte == b',').next());
    let Some(client) = last.and_then(|client| HeaderValue::from_bytes(client.trim_ascii()).ok()) else {
        if is_development {
            headers.entry(CLIENT_HEADER).or_insert(HeaderValue::from_static("127.0.0.1"));
        }
        return;
    };
    let has_true_client = headers.contains_key(TRUE_CLIENT_HEADER);
    for name in edge_headers::ADDRESS {
        headers.remove(name);
    }
    if has_true_client {
        headers.insert(TRUE_CLIENT_HEADER, client.clone());
    }
    headers.insert(CLIENT_HEADER, client);
}

fn requested_cron(query: &str) -> String {
    let cron = url::form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "cron");
    cron.map_or_else(|| "* * * * *".to_owned(), |(_, cron)| cron.into_owned())
}

async fn trigger_scheduled(events: &Events, cron: String) -> Response<Body> {
    let at_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    match events.scheduled(&ScheduledEvent { cron, at_ms }).await {
        Ok(()) => text_response(StatusCode::OK, "done\n"),
        Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("{}\n", Error::Scheduled(error))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_names_are_found_in_any_case() {
        for source in ["get('CF-IPCountry')", "true-client-ip", "é-`X-Real-IP`", "h[\"x-forwarded-for\"]"] {
            assert!(names_client_header(source), "{source}");
        }
        assert!(!names_client_header("-x - 1; get('cf-turnstile-response'); 'cf-"));
    }

    #[test]
    fn addresses_from_the_client_are_replaced() {
        let mut headers = HeaderMap::new();
        for name in edge_headers::ADDRESS.into_iter().chain([CLIENT_HEADER, "x-forwarded-for"]) {
            headers.append(name, HeaderValue::from_static("192.0.2.9"));
        }
        headers.append("x-forwarded-for", HeaderValue::from_static("192.0.2.9, 198.51.100.7"));
        set_client_headers(&mut headers, false);
        let values = |name: &str| Vec::from_iter(headers.get_all(name).iter().map(|value| value.to_str().unwrap()));
        assert_eq!(edge_headers::ADDRESS.map(values), [vec!["198.51.100.7"], vec!["198.51.100.7"], vec![], vec![]]);
    }
}
