//! Applies a route's options to requests and responses. Pure.

use fabric::model::{Redirect, RouteOptions, has_path_prefix};
use fabric::{Digest, MachineId};
use hyper::Uri;
use hyper::header::{COOKIE, HeaderMap, HeaderName, HeaderValue, SET_COOKIE};
use hyper::http::request::Parts;

use crate::headers::Origin;

/// Adds one machine's options to those that apply before a machine is chosen. Machines differ during an update, and an
/// exception from the login applies only if all of them allow it.
pub fn merge(shared: &mut RouteOptions, other: &RouteOptions) {
    if shared == other {
        return;
    }
    shared.sticky |= other.sticky;
    shared.redirect = shared.redirect.take().or_else(|| other.redirect.clone());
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
    let rest = uri.path().strip_prefix(old).filter(|rest| rest.starts_with('/')).unwrap_or_default();
    let rest = if new.is_empty() && rest.is_empty() { "/" } else { rest };
    uri.query().map_or_else(|| format!("{new}{rest}"), |query| format!("{new}{rest}?{query}"))
}

pub(crate) fn redirect_location(to: &Redirect, origin: Origin<'_>, prefix: &str, uri: &Uri) -> String {
    let port = to.port.or(origin.port().filter(|_| to.scheme.is_none()));
    let scheme = to.scheme.or(Some(origin.scheme));
    Redirect { scheme, host: to.host.clone(), port, path: replace_prefix(uri, prefix, &to.path) }.to_string()
}

pub(crate) fn strip_prefix(request: &mut Parts, prefix: &str) {
    if let (Ok(uri), Ok(value)) = (replace_prefix(&request.uri, prefix, "").parse(), HeaderValue::from_str(prefix)) {
        request.uri = uri;
        request.headers.insert("x-forwarded-prefix", value);
    }
}

/// Replaces the response headers that the route names.
pub(crate) fn set_headers(options: &RouteOptions, response: &mut HeaderMap) {
    for (name, _) in &options.headers {
        response.remove(name.as_str());
    }
    for (name, value) in options.headers.iter().filter(|(_, value)| !value.is_empty()) {
        if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_str(value)) {
            response.append(name, value);
        }
    }
}

/// The cookie that keeps a client on one machine. It only selects among the route's ready machines, so it needs no
/// signature, and every ingress node can read it.
pub(crate) struct StickyCookie {
    name: String,
    pub machine: Option<MachineId>,
}

impl StickyCookie {
    pub(crate) fn read(request: &HeaderMap, prefix: &str) -> Self {
        // Each route of a domain has its own machines, and therefore its own cookie.
        let Digest([a, b, c, d, ..]) = Digest::of(prefix.as_bytes());
        let name = format!("smartnode-route-{:08x}", u32::from_be_bytes([a, b, c, d]));
        let mut pairs = request.get_all(COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let value = pairs.find_map(|pair| str::from_utf8(pair).ok()?.trim().strip_prefix(&name)?.strip_prefix('='));
        let machine = value.and_then(|value| u128::from_str_radix(value, 16).ok());
        StickyCookie { name, machine: machine.map(|id| MachineId(id.to_be_bytes())) }
    }

    /// Sets the cookie unless it already names `machine`.
    pub(crate) fn update(&self, response: &mut HeaderMap, machine: MachineId, scheme: &str) {
        if self.machine == Some(machine) {
            return;
        }
        // Cross-site requests need the cookie too, but browsers allow that only over HTTPS.
        let same_site = if scheme == "https" { "None; Secure" } else { "Lax" };
        let id = u128::from_be_bytes(machine.0);
        if let Ok(line) = format!("{}={id:032x}; Path=/; HttpOnly; SameSite={same_site}", self.name).parse() {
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
