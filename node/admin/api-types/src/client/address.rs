//! Admin port addresses.

use std::path::PathBuf;
use std::str::FromStr;

use hyper::http::uri::Authority;
use thiserror::Error;

/// Port of the admin API (TCP).
pub const ADMIN_PORT: u16 = 7421;
const HTTPS_PORT: u16 = 443;
const HTTP_PORT: u16 = 80;
const ADDRESS_BYTES_MAX: usize = 1024;

/// The address of an admin port. A path is the prefix under which a reverse proxy serves it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// A unix socket.
    Unix(PathBuf),
    /// `host:port[/path]`.
    Tcp(String),
    /// `host:port[/path]`, with TLS.
    Tls(String),
}

/// An invalid admin port address.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[error("invalid admin address {0}: expected unix:/PATH, http://127.0.0.1:7421 or https://HOST[:PORT][/PATH]")]
pub struct AddressError(String);

impl FromStr for Address {
    type Err = AddressError;
    fn from_str(text: &str) -> Result<Self, AddressError> {
        parse(text.trim(), ADMIN_PORT).ok_or_else(|| {
            // The text may contain a password or a token.
            let is_secret = text.contains('@') || fabric::contains_token(text);
            let shown: String = text.chars().take(120).collect();
            AddressError(if is_secret { "(redacted)".to_owned() } else { format!("{shown:?}") })
        })
    }
}

/// Parses an address. `tls_port` is the default port for an https URL without a path.
fn parse(text: &str, tls_port: u16) -> Option<Address> {
    let socket = text.strip_prefix("unix:").map(|path| path.strip_prefix("//").unwrap_or(path));
    if socket.is_some() || text.starts_with('/') {
        let socket = socket.unwrap_or(text);
        return socket.starts_with('/').then(|| Address::Unix(socket.into()));
    }
    let (scheme, location) = text.split_once("://").unwrap_or(("", text));
    let (authority, path) = split_path(location.trim_end_matches('/'));
    let parsed: Authority = authority.parse().ok()?;
    let host = parsed.host();
    if text.len() > ADDRESS_BYTES_MAX || authority.contains('@') || host.is_empty() || !is_base_path(path) {
        return None;
    }
    let port = match (parsed.port_u16(), scheme, path) {
        (Some(port), ..) => port,
        _ if authority != host => return None,
        (None, "https", "") => tls_port,
        (None, "http", "") => ADMIN_PORT,
        // Only a reverse proxy serves the API below a path.
        (None, "https", _) => HTTPS_PORT,
        (None, "http", _) => HTTP_PORT,
        // Without a scheme, require a port, so that an arbitrary word is not mistaken for a host name.
        _ => return None,
    };
    let location = format!("{host}:{port}{path}");
    match scheme {
        "http" => Some(Address::Tcp(location)),
        // The port uses plain HTTP on loopback addresses, and TLS on others.
        "" if is_loopback(host) => Some(Address::Tcp(location)),
        "" | "https" => Some(Address::Tls(location)),
        _ => None,
    }
}

fn split_path(location: &str) -> (&str, &str) {
    location.split_at(location.find('/').unwrap_or(location.len()))
}

fn is_base_path(path: &str) -> bool {
    path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~%".contains(&byte))
        && !path.split('/').skip(1).any(|segment| matches!(segment, "" | "." | ".."))
        && !fabric::contains_token(path)
}

/// Whether the host part of a URL refers to this host.
pub(super) fn is_loopback(host: &str) -> bool {
    // `127.1` is an IP address, but `127.example.org` is not.
    let is_v4 = host.starts_with("127.") && host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    is_v4 || host == "[::1]" || host.eq_ignore_ascii_case("localhost")
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Address::Unix(path) => write!(f, "unix:{}", path.display()),
            Address::Tcp(location) => write!(f, "http://{location}"),
            Address::Tls(location) => write!(f, "https://{location}"),
        }
    }
}

impl Address {
    /// Parses an address, and returns each possible meaning: `https://HOST` may be a node at 7421 or a reverse proxy at 443.
    pub fn candidates(text: &str) -> Result<Vec<Address>, AddressError> {
        let direct: Address = text.parse()?;
        Ok(match parse(text.trim(), HTTPS_PORT) {
            Some(proxied) if proxied != direct => vec![direct, proxied],
            _ => vec![direct],
        })
    }

    fn location(&self) -> &str {
        match self {
            Address::Unix(_) => "localhost",
            Address::Tcp(location) | Address::Tls(location) => location,
        }
    }

    /// `host:port`, or `localhost` for a socket.
    pub fn authority(&self) -> &str {
        split_path(self.location()).0
    }

    /// The host. An IPv6 address keeps its brackets.
    pub fn host(&self) -> &str {
        self.authority().rsplit_once(':').map_or(self.authority(), |(host, _)| host)
    }

    /// The prefix of request paths, without a trailing slash.
    pub fn base_path(&self) -> &str {
        split_path(self.location()).1
    }

    /// Whether requests would cross the network unencrypted.
    pub fn is_insecure(&self) -> bool {
        matches!(self, Address::Tcp(_)) && !is_loopback(self.host())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bare_https_host_has_two_candidate_ports() {
        for (text, expected) in [
            ("https://n1/", "https://n1:7421 https://n1:443"),
            ("https://n1:7421", "https://n1:7421"),
            ("https://n1/ops/lab/", "https://n1:443/ops/lab"),
            ("https://[fd00::1]:8443/lab", "https://[fd00::1]:8443/lab"),
            ("http://localhost", "http://localhost:7421"),
            ("http://localhost/lab", "http://localhost:80/lab"),
        ] {
            let found: Vec<_> = Address::candidates(text).unwrap().iter().map(Address::to_string).collect();
            assert_eq!(found.join(" "), expected);
        }
    }

    #[test]
    fn invalid_ports_and_paths_are_rejected() {
        for suffix in [":", ":65536", ":x", "/a?b", "/a#b", "/a b", "/../a", "//a", &"/a".repeat(600)] {
            assert!(format!("https://n1{suffix}").parse::<Address>().is_err(), "{suffix}");
        }
    }
}
