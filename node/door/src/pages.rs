//! Answers of the front door itself: short texts without details.

use bytes::Bytes;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue, LOCATION, RETRY_AFTER};
use hyper::{Response, StatusCode};

use crate::body::Reply;

/// The meaning of a status, for users.
fn explanation(status: StatusCode) -> &'static str {
    match status {
        StatusCode::BAD_REQUEST => "This request cannot be understood.",
        StatusCode::UNAUTHORIZED => "This is for members: log in at /.smartnode/login.",
        StatusCode::NOT_FOUND => "There is nothing at this address.",
        StatusCode::METHOD_NOT_ALLOWED => "This is not possible here.",
        StatusCode::REQUEST_TIMEOUT => "The request came too slowly.",
        StatusCode::TOO_MANY_REQUESTS => "Too many requests at once. Try again in a moment.",
        StatusCode::BAD_GATEWAY => "The service does not answer as it should. Try again in a moment.",
        StatusCode::SERVICE_UNAVAILABLE => "The service is not available now. Try again in a moment.",
        StatusCode::GATEWAY_TIMEOUT => "The service takes too long to answer.",
        _ => "This did not work.",
    }
}

/// A text that no cache keeps.
pub fn text(status: StatusCode, body: impl Into<Bytes>) -> Response<Reply> {
    let mut response = Response::new(Reply::Text(Some(body.into())));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// The page of a status.
pub fn page(status: StatusCode) -> Response<Reply> {
    let mut response = text(status, format!("{status}\n\n{}\n", explanation(status)));
    if [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&status) {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// Redirects a client, by a status that keeps its method unless that only reads.
pub fn redirect(is_safe: bool, location: &str) -> Response<Reply> {
    let Ok(location) = HeaderValue::from_str(location) else { return page(StatusCode::BAD_REQUEST) };
    let status = if is_safe { StatusCode::MOVED_PERMANENTLY } else { StatusCode::PERMANENT_REDIRECT };
    let mut response = text(status, "");
    response.headers_mut().insert(LOCATION, location);
    response
}

/// Sends a browser on, for this once.
pub fn see_other(location: &str) -> Response<Reply> {
    let mut response = redirect(true, location);
    if response.status().is_redirection() {
        *response.status_mut() = StatusCode::SEE_OTHER;
    }
    response
}

/// The answer to an ACME server that checks a domain.
pub fn challenge(body: String) -> Response<Reply> {
    text(StatusCode::OK, body)
}
