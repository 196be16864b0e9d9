//! Restricts which registries a node contacts on behalf of a tenant.
//!
//! The tenant names the registry, but the node connects from its own host. The name must therefore not reach internal
//! addresses, whether directly, through DNS or through a redirect.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use fabric::model::EgressFilter;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

/// Cloud metadata addresses outside the link-local range. Machines cannot reach them either.
const METADATA_V4: [Ipv4Addr; 2] = [Ipv4Addr::new(168, 63, 129, 16), Ipv4Addr::new(100, 100, 100, 200)];
const METADATA_V6: [Ipv6Addr; 3] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
];

/// The registries that a node may contact.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RegistryPolicy {
    Any,
    /// Only addresses that the filter allows, and none on the host itself.
    Restricted(Arc<EgressFilter>),
}

/// Whether an address is loopback, link-local, unspecified or a cloud metadata endpoint.
fn is_host_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => v4.is_loopback() || v4.is_link_local() || v4.octets()[0] == 0 || METADATA_V4.contains(&v4),
        IpAddr::V6(v6) => {
            v6.is_loopback() || v6.is_unicast_link_local() || v6.is_unspecified() || METADATA_V6.contains(&v6)
        }
    }
}

/// The names of the proxies through which this host reaches registries.
fn proxy_hosts() -> Vec<String> {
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
    /// Whether a URL host, without port, may be contacted. DNS names are checked again when resolved.
    pub fn allows(&self, host: &str) -> bool {
        let RegistryPolicy::Restricted(filter) = self else { return true };
        let host = host.trim_matches(['[', ']']).trim_end_matches('.');
        match host.parse::<IpAddr>() {
            Ok(address) => !is_host_local(address) && filter.allows(address),
            Err(_) => {
                host != "localhost" && !host.ends_with(".localhost") && proxy_hosts().iter().all(|proxy| proxy != host)
            }
        }
    }

    /// The policy for plain HTTP registries, which must be allowed explicitly.
    pub fn for_plain_http(&self) -> Self {
        match self {
            RegistryPolicy::Any => RegistryPolicy::Any,
            RegistryPolicy::Restricted(filter) => RegistryPolicy::Restricted(Arc::new(filter.deny_by_default())),
        }
    }

    fn filter_allowed(&self, found: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
        found.filter(|address| self.allows(&address.ip().to_string())).collect()
    }
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl Resolve for RegistryPolicy {
    fn resolve(&self, name: Name) -> Resolving {
        // Proxy host names may resolve to any address. A tenant cannot exploit this, because `allows` rejects a
        // registry whose host name is that of a proxy.
        let policy =
            if proxy_hosts().iter().any(|proxy| proxy == name.as_str()) { RegistryPolicy::Any } else { self.clone() };
        Box::pin(async move {
            // Return the same error for nonexistent and forbidden names, so that tenants cannot probe the operator's
            // DNS.
            let allowed =
                policy.filter_allowed(tokio::net::lookup_host((name.as_str(), 0)).await.into_iter().flatten());
            match allowed.is_empty() {
                true => Err::<Addrs, BoxError>(
                    format!("{} has no address, or this tenant is not allowed to access its address", name.as_str())
                        .into(),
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
            (policy.filter_allowed(found.into_iter()), policy.for_plain_http().filter_allowed(found.into_iter())),
            (found[2..].into(), vec![found[2]])
        );
    }
}
