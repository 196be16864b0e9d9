//! Refers a client that has reached a worker itself to a voter.
//!
//! A worker cannot authenticate the client, so a referral contains no node names or addresses. It names only the server
//! name that all voters share, and the host name that an operator has published with `--admin-name`.

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, LOCATION};
use axum::http::{HeaderName, HeaderValue, Response, StatusCode, Uri};
use axum::response::IntoResponse;

use crate::failure::Failure;
use crate::relay::{Relay, VOTER_DNS_NAME};
use crate::respond::ApiError;

/// The TLS server name with which the same address reaches a voter.
const SERVER_NAME_HEADER: HeaderName = HeaderName::from_static("smartnode-server-name");

/// The published URL of a voter, without a path. `None` if there is none, or if the client has just used it, as with a
/// load balancer that includes this worker.
pub(crate) async fn voter_url(relay: Option<&dyn Relay>, host: Option<&HeaderValue>) -> Option<String> {
    relay?.published_url().await.filter(|url| !is_own_url(url, host))
}

fn is_own_url(url: &str, host: Option<&HeaderValue>) -> bool {
    let host = host.and_then(|host| host.to_str().ok()).unwrap_or_default();
    let authority = url.trim_start_matches("https://");
    authority.eq_ignore_ascii_case(host) || authority.trim_end_matches(":443").eq_ignore_ascii_case(host)
}

/// The response to an API request. Not a redirect, since the client must decide where to send its token.
pub(crate) fn misdirected(failure: Failure, voter_url: Option<&str>, uri: &Uri) -> Response<Body> {
    let pass = format!("connect to this node's TLS port with the cluster's CA and the server name {VOTER_DNS_NAME}");
    let hint = format!("use {}, or {pass}", voter_url.unwrap_or("another node"));
    let mut response = ApiError(failure.hint(hint)).into_response();
    response.headers_mut().insert(SERVER_NAME_HEADER, HeaderValue::from_static(VOTER_DNS_NAME));
    let target = uri.path_and_query().map(|target| target.as_str()).filter(|target| target.starts_with('/'));
    if let Some(Ok(location)) =
        voter_url.map(|url| HeaderValue::try_from(format!("{url}{}", target.unwrap_or("/")).into_bytes()))
    {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

/// Sends a browser to a voter's console. Without a published URL, fails with `refusal`.
pub(crate) fn redirect_to_console(refusal: Failure, voter_url: Option<&str>) -> Result<Response<Body>, Failure> {
    let location = voter_url.and_then(|url| HeaderValue::try_from(format!("{url}/")).ok()).ok_or(refusal)?;
    let headers = [(LOCATION, location), (CACHE_CONTROL, HeaderValue::from_static("no-store"))];
    Ok((StatusCode::TEMPORARY_REDIRECT, headers).into_response())
}

#[cfg(test)]
mod tests {
    use fabric::Code;

    use super::*;

    const URL: &str = "https://api.example.org:7421";

    fn failure() -> Failure {
        Failure::new(Code::Misdirected, "this node is a worker")
    }

    #[test]
    fn referral_has_a_location_only_if_a_name_is_published() {
        let uri = Uri::from_static("/v1/whoami?tenant=acme");
        let response = misdirected(failure(), Some(URL), &uri);
        assert_eq!(response.status(), StatusCode::MISDIRECTED_REQUEST);
        assert_eq!(response.headers()[LOCATION], "https://api.example.org:7421/v1/whoami?tenant=acme");

        let response = misdirected(failure(), None, &uri);
        assert_eq!(response.headers()[SERVER_NAME_HEADER], VOTER_DNS_NAME);
        assert!(!response.headers().contains_key(LOCATION));
    }

    #[test]
    fn browser_is_redirected_but_never_in_a_loop() {
        let response = redirect_to_console(failure(), Some(URL)).unwrap();
        assert_eq!(response.status(), StatusCode::TEMPORARY_REDIRECT);
        assert_eq!(response.headers()[LOCATION], "https://api.example.org:7421/");
        assert!(redirect_to_console(failure(), None).is_err());

        let is_own = |url: &str, host: &'static str| is_own_url(url, Some(&HeaderValue::from_static(host)));
        assert!(is_own(URL, "API.example.org:7421") && is_own("https://api.example.org:443", "api.example.org"));
        assert!(!is_own(URL, "192.0.2.9:7421"));
    }
}
