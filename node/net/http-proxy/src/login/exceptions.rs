//! Requests that reach a login-protected route without a session: bearer tokens, open paths and CORS preflight. Pure.

use fabric::ApiToken;
use fabric::model::RouteOptions;
use hyper::body::Body;
use hyper::header::{ACCESS_CONTROL_REQUEST_METHOD, AUTHORIZATION, HeaderMap, ORIGIN, UPGRADE};
use hyper::{Method, Request};
use percent_encoding::percent_decode_str;

use super::cookies;
use crate::body::ClientBody;
use crate::credentials::BasicCredentials;
use crate::rules;

/// Some frameworks take the path or the method from these headers. Names are compared without punctuation.
const OVERRIDE_HEADERS: [&str; 5] =
    ["xoriginalurl", "xrewriteurl", "xhttpmethod", "xhttpmethodoverride", "xmethodoverride"];

/// Removes a cluster token from the request, so that the machine cannot use it. The application's own tokens stay.
/// Clients such as git send the token as the password of any user.
pub(crate) fn take_bearer_token(headers: &mut HeaderMap) -> Option<String> {
    let token = headers.get_all(AUTHORIZATION).iter().find_map(|value| {
        if let Some(credentials) = BasicCredentials::parse(value) {
            return String::from_utf8(credentials.password).ok().filter(|token| token.parse::<ApiToken>().is_ok());
        }
        let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
        let token = token.trim();
        (scheme.eq_ignore_ascii_case("bearer") && token.parse::<ApiToken>().is_ok()).then(|| token.to_owned())
    })?;
    headers.remove(AUTHORIZATION);
    Some(token)
}

/// Whether the request needs no credentials.
pub(crate) fn is_exempt(options: &RouteOptions, request: &Request<ClientBody>) -> bool {
    let (path, headers) = (request.uri().path(), request.headers());
    let is_preflight = request.method() == Method::OPTIONS
        && headers.contains_key(ORIGIN)
        && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
        && !headers.contains_key(UPGRADE)
        && request.body().is_end_stream();
    (options.preflight && is_preflight) || (rules::is_open(options, path) && stays_below_prefix(path))
}

/// Servers resolve paths differently, so this rejects every spelling that one of them could read as a parent directory.
fn stays_below_prefix(path: &str) -> bool {
    let is_ambiguous = |character: char| matches!(character, '\\' | '%') || character.is_control();
    percent_decode_str(path).decode_utf8().is_ok_and(|path| !path.contains("/..") && !path.contains(is_ambiguous))
}

/// Removes the headers with which an anonymous request could reach more than the exception allows.
pub(crate) fn restrict(headers: &mut HeaderMap) {
    cookies::strip(headers);
    // After an upgrade to h2c, the client could request any path.
    if headers.get_all(UPGRADE).iter().any(|protocol| !protocol.as_bytes().eq_ignore_ascii_case(b"websocket")) {
        headers.remove(UPGRADE);
    }
    let overrides = headers.keys().filter(|name| {
        OVERRIDE_HEADERS.iter().any(|it| name.as_str().bytes().filter(u8::is_ascii_alphanumeric).eq(it.bytes()))
    });
    for name in overrides.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}
