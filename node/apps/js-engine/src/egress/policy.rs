//! Decides which addresses `fetch` may reach. Pure.
//!
//! The machine's network isolates an app from the cluster's hosts. This module covers addresses that the network cannot
//! filter: the machine's own loopback, and addresses of host or cloud services.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use url::{Host, Url};

/// Addresses that are allowed besides the internet and the app's networks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EgressPolicy {
    /// Allows connections to loopback addresses. Used for local development.
    pub allow_loopback: bool,
}

/// The IPv4 address embedded in an IPv4-mapped or NAT64 IPv6 address.
fn embedded_ipv4(address: Ipv6Addr) -> Option<Ipv4Addr> {
    let [a, b, c, d, e, f, high, low] = address.segments();
    let is_translated = [a, b, c, d, e, f] == [0x64, 0xff9b, 0, 0, 0, 0];
    let [[w, x], [y, z]] = [high.to_be_bytes(), low.to_be_bytes()];
    address.to_ipv4_mapped().or(is_translated.then_some(Ipv4Addr::new(w, x, y, z)))
}

impl EgressPolicy {
    /// Whether apps may connect to an address.
    pub fn allows(self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(v4) if v4.is_loopback() => self.allow_loopback,
            IpAddr::V4(v4) => !(v4.is_link_local() || v4.is_multicast() || v4.is_broadcast() || v4.octets()[0] == 0),
            IpAddr::V6(v6) if v6.is_loopback() => self.allow_loopback,
            IpAddr::V6(v6) => match embedded_ipv4(v6) {
                Some(v4) => self.allows(v4.into()),
                None => !(v6.is_unicast_link_local() || v6.is_multicast() || v6.is_unspecified()),
            },
        }
    }

    /// Checks a URL before DNS resolution. The addresses of a host name are checked when it is resolved.
    pub fn check(self, url: &Url) -> Result<(), PolicyError> {
        let address = match url.host() {
            Some(Host::Ipv4(v4)) => IpAddr::V4(v4),
            Some(Host::Ipv6(v6)) => IpAddr::V6(v6),
            Some(Host::Domain(_)) if matches!(url.scheme(), "http" | "https") => return Ok(()),
            _ => return Err(PolicyError::Scheme { scheme: url.scheme().to_owned() }),
        };
        if self.allows(address) { Ok(()) } else { Err(PolicyError::Blocked { host: address.to_string() }) }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    #[error("unsupported URL scheme {scheme:?}: expected http or https")]
    Scheme { scheme: String },
    #[error("access to {host} is blocked: apps can reach the internet and their own networks, but not their host")]
    Blocked { host: String },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_external_addresses_and_blocks_local_ones() {
        let allows = |text: &str| EgressPolicy::default().allows(text.parse().unwrap());
        for open in ["192.0.2.7", "10.9.0.2", "2001:db8::1", "fd09::2", "::ffff:192.0.2.7", "64:ff9b::c000:207"] {
            assert!(allows(open), "{open}");
        }
        let closed =
            ["127.0.0.1", "127.9.9.9", "::1", "0.0.0.0", "0.1.2.3", "::", "169.254.7.7", "fe80::1", "224.0.0.1"];
        for closed in closed.into_iter().chain(["255.255.255.255", "ff02::1", "::ffff:127.0.0.1", "64:ff9b::7f00:1"]) {
            assert!(!allows(closed), "{closed}");
        }
        assert!(EgressPolicy { allow_loopback: true }.allows("::ffff:127.0.0.1".parse().unwrap()));
    }

    #[test]
    fn alternative_address_notations_are_blocked_too() {
        let check = |url: &str| EgressPolicy::default().check(&Url::parse(url).unwrap());
        assert_eq!(check("https://example.org/"), Ok(()));
        for closed in
            ["http://127.0.0.1/", "http://0x7f.1/", "http://2130706433/", "http://[::1]:80/", "ftp://example.org/"]
        {
            assert!(check(closed).is_err(), "{closed}");
        }
    }
}
