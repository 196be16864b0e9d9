//! The messages of forward authentication, in which a tenant's own service decides about each request. Pure.

use fabric::model::AuthUrl;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};

use crate::headers::{Origin, rewrite_request};
use crate::login::exceptions;
use crate::table::{Table, VirtualHost, normalize_host};

/// The headers in which Authelia and oauth2-proxy identify a user, without punctuation.
const IDENTITY_NAMES: [&str; 5] = ["remoteuser", "remotegroups", "remoteemail", "remotename", "gapauth"];
/// The prefixes of such headers of oauth2-proxy and authentik.
const IDENTITY_PREFIXES: [&str; 2] = ["xauthrequest", "xauthentik"];

/// The domain of the authentication service. The URL is never resolved by DNS, so it can only name a machine of the
/// same tenant.
pub(super) fn find_service<'a>(table: &'a Table, protected: &VirtualHost, url: &AuthUrl) -> Option<&'a VirtualHost> {
    // Clients receive the service's refusals, which must not publish pages from behind a login.
    table.find(&url.host).filter(|it| it.tenant == protected.tenant && (protected.requires_login || !it.requires_login))
}

/// A `GET` request that describes `original`, with the headers that services expect from Traefik, Caddy or nginx.
pub(super) fn describe<B>(
    original: &Request<B>,
    origin: Origin<'_>,
    url: &AuthUrl,
    protected: &VirtualHost,
) -> Option<Parts> {
    let (mut parts, ()) = Request::new(()).into_parts();
    parts.uri = url.path.parse().ok()?;
    parts.headers = original.headers().clone();
    let headers = &mut parts.headers;
    // These describe the original body or resource.
    let unrelated = "content-length expect trailer upgrade range if-range if-match if-none-match if-modified-since \
                     if-unmodified-since x-original-method x-original-uri";
    remove_headers(headers, unrelated.split(' '));
    exceptions::restrict(headers);
    // The service's rules for a domain must also match its other spellings.
    let port = origin.port().map(|port| format!(":{port}")).unwrap_or_default();
    let authority = normalize_host(origin.authority) + &port;
    rewrite_request(headers, Origin { authority: &authority, ..origin });
    let (method, uri) = (original.method().as_str(), original.uri().path_and_query().map_or("/", |it| it.as_str()));
    for (name, value) in [
        ("host", url.host.as_str()),
        ("x-forwarded-method", method),
        ("x-forwarded-uri", uri),
        ("x-original-method", method),
        ("x-original-url", &format!("{}://{authority}{uri}", origin.scheme)),
    ] {
        headers.insert(name, HeaderValue::from_bytes(value.as_bytes()).ok()?);
    }
    if protected.has_legacy_auth {
        headers.insert("x-original-uri", HeaderValue::from_bytes(uri.as_bytes()).ok()?);
    }
    Some(parts)
}

/// A copy of a check with the client's own method. `None` if the `GET` check covers that method.
pub(super) fn with_method(check: &Parts, method: &Method) -> Option<Parts> {
    if matches!(*method, Method::GET | Method::HEAD) {
        return None;
    }
    let mut copy = check.clone();
    copy.method = method.clone();
    // Some servers reject a `POST` without a length, or an empty body that claims to be JSON.
    copy.headers.insert(header::CONTENT_LENGTH, HeaderValue::from_static("0"));
    copy.headers.remove(header::CONTENT_TYPE);
    Some(copy)
}

/// Whether the response to a check admits the request. A service that handles only `GET`, such as Authelia, has
/// already decided when it receives another method.
pub(super) fn admits(check: &Method, status: StatusCode) -> bool {
    let lacks_method =
        matches!(status, StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED);
    status.is_success() || (*check != Method::GET && lacks_method)
}

/// Whether the service has identified a user. Checking that user twice could refresh the session twice, and a refresh
/// token works only once.
pub(super) fn names_user(response: &HeaderMap, auth_headers: &[String]) -> bool {
    response.iter().any(|(name, value)| {
        let is_named = auth_headers.iter().any(|named| named == name.as_str());
        !value.is_empty() && (is_named || is_identity(name.as_str().as_bytes()))
    })
}

/// CGI-style servers treat `Remote_User` like `Remote-User`.
fn letters(name: &[u8]) -> impl Iterator<Item = u8> {
    name.iter().filter(|byte| byte.is_ascii_alphanumeric()).map(u8::to_ascii_lowercase)
}

fn is_identity(name: &[u8]) -> bool {
    IDENTITY_NAMES.iter().any(|known| letters(name).eq(known.bytes()))
        || IDENTITY_PREFIXES.iter().any(|prefix| letters(name).take(prefix.len()).eq(prefix.bytes()))
}

/// Removes the identity headers of the common services, except those with exactly one of the `kept` names.
pub(super) fn remove_identity(headers: &mut HeaderMap, kept: &[String]) {
    remove_matching(headers, |name| is_identity(name) && kept.iter().all(|kept| kept.as_bytes() != name));
}

/// Removes headers in every spelling.
pub(super) fn remove_headers<'a>(headers: &mut HeaderMap, names: impl Iterator<Item = &'a str>) {
    for name in names {
        remove_matching(headers, |other| letters(other).eq(letters(name.as_bytes())));
    }
}

fn remove_matching(headers: &mut HeaderMap, matches: impl Fn(&[u8]) -> bool) {
    for found in headers.keys().filter(|key| matches(key.as_str().as_bytes())).cloned().collect::<Vec<_>>() {
        headers.remove(found);
    }
    // Some HTTP/1.1 servers merge trailers into the headers. They receive only declared trailers.
    if headers.get_all(header::TRAILER).iter().any(|line| line.as_bytes().split(|it| *it == b',').any(&matches)) {
        headers.remove(header::TRAILER);
    }
}
