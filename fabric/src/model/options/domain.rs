//! Parses the domains that the ingress routes to a machine.

use std::fmt;

use percent_encoding::{percent_decode_str, percent_encode_byte};

use super::host_name::parse_host;

const PATH_BYTES_MAX: usize = 255;

/// A domain of a machine: `shop.example.org`, `shop.example.org/api`, `shop.example.org/api=8080`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Domain {
    /// Host name or wildcard in lower-case ASCII, without a dot at its end.
    pub host: String,
    /// Prefix of paths, in whole segments, such as `/api`; empty means all paths.
    pub path: String,
    /// TCP port of the machine; none means the port that its image exposes.
    pub port: Option<u16>,
    /// The text after the first space, not validated: see [`RouteOptions`](super::RouteOptions).
    pub options: String,
}

impl Domain {
    /// Parses and normalizes a domain. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let (text, options) = text.split_once(' ').unwrap_or((text, ""));
        let (host_path, port) = match text.rsplit_once('=') {
            Some((host_path, port)) => (host_path, Some(port.parse::<u16>().ok().filter(|port| *port > 0)?)),
            None => (text, None),
        };
        let (host, path) = host_path.split_once('/').unwrap_or((host_path, ""));
        let host = parse_host(host)?;
        Some(Domain { host, path: normalize_path(path)?, port, options: options.to_owned() })
    }

    /// Whether `text` has a valid host, followed by an invalid path.
    pub fn has_invalid_path(text: &str) -> bool {
        let address = text.split([' ', '=']).next().and_then(|address| address.split_once('/'));
        address.is_some_and(|(host, path)| parse_host(host).is_some() && normalize_path(path).is_none())
    }

    pub fn host_path(&self) -> String {
        format!("{}{}", self.host, self.path)
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.host, self.path)?;
        if let Some(port) = self.port {
            write!(f, "={port}")?;
        }
        if self.options.is_empty() { Ok(()) } else { write!(f, " {}", self.options) }
    }
}

/// Gives each path one spelling: `café` and `c%61f%c3%a9/` become `/caf%C3%A9`. `path` has no leading slash.
fn normalize_path(path: &str) -> Option<String> {
    let path = path.strip_suffix('/').unwrap_or(path);
    if path.len() > 3 * PATH_BYTES_MAX || path.contains(['?', '#', '=']) {
        return None;
    }
    let mut normalized = String::new();
    for segment in path.split('/').filter(|_| !path.is_empty()) {
        let segment = percent_decode_str(segment).decode_utf8().ok()?;
        // Servers disagree on the meaning of these.
        if matches!(&*segment, "" | "." | "..") || segment.contains(|it: char| it.is_control() || "/\\%".contains(it)) {
            return None;
        }
        normalized.push('/');
        for byte in segment.bytes() {
            match byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;:@".contains(&byte) {
                true => normalized.push(char::from(byte)),
                false => normalized.push_str(percent_encode_byte(byte)),
            }
        }
    }
    (normalized.len() <= PATH_BYTES_MAX).then_some(normalized)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn domains_are_normalized() {
        for (typed, form) in [
            ("shop.example.org", "shop.example.org"),
            ("Shop.Example.ORG./", "shop.example.org"),
            ("shop.example.org/api/", "shop.example.org/api"),
            ("shop.example.org/api/v1=8080", "shop.example.org/api/v1=8080"),
            ("xn--bcher-kva.example=80", "xn--bcher-kva.example=80"),
            ("*.Bücher.example/api=80", "*.xn--bcher-kva.example/api=80"),
            ("shop", "shop"),
            ("shop/café", "shop/caf%C3%A9"),
            ("shop/c%61f%c3%a9/a%20b%3D=80", "shop/caf%C3%A9/a%20b%3D=80"),
        ] {
            assert_eq!(Domain::parse(typed).map(|domain| domain.to_string()).as_deref(), Some(form), "{typed}");
        }
        let domain = Domain::parse("a.example/b=9").unwrap();
        assert_eq!((domain.host_path().as_str(), domain.port), ("a.example/b", Some(9)));
    }

    #[test]
    fn malformed_domains_are_rejected() {
        let long = "x".repeat(64);
        for bad in [
            "",
            "/api",
            "192.0.2.1",
            "a..example",
            "-a.example",
            "a_b.example",
            "https://a.example",
            "a.example:80",
            "a.example=0",
            "a.example=web",
            "a.example/..",
            "a.example//b",
            "a.example/b?c",
            "a.example/%2e%2E",
            "a.example/b%2Fc",
            "a.example/b%5Cc",
            "a.example/%2561",
            "a.example/%00",
            "a.example/%C3",
            "a.example/100%",
            "*.example",
            long.as_str(),
        ] {
            assert_eq!(Domain::parse(bad), None, "{bad}");
        }
    }
}
