//! Rewrites proxied headers: removes hop-by-hop headers, and ensures that only the ingress sets the client's identity.
//! Pure.

use std::net::IpAddr;

use hyper::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, HeaderMap, HeaderName, HeaderValue,
    PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use smartnode_http_escape::edge_headers;

/// Hop-by-hop headers (RFC 9110, section 7.6.1), in addition to those listed in `Connection`.
static HOP_BY_HOP: [HeaderName; 9] = [
    CONNECTION,
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
    HeaderName::from_static("http2-settings"),
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// Headers that applications expect only from a proxy, in addition to those starting with [`PROXY_PREFIX`]. They are
/// removed from client requests. Names are compared without punctuation.
const PROXY_HEADERS: [&str; 3] = ["forwarded", "proxy", "xrealip"];
/// Matches all `X-Forwarded-*` headers, because some applications also trust ones such as `X-Forwarded-Ssl` or
/// `X-Forwarded-Prefix`.
const PROXY_PREFIX: &str = "xforwarded";
/// After an upgrade to one of these protocols, the connection would carry requests that the ingress never routes.
const HTTP_PROTOCOLS: [&str; 4] = ["h2", "h2c", "http", "tls"];
/// Authentication schemes that log in a connection, rather than a request.
const CONNECTION_SCHEMES: [&str; 3] = ["ntlm", "nego", "kerberos"];
/// Fields that a recipient needs before the body (RFC 9110, section 6.5.1).
const HEAD_ONLY_FIELDS: &str =
    "authorization cache-control content-encoding content-length content-range content-type host set-cookie trailer";

/// A request's origin, as reported in the forwarding headers.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'a> {
    pub client: IpAddr,
    /// `http` or `https`.
    pub scheme: &'static str,
    /// Host and port that the client asked for.
    pub authority: &'a str,
}

impl Origin<'_> {
    /// The port in the client's URL, if it has one.
    pub(crate) fn port(&self) -> Option<u16> {
        self.authority.rsplit_once(':')?.1.parse().ok()
    }
}

/// The items of a header with a comma-separated list.
pub(crate) fn list_items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

/// Whether `Upgrade` names HTTP itself, in any spelling that a server may accept.
pub(crate) fn upgrades_to_http(headers: &HeaderMap) -> bool {
    let lines = headers.get_all(UPGRADE).iter();
    let mut words = lines.flat_map(|line| line.as_bytes().split(|byte| !byte.is_ascii_alphanumeric()));
    words.any(|word| HTTP_PROTOCOLS.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes())))
}

/// The requested upgrade protocol, if the ingress can tunnel it.
pub fn upgrade_protocol(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(UPGRADE)?;
    let is_upgrade = list_items(headers, CONNECTION).any(|word| word.eq_ignore_ascii_case("upgrade"));
    (is_upgrade && !upgrades_to_http(headers)).then(|| protocol.clone())
}

/// Whether the value of `Authorization` may log in the connection that carries it.
pub(crate) fn is_connection_login(value: &[u8]) -> bool {
    let start = |length: usize| value.trim_ascii_start().get(..length).unwrap_or_default();
    CONNECTION_SCHEMES.iter().any(|scheme| start(scheme.len()).eq_ignore_ascii_case(scheme.as_bytes()))
}

pub(crate) fn has_connection_login(headers: &HeaderMap) -> bool {
    headers.get_all(AUTHORIZATION).iter().any(|value| is_connection_login(value.as_bytes()))
}

pub(crate) fn expects_continue(headers: &HeaderMap) -> bool {
    list_items(headers, EXPECT).any(|item| item.eq_ignore_ascii_case("100-continue"))
}

/// The fields that `Trailer` announces, and that are valid as trailers.
pub(crate) fn declared_trailers(headers: &HeaderMap) -> Vec<HeaderName> {
    let names = list_items(headers, TRAILER).filter_map(|name| name.parse::<HeaderName>().ok());
    names.filter(|name| !HOP_BY_HOP.contains(name) && !HEAD_ONLY_FIELDS.split(' ').any(|it| name == it)).collect()
}

/// Appends fields in the syntax of HTTP/1.1.
pub(crate) fn encode<'a>(fields: impl Iterator<Item = (&'a HeaderName, &'a HeaderValue)>, output: &mut Vec<u8>) {
    for (name, value) in fields {
        for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            output.extend_from_slice(part);
        }
    }
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let words = list_items(headers, CONNECTION).filter(|word| !word.eq_ignore_ascii_case("keep-alive"));
    let named: Vec<HeaderName> = words.filter_map(|word| word.parse().ok()).collect();
    for name in named.iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
}

fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// Whether only the ingress may set a header. Names are compared without punctuation, because CGI-style servers treat
/// `X_Forwarded_For` like `X-Forwarded-For`.
pub(crate) fn is_proxy_header(name: &str) -> bool {
    let letters = || name.bytes().filter(u8::is_ascii_alphanumeric).map(|byte| byte.to_ascii_lowercase());
    letters().take(PROXY_PREFIX.len()).eq(PROXY_PREFIX.bytes())
        || PROXY_HEADERS.iter().any(|known| letters().eq(known.bytes()))
}

/// Whether a host and port can be quoted in forwarding headers and redirects.
pub(crate) fn is_valid_authority(authority: &str) -> bool {
    !authority.is_empty() && authority.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._[]:".contains(&byte))
}

/// Removes the headers or trailers that only the ingress may set.
pub(crate) fn remove_proxy_headers(fields: &mut HeaderMap) {
    for name in fields.keys().filter(|name| is_proxy_header(name.as_str())).cloned().collect::<Vec<_>>() {
        fields.remove(name);
    }
}

/// Removes the headers that apps expect only from Cloudflare's edge.
pub(crate) fn remove_edge_headers(fields: &mut HeaderMap) {
    for name in fields.keys().filter(|name| edge_headers::contains(name.as_str())).cloned().collect::<Vec<_>>() {
        fields.remove(name);
    }
}

/// Turns the headers of a client's request into those of the request to a machine.
pub fn rewrite_request(headers: &mut HeaderMap, origin: Origin<'_>) {
    let protocol = upgrade_protocol(headers);
    remove_hop_by_hop(headers);
    if let Some(protocol) = protocol {
        set_upgrade(headers, protocol);
    }
    // The header is set again if the client still waits when the request is sent.
    headers.remove(EXPECT);
    remove_proxy_headers(headers);
    // HTTP/2 may split cookies into several headers (RFC 9113, section 8.2.3).
    if headers.get_all(COOKIE).iter().nth(1).is_some() {
        let cookies: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
        if let Ok(cookies) = HeaderValue::from_bytes(&cookies.join(&b"; "[..])) {
            headers.insert(COOKIE, cookies);
        }
    }
    let Origin { client, scheme, authority } = origin;
    let (port, (open, close)) = (origin.port(), if client.is_ipv6() { ("\"[", "]\"") } else { ("", "") });
    let forwarded = format!("for={open}{client}{close};host=\"{authority}\";proto={scheme}");
    let values =
        [authority.to_owned(), client.to_string(), forwarded].map(String::into_bytes).map(HeaderValue::try_from);
    let [Ok(host), Ok(address), Ok(forwarded)] = values else { return };
    let default_port = HeaderValue::from_static(if scheme == "https" { "443" } else { "80" });
    headers.insert(HOST, host.clone());
    for (name, value) in [
        ("x-forwarded-for", address.clone()),
        ("x-forwarded-host", host),
        ("x-forwarded-port", port.map_or(default_port, HeaderValue::from)),
        ("x-forwarded-proto", HeaderValue::from_static(scheme)),
        ("x-real-ip", address),
        ("forwarded", forwarded),
    ] {
        headers.insert(HeaderName::from_static(name), value);
    }
}

/// Rewrites a machine's response headers for the client.
pub fn rewrite_response(headers: &mut HeaderMap, is_upgrade: bool) {
    let protocol = upgrade_protocol(headers).filter(|_| is_upgrade);
    // A transfer encoding overrides the length, and a list such as `5, 5` must not be forwarded (RFC 9112, section
    // 6.3). Without the header, hyper frames the body as it has parsed it.
    let is_number = |value: &HeaderValue| value.as_bytes().iter().all(u8::is_ascii_digit);
    if headers.contains_key(TRANSFER_ENCODING) || !headers.get_all(CONTENT_LENGTH).iter().all(is_number) {
        headers.remove(CONTENT_LENGTH);
    }
    remove_hop_by_hop(headers);
    if let Some(protocol) = protocol {
        set_upgrade(headers, protocol);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        lines.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    fn rewritten(lines: &[(&'static str, &'static str)], client: &str) -> Vec<String> {
        let mut headers: HeaderMap = HeaderMap::new();
        for (name, value) in lines {
            headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        rewrite_request(
            &mut headers,
            Origin { client: client.parse().unwrap(), scheme: "https", authority: "a.example:8443" },
        );
        let mut lines: Vec<String> =
            headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
        lines.sort();
        lines
    }

    #[test]
    fn client_forwarding_headers_are_replaced() {
        let claimed = [
            ("x-forwarded-for", "10.0.0.1"),
            ("x_forwarded_for", "10.0.0.1"),
            ("x-forwarded-ssl", "on"),
            ("x-forwarded-prefix", "/admin"),
            ("x-real-ip", "10.0.0.1"),
            ("forwarded", "for=10.0.0.1"),
            ("proxy", "http://evil.example"),
            ("accept", "*/*"),
        ];
        assert_eq!(
            rewritten(&claimed, "192.0.2.7"),
            [
                "accept: */*",
                "forwarded: for=192.0.2.7;host=\"a.example:8443\";proto=https",
                "host: a.example:8443",
                "x-forwarded-for: 192.0.2.7",
                "x-forwarded-host: a.example:8443",
                "x-forwarded-port: 8443",
                "x-forwarded-proto: https",
                "x-real-ip: 192.0.2.7",
            ]
        );
        let lines = rewritten(&[], "2001:db8::7");
        assert!(lines[0].starts_with("forwarded: for=\"[2001:db8::7]\";"), "{lines:?}");
    }

    #[test]
    fn identity_headers_are_removed_in_every_spelling() {
        let mut fields = headers(&[("x-forward-to", "1")]);
        for separator in "!#$%&'*+-.^_`|~".split("").chain(["--"]) {
            for name in ["X Forwarded Email", "X-Forwarded Groups", " x-forwarded-user", "X Real IP", "Forwarded "] {
                let name: HeaderName = name.replace(' ', separator).parse().unwrap();
                fields.append(name, HeaderValue::from_static("forged"));
            }
        }
        remove_proxy_headers(&mut fields);
        assert_eq!(fields, headers(&[("x-forward-to", "1")]));
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let lines = rewritten(
            &[
                ("connection", "close, X-Hop"),
                ("x-hop", "1"),
                ("keep-alive", "9"),
                ("te", "trailers"),
                ("transfer-encoding", "chunked"),
                ("expect", "100-continue"),
                ("upgrade", "h2c"),
                ("cookie", "a=1"),
                ("cookie", "b=2"),
            ],
            "192.0.2.7",
        );
        assert_eq!(
            lines.iter().filter(|line| !line.contains("forwarded") && !line.contains("real-ip")).count(),
            2,
            "{lines:?}"
        );
        assert!(lines.contains(&"cookie: a=1; b=2".to_owned()), "{lines:?}");
        let mut response = headers(&[("connection", "keep-alive"), ("keep-alive", "timeout=5"), ("etag", "1")]);
        rewrite_response(&mut response, false);
        assert_eq!(response, headers(&[("etag", "1")]));
    }

    #[test]
    fn an_upgrade_is_passed_on_when_both_ends_want_it() {
        let request = headers(&[("connection", "keep-alive, Upgrade"), ("upgrade", "websocket")]);
        assert_eq!(upgrade_protocol(&request).unwrap(), "websocket");
        assert_eq!(upgrade_protocol(&headers(&[("upgrade", "websocket")])), None);
        let switched = headers(&[("connection", "upgrade"), ("upgrade", "websocket")]);
        let (mut accepted, mut declined) = (request.clone(), request);
        rewrite_response(&mut accepted, true);
        rewrite_response(&mut declined, false);
        assert_eq!((accepted, declined.len()), (switched, 0));
    }
}
