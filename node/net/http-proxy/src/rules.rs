//! Applies a route's options to requests and responses. Pure.

use std::time::Duration;

use fabric::model::{BackendProtocol, KeepAlive, Redirect, RouteOptions, has_path_prefix};
use fabric::{Digest, MachineId};
use hyper::header::{COOKIE, HeaderMap, HeaderName, HeaderValue, SET_COOKIE, UPGRADE};
use hyper::http::request::Parts;
use hyper::{Method, Uri};

use crate::headers::Origin;
use crate::limits::{IDLE_MAX, IDLE_NO_RETRY_MAX};
use crate::paths;

const STICKY_COOKIE_PREFIX: &str = "smartnode-route-";

/// Whether the options leave requests and responses as they are, which the direct path requires.
pub(crate) fn is_plain(options: &RouteOptions) -> bool {
    options.protocol == BackendProtocol::Http
        && !(options.sticky || options.strip_prefix || options.compress || options.buffer)
        && options.timeout_seconds.is_none()
        && options.redirect.is_none()
        && options.max_body_bytes.is_none()
        && options.headers.is_empty()
        && options.request_headers.is_empty()
}

/// How long an idle connection to a machine is kept.
pub(crate) fn keep_alive(options: &RouteOptions) -> Duration {
    match options.keep_alive {
        None => IDLE_MAX,
        Some(KeepAlive::Off) => Duration::ZERO,
        Some(KeepAlive::Seconds(seconds)) => Duration::from_secs(seconds.into()),
    }
}

/// How long a connection may have been idle for a request to reuse it.
pub(crate) fn max_idle(options: &RouteOptions, can_retry: bool) -> Duration {
    if can_retry { keep_alive(options) } else { keep_alive(options).min(IDLE_NO_RETRY_MAX) }
}

/// Adds one machine's options to those that apply before a machine is chosen. Machines differ during an update, and an
/// exception from the login applies only if all of them allow it.
pub fn merge(shared: &mut RouteOptions, other: &RouteOptions) {
    if shared == other {
        return;
    }
    shared.sticky |= other.sticky;
    shared.redirect = shared.redirect.take().or_else(|| other.redirect.clone());
    shared.buffer |= other.buffer;
    shared.max_body_bytes = shared.max_body_bytes.into_iter().chain(other.max_body_bytes).min();
    shared.keep_headers.retain(|name| other.keep_headers.contains(name));
    shared.strip_prefix &= other.strip_prefix;
    shared.no_slash_redirect |= other.no_slash_redirect;
    shared.no_access_log &= other.no_access_log;
    shared.allow_http &= other.allow_http;
    shared.bearer &= other.bearer;
    shared.preflight &= other.preflight;
    let mut open_paths = Vec::new();
    for path in shared.open_paths.iter().chain(&other.open_paths) {
        if is_open(shared, path) && is_open(other, path) && !open_paths.contains(path) {
            open_paths.push(path.clone());
        }
    }
    shared.open_paths = open_paths;
}

pub(crate) fn is_open(options: &RouteOptions, path: &str) -> bool {
    options.open_paths.iter().any(|open| has_path_prefix(path, open))
}

/// The path and query of `uri`, with the prefix `old` replaced by `new`.
fn replace_prefix(uri: &Uri, old: &str, new: &str) -> String {
    let rest = paths::strip_prefix(uri.path(), old).filter(|rest| rest.starts_with(['/', ';'])).unwrap_or_default();
    let new = if new.is_empty() && !rest.starts_with('/') { "/" } else { new };
    uri.query().map_or_else(|| format!("{new}{rest}"), |query| format!("{new}{rest}?{query}"))
}

pub(crate) fn redirect_location(to: &Redirect, origin: Origin<'_>, prefix: &str, uri: &Uri) -> String {
    let port = to.port.or(origin.port().filter(|_| to.scheme.is_none()));
    let scheme = to.scheme.or(Some(origin.scheme));
    Redirect { scheme, host: to.host.clone(), port, path: replace_prefix(uri, prefix, &to.path) }.to_string()
}

/// Where to redirect a request for a stripped prefix itself. Relative links in a page at `/app` would leave `/app/`.
pub(crate) fn slash_location(options: &RouteOptions, prefix: &str, request: &Parts) -> Option<String> {
    let redirects = options.strip_prefix
        && !options.no_slash_redirect
        && matches!(request.method, Method::GET | Method::HEAD)
        && !request.headers.contains_key(UPGRADE)
        && paths::strip_prefix(request.uri.path(), prefix) == Some("");
    redirects.then(|| replace_prefix(&request.uri, prefix, &format!("{prefix}/")))
}

/// Copies the headers that the route accepts from trusted proxies.
pub(crate) fn kept_headers(options: &RouteOptions, request: &HeaderMap) -> HeaderMap {
    let kept = request.iter().filter(|(name, _)| options.keep_headers.iter().any(|kept| kept == name.as_str()));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Replaces the request headers that the route names, also in the spellings that CGI-style servers treat as equal.
pub(crate) fn set_request_headers(options: &RouteOptions, request: &mut HeaderMap) {
    let fold = |byte: u8| if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase() } else { b'-' };
    for (name, _) in &options.request_headers {
        let is_alias = |other: &&HeaderName| other.as_str().bytes().map(fold).eq(name.bytes().map(fold));
        for alias in request.keys().filter(is_alias).cloned().collect::<Vec<_>>() {
            request.remove(alias);
        }
    }
    append_headers(&options.request_headers, request);
}

pub(crate) fn strip_prefix(request: &mut Parts, prefix: &str) {
    if let (Ok(uri), Ok(value)) =
        (replace_prefix(&request.uri, prefix, "").parse(), HeaderValue::from_bytes(prefix.as_bytes()))
    {
        request.uri = uri;
        request.headers.insert("x-forwarded-prefix", value);
    }
}

/// Replaces the response headers that the route names.
pub(crate) fn set_headers(options: &RouteOptions, response: &mut HeaderMap) {
    for (name, _) in &options.headers {
        response.remove(name.as_str());
    }
    append_headers(&options.headers, response);
}

fn append_headers(lines: &[(String, String)], headers: &mut HeaderMap) {
    for (name, value) in lines.iter().filter(|(_, value)| !value.is_empty()) {
        if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_bytes(value.as_bytes())) {
            headers.append(name, value);
        }
    }
}

/// The cookie that keeps a client on one machine. It only selects among the route's ready machines, so it needs no
/// signature, and every ingress node can read it.
pub(crate) struct StickyCookie {
    /// Ends the name. A hash of the path of the route that first set the cookie.
    route: u32,
    pub machine: Option<MachineId>,
}

impl StickyCookie {
    /// Finds a cookie that names one of the route's machines, whichever route set it. The routes of one service thus
    /// share a cookie, and other services of the domain have their own.
    pub(crate) fn read(request: &HeaderMap, prefix: &str, is_routed: impl Fn(MachineId) -> bool) -> Self {
        let pairs = request.get_all(COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let cookies = pairs.filter_map(|pair| {
            let (route, id) = str::from_utf8(pair).ok()?.trim().strip_prefix(STICKY_COOKIE_PREFIX)?.split_once('=')?;
            Some((u32::from_str_radix(route, 16).ok()?, MachineId(u128::from_str_radix(id, 16).ok()?.to_be_bytes())))
        });
        // Concurrent first requests can set several cookies, and all routes must then select the same one.
        if let Some((route, machine)) = cookies.filter(|(_, machine)| is_routed(*machine)).min() {
            return StickyCookie { route, machine: Some(machine) };
        }
        let Digest([a, b, c, d, ..]) = Digest::of(prefix.as_bytes());
        StickyCookie { route: u32::from_be_bytes([a, b, c, d]), machine: None }
    }

    /// Sets the cookie unless it already names `machine`.
    pub(crate) fn update(&self, response: &mut HeaderMap, machine: MachineId, scheme: &str) {
        if self.machine == Some(machine) {
            return;
        }
        // Cross-site requests need the cookie too, but browsers allow that only over HTTPS.
        let same_site = if scheme == "https" { "None; Secure" } else { "Lax" };
        let pair = format!("{STICKY_COOKIE_PREFIX}{:08x}={:032x}", self.route, u128::from_be_bytes(machine.0));
        if let Ok(line) = format!("{pair}; Path=/; HttpOnly; SameSite={same_site}").parse() {
            response.append(SET_COOKIE, line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_exceptions_need_every_machine() {
        let parse = |text| RouteOptions::parse(text).unwrap();
        let mut shared = parse("bearer preflight open=/a open=/b/c open=/d");
        merge(&mut shared, &parse("sticky preflight open=/a/x open=/b"));
        assert_eq!(shared.to_string(), "sticky preflight open=/b/c open=/a/x");
        merge(&mut shared, &parse(""));
        assert_eq!(shared.to_string(), "sticky");
    }

    #[test]
    fn redirects_keep_the_rest_of_the_url() {
        let origin = Origin { client: [192, 0, 2, 1].into(), scheme: "http", authority: "www.a.example:8080" };
        for (to, prefix, uri, location) in [
            ("a.example", "", "/b?c=d", "http://a.example:8080/b?c=d"),
            ("https://a.example", "/old", "/old?c", "https://a.example/?c"),
            ("a.example:81/new", "/old", "/old/b", "http://a.example:81/new/b"),
            ("https://a.example", "", "*", "https://a.example/"),
        ] {
            let to = RouteOptions::parse(&format!("redirect={to}")).unwrap().redirect.unwrap();
            assert_eq!(redirect_location(&to, origin, prefix, &uri.parse().unwrap()), location);
        }
    }
}
