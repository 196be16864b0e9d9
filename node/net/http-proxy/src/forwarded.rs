//! Determines the real client from the forwarding headers of trusted proxies. Pure.

use std::net::{IpAddr, SocketAddr};

use fabric::model::Subnet;
use hyper::header::{FORWARDED, HeaderMap, HeaderName};

static X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

#[derive(Debug, Clone, Default)]
pub struct TrustedProxies(pub Vec<Subnet>);

/// The client of a request, as reported by a trusted proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForwardedClient {
    /// The client's address, or the proxy's if none was reported.
    pub address: IpAddr,
    /// The scheme between client and proxy (`http` or `https`), if reported.
    pub scheme: Option<&'static str>,
}

impl TrustedProxies {
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|subnet| subnet.contains(address))
    }

    /// Whether a proxy reports a client whose address is hidden or invalid, such as `unknown`.
    pub(crate) fn hides_client(&self, headers: &HeaderMap) -> bool {
        let mut addresses = entries(headers, &X_FORWARDED_FOR, "for").into_iter().map(parse_address);
        addresses.rfind(|entry| entry.is_none_or(|address| !self.contains(address))) == Some(None)
    }

    /// The client of a request from `peer`, or `None` if `peer` is not a trusted proxy.
    ///
    /// Each proxy appends its own peer's address to the list. The last untrusted address is therefore the client's, and
    /// anything before it may be forged.
    pub fn client_of(&self, headers: &HeaderMap, peer: IpAddr) -> Option<ForwardedClient> {
        if !self.contains(peer) {
            return None;
        }
        let mut address = peer;
        for entry in entries(headers, &X_FORWARDED_FOR, "for").into_iter().rev().map_while(parse_address) {
            address = entry;
            if !self.contains(entry) {
                break;
            }
        }
        Some(ForwardedClient { address, scheme: reported_scheme(headers) })
    }
}

/// The client's scheme according to the forwarding headers.
pub(crate) fn reported_scheme(headers: &HeaderMap) -> Option<&'static str> {
    let entry = *entries(headers, &X_FORWARDED_PROTO, "proto").first()?;
    ["http", "https"].into_iter().find(|scheme| entry.eq_ignore_ascii_case(scheme))
}

/// The list in the header `name`, or else the parameters `key` of `Forwarded`. All proxies set `X-Forwarded-*`, and one
/// without `Forwarded` support would pass on a value forged by the client.
fn entries<'a>(headers: &'a HeaderMap, name: &HeaderName, key: &str) -> Vec<&'a str> {
    let is_standard = !headers.contains_key(name);
    let lines = if is_standard { headers.get_all(FORWARDED) } else { headers.get_all(name) };
    // Split before decoding, so that a client's invalid bytes cannot hide the entry that the proxy appended.
    let parts = lines.iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    let parts = parts.map(|part| str::from_utf8(part).unwrap_or_default().trim());
    parts.filter_map(|part| if is_standard { parameter(part, key) } else { Some(part) }).collect()
}

/// The value of a parameter in an element of `Forwarded` (RFC 7239), as in `for=192.0.2.7;proto=https`.
fn parameter<'a>(element: &'a str, key: &str) -> Option<&'a str> {
    let pairs = element.split(';').filter_map(|pair| pair.split_once('='));
    let mut found = pairs.filter(|(name, _)| name.trim().eq_ignore_ascii_case(key));
    found.next().map(|(_, value)| value.trim().trim_matches('"'))
}

/// Parses an address with an optional port: `192.0.2.7:5000`, `[2001:db8::7]:5000`, `2001:db8::7`.
fn parse_address(text: &str) -> Option<IpAddr> {
    let with_port = || text.parse::<SocketAddr>().ok().map(|address| address.ip());
    let bare = || text.strip_prefix('[')?.strip_suffix(']')?.parse().ok();
    text.parse().ok().or_else(with_port).or_else(bare).map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(peer: &str, lines: &[(&'static str, &'static str)]) -> Option<(String, Option<&'static str>)> {
        let trusted = ["10.0.0.0/8", "2001:db8:1::/48"].map(|subnet| subnet.parse::<Subnet>().unwrap());
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(HeaderName::from_static(name), value.as_bytes().try_into().unwrap());
        }
        let named = TrustedProxies(trusted.into()).client_of(&headers, peer.parse().unwrap())?;
        Some((named.address.to_string(), named.scheme))
    }

    #[test]
    fn forwarding_headers_require_a_trusted_proxy() {
        let headers = [("x-forwarded-for", "192.0.2.7"), ("x-forwarded-proto", "https")];
        assert_eq!(client("192.0.2.1", &headers), None);
        assert_eq!(client("10.0.0.1", &headers), Some(("192.0.2.7".into(), Some("https"))));
        assert_eq!(client("2001:db8:1::1", &headers), Some(("192.0.2.7".into(), Some("https"))));
        assert_eq!(client("10.0.0.1", &[]), Some(("10.0.0.1".into(), None)));
    }

    #[test]
    fn client_cannot_forge_its_address() {
        let address = |lines: &[(&'static str, &'static str)]| client("10.0.0.1", lines).unwrap().0;
        assert_eq!(address(&[("x-forwarded-for", "127.0.0.1, 192.0.2.7, 10.0.0.2")]), "192.0.2.7");
        assert_eq!(address(&[("x-forwarded-for", "127.0.0.1"), ("x-forwarded-for", "192.0.2.7")]), "192.0.2.7");
        assert_eq!(address(&[("x-forwarded-for", "192.0.2.7"), ("forwarded", "for=127.0.0.1")]), "192.0.2.7");
        assert_eq!(address(&[("x-forwarded-for", "é, 192.0.2.7"), ("forwarded", "for=127.0.0.1")]), "192.0.2.7");
        assert_eq!(address(&[("x-forwarded-for", "192.0.2.7, unknown")]), "10.0.0.1");
        assert_eq!(address(&[("x-forwarded-for", "10.0.0.3, 10.0.0.2")]), "10.0.0.3", "one of the operator's own");
    }

    #[test]
    fn parses_all_address_notations() {
        let parse = |forwarded| client("10.0.0.1", &[("forwarded", forwarded)]).unwrap();
        assert_eq!(parse("for=\"[2001:db8::7]:5000\";proto=https;host=a"), ("2001:db8::7".into(), Some("https")));
        assert_eq!(parse("For=192.0.2.7; Proto=HTTP, for=10.0.0.2"), ("192.0.2.7".into(), Some("http")));
        assert_eq!(parse("for=_hidden;proto=ftp"), ("10.0.0.1".into(), None));
        for text in ["2001:db8::7", "[2001:db8::7]", "[2001:db8::7]:80"] {
            assert_eq!(parse_address(text), "2001:db8::7".parse().ok(), "{text}");
        }
        assert_eq!(parse_address("::ffff:192.0.2.7:80"), None);
        assert_eq!(parse_address("[::ffff:192.0.2.7]:80"), "192.0.2.7".parse().ok());
    }
}
