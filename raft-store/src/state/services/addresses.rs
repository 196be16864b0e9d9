//! Virtual addresses of services: one per subnet of their networks, independent of their machines.
//!
//! Clients such as nginx and database connection pools resolve a name only once, so a service's address must outlive
//! its machines. It is reserved when the service is created or updated, and released when the service or network is
//! deleted.
//!
//! The address is derived from the service name, so a recreated service usually gets its old address, which clients may
//! still use. It lies in the upper half of the subnet, because machine addresses and most user-chosen ones are at the
//! lower end.

use std::collections::BTreeSet;
use std::net::IpAddr;

use fabric::Digest;
use fabric::model::{Name, NetworkRecord, ServiceRecord, Subnet, Vni};

use super::State;
use crate::state::networks::{NetworkMembers, last_offset};
use crate::state::tags::Tag;
use crate::state::violation::{Invariant, Violation};

/// The feature level from which services have virtual addresses.
const SERVICE_ADDRESS_LEVEL: u32 = 4;
/// Maximum service addresses per subnet; every node needs rules for each.
const ADDRESSES_MAX: u64 = 1_000;
/// Services may use at most one in this many addresses of a subnet.
const SUBNET_SHARE_DIVISOR: u64 = 8;

impl State {
    /// The service that owns `address` in a network.
    pub fn service_at(&self, network: Vni, address: IpAddr) -> Option<&ServiceRecord> {
        self.services.get(self.index.members.get(&network)?.services.get(&address)?)
    }

    /// The services with addresses in a network, sorted by name.
    pub(crate) fn services_in(&self, network: Vni) -> impl Iterator<Item = &ServiceRecord> + '_ {
        let holders = self.index.members.get(&network).into_iter().flat_map(|members| members.services.values());
        holders.collect::<BTreeSet<_>>().into_iter().filter_map(|key| self.services.get(key))
    }

    /// Assigns a virtual address in each of the service's networks. Skips networks that are too full or where the user
    /// chose the machines' addresses; there the service name resolves directly to its machines.
    pub(super) fn with_addresses(&self, mut service: ServiceRecord) -> ServiceRecord {
        if self.settings.feature_level < SERVICE_ADDRESS_LEVEL || service.spec.job.is_some() {
            return service;
        }
        let attachments = service.spec.machine.networks.iter().filter(|attachment| attachment.addresses.is_empty());
        let attachments = attachments.filter(|it| !self.uses_lan_dhcp(&service.tenant, &service.spec.machine, it));
        let networks = attachments.filter_map(|attachment| self.network_by_name(&service.tenant, &attachment.network));
        let new = networks.filter(|network| !service.options.addresses.contains_key(&network.vni));
        let reserved: Vec<_> =
            new.filter_map(|network| Some((network.vni, self.pick_service_addresses(network, &service)?))).collect();
        service.options.addresses.extend(reserved);
        service
    }

    /// A free address in each subnet of a network; `None` if any is too full.
    fn pick_service_addresses(&self, network: &NetworkRecord, service: &ServiceRecord) -> Option<Vec<IpAddr>> {
        let empty = NetworkMembers::default();
        let members = self.index.members.get(&network.vni).unwrap_or(&empty);
        let spec = &service.spec;
        let machines = match spec.scaling {
            _ if spec.every_node => self.nodes.len() as u64,
            Some(scaling) => scaling.max.into(),
            None => spec.replicas.into(),
        };
        // Leave enough addresses for the service's missing replicas and for replacements during an update.
        let needed = (machines + u64::from(spec.update.parallelism)).saturating_sub(service.members.len() as u64);
        // Avoid user-chosen addresses of machines that do not exist yet.
        let others = self.tagged_services(Tag::FixedAddresses(&service.tenant));
        let attachments =
            others.filter(|other| other.tenant == service.tenant).flat_map(|other| &other.spec.machine.networks);
        let chosen = attachments
            .filter(|attachment| attachment.network == network.name)
            .flat_map(|attachment| &attachment.addresses);
        let reserved = self.reserved_addresses(network).into_iter().map(|(address, _)| address);
        let chosen: BTreeSet<IpAddr> = chosen.copied().chain(reserved).collect();
        let free = |subnet: &Subnet| {
            let taken = members.services.range(subnet.base()..=subnet.last()).count() as u64;
            let has_space = taken < ADDRESSES_MAX.min(last_offset(subnet) / SUBNET_SHARE_DIVISOR + 1)
                && members.free_count(subnet) > needed;
            has_space.then_some(())?;
            let found = members.next_free_address(subnet, preferred_offset(subnet, &service.name) - 1, &chosen);
            found.map(|(_, address)| address)
        };
        network.subnets.iter().map(free).collect()
    }

    /// Frees all service addresses in a network that is being deleted. The network must have no machines left.
    pub(in crate::state) fn release_service_addresses(&mut self, network: Vni) {
        let Some(members) = self.index.members.remove(&network) else { return };
        for key in members.services.values() {
            if let Some(service) = self.services.get_mut(key) {
                service.options.addresses.remove(&network);
            }
        }
    }

    /// Checks I3 for services: each address is in one of the tenant's networks and has no other owner.
    pub(in crate::state) fn check_addresses(&self) -> Result<(), Violation> {
        for service in self.services.values() {
            for (vni, addresses) in &service.options.addresses {
                let name = &service.name;
                let network = self.networks.get(vni).filter(|network| network.tenant == service.tenant);
                let Some(network) = network else {
                    return Err(Invariant::Addresses.violated(format!(
                        "service {name} has addresses in network {vni}, which its tenant does not own"
                    )));
                };
                let fits = |(subnet, address): (&Subnet, &IpAddr)| subnet.is_assignable(*address);
                if network.subnets.len() != addresses.len() || !network.subnets.iter().zip(addresses).all(fits) {
                    return Err(Invariant::Addresses
                        .violated(format!("service {name} has addresses of another network: {addresses:?}")));
                }
                let members = self.index.members.get(vni);
                for address in addresses {
                    if let Some(machine) = members.and_then(|members| members.addresses.get(address)) {
                        return Err(Invariant::Addresses.violated(format!(
                            "I3: address conflict: {address} belongs to service {name} and machine {machine:?}"
                        )));
                    }
                    let holder = members.and_then(|members| members.services.get(address));
                    if holder.is_none_or(|(tenant, holder)| (tenant, holder) != (&service.tenant, name)) {
                        return Err(Invariant::Addresses.violated(format!(
                            "I3: address conflict: {address} belongs to service {name} and {holder:?}"
                        )));
                    }
                }
            }
        }
        Ok(())
    }
}

/// The offset of a service's preferred address in a subnet.
fn preferred_offset(subnet: &Subnet, service: &Name) -> u64 {
    let Digest(hash) = Digest::of(service.as_str().as_bytes());
    let seed = hash.iter().take(8).fold(0u64, |number, byte| number << 8 | u64::from(*byte));
    let half = last_offset(subnet) / 2 + 1;
    half + seed % half
}
