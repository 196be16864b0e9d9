//! Tenant isolation policy: resource bounds, port grants and egress filtering.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};

use super::{Name, Publish, Subnet};

/// The default of `BoundV1::Connections`.
pub const CONNECTIONS_DEFAULT: u64 = 16_384;

/// A kind of per-tenant resource limit. Discriminants are persisted in the Raft log, so do not reorder the variants.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[rkyv(derive(PartialEq, Eq, PartialOrd, Ord))]
pub enum BoundV1 {
    /// Services and jobs, even if they have no machines.
    Services,
    Networks,
    /// Addresses of machines in networks.
    Addresses,
    /// Owned domains.
    Domains,
    /// Certificates, including pending orders.
    Certificates,
    Secrets,
    Images,
    /// Total size of images.
    ImageBytes,
    /// Volumes and snapshots.
    VolumeCount,
    /// Projects and apps.
    Projects,
    /// Descendant tenants.
    Tenants,
    /// Sum of the machines' process limits.
    Processes,
    /// Total size of the tenant's ledger records.
    LedgerBytes,
    /// Disk size per machine.
    MachineDiskBytes,
    /// Share of each node's disk, enforced when the disk is nearly full.
    NodeDiskBytes,
    /// API requests per second per node, across the tenant's tokens.
    Requests,
    /// External traffic in bytes per second, per node and direction.
    TrafficBytes,
    /// Open connections to published ports, per node.
    Connections,
}
pub type Bound = BoundV1;

impl BoundV1 {
    /// All bounds in variant order, with names and default limits. Ledger replicas must agree on these, so changing a
    /// limit needs a new feature level.
    pub const ALL: [(Bound, &'static str, Option<u64>); 18] = [
        (Bound::Services, "services", Some(200)),
        (Bound::Networks, "networks", Some(32)),
        (Bound::Addresses, "addresses", Some(4_000)),
        (Bound::Domains, "domains", Some(100)),
        (Bound::Certificates, "certificates", Some(100)),
        (Bound::Secrets, "secrets", Some(500)),
        (Bound::Images, "images", Some(500)),
        (Bound::ImageBytes, "image_bytes", Some(50 << 30)),
        (Bound::VolumeCount, "volume_count", Some(500)),
        (Bound::Projects, "projects", Some(200)),
        (Bound::Tenants, "tenants", Some(20)),
        (Bound::Processes, "processes", Some(1 << 20)),
        (Bound::LedgerBytes, "ledger_bytes", Some(16 << 20)),
        (Bound::MachineDiskBytes, "machine_disk_bytes", Some(10 << 30)),
        (Bound::NodeDiskBytes, "node_disk_bytes", Some(50 << 30)),
        (Bound::Requests, "requests", Some(200)),
        (Bound::TrafficBytes, "traffic_bytes", None),
        (Bound::Connections, "connections", Some(CONNECTIONS_DEFAULT)),
    ];
    /// Number of bounds at the start of [`Self::ALL`] whose usage is computed from the ledger. Each node enforces the
    /// others locally.
    pub const LEDGER_BOUND_COUNT: usize = 13;

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, candidate, _)| *candidate == name).map(|(bound, ..)| *bound)
    }

    /// The name used in the API.
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    /// The limit that applies to restricted tenants and to requests made with tenant tokens, unless an operator
    /// overrides it.
    pub fn default_limit(self) -> Option<u64> {
        Self::ALL[self as usize].2
    }

    pub fn is_in_bytes(self) -> bool {
        self.name().ends_with("_bytes")
    }
}

/// TCP and UDP ports that an operator has granted to a tenant: `8080`, `8000-8099`, `192.0.2.7:443`.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortGrantV1 {
    /// Restricts the grant to one address; `None` grants the wildcard address.
    pub ip: Option<IpAddr>,
    pub first: u16,
    /// Inclusive.
    pub last: u16,
}
pub type PortGrant = PortGrantV1;

impl PortGrantV1 {
    /// A grant for exactly this published port.
    pub fn for_port(port: &Publish) -> Self {
        PortGrant { ip: port.ip, first: port.host_port, last: port.host_port }
    }

    /// Checks the range and address. Loopback is rejected because host processes trust services that listen there.
    pub fn is_valid(&self) -> bool {
        let is_special = |ip: IpAddr| ip.to_canonical().is_loopback() || ip.is_unspecified();
        0 < self.first && self.first <= self.last && !self.ip.is_some_and(is_special)
    }

    /// Whether the grant allows publishing `port`.
    pub fn covers(&self, port: &Publish) -> bool {
        self.ip == port.ip.filter(|ip| !ip.is_unspecified()) && (self.first..=self.last).contains(&port.host_port)
    }

    /// Whether the two grants share a port on an overlapping address.
    pub fn overlaps(&self, other: &Self) -> bool {
        super::check::addresses_overlap(self.ip, other.ip) && self.first <= other.last && other.first <= self.last
    }
}

/// Invalid port grant syntax. `Display` prints only the expected form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("ports such as 8080, 8000-8099 or 192.0.2.7:443, not on a loopback address")]
pub struct ParsePortGrantError;

impl FromStr for PortGrantV1 {
    type Err = ParsePortGrantError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || {
            let (ip, ports) = match text.trim().rsplit_once(':') {
                Some((ip, ports)) => (Some(ip.trim_matches(['[', ']']).parse().ok()?), ports),
                None => (None, text.trim()),
            };
            let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
            Some(PortGrant { ip, first: first.parse().ok()?, last: last.parse().ok()? })
        };
        read().filter(PortGrant::is_valid).ok_or(ParsePortGrantError)
    }
}

impl fmt::Display for PortGrantV1 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ip {
            Some(IpAddr::V4(ip)) => write!(f, "{ip}:")?,
            Some(IpAddr::V6(ip)) => write!(f, "[{ip}]:")?,
            None => {}
        }
        if self.first == self.last { write!(f, "{}", self.first) } else { write!(f, "{}-{}", self.first, self.last) }
    }
}

/// Ranges that are not routed on the internet (RFC 6890).
const PRIVATE_RANGES: [&str; 9] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "240.0.0.0/4",
    "fc00::/7",
    "fec0::/10",
];

/// Restricts the external addresses that a tenant may reach, whether from its machines or through a node. Node
/// addresses are not covered by this filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressFilter {
    pub blocked: Vec<Subnet>,
    /// Ranges that an operator has allowed. They override `blocked`.
    pub allowed: Vec<Subnet>,
    /// Addresses that stay blocked even within an allowed range.
    pub always_blocked: Vec<IpAddr>,
}

impl EgressFilter {
    /// Blocks the private ranges and the operator's `extra` ranges.
    pub fn new(extra: impl IntoIterator<Item = Subnet>, allowed: Vec<Subnet>) -> Self {
        let blocked = PRIVATE_RANGES.iter().filter_map(|range| range.parse().ok()).chain(extra).collect();
        EgressFilter { blocked, allowed, always_blocked: Vec::new() }
    }

    /// Returns a filter that blocks everything except the allowed ranges.
    pub fn deny_by_default(&self) -> Self {
        EgressFilter {
            blocked: ["0.0.0.0/0", "::/0"].iter().filter_map(|all| all.parse().ok()).collect(),
            ..self.clone()
        }
    }

    pub fn allows(&self, address: IpAddr) -> bool {
        let address = match address.to_canonical() {
            // NAT64 maps these to the embedded IPv4 address (RFC 6052).
            IpAddr::V6(v6) if v6.segments()[..6] == [0x64, 0xff9b, 0, 0, 0, 0] => {
                Ipv4Addr::from(v6.to_bits() as u32).into()
            }
            address => address,
        };
        let is_in = |ranges: &[Subnet]| ranges.iter().any(|range| range.contains(address));
        !self.always_blocked.contains(&address) && (is_in(&self.allowed) || !is_in(&self.blocked))
    }
}

/// The tenant policy that a node needs to run the tenant's machines.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct TenantBoundsV1 {
    pub tenant: Name,
    /// The tenant's top-level ancestor, or the tenant itself. All tenants under one root draw on the same share of
    /// scarce node resources.
    pub root: Name,
    /// The tenant or one of its ancestors is restricted.
    pub is_restricted: bool,
    /// Address ranges explicitly allowed for the tenant.
    pub allowed_ranges: Vec<Subnet>,
    /// See [`BoundV1::MachineDiskBytes`].
    pub machine_disk_bytes: Option<u64>,
    /// The [`BoundV1::NodeDiskBytes`] limit of `root`.
    pub node_disk_bytes: Option<u64>,
    /// See [`BoundV1::TrafficBytes`].
    pub traffic_bytes: Option<u64>,
    /// The tenant has exhausted a budget that is configured to stop its machines.
    pub is_over_budget: bool,
}
pub type TenantBounds = TenantBoundsV1;

crate::records!(TenantBoundsV1 = (571, 1));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_table_matches_variant_order() {
        assert!(
            Bound::ALL
                .iter()
                .enumerate()
                .all(|(at, (bound, name, _))| *bound as usize == at && Bound::from_name(name) == Some(*bound))
        );
        assert_eq!(Bound::LEDGER_BOUND_COUNT, Bound::MachineDiskBytes as usize);
    }

    #[test]
    fn port_grants_cover_wildcard_or_single_address() {
        let grant = |text: &str| text.parse::<PortGrant>();
        for text in ["80", "8000-8099", "192.0.2.7:443", "[2001:db8::1]:1-9"] {
            assert_eq!(grant(text).unwrap().to_string(), text);
        }
        for text in ["", "0", "9-1", "70000", "127.0.0.1:80", "[::ffff:127.0.0.1]:80", "0.0.0.0:80", "web:80"] {
            assert!(grant(text).is_err(), "{text}");
        }
        let port = |ip: Option<&str>| Publish { ip: ip.map(|ip| ip.parse().unwrap()), host_port: 80, machine_port: 1 };
        let (all, one) = (grant("1-99").unwrap(), grant("192.0.2.7:80").unwrap());
        assert!(all.covers(&port(None)) && all.covers(&port(Some("0.0.0.0"))) && !all.covers(&port(Some("127.0.0.1"))));
        assert!(one.covers(&port(Some("192.0.2.7"))) && !one.covers(&port(None)));
        assert!(all.overlaps(&one) && !one.overlaps(&grant("192.0.2.8:80").unwrap()));
    }

    #[test]
    fn private_ranges_are_blocked_unless_allowed() {
        let filter = EgressFilter::new(["203.0.113.0/24".parse().unwrap()], vec!["10.1.0.0/16".parse().unwrap()]);
        assert_eq!(filter.blocked.len(), PRIVATE_RANGES.len() + 1);
        let allows = |filter: &EgressFilter, address: &str| filter.allows(address.parse().unwrap());
        for blocked in ["10.2.0.1", "192.168.1.1", "::ffff:172.16.0.1", "64:ff9b::a02:1", "fd00::1", "203.0.113.9"] {
            assert!(!allows(&filter, blocked), "{blocked}");
        }
        assert!(allows(&filter, "10.1.2.3") && allows(&filter, "198.51.100.1") && allows(&filter, "2001:db8::1"));
        assert!(allows(&filter.deny_by_default(), "10.1.2.3") && !allows(&filter.deny_by_default(), "198.51.100.1"));
    }
}
