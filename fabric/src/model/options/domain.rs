//! Parses the domains that the ingress routes to a machine.

use std::fmt;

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
        let path = match path.strip_suffix('/').unwrap_or(path) {
            "" => String::new(),
            path => format!("/{path}"),
        };
        is_path(&path).then(|| Domain { host, path, port, options: options.to_owned() })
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

/// Whether `path` is a normalized URL path, with no empty, `.` or `..` segments.
fn is_path(path: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;:@".contains(&byte);
    let is_part = |part: &str| !matches!(part, "" | "." | "..") && part.bytes().all(is_plain);
    path.is_empty() || (path.len() <= PATH_BYTES_MAX && path.split('/').skip(1).all(is_part))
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
            "*.example",
            long.as_str(),
        ] {
            assert_eq!(Domain::parse(bad), None, "{bad}");
        }
    }
}
