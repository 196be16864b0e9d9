//! The endpoints (machine interfaces) of each network that has machines on this node. No IO.
//!
//! Endpoints are derived from the placements in a view (a snapshot of the ledger) and never learned from traffic. Views
//! older than the current one are rejected, so a stale instance of a rescheduled machine cannot reclaim its address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use fabric::model::{Mac, Subnet, Vni};
use fabric::{Digest, MachineId, NodeId};
use thiserror::Error;

/// A machine's interface in a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub machine: MachineId,
    pub mac: Mac,
    /// Excludes the link-local address.
    pub addresses: Vec<IpAddr>,
    /// The node that owns the machine.
    pub node: NodeId,
    /// The placement epoch.
    pub epoch: u64,
    /// The node that previously ran the machine. It forwards stray frames until the machine runs on its new node.
    pub previous: Option<NodeId>,
}

impl Endpoint {
    /// Whether the machine may send from an address.
    pub fn owns(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address) || address == IpAddr::V6(self.mac.link_local())
    }
}

/// The next-hop MAC for packets that are routed to another overlay network. No machine or gateway has this address.
pub const ROUTER_MAC: Mac = Mac([0x02, 0, 1, 0, 0, 0]);

/// The other networks reachable from a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Routes {
    pub subnets: Vec<Subnet>,
    /// Endpoints of those networks, by address.
    pub endpoints: BTreeMap<IpAddr, RoutedEndpoint>,
}

impl Routes {
    /// Whether any route covers `address`.
    pub fn covers(&self, address: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(address))
    }
}

/// An endpoint of another network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoutedEndpoint {
    pub vni: Vni,
    pub mac: Mac,
    /// The node that runs the endpoint's machine.
    pub node: NodeId,
    /// The placement epoch.
    pub epoch: u64,
}

/// Some of the addresses that a network knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entries {
    pub endpoints: Vec<Endpoint>,
    pub routed: Vec<(IpAddr, RoutedEndpoint)>,
    pub service_ips: Vec<IpAddr>,
}

/// Why a list of endpoints was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum EndpointError {
    /// Two machines have the same address.
    #[error("address {address} is assigned to both machine {} and machine {}", one.short(), other.short())]
    Duplicate {
        /// The duplicate IP address. A duplicate MAC is reported as the link-local address derived from it.
        address: IpAddr,
        one: MachineId,
        other: MachineId,
    },
    /// The address is reserved or outside the network's subnets.
    #[error("address {address} of machine {} is reserved or outside the subnets of this network", machine.short())]
    Unassignable {
        /// The invalid IP address. An invalid MAC is reported as the link-local address derived from it.
        address: IpAddr,
        machine: MachineId,
    },
}

/// A hash of a tenant's name, used for per-tenant queuing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tenant(u64);

impl Tenant {
    pub fn from_name(name: &str) -> Self {
        let Digest(digest) = Digest::of(name.as_bytes());
        Tenant(digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    pub vni: Vni,
    pub subnets: Vec<Subnet>,
    /// Maximum IP packet size in bytes.
    pub mtu: u16,
    /// The owning tenant. All its networks draw on one share of scarce resources.
    pub tenant: Tenant,
    /// Virtual IPs of services. On each node, the gateway accepts traffic for them and forwards it to the service's
    /// machines.
    pub service_ips: BTreeSet<IpAddr>,
    pub routes: Routes,
    /// The host interface, if the network is bridged to a LAN instead of the overlay.
    pub lan_interface: Option<String>,
    /// The ledger revision of `endpoints`.
    revision: u64,
    endpoints: BTreeMap<Mac, Endpoint>,
    macs_by_ip: BTreeMap<IpAddr, Mac>,
    nodes: BTreeSet<NodeId>,
    macs_by_node: BTreeSet<(NodeId, Mac)>,
}

impl Network {
    /// A network without machines.
    pub fn new(vni: Vni, tenant: Tenant, subnets: Vec<Subnet>, mtu: u16) -> Self {
        let (services, routes, lan, endpoints, owners, nodes) = Default::default();
        Network {
            vni,
            tenant,
            subnets,
            mtu,
            service_ips: services,
            routes,
            lan_interface: lan,
            revision: 0,
            endpoints,
            macs_by_ip: owners,
            nodes,
            macs_by_node: BTreeSet::new(),
        }
    }

    pub fn gateway_mac(&self) -> Mac {
        Mac::for_gateway(self.vni)
    }

    /// Whether `address` belongs to the gateway, including service addresses.
    pub fn is_gateway(&self, address: IpAddr) -> bool {
        address == IpAddr::V6(self.gateway_mac().link_local())
            || self.service_ips.contains(&address)
            || self.subnets.iter().any(|subnet| subnet.gateway() == Some(address))
    }

    /// The subnet in which an address lies.
    pub fn subnet_of(&self, address: IpAddr) -> Option<&Subnet> {
        self.subnets.iter().find(|subnet| subnet.contains(address))
    }

    /// Replaces all endpoints from a ledger view. Returns false without changes if the view is outdated, so epochs and
    /// addresses never regress.
    ///
    /// # Errors
    /// Fails without changes on a duplicate or unassignable address.
    pub fn replace_endpoints(&mut self, revision: u64, endpoints: Vec<Endpoint>) -> Result<bool, EndpointError> {
        if revision < self.revision {
            return Ok(false);
        }
        let mut next = Network { revision, ..Network::new(self.vni, self.tenant, self.subnets.clone(), self.mtu) };
        next.service_ips.clone_from(&self.service_ips);
        next.macs_by_ip.extend(self.service_ips.iter().map(|address| (*address, self.gateway_mac())));
        for endpoint in endpoints {
            next.add(endpoint)?;
        }
        (next.routes, next.lan_interface) = (std::mem::take(&mut self.routes), self.lan_interface.take());
        *self = next;
        Ok(true)
    }

    /// Replaces the entries `old` by `new`, and visits no others. Returns the addresses whose MAC has changed, or `None`
    /// without changes if the view is outdated.
    ///
    /// # Errors
    /// Stops at a duplicate or unassignable address. The entries from there on are missing.
    pub fn update(
        &mut self,
        revision: u64,
        old: &Entries,
        new: &Entries,
    ) -> Result<Option<Vec<(IpAddr, Mac)>>, EndpointError> {
        if revision < self.revision {
            return Ok(None);
        }
        self.revision = revision;
        let gateway = self.gateway_mac();
        let mut changed: Vec<(IpAddr, Mac)> = new.service_ips.iter().map(|ip| (*ip, gateway)).collect();
        changed.extend(new.endpoints.iter().flat_map(|it| it.addresses.iter().map(move |ip| (*ip, it.mac))));
        changed.retain(|(ip, mac)| self.macs_by_ip.get(ip) != Some(mac) && self.subnet_of(*ip).is_some());
        old.endpoints.iter().for_each(|endpoint| self.remove(endpoint.mac));
        for (address, _) in &old.routed {
            self.routes.endpoints.remove(address);
        }
        for address in &old.service_ips {
            if self.service_ips.remove(address) {
                self.macs_by_ip.remove(address);
            }
        }
        self.routes.endpoints.extend(new.routed.iter().copied());
        for &address in &new.service_ips {
            if let Some(owner) = self.owner_of(address) {
                return Err(EndpointError::Unassignable { address, machine: owner.machine });
            }
            self.service_ips.insert(address);
            self.macs_by_ip.insert(address, gateway);
        }
        new.endpoints.iter().try_for_each(|endpoint| self.add(endpoint.clone()))?;
        Ok(Some(changed))
    }

    fn remove(&mut self, mac: Mac) {
        let Some(endpoint) = self.endpoints.remove(&mac) else { return };
        for address in endpoint.addresses.iter().copied().chain([IpAddr::V6(mac.link_local())]) {
            self.macs_by_ip.remove(&address);
        }
        self.macs_by_node.remove(&(endpoint.node, mac));
        if self.macs_on(endpoint.node).next().is_none() {
            self.nodes.remove(&endpoint.node);
        }
    }

    pub fn macs_on(&self, node: NodeId) -> impl Iterator<Item = Mac> + '_ {
        self.macs_by_node.range((node, Mac([0; 6]))..=(node, Mac::BROADCAST)).map(|(_, mac)| *mac)
    }

    fn add(&mut self, endpoint: Endpoint) -> Result<(), EndpointError> {
        let (mac, machine) = (endpoint.mac, endpoint.machine);
        let link_local = IpAddr::V6(mac.link_local());
        if !mac.is_unicast() || mac == self.gateway_mac() {
            return Err(EndpointError::Unassignable { address: link_local, machine });
        }
        let invalid = endpoint.addresses.iter().find(|address| !self.is_assignable(**address));
        if let Some(address) = invalid {
            return Err(EndpointError::Unassignable { address: *address, machine });
        }
        for address in endpoint.addresses.iter().copied().chain([link_local]) {
            if let Some(holder) = self.macs_by_ip.get(&address) {
                let one = self.endpoints.get(holder).map_or(machine, |endpoint| endpoint.machine);
                return Err(EndpointError::Duplicate { address, one, other: machine });
            }
        }
        self.macs_by_ip.extend(endpoint.addresses.iter().copied().chain([link_local]).map(|address| (address, mac)));
        self.nodes.insert(endpoint.node);
        self.macs_by_node.insert((endpoint.node, mac));
        self.endpoints.insert(mac, endpoint);
        Ok(())
    }

    fn is_assignable(&self, address: IpAddr) -> bool {
        !self.service_ips.contains(&address) && self.subnets.iter().any(|subnet| subnet.is_assignable(address))
    }

    pub fn endpoint(&self, mac: Mac) -> Option<&Endpoint> {
        self.endpoints.get(&mac)
    }

    /// The endpoint that owns `address`, which may be link-local.
    pub fn owner_of(&self, address: IpAddr) -> Option<&Endpoint> {
        self.endpoints.get(self.macs_by_ip.get(&address)?)
    }

    /// Addresses whose MAC differs from `before`, with the new MAC.
    pub fn changed_addresses<'a>(&'a self, before: &'a Network) -> impl Iterator<Item = (IpAddr, Mac)> + 'a {
        let changed = self.macs_by_ip.iter().filter(|(address, mac)| before.macs_by_ip.get(address) != Some(mac));
        changed.map(|(address, mac)| (*address, *mac)).filter(|(address, _)| self.subnet_of(*address).is_some())
    }

    pub fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.values()
    }

    /// The nodes that have machines in this network.
    pub fn nodes(&self) -> &BTreeSet<NodeId> {
        &self.nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{endpoint, ip, machine, network, node};

    #[test]
    fn outdated_views_are_ignored() {
        let mut network = network();
        let first = endpoint(1, 1, 1);
        assert_eq!(network.replace_endpoints(5, vec![first.clone(), endpoint(2, 2, 1)]), Ok(true));
        let moved = Endpoint { node: node(2), epoch: 2, ..first.clone() };
        assert_eq!(network.replace_endpoints(6, vec![moved.clone()]), Ok(true));
        assert_eq!(network.endpoint(first.mac), Some(&moved));
        assert_eq!((network.nodes(), network.endpoints().count()), (&BTreeSet::from([node(2)]), 1));
        assert_eq!(network.owner_of(ip("10.0.0.12")), None, "the other one has gone");
        assert_eq!(network.replace_endpoints(5, vec![first.clone()]), Ok(false));
        assert_eq!(network.endpoint(first.mac), Some(&moved));
    }

    #[test]
    fn an_address_has_one_owner() {
        let mut network = network();
        network.replace_endpoints(1, vec![endpoint(1, 1, 1)]).unwrap();
        let before = network.clone();
        let mut refused = |other: Endpoint| {
            let refused = network.replace_endpoints(2, vec![endpoint(1, 1, 1), other]);
            assert_eq!(network, before);
            refused.unwrap_err()
        };
        let (one, other) = (machine(1), machine(2));
        let address = ip("10.0.0.11");
        let same_ip = Endpoint { addresses: vec![ip("10.0.0.99"), address], ..endpoint(2, 2, 1) };
        assert_eq!(refused(same_ip), EndpointError::Duplicate { address, one, other });
        let same_mac = Endpoint { mac: endpoint(1, 1, 1).mac, ..endpoint(2, 2, 9) };
        assert!(matches!(refused(same_mac), EndpointError::Duplicate { .. }));
        // Two machines may swap addresses in one view.
        let swapped = |n, address: &str| Endpoint { addresses: vec![ip(address)], ..endpoint(n, 1, 1) };
        network.replace_endpoints(2, vec![swapped(1, "10.0.0.12"), swapped(2, "10.0.0.11")]).unwrap();
        let swapped_once = network.clone();
        network.replace_endpoints(3, vec![swapped(1, "10.0.0.11"), swapped(2, "10.0.0.12")]).unwrap();
        let expected = [(address, endpoint(1, 1, 1).mac), (ip("10.0.0.12"), endpoint(2, 1, 1).mac)];
        assert_eq!(network.changed_addresses(&swapped_once).collect::<Vec<_>>(), expected);
        assert_eq!(network.changed_addresses(&network).count(), 0);
        assert_eq!(network.owner_of(address).map(|owner| owner.machine), Some(one));
    }

    #[test]
    fn an_update_announces_new_owners_and_takes_no_address_from_a_machine() {
        let mut network = network();
        let (first, address) = (endpoint(1, 1, 1), ip("10.0.0.11"));
        network.replace_endpoints(2, vec![first.clone()]).unwrap();
        let (before, none) = (network.clone(), Entries::default());
        let successor = Endpoint { addresses: vec![address], ..endpoint(2, 2, 1) };
        let [old, new] = [&first, &successor].map(|it| Entries { endpoints: vec![it.clone()], ..Entries::default() });
        assert_eq!(network.update(1, &old, &new), Ok(None));
        assert!(network.update(2, &none, &new).is_err());
        assert!(network.update(2, &none, &Entries { service_ips: vec![address], ..Entries::default() }).is_err());
        assert_eq!(network, before);
        assert_eq!(network.update(3, &old, &new), Ok(Some(vec![(address, successor.mac)])));
        assert_eq!(network.nodes(), &BTreeSet::from([node(2)]));
    }

    #[test]
    fn reserved_addresses_are_rejected() {
        let mut network = network();
        let gateway = network.gateway_mac();
        for text in ["10.0.0.0", "10.0.0.1", "10.0.0.255", "10.0.1.1", "0.0.0.0", "::", "fd00::", "fd00::1", "fe80::1"]
        {
            let address = ip(text);
            let invalid = Endpoint { addresses: vec![address], ..endpoint(1, 1, 1) };
            assert_eq!(
                network.replace_endpoints(1, vec![invalid]),
                Err(EndpointError::Unassignable { address, machine: machine(1) })
            );
        }
        for mac in [gateway, Mac::BROADCAST] {
            let invalid = Endpoint { mac, ..endpoint(1, 1, 1) };
            assert!(
                matches!(network.replace_endpoints(1, vec![invalid]), Err(EndpointError::Unassignable { .. })),
                "{mac}"
            );
        }
    }

    #[test]
    fn service_addresses_belong_to_the_gateway() {
        let mut network = network();
        let (address, former_owner) = (ip("10.0.0.11"), endpoint(1, 1, 1));
        network.replace_endpoints(1, vec![former_owner.clone()]).unwrap();
        let before = network.clone();
        network.service_ips = [address].into();
        assert_eq!(
            network.replace_endpoints(2, vec![former_owner.clone()]),
            Err(EndpointError::Unassignable { address, machine: former_owner.machine })
        );
        network.replace_endpoints(2, vec![endpoint(2, 2, 1)]).unwrap();
        assert!(network.is_gateway(address) && network.owner_of(address).is_none());
        let changed: Vec<_> = network.changed_addresses(&before).collect();
        assert!(changed.contains(&(address, network.gateway_mac())), "the address change is announced");
    }

    #[test]
    fn link_local_addresses_resolve_to_endpoints() {
        let mut network = network();
        let expected = endpoint(1, 1, 1);
        network.replace_endpoints(1, vec![expected.clone()]).unwrap();
        let link_local = IpAddr::V6(expected.mac.link_local());
        assert_eq!(network.owner_of(link_local), Some(&expected));
        assert!(expected.owns(link_local) && !expected.owns(ip("fe80::1")));
        assert_eq!(network.owner_of(ip("fe80::1")), None);
        assert!(network.is_gateway(IpAddr::V6(network.gateway_mac().link_local())));
        assert!(network.is_gateway(ip("10.0.0.1")) && network.is_gateway(ip("fd00::1")));
        assert!(!network.is_gateway(ip("10.0.0.11")));
    }
}
