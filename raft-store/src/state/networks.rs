//! Networks: VNI allocation and machine addresses. Service addresses are in `services::addresses`.
//!
//! A machine keeps its addresses for as long as its record exists, even if its node dies, and no address has two owners
//! (invariant I3). VNIs and addresses are allocated round-robin to delay reuse, so a client with a stale address does
//! not reach the wrong machine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use fabric::human::count;
use fabric::limits::{NETWORKS_MAX, NETWORKS_PER_TENANT_MAX};
use fabric::model::{
    Attachment, FirewallRule, Interface, Mac, MachineRecord, MachineSpec, Name, NetworkRecord, ServiceRecord, Subnet,
    Vni,
};
use fabric::{Code, MachineId, Reason, Refusal, reason};
use imbl::{OrdMap, OrdSet};

use super::machines::machine_not_found;
use super::services::ServiceKey;
use super::violation::{Invariant, Violation};
use super::{State, check_name, check_revision};
use crate::command::Outcome;

/// Feature level from which virtual machines can join a LAN.
const LAN_VM_LEVEL: u32 = 6;

/// Machines and addresses in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NetworkMembers {
    pub machines: OrdSet<MachineId>,
    /// The machine that has each address. Includes link-local addresses, which are derived from MAC addresses, so that
    /// MAC collisions are detected too.
    pub addresses: OrdMap<IpAddr, MachineId>,
    /// Addresses that are reserved for services.
    pub services: OrdMap<IpAddr, ServiceKey>,
}

impl NetworkMembers {
    pub(super) fn is_empty(&self) -> bool {
        self.machines.is_empty() && self.services.is_empty()
    }

    pub(super) fn is_free(&self, address: &IpAddr) -> bool {
        !self.addresses.contains_key(address) && !self.services.contains_key(address)
    }

    /// Relies on invariant I3: each machine has exactly one address in each subnet of its network.
    pub(super) fn free_count(&self, subnet: &Subnet) -> u64 {
        let taken = self.machines.len() + self.services.range(subnet.base()..=subnet.last()).count();
        // The first two addresses and the last one are never assigned.
        last_offset(subnet).saturating_sub(2).saturating_sub(taken as u64)
    }

    /// The first free address after offset `after`, with its offset. Wraps around at the end of the subnet and skips
    /// `avoided`.
    pub(super) fn next_free_address(
        &self,
        subnet: &Subnet,
        after: u64,
        avoided: &BTreeSet<IpAddr>,
    ) -> Option<(u64, IpAddr)> {
        let last = last_offset(subnet);
        let next = |n: u64| if n < last { n + 1 } else { 0 };
        let numbers = std::iter::successors(Some(next(after)), |n| Some(next(*n)));
        // Bound the search. In the worst case it skips all taken and avoided addresses and the three unassignable ones,
        // then finds a free one.
        let attempts_max = self.addresses.len() + self.services.len() + avoided.len() + 4;
        let mut addresses = numbers.take(attempts_max).filter_map(|n| Some((n, subnet.nth(n)?)));
        addresses
            .find(|(_, address)| subnet.is_assignable(*address) && self.is_free(address) && !avoided.contains(address))
    }
}

/// The offset of a subnet's last address, saturating at `u64::MAX`.
pub(super) fn last_offset(subnet: &Subnet) -> u64 {
    let width = if subnet.base().is_ipv4() { 32 } else { 128 };
    1u64.checked_shl(width - u32::from(subnet.prefix())).map_or(u64::MAX, |size| size - 1)
}

/// An interface that is about to be assigned to a machine, with the new value of [`NetworkRecord::last_assigned`].
pub(super) struct AddressAssignment {
    pub interface: Interface,
    cursors: Vec<u64>,
}

impl State {
    pub fn network_by_name(&self, tenant: &Name, name: &Name) -> Option<&NetworkRecord> {
        self.networks.get(self.index.network_names.get(tenant)?.get(name)?)
    }

    /// A tenant's networks, sorted by name. Excludes those of sub-tenants.
    pub fn networks_of(&self, tenant: &Name) -> impl Iterator<Item = &NetworkRecord> + '_ {
        let names = self.index.network_names.get(tenant);
        names.into_iter().flat_map(BTreeMap::values).filter_map(|vni| self.networks.get(vni))
    }

    /// The machines in a network, each with its interface.
    pub fn members_of(&self, vni: Vni) -> impl Iterator<Item = (&MachineRecord, &Interface)> + '_ {
        let members = self.index.members.get(&vni).into_iter().flat_map(|members| &members.machines);
        members.filter_map(move |id| {
            let machine = self.machines.get(id)?;
            Some((machine, machine.interfaces.iter().find(|interface| interface.vni == vni)?))
        })
    }

    /// All assigned addresses, including link-local ones, with their networks and machines.
    pub fn address_holders(&self) -> impl Iterator<Item = (Vni, IpAddr, MachineId)> + '_ {
        let networks = self.index.members.iter();
        networks.flat_map(|(vni, members)| members.addresses.iter().map(|(ip, machine)| (*vni, *ip, *machine)))
    }

    pub(super) fn network_of(&self, tenant: &Name, name: &Name) -> Result<&NetworkRecord, Refusal> {
        check_name("network", name)?;
        self.network_by_name(tenant, name).ok_or_else(|| {
            Refusal::new(Code::NotFound, reason!(NetworkNotFound, tenant, name))
                .field("network", name)
                .hint(reason!(ListNetworks))
        })
    }

    pub(super) fn create_network(
        &mut self,
        (tenant, name): (&Name, &Name),
        subnets: &[Subnet],
        mtu: Option<u16>,
        firewall: &[FirewallRule],
    ) -> Result<Outcome, Refusal> {
        self.create_overlay_or_lan((tenant, name), subnets, mtu, firewall, false)
    }

    /// Creates an overlay or LAN network. Only a LAN network's subnets may contain node addresses.
    pub(super) fn create_overlay_or_lan(
        &mut self,
        (tenant, name): (&Name, &Name),
        subnets: &[Subnet],
        mtu: Option<u16>,
        firewall: &[FirewallRule],
        is_lan: bool,
    ) -> Result<Outcome, Refusal> {
        check_name("name", name)?;
        self.tenant_of(tenant)?;
        fabric::model::check_network(subnets, mtu, firewall)?;
        if self.network_by_name(tenant, name).is_some() {
            return Err(Refusal::new(Code::Exists, reason!(NetworkExists, tenant, name))
                .field("name", name)
                .hint(reason!(RenameOrDelete)));
        }
        self.check_overlap(tenant, subnets, is_lan)?;
        let tenant_count = self.networks_of(tenant).count();
        let vni =
            self.next_vni().filter(|_| tenant_count < NETWORKS_PER_TENANT_MAX && self.networks.len() < NETWORKS_MAX);
        let Some(vni) = vni else {
            let message = reason!(NetworkLimit, tenant, count(tenant_count, "network"), self.networks.len());
            return Err(Refusal::new(Code::Limit, message).hint(reason!(
                DeleteNetworks,
                NETWORKS_PER_TENANT_MAX,
                NETWORKS_MAX
            )));
        };
        self.settings.last_vni = vni.get();
        let (created_ms, revision) = (self.now_ms(), self.revision());
        self.insert_network(NetworkRecord {
            vni,
            tenant: tenant.clone(),
            name: name.clone(),
            subnets: subnets.to_vec(),
            mtu,
            firewall: firewall.to_vec(),
            last_assigned: vec![0; subnets.len()],
            created_ms,
            revision,
        });
        Ok(Outcome::Done { revision })
    }

    fn insert_network(&mut self, network: NetworkRecord) {
        let names = self.index.network_names.entry(network.tenant.clone()).or_default();
        names.insert(network.name.clone(), network.vni);
        self.networks.insert(network.vni, network);
    }

    /// Rejects subnets that overlap another network of the tenant, because a machine may join both. Also rejects
    /// subnets that contain a node's address, because machines could not reach that node.
    ///
    /// A node that joins later may still have an address inside a network. Within that network, a machine with the same
    /// address takes precedence.
    fn check_overlap(&self, tenant: &Name, subnets: &[Subnet], is_lan: bool) -> Result<(), Refusal> {
        let overlap = |subnet: &Subnet, with: Reason| {
            Err(Refusal::new(Code::Overlap, reason!(SubnetOverlap, subnet, with))
                .field("subnets", subnet)
                .hint(reason!(ChooseSubnet)))
        };
        for other in self.networks_of(tenant) {
            let overlaps = |subnet: &&Subnet| other.subnets.iter().any(|taken| taken.overlaps(subnet));
            if let Some(subnet) = subnets.iter().find(overlaps) {
                return overlap(subnet, reason!(NamedNetwork, other.name));
            }
        }
        for node in self.nodes.values().filter(|_| !is_lan) {
            let Ok(address) = node.address.parse::<SocketAddr>() else { continue };
            if let Some(subnet) = subnets.iter().find(|subnet| subnet.contains(address.ip())) {
                return overlap(subnet, reason!(NodeAddress, node.name));
            }
        }
        Ok(())
    }

    /// The first free VNI after the last one assigned.
    fn next_vni(&self) -> Option<Vni> {
        let after = |last: u32| Vni::new(last.saturating_add(1)).or_else(|| Vni::new(1));
        let candidates = std::iter::successors(after(self.settings.last_vni), |vni| after(vni.get()));
        candidates.take(self.networks.len() + 1).find(|vni| !self.networks.contains_key(vni))
    }

    pub(super) fn delete_network(
        &mut self,
        tenant: &Name,
        name: &Name,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let network = self.network_of(tenant, name)?;
        check_revision(expected, network.revision)?;
        let (vni, members) = (network.vni, self.index.members.get(&network.vni).map_or(0, |it| it.machines.len()));
        if members > 0 {
            let message = reason!(NetworkInUse, name, count(members, "machine"));
            return Err(Refusal::new(Code::InUse, message).field("network", name).hint(reason!(DeleteNetworkMachines)));
        }
        let joins = |service: &&ServiceRecord| {
            service.spec.machine.networks.iter().any(|attachment| attachment.network == *name)
        };
        if let Some(service) = self.services_of(tenant).find(joins) {
            return Err(Refusal::new(Code::InUse, reason!(NetworkUsedByService, name, service.name))
                .field("network", name)
                .hint(reason!(DeleteServiceFirst)));
        }
        self.remove_network_policies(&network.clone())?;
        self.networks.remove(&vni);
        self.release_service_addresses(vni);
        if let Some(names) = self.index.network_names.get_mut(tenant) {
            names.remove(name);
            if names.is_empty() {
                self.index.network_names.remove(tenant);
            }
        }
        Ok(Outcome::Removed)
    }

    pub(super) fn set_network_firewall(
        &mut self,
        tenant: &Name,
        name: &Name,
        rules: &[FirewallRule],
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let network = self.network_of(tenant, name)?;
        check_revision(expected, network.revision)?;
        fabric::model::check_firewall(rules)?;
        self.check_overlay(network, "firewall")?;
        let (vni, revision) = (network.vni, self.revision());
        match self.networks.get_mut(&vni) {
            Some(network) if network.firewall != rules => {
                (network.firewall, network.revision) = (rules.to_vec(), revision);
                Ok(Outcome::Done { revision })
            }
            network => Ok(Outcome::Done { revision: network.map_or(revision, |network| network.revision) }),
        }
    }

    pub(super) fn set_machine_firewall(
        &mut self,
        id: MachineId,
        rules: &[FirewallRule],
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        self.live_machine(id, expected)?;
        fabric::model::check_firewall(rules)?;
        let revision = self.revision();
        // No reindexing is needed for firewall rules.
        match self.machines.get_mut(&id) {
            Some(machine) if machine.spec.firewall != rules => {
                (machine.spec.firewall, machine.revision) = (rules.to_vec(), revision);
                Ok(Outcome::Done { revision })
            }
            Some(machine) => Ok(Outcome::Done { revision: machine.revision }),
            None => Err(machine_not_found(id)),
        }
    }

    /// Whether all nodes can connect a virtual machine to a LAN.
    pub fn supports_lan_vms(&self) -> bool {
        self.settings.feature_level >= LAN_VM_LEVEL
    }

    /// Whether a guest gets the addresses for `wanted` from the LAN's DHCP server. The ledger then records none.
    pub fn uses_lan_dhcp(&self, tenant: &Name, spec: &MachineSpec, wanted: &Attachment) -> bool {
        spec.options.is_vm()
            && wanted.addresses.is_empty()
            && self.supports_lan_vms()
            && self.network_by_name(tenant, &wanted.network).is_some_and(|network| self.lan_of(network).is_some())
    }

    /// Chooses the addresses of a new machine, without reserving them.
    pub(super) fn assign_addresses(
        &self,
        machine: MachineId,
        tenant: &Name,
        spec: &MachineSpec,
    ) -> Result<Vec<AddressAssignment>, Refusal> {
        spec.networks.iter().map(|wanted| self.assign_interface(machine, tenant, spec, wanted)).collect()
    }

    /// Chooses the addresses of an updated machine. It keeps its existing addresses unless the spec requests others.
    pub(super) fn reassign_addresses(
        &self,
        machine: &MachineRecord,
        spec: &MachineSpec,
    ) -> Result<Vec<AddressAssignment>, Refusal> {
        let with_existing = |wanted: &Attachment| {
            if self.uses_lan_dhcp(&machine.tenant, spec, wanted) {
                return wanted.clone();
            }
            let mut attachments = machine.spec.networks.iter().zip(&machine.interfaces);
            let current = attachments
                .find(|(attachment, _)| attachment.network == wanted.network)
                .map(|(_, interface)| interface);
            let is_overridden =
                |current: &IpAddr| wanted.addresses.iter().any(|address| address.is_ipv4() == current.is_ipv4());
            let retained = current
                .into_iter()
                .flat_map(|interface| &interface.addresses)
                .filter(|address| !is_overridden(address));
            let addresses = wanted.addresses.iter().chain(retained).copied().collect();
            Attachment { network: wanted.network.clone(), addresses }
        };
        let wanted = spec.networks.iter().map(with_existing);
        wanted.map(|wanted| self.assign_interface(machine.id, &machine.tenant, spec, &wanted)).collect()
    }

    fn assign_interface(
        &self,
        machine: MachineId,
        tenant: &Name,
        spec: &MachineSpec,
        wanted: &Attachment,
    ) -> Result<AddressAssignment, Refusal> {
        let network = self.network_of(tenant, &wanted.network)?;
        let uses_dhcp = self.uses_lan_dhcp(tenant, spec, wanted);
        let empty = NetworkMembers::default();
        let members = self.index.members.get(&network.vni).unwrap_or(&empty);
        let mac = Mac::for_interface(machine, network.vni);
        if self.lan_of(network).is_some() && !uses_dhcp && wanted.addresses.len() < network.subnets.len() {
            let name = &network.name;
            return Err(Refusal::new(Code::Invalid, reason!(LanAddressRequired, name))
                .field("networks", name)
                .hint(reason!(ChooseLanAddress, name)));
        }
        let reserved: BTreeSet<IpAddr> =
            self.reserved_addresses(network).into_iter().map(|(address, _)| address).collect();
        for address in wanted.addresses.iter().copied().chain([IpAddr::V6(mac.link_local())]) {
            self.check_address_free(machine, network, members, address)?;
        }
        if let Some(foreign) = wanted.addresses.iter().find(|it| !network.subnets.iter().any(|s| s.is_assignable(**it)))
        {
            let subnets: Vec<String> = network.subnets.iter().map(ToString::to_string).collect();
            let message = reason!(AddressNotAssignable, foreign, network.name);
            return Err(Refusal::new(Code::Invalid, message)
                .field("networks", foreign)
                .hint(reason!(ChooseAssignableAddress, subnets.join(" or "))));
        }
        let mut assigned = AddressAssignment {
            interface: Interface { vni: network.vni, addresses: Vec::new() },
            cursors: network.last_assigned.clone(),
        };
        if uses_dhcp {
            return Ok(assigned);
        }
        for (subnet, cursor) in network.subnets.iter().zip(&mut assigned.cursors) {
            let requested = wanted.addresses.iter().find(|address| subnet.contains(**address)).copied();
            let address =
                requested.or_else(|| allocate_address(subnet, cursor, mac, (members, &reserved))).ok_or_else(|| {
                    Refusal::new(Code::Limit, reason!(SubnetFull, subnet, network.name))
                        .field("networks", &network.name)
                        .hint(reason!(FreeAddresses))
                })?;
            assigned.interface.addresses.push(address);
        }
        Ok(assigned)
    }

    fn check_address_free(
        &self,
        machine: MachineId,
        network: &NetworkRecord,
        members: &NetworkMembers,
        address: IpAddr,
    ) -> Result<(), Refusal> {
        let holder = match (members.addresses.get(&address), members.services.get(&address)) {
            (Some(holder), _) if *holder != machine => {
                let name = self.machines.get(holder).map_or_else(|| holder.short(), |machine| machine.name.to_string());
                reason!(NamedMachine, name)
            }
            (_, Some((_, service))) => format!("service {service}").into(),
            _ => match self.reserved_addresses(network).into_iter().find(|(reserved, _)| *reserved == address) {
                Some((_, key)) => key.name.as_str().into(),
                None => return Ok(()),
            },
        };
        let message = reason!(AddressInUse, address, network.name, holder);
        Err(Refusal::new(Code::Exists, message).field("networks", address).hint(reason!(ChooseAddress)))
    }

    /// Commits the interfaces chosen by [`State::assign_addresses`], once the machine has passed all checks.
    pub(super) fn commit_addresses(&mut self, assigned: Vec<AddressAssignment>) -> Vec<Interface> {
        let commit = |AddressAssignment { interface, cursors }| {
            if let Some(network) = self.networks.get_mut(&interface.vni) {
                network.last_assigned = cursors;
            }
            interface
        };
        assigned.into_iter().map(commit).collect()
    }

    /// Adds a machine's interfaces to the index.
    pub(super) fn join_networks(&mut self, machine: &MachineRecord) {
        for interface in &machine.interfaces {
            let members = self.index.members.entry(interface.vni).or_default();
            members.machines.insert(machine.id);
            members.addresses.extend(interface.reserved_addresses(machine.id).map(|address| (address, machine.id)));
        }
    }

    /// Removes a machine's interfaces from the index.
    pub(super) fn leave_networks(&mut self, machine: &MachineRecord) {
        for interface in &machine.interfaces {
            let Some(members) = self.index.members.get_mut(&interface.vni) else { continue };
            members.machines.remove(&machine.id);
            for address in interface.reserved_addresses(machine.id) {
                members.addresses.remove(&address);
            }
            if members.is_empty() {
                self.index.members.remove(&interface.vni);
            }
        }
    }

    /// Checks invariant I3: every machine address is inside its network and has exactly one owner.
    pub(super) fn check_networks(&self) -> Result<(), Violation> {
        for (vni, network) in &self.networks {
            let is_consistent = network.vni == *vni && network.last_assigned.len() == network.subnets.len();
            if !is_consistent || !self.tenants.contains_key(&network.tenant) {
                return Err(Invariant::Networks.violated(format!(
                    "network {vni:?} is stored under the wrong key, or its tenant does not exist: {network:?}"
                )));
            }
            let overlaps = |other: &NetworkRecord| {
                other.vni != *vni && network.subnets.iter().any(|one| other.subnets.iter().any(|two| one.overlaps(two)))
            };
            if let Some(other) = self.networks_of(&network.tenant).find(|other| overlaps(other)) {
                return Err(Invariant::Networks
                    .violated(format!("networks {} and {} of one tenant overlap", network.name, other.name)));
            }
        }
        let mut owners = BTreeMap::new();
        for machine in self.machines.values() {
            if machine.interfaces.len() != machine.spec.networks.len() {
                return Err(Invariant::Networks
                    .violated(format!("the interfaces of machine {:?} do not match its networks", machine.id)));
            }
            for interface in &machine.interfaces {
                let network = self.networks.get(&interface.vni).filter(|network| network.tenant == machine.tenant);
                let Some(network) = network else {
                    return Err(Invariant::Networks.violated(format!(
                        "machine {:?} has an interface outside its tenant's networks: {interface:?}",
                        machine.id
                    )));
                };
                let fits = |(subnet, address): (&Subnet, &IpAddr)| subnet.is_assignable(*address);
                let all_fit = network.subnets.iter().zip(&interface.addresses).all(fits);
                let uses_dhcp =
                    interface.addresses.is_empty() && machine.spec.options.is_vm() && self.lan_of(network).is_some();
                if !all_fit || (network.subnets.len() != interface.addresses.len() && !uses_dhcp) {
                    return Err(Invariant::Networks.violated(format!(
                        "machine {:?} has addresses of another network: {interface:?}",
                        machine.id
                    )));
                }
                for address in interface.reserved_addresses(machine.id) {
                    if let Some(other) = owners.insert((interface.vni, address), machine.id) {
                        return Err(Invariant::Networks.violated(format!(
                            "I3: address conflict: {address} belongs to machines {other:?} and {:?}",
                            machine.id
                        )));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Allocates a free address and advances `cursor`. In an IPv6 /64, prefers the address that the machine derives by
/// SLAAC (RFC 4862, 5.5.3).
fn allocate_address(
    subnet: &Subnet,
    cursor: &mut u64,
    mac: Mac,
    (members, reserved): (&NetworkMembers, &BTreeSet<IpAddr>),
) -> Option<IpAddr> {
    if let (IpAddr::V6(base), 64) = (subnet.base(), subnet.prefix()) {
        let slaac = IpAddr::V6(mac.address_in(base));
        if subnet.is_assignable(slaac) && members.is_free(&slaac) && !reserved.contains(&slaac) {
            return Some(slaac);
        }
    }
    let (number, address) = members.next_free_address(subnet, *cursor, reserved)?;
    *cursor = number;
    Some(address)
}
