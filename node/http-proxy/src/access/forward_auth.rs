//! The messages of forward authentication, in which a tenant's own service decides about each request. Pure.

use fabric::model::AuthUrl;
use hyper::Request;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;

use crate::headers::{Origin, rewrite_request};
use crate::login::exceptions;
use crate::table::{Table, VirtualHost, normalize_host};

/// The domain of the authentication service. The URL is never resolved by DNS, so it can only name a machine of the
/// same tenant.
pub(super) fn find_service<'a>(table: &'a Table, protected: &VirtualHost, url: &AuthUrl) -> Option<&'a VirtualHost> {
    // Clients receive the service's refusals, which must not publish pages from behind a login.
    table.find(&url.host).filter(|it| it.tenant == protected.tenant && (protected.requires_login || !it.requires_login))
}

/// A `GET` request that describes `original`, with the headers that services expect from Traefik, Caddy or nginx.
pub(super) fn describe<B>(original: &Request<B>, origin: Origin<'_>, url: &AuthUrl) -> Option<Parts> {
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
        ("x-original-uri", uri),
        ("x-original-url", &format!("{}://{authority}{uri}", origin.scheme)),
    ] {
        headers.insert(name, HeaderValue::from_bytes(value.as_bytes()).ok()?);
    }
    Some(parts)
}

/// Removes headers in every spelling, since CGI-style servers treat `Remote_User` like `Remote-User`.
pub(super) fn remove_headers<'a>(headers: &mut HeaderMap, names: impl Iterator<Item = &'a str>) {
    fn letters(name: &[u8]) -> impl Iterator<Item = u8> {
        name.iter().filter(|byte| byte.is_ascii_alphanumeric()).map(u8::to_ascii_lowercase)
    }
    for name in names {
        let matches = |other: &[u8]| letters(other).eq(letters(name.as_bytes()));
        for found in headers.keys().filter(|key| matches(key.as_str().as_bytes())).cloned().collect::<Vec<_>>() {
            headers.remove(found);
        }
        // Some HTTP/1.1 servers merge trailers into the headers. They receive only declared trailers.
        if headers.get_all(header::TRAILER).iter().any(|line| line.as_bytes().split(|it| *it == b',').any(matches)) {
            headers.remove(header::TRAILER);
        }
    }
}
