//! Creates networks, choosing a free subnet if none is given.
//!
//! This includes each tenant's `default` network, which is created when the first machine joins it and deleted with the
//! tenant.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use fabric::Code;
use fabric::model::{DEFAULT_NETWORK, MachineSpec, Name, Subnet};
use raft_store::command::{Command, Outcome};
use raft_store::policies::connectivity::create_lan;
use raft_store::state::State;
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::Failure;
use smartnode_cluster::HostNeedV1;

use crate::handle::Tenancy;

/// The Ethernet MTU.
const LAN_MTU: u16 = 1_500;
/// RFC 8200, section 5.
const IPV6_MTU_MIN: u16 = 1_280;

/// Private subnets, starting with those that other software rarely picks.
fn candidates_v4() -> impl Iterator<Item = Subnet> {
    let subnet = |a, b, c, prefix| Subnet::new(IpAddr::V4(Ipv4Addr::new(a, b, c, 0)), prefix).ok();
    let first = (72..=87).chain(0..=255).filter_map(move |b| subnet(10, b, 0, 16));
    let second = (16..=31).filter_map(move |b| subnet(172, b, 0, 16));
    first.chain(second).chain((0..=255).filter_map(move |c| subnet(192, 168, c, 24)))
}

fn candidates_v6() -> impl Iterator<Item = Subnet> {
    (0..4096).filter_map(|n| Subnet::new(IpAddr::V6(Ipv6Addr::new(0xfd5a, 0x6d61, 0x7274, n, 0, 0, 0, 0)), 64).ok())
}

/// Returns the first of `subnets` that overlaps none in `taken` and contains no host's address.
fn first_free(
    mut subnets: impl Iterator<Item = Subnet>,
    taken: &[Subnet],
    contains_host: impl Fn(&Subnet) -> bool,
) -> Option<Subnet> {
    subnets.find(|subnet| !taken.iter().any(|other| other.overlaps(subnet)) && !contains_host(subnet))
}

/// Whether a tenant owns nothing but its implicitly created `default` network.
pub(crate) fn has_only_default_network(state: &State, tenant: &Name) -> bool {
    let mut networks = state.networks_of(tenant);
    networks.next().is_some_and(|network| network.name.as_str() == DEFAULT_NETWORK)
        && networks.next().is_none()
        && state.machines_of(tenant).next().is_none()
        && state.services_of(tenant).next().is_none()
        && state.images_of(tenant).next().is_none()
        && !state.tenants.values().any(|other| other.parent.as_ref() == Some(tenant))
}

/// Whether a machine would start without its only network on a host that cannot provide it, although its spec depends
/// on that network. The proxy reaches a container without a network.
fn depends_on_default_network(spec: &MachineSpec) -> bool {
    let [attachment] = spec.networks.as_slice() else { return false };
    let is_published = spec.ports().next().is_some() || !spec.options.domains.is_empty();
    attachment.network.as_str() == DEFAULT_NETWORK
        && (!attachment.addresses.is_empty() || (spec.options.is_vm() && is_published))
}

impl Tenancy {
    /// Fails if a new machine or service depends on the `default` network, and no eligible node can provide it.
    pub async fn check_default_network(&self, spec: &MachineSpec) -> Result<()> {
        if depends_on_default_network(spec) {
            let need = HostNeedV1::OverlayNetwork;
            self.cluster.check_hosts(&*self.host, &need, spec.pinned, &spec.options.constraints).await?;
        }
        Ok(())
    }

    /// Creates the `default` network if the spec needs it, and returns the spec. A dry run creates nothing and removes
    /// the missing network from the spec.
    pub async fn with_default_network(&self, write: &Write, tenant: &Name, spec: &MachineSpec) -> Result<MachineSpec> {
        let mut spec = spec.clone();
        let Some(index) = spec.networks.iter().position(|it| it.network.as_str() == DEFAULT_NETWORK) else {
            return Ok(spec);
        };
        let name = spec.networks[index].network.clone();
        if self.cluster.ledger().read(|state| state.network_by_name(tenant, &name).is_some()) {
            return Ok(spec);
        }
        if write.dry_run {
            spec.networks.remove(index);
            // A VM without a network is rejected if it publishes anything, but the real run would have the network.
            if spec.options.is_vm() && spec.networks.is_empty() {
                spec.publish.clear();
                spec.options.publish_udp.clear();
                spec.options.publish_proxy.clear();
                spec.options.domains.clear();
            }
            return Ok(spec);
        }
        let network = NewNetwork {
            name,
            subnets: Vec::new(),
            ipv6: false,
            mtu: None,
            firewall: Vec::new(),
            host_interface: None,
        };
        match self.write_network(&Write { idempotency: None, ..write.clone() }, tenant, &network).await {
            Err(failure) if failure.refusal.code != Code::Exists => Err(failure),
            // Another machine's request may have created the network in the meantime.
            _ => Ok(spec),
        }
    }

    /// Creates a network, choosing a free subnet if none is given. Returns its subnets.
    pub async fn write_network(
        &self,
        write: &Write,
        tenant: &Name,
        new: &NewNetwork,
    ) -> Result<(Outcome, Vec<Subnet>)> {
        if let Some(interface) = &new.host_interface {
            let revision = self.attach_network(write, tenant, new, interface).await?;
            return Ok((Outcome::Done { revision }, new.subnets.clone()));
        }
        let (is_auto, mut refused) = (new.subnets.is_empty(), Vec::new());
        loop {
            let subnets = match is_auto {
                true => self.free_subnets(tenant, new, &refused)?,
                false => new.subnets.clone(),
            };
            let command = Command::CreateNetwork {
                tenant: tenant.clone(),
                name: new.name.clone(),
                subnets: subnets.clone(),
                mtu: new.mtu,
                firewall: new.firewall.clone(),
            };
            // Each attempt needs its own idempotency key, or the ledger would replay the previous result.
            let idempotency = write.idempotency.map(|mut key| {
                key.0[0] ^= refused.len() as u8;
                key
            });
            match self.requests.write(&Write { idempotency, ..write.clone() }, command).await {
                // The subnet overlaps a network or node address that this node has not seen yet. Retry with another
                // subnet.
                Err(failure) if is_auto && failure.refusal.code == Code::Overlap => refused.extend(subnets),
                result => return result.map(|outcome| (outcome, subnets)),
            }
        }
    }

    /// Creates a network on a LAN. The ledger allows this only for operators.
    async fn attach_network(&self, write: &Write, tenant: &Name, new: &NewNetwork, interface: &str) -> Result<u64> {
        let (interface, subnets, mtu) = (interface.to_owned(), new.subnets.clone(), new.mtu.unwrap_or(LAN_MTU));
        self.requests.write_policy(write, create_lan(tenant, &new.name, interface, subnets, mtu)).await
    }

    /// Whether some node may be IPv6-only, so that its machines need an IPv6 address for egress.
    fn may_lack_ipv4_egress(&self) -> bool {
        let is_ipv6 = |address: &str| address.parse::<SocketAddr>().is_ok_and(|address| address.is_ipv6());
        smartnode_cluster::default_source(&*self.cluster.seams().udp).is_some_and(|ip| ip.is_ipv6())
            || self.cluster.ledger().read(|state| state.nodes.values().any(|node| is_ipv6(&node.address)))
    }

    /// Picks private subnets that are free according to this node's ledger replica, skipping those already `refused`.
    fn free_subnets(&self, tenant: &Name, new: &NewNetwork, refused: &[Subnet]) -> Result<Vec<Subnet>> {
        let mut taken = self.host.subnets();
        taken.extend(refused);
        self.cluster
            .ledger()
            .read(|state| taken.extend(state.networks_of(tenant).flat_map(|network| &network.subnets)));
        let nodes = self.cluster.node_addresses(&*self.host);
        let addresses = || nodes.trusted.iter().chain(nodes.gossiped.values().flatten());
        let contains_host = |subnet: &Subnet| addresses().any(|address| subnet.contains(*address));
        let has_v6 = new.ipv6 || (new.mtu.is_none_or(|mtu| mtu >= IPV6_MTU_MIN) && self.may_lack_ipv4_egress());
        let v6 = has_v6.then(|| first_free(candidates_v6(), &taken, contains_host));
        std::iter::once(first_free(candidates_v4(), &taken, contains_host)).chain(v6).collect::<Option<_>>().ok_or_else(
            || {
                let network = &new.name;
                let reason = "all private subnets are in use by this host or the tenant's networks";
                Failure::new(Code::Overlap, format!("failed to create network {network}: {reason}")).hint(format!(
                    "run `smartnode network create {network} --subnet SUBNET`, or disable networking with \
                         --network none"
                ))
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::{Attachment, MachineKind, Publish};

    use super::*;

    #[test]
    fn only_fixed_addresses_and_published_vms_depend_on_the_default_network() {
        let mut spec = MachineSpec::new("image".parse().unwrap());
        spec.networks = vec![Attachment { network: DEFAULT_NETWORK.parse().unwrap(), addresses: Vec::new() }];
        spec.publish = vec![Publish { ip: None, host_port: 8080, machine_port: 80 }];
        assert!(!depends_on_default_network(&spec), "the proxy forwards to a container");
        spec.options.kind = MachineKind::Vm;
        assert!(depends_on_default_network(&spec));
        spec.publish.clear();
        assert!(!depends_on_default_network(&spec));
        spec.networks[0].addresses.push("10.72.0.9".parse().unwrap());
        assert!(depends_on_default_network(&spec));
    }

    #[test]
    fn free_subnet_avoids_hosts_and_networks() {
        let subnet = |text: &str| text.parse::<Subnet>().unwrap();
        let host: IpAddr = "10.73.5.1".parse().unwrap();
        let found = |taken: &[&str]| {
            let taken: Vec<Subnet> = taken.iter().map(|text| subnet(text)).collect();
            first_free(candidates_v4(), &taken, |subnet| subnet.contains(host)).map(|subnet| subnet.to_string())
        };
        assert_eq!(found(&[]).as_deref(), Some("10.72.0.0/16"));
        assert_eq!(found(&["10.72.9.0/24"]).as_deref(), Some("10.74.0.0/16"), "the host is in the one between");
        assert_eq!(found(&["10.0.0.0/8", "172.16.0.0/13"]).as_deref(), Some("172.24.0.0/16"));
        assert_eq!(found(&["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/24"]).as_deref(), Some("192.168.1.0/24"));
        assert_eq!(found(&["0.0.0.0/0"]), None);
        for subnet in candidates_v4().chain(candidates_v6()) {
            assert_eq!(fabric::model::check_network(&[subnet], None, &[]), Ok(()));
        }
    }
}
