//! Rewrites proxied headers: removes hop-by-hop headers, and ensures that only the ingress sets the client's identity.
//! Pure.

use std::net::IpAddr;

use hyper::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, HeaderMap, HeaderName, HeaderValue, PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION, TE, TRANSFER_ENCODING, UPGRADE,
};

/// Hop-by-hop headers (RFC 9110, section 7.6.1), in addition to those listed in `Connection`.
static HOP_BY_HOP: [HeaderName; 8] = [
    CONNECTION,
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// Headers that applications expect only from a proxy, in addition to those starting with [`PROXY_PREFIX`]. They are
/// removed from client requests. Names are compared without punctuation.
const PROXY_HEADERS: [&str; 3] = ["forwarded", "proxy", "xrealip"];
/// Matches all `X-Forwarded-*` headers, because some applications also trust ones such as `X-Forwarded-Ssl` or
/// `X-Forwarded-Prefix`.
const PROXY_PREFIX: &str = "xforwarded";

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

/// The requested upgrade protocol, if any.
pub fn upgrade_protocol(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut values = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let is_upgrade = values.any(|value| value.split(',').any(|word| word.trim().eq_ignore_ascii_case("upgrade")));
    headers.get(UPGRADE).filter(|_| is_upgrade).cloned()
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let values = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let named: Vec<HeaderName> =
        values.flat_map(|value| value.split(',')).filter_map(|word| word.trim().parse().ok()).collect();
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

/// Turns the headers of a client's request into those of the request to a machine.
pub fn rewrite_request(headers: &mut HeaderMap, origin: Origin<'_>) {
    let protocol = upgrade_protocol(headers);
    remove_hop_by_hop(headers);
    if let Some(protocol) = protocol {
        set_upgrade(headers, protocol);
    }
    // The ingress's own HTTP server sends `100 Continue` if the client expects it.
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
    let node = if client.is_ipv6() { format!("\"[{client}]\"") } else { client.to_string() };
    let forwarding = [
        (HOST, authority.to_owned()),
        (HeaderName::from_static("x-forwarded-for"), client.to_string()),
        (HeaderName::from_static("x-forwarded-host"), authority.to_owned()),
        (HeaderName::from_static("x-forwarded-proto"), scheme.to_owned()),
        (HeaderName::from_static("forwarded"), format!("for={node};host=\"{authority}\";proto={scheme}")),
    ];
    for (name, value) in forwarding {
        if let Ok(value) = HeaderValue::from_str(&value) {
            headers.insert(name, value);
        }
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
                "x-forwarded-proto: https",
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
        assert_eq!(lines.iter().filter(|line| !line.contains("forwarded")).count(), 2, "{lines:?}");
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
