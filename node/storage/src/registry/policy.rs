//! Which registries a node asks for whom.
//!
//! A tenant names a registry, and a node asks it from its own host. So the name must lead nowhere that others cannot reach:
//! neither by itself, nor by DNS, nor by a redirection.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use fabric::model::EgressFilter;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

/// Addresses besides the link-local ones at which clouds serve hosts their secrets. Machines cannot reach them, either.
const METADATA_V4: [Ipv4Addr; 2] = [Ipv4Addr::new(168, 63, 129, 16), Ipv4Addr::new(100, 100, 100, 200)];
const METADATA_V6: [Ipv6Addr; 3] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
];

/// The registries that a node asks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RegistryPolicy {
    /// Any.
    Any,
    /// Those that a fence leaves open, and none on the host itself.
    Restricted(Arc<EgressFilter>),
}

/// Whether only the host itself reaches an address.
fn is_host_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => v4.is_loopback() || v4.is_link_local() || v4.octets()[0] == 0 || METADATA_V4.contains(&v4),
        IpAddr::V6(v6) => {
            v6.is_loopback() || v6.is_unicast_link_local() || v6.is_unspecified() || METADATA_V6.contains(&v6)
        }
    }
}

/// The names of the proxies through which this host reaches registries.
fn proxies() -> Vec<String> {
    let values =
        ["https_proxy", "HTTPS_PROXY", "http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"].map(std::env::var);
    let url = |text: String| if text.contains("://") { text } else { format!("http://{text}") };
    values
        .into_iter()
        .flatten()
        .filter_map(|text| Some(reqwest::Url::parse(&url(text)).ok()?.domain()?.to_owned()))
        .collect()
}

impl RegistryPolicy {
    /// Whether a host may be asked, as it stands in an address without a port. A name is judged again when it is looked up.
    pub fn allows(&self, host: &str) -> bool {
        let RegistryPolicy::Restricted(fence) = self else { return true };
        let host = host.trim_matches(['[', ']']).trim_end_matches('.');
        match host.parse::<IpAddr>() {
            Ok(address) => !is_host_local(address) && fence.allows(address),
            Err(_) => {
                host != "localhost" && !host.ends_with(".localhost") && proxies().iter().all(|proxy| proxy != host)
            }
        }
    }

    /// The same for registries without TLS, which must have been opened.
    pub fn without_tls(&self) -> Self {
        match self {
            RegistryPolicy::Any => RegistryPolicy::Any,
            RegistryPolicy::Restricted(fence) => RegistryPolicy::Restricted(Arc::new(fence.deny_by_default())),
        }
    }

    /// Those of the addresses of a name that may be asked.
    fn filter_allowed(&self, found: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
        found.filter(|address| self.allows(&address.ip().to_string())).collect()
    }
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl Resolve for RegistryPolicy {
    fn resolve(&self, name: Name) -> Resolving {
        // No registry may have the name of a proxy.
        let policy =
            if proxies().iter().any(|proxy| proxy == name.as_str()) { RegistryPolicy::Any } else { self.clone() };
        Box::pin(async move {
            // A name that does not exist gets the same answer, so that nobody learns which names the operator has.
            let allowed =
                policy.filter_allowed(tokio::net::lookup_host((name.as_str(), 0)).await.into_iter().flatten());
            match allowed.is_empty() {
                true => Err::<Addrs, BoxError>(
                    format!("{} has no address that is open to this tenant", name.as_str()).into(),
                ),
                false => Ok(Box::new(allowed.into_iter()) as Addrs),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_reaches_only_public_and_allowed_addresses() {
        let opened = ["10.1.0.0/16", "127.0.0.0/8"].map(|range| range.parse().unwrap()).into();
        let policy =
            RegistryPolicy::Restricted(Arc::new(EgressFilter::new(["203.0.113.7/32".parse().unwrap()], opened)));
        for closed in [
            "localhost",
            "localhost.",
            "x.localhost",
            "127.0.0.1",
            "0.0.0.0",
            "[::1]",
            "[::ffff:127.0.0.1]",
            "169.254.169.254",
            "100.100.100.200",
            "[fe80::1]",
            "[fd00:ec2::254]",
            "10.0.0.1",
            "[fd00::1]",
            "203.0.113.7",
        ] {
            assert!(!policy.allows(closed) && RegistryPolicy::Any.allows(closed), "{closed}");
        }
        for open in ["docker.io", "10.1.0.1", "ghcr.io", "localhost.example.org", "198.51.100.1"] {
            assert!(policy.allows(open), "{open}");
        }
        let found = ["127.0.0.1:0", "10.0.0.1:0", "10.1.0.1:0", "198.51.100.1:0"].map(|it| it.parse().unwrap());
        assert_eq!(
            (policy.filter_allowed(found.into_iter()), policy.without_tls().filter_allowed(found.into_iter())),
            (found[2..].into(), vec![found[2]])
        );
    }
}
