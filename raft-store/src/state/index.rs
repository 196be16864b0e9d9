//! The index: data derived from the records and updated with them, so that applying an entry costs O(log n). It covers
//! names, resource claims per node, usage per tenant, network members and unscheduled machines.
//!
//! A machine claims its guaranteed resources on the node that owns it. During a move it claims them on both nodes. The
//! claim on the source lasts until the machine runs on the destination, so that it can always move back.
//!
//! A published port is reserved cluster-wide for as long as its machine's record exists, since every node listens on
//! it. A domain is reserved for a tenant in the same way.
//!
//! Sums use saturating arithmetic, so that a malicious snapshot cannot cause a panic. `apply` alone never gets close to
//! an overflow.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use fabric::model::{
    Capacity, Desired, MachineRecord, MachineSpec, Name, Placement, PortKind, SERVICE_LABEL, ServiceRecord, Vni,
    addresses_overlap,
};
use fabric::{Code, Digest, MachineId, NodeId, OperationId, Refusal, VolumeId, reason};
use imbl::{OrdMap, OrdSet};

use super::networks::NetworkMembers;
use super::placement::volume_use::running_node;
use super::services::ServiceKey;
use super::tags::{Tag, Tags};
use super::{PlacementRevision, State};
use crate::command::DeploymentKey;

/// Resources reserved for machines on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeClaims {
    pub owned: OrdSet<MachineId>,
    /// Machines that another node owns, but that are moving to or from this node.
    pub reserved: OrdSet<MachineId>,
    /// The networks of all these machines, sorted, each with its number of machines.
    pub(crate) networks: Arc<Vec<(Vni, u32)>>,
    /// Total guaranteed CPU, in millicores.
    pub cpu_millis: u64,
    /// Total guaranteed memory.
    pub memory_bytes: u64,
}

impl NodeClaims {
    fn count_networks(&mut self, machine: &MachineRecord, add: bool) {
        for interface in &machine.interfaces {
            let networks = Arc::make_mut(&mut self.networks);
            match (networks.binary_search_by_key(&interface.vni, |(vni, _)| *vni), add) {
                (Ok(at), true) => networks[at].1 += 1,
                (Err(at), true) => networks.insert(at, (interface.vni, 1)),
                (Ok(at), false) if networks[at].1 > 1 => networks[at].1 -= 1,
                (Ok(at), false) => _ = networks.remove(at),
                (Err(_), false) => {}
            }
        }
    }

    /// Subtracts the claims from `capacity`. Disk space is unchanged, because machines do not reserve it.
    pub fn remaining(&self, capacity: Capacity) -> Capacity {
        Capacity {
            cpu_millis: u64::from(capacity.cpu_millis).saturating_sub(self.cpu_millis) as u32,
            memory_bytes: capacity.memory_bytes.saturating_sub(self.memory_bytes),
            disk_bytes: capacity.disk_bytes,
        }
    }

    /// Number of machines with a claim here.
    pub fn count(&self) -> usize {
        self.owned.len() + self.reserved.len()
    }
}

/// Total usage of a tenant and its descendants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Total guaranteed CPU, in millicores.
    pub cpu_millis: u64,
    /// Total guaranteed memory.
    pub memory_bytes: u64,
    pub machines: u32,
    /// Total size of volumes and snapshots, including their copies.
    pub volume_bytes: u64,
}

/// The machines that publish a port, each with its listen address.
type Publishers = BTreeSet<(MachineId, Option<IpAddr>)>;

/// Data that is derived from the records. Snapshots do not include it; it is rebuilt.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Index {
    pub node_names: OrdMap<Name, NodeId>,
    pub machine_names: OrdMap<Name, OrdMap<Name, MachineId>>,
    pub claims: OrdMap<NodeId, NodeClaims>,
    pub usage: OrdMap<Name, Usage>,
    /// Number of direct children of each tenant.
    pub children: OrdMap<Name, u32>,
    /// Number of machines that use an image, by (tenant, image).
    pub image_users: OrdMap<(Name, Name), u32>,
    /// Like `image_users`, by the content that the machines run.
    pub image_digests: OrdMap<(Name, Digest), u32>,
    /// Published ports with the machines that publish them.
    pub ports: OrdMap<(PortKind, u16), Publishers>,
    /// Machines by the host name that routes to them.
    pub domains: OrdMap<String, BTreeSet<MachineId>>,
    /// Scale-to-zero services by the host name that routes to them.
    pub scale_to_zero: OrdMap<String, BTreeSet<ServiceKey>>,
    pub network_names: OrdMap<Name, BTreeMap<Name, Vni>>,
    /// Members of each network that has machines.
    pub members: OrdMap<Vni, NetworkMembers>,
    /// Machines that should be running but are not scheduled.
    pub unplaced: OrdSet<MachineId>,
    pub deleting: OrdSet<MachineId>,
    pub tags: Tags,
    /// The service that a machine belongs to.
    pub machine_services: OrdMap<MachineId, ServiceKey>,
    /// Volumes by (tenant, name), without deleted ones.
    pub volume_names: OrdMap<(Name, Name), VolumeId>,
    /// Machines that use a volume, by (tenant, volume).
    pub volume_users: OrdMap<(Name, Name), BTreeSet<MachineId>>,
    /// For each node, the volumes that it stores as primary or as a copy.
    pub volumes_on: OrdMap<NodeId, BTreeSet<VolumeId>>,
    /// Clones in progress, by source volume.
    pub pending_clones: OrdMap<VolumeId, BTreeSet<VolumeId>>,
    /// The deployment that each request belongs to.
    pub deployment_requests: OrdMap<OperationId, DeploymentKey>,
    /// Deployments with a request in progress.
    pub deploying: OrdSet<DeploymentKey>,
    /// Resource counts per tenant.
    pub tallies: OrdMap<Name, super::resources::Tally>,
    /// Resource counts across all tenants.
    pub totals: super::resources::Tally,
    /// The tenant that each dedicated node belongs to.
    pub dedicated: OrdMap<NodeId, Name>,
}

/// Nodes on which a placement reserves resources, besides the owner.
pub(super) fn reserved_nodes(placement: &Placement) -> impl Iterator<Item = NodeId> {
    let destination = placement.active_move.map(|m| m.to);
    let source = placement.previous.filter(|_| !placement.needs_new_disk).map(|p| p.node);
    let (owner, first) = (placement.node, destination);
    destination.into_iter().chain(source.filter(move |s| Some(*s) != first)).filter(move |node| *node != owner)
}

/// The owner, the move destination and the previous owner.
fn placement_nodes(placement: &Placement) -> impl Iterator<Item = NodeId> + use<> {
    let (moving, previous) = (placement.active_move.map(|m| m.to), placement.previous.map(|p| p.node));
    [Some(placement.node), moving, previous].into_iter().flatten()
}

fn adjust_count<K: Ord + Clone>(map: &mut OrdMap<K, u32>, key: K, increment: bool) {
    if increment {
        *map.entry(key).or_default() += 1;
    } else if let Some(n) = map.get_mut(&key) {
        *n -= 1;
        if *n == 0 {
            map.remove(&key);
        }
    }
}

/// The hosts that the ingress routes to a machine.
fn hosts_of(spec: &MachineSpec) -> impl Iterator<Item = String> + '_ {
    super::domains::domain_hosts(&spec.options.domains)
}

impl Index {
    fn claim(&mut self, node: NodeId, machine: &MachineRecord, owned: bool) {
        let (id, resources) = (machine.id, &machine.spec.resources);
        let claims = self.claims.entry(node).or_default();
        let set = if owned { &mut claims.owned } else { &mut claims.reserved };
        if set.insert(id).is_none() {
            claims.count_networks(machine, true);
            claims.cpu_millis = claims.cpu_millis.saturating_add(u64::from(resources.cpu_millis));
            claims.memory_bytes = claims.memory_bytes.saturating_add(resources.memory_bytes);
        }
    }

    fn unclaim(&mut self, node: NodeId, machine: &MachineRecord, owned: bool) {
        let (id, resources) = (machine.id, &machine.spec.resources);
        let Some(claims) = self.claims.get_mut(&node) else { return };
        let set = if owned { &mut claims.owned } else { &mut claims.reserved };
        if set.remove(&id).is_some() {
            claims.count_networks(machine, false);
            claims.cpu_millis = claims.cpu_millis.saturating_sub(u64::from(resources.cpu_millis));
            claims.memory_bytes = claims.memory_bytes.saturating_sub(resources.memory_bytes);
        }
        if claims.count() == 0 {
            self.claims.remove(&node);
        }
    }

    /// Indexes a machine's placement and desired state.
    pub(crate) fn add_placement(&mut self, machine: &MachineRecord) {
        if machine.desired == Desired::Deleted {
            self.deleting.insert(machine.id);
        }
        match &machine.placement {
            Some(placement) => {
                self.claim(placement.node, machine, true);
                for node in reserved_nodes(placement) {
                    self.claim(node, machine, false);
                }
            }
            None if machine.desired == Desired::Running => drop(self.unplaced.insert(machine.id)),
            None => {}
        }
    }

    /// Reverses [`Index::add_placement`] for the same record.
    pub(crate) fn remove_placement(&mut self, machine: &MachineRecord) {
        match machine.desired {
            Desired::Deleted => _ = self.deleting.remove(&machine.id),
            Desired::Running if machine.placement.is_none() => _ = self.unplaced.remove(&machine.id),
            _ => {}
        }
        if let Some(placement) = &machine.placement {
            self.unclaim(placement.node, machine, true);
            for node in reserved_nodes(placement) {
                self.unclaim(node, machine, false);
            }
        }
    }

    fn add_ports_and_domains(&mut self, machine: &MachineRecord) {
        for (kind, port) in machine.spec.ports() {
            self.ports.entry((kind.host_protocol(), port.host_port)).or_default().insert((machine.id, port.ip));
        }
        for host in hosts_of(&machine.spec) {
            self.domains.entry(host).or_default().insert(machine.id);
        }
    }

    fn remove_ports_and_domains(&mut self, machine: &MachineRecord) {
        for (kind, port) in machine.spec.ports() {
            let key = (kind.host_protocol(), port.host_port);
            let Some(holders) = self.ports.get_mut(&key) else { continue };
            holders.remove(&(machine.id, port.ip));
            if holders.is_empty() {
                self.ports.remove(&key);
            }
        }
        for host in hosts_of(&machine.spec) {
            let Some(holders) = self.domains.get_mut(&host) else { continue };
            holders.remove(&machine.id);
            if holders.is_empty() {
                self.domains.remove(&host);
            }
        }
    }

    /// Adds or removes a service's domains and other tags. Called around every change of its templates.
    pub(crate) fn index_domains(&mut self, service: &ServiceRecord, add: bool) {
        self.tags.index_service(service, add);
        if !service.spec.scales_to_zero() {
            return;
        }
        let key = (service.tenant.clone(), service.name.clone());
        for host in hosts_of(&service.spec.machine) {
            let services = self.scale_to_zero.entry(host.clone()).or_default();
            if add {
                services.insert(key.clone());
            } else {
                services.remove(&key);
            }
            if services.is_empty() {
                self.scale_to_zero.remove(&host);
            }
        }
    }

    /// Adds or removes the addresses of a service.
    pub(crate) fn index_addresses(&mut self, service: &ServiceRecord, add: bool) {
        let key = (service.tenant.clone(), service.name.clone());
        for (vni, addresses) in &service.options.addresses {
            let members = self.members.entry(*vni).or_default();
            for address in addresses {
                if add {
                    members.services.insert(*address, key.clone());
                } else {
                    members.services.remove(address);
                }
            }
            if members.is_empty() {
                self.members.remove(vni);
            }
        }
    }

    /// Whether the machine already has a claim on the node.
    pub(crate) fn has_claim(&self, node: NodeId, id: MachineId) -> bool {
        self.claims.get(&node).is_some_and(|c| c.owned.contains(&id) || c.reserved.contains(&id))
    }
}

impl State {
    /// Updates a machine and reindexes its placement and desired state. Sets its revision to the entry's index.
    pub(super) fn change_machine(&mut self, id: MachineId, change: impl FnOnce(&mut MachineRecord)) {
        let revision = self.settings.index;
        if let Some(machine) = self.machines.get_mut(&id) {
            self.index.remove_placement(machine);
            let (before, ran_on) = (machine.placement, running_node(machine));
            change(machine);
            machine.revision = revision;
            let (after, runs_on) = (machine.placement, running_node(machine));
            self.index.add_placement(machine);
            self.bump_placement_revisions(before, after);
            if before.map(|placement| placement.node) != after.map(|placement| placement.node) {
                self.end_lease_waiver(id);
            }
            if runs_on != ran_on {
                self.count_volume_uses(id, Vec::new());
            }
        }
    }

    /// Raises the placement revision of every cluster node in the old or new placement. This includes the former owner,
    /// which must learn that it lost the machine.
    fn bump_placement_revisions(&mut self, before: Option<Placement>, after: Option<Placement>) {
        if before == after {
            return;
        }
        let revision = self.settings.index;
        for node in [before, after].iter().flatten().flat_map(placement_nodes) {
            if self.nodes.contains_key(&node) {
                self.placement_revisions.insert(node, PlacementRevision { node, revision });
            }
        }
    }

    /// Inserts a machine and indexes its networks, volumes, image and ports.
    pub(super) fn insert_machine(&mut self, machine: MachineRecord) {
        self.index.add_placement(&machine);
        self.index.add_ports_and_domains(&machine);
        self.join_networks(&machine);
        self.index_volume_user(&machine, true);
        self.index.machine_names.entry(machine.tenant.clone()).or_default().insert(machine.name.clone(), machine.id);
        adjust_count(&mut self.index.image_users, (machine.tenant.clone(), machine.spec.image.clone()), true);
        adjust_count(&mut self.index.image_digests, (machine.tenant.clone(), machine.image), true);
        self.index.tags.index_machine(&machine, true);
        self.charge_machine(&machine, true);
        self.machines.insert(machine.id, machine);
    }

    /// Removes a machine from the records, the index and its service.
    pub(super) fn delete_machine(&mut self, id: MachineId) {
        self.settle_started(id);
        self.record_volume_peers(id);
        self.record_unleased_writes(id);
        if let Some(machine) = self.unlink_machine(id) {
            self.bump_placement_revisions(machine.placement, None);
            self.leave_service(id);
        }
    }

    /// Replaces and reindexes a machine's record. The placement must be the same.
    pub(super) fn replace_machine(&mut self, machine: MachineRecord) {
        let (id, used) = (machine.id, self.volumes_used_by(machine.id));
        if machine.spec.options.history.lease_waiver.is_none() {
            self.record_unleased_writes(id);
        }
        self.unlink_machine(id);
        self.insert_machine(machine);
        self.count_volume_uses(id, used);
    }

    pub(super) fn unlink_machine(&mut self, id: MachineId) -> Option<MachineRecord> {
        let machine = self.machines.remove(&id)?;
        self.index.remove_placement(&machine);
        self.index.remove_ports_and_domains(&machine);
        self.leave_networks(&machine);
        self.index_volume_user(&machine, false);
        if let Some(names) = self.index.machine_names.get_mut(&machine.tenant) {
            names.remove(&machine.name);
            if names.is_empty() {
                self.index.machine_names.remove(&machine.tenant);
            }
        }
        adjust_count(&mut self.index.image_users, (machine.tenant.clone(), machine.spec.image.clone()), false);
        adjust_count(&mut self.index.image_digests, (machine.tenant.clone(), machine.image), false);
        self.index.tags.index_machine(&machine, false);
        self.charge_machine(&machine, false);
        Some(machine)
    }

    /// Finds a port in `spec` that a machine other than `id` already publishes on the same address. Returns the port
    /// and that machine. Machines of the same service may share ports.
    pub(super) fn find_port_conflict(
        &self,
        id: MachineId,
        tenant: &Name,
        spec: &MachineSpec,
    ) -> Option<(String, MachineId)> {
        let same_service = |other: MachineId| {
            let other = self.machines.get(&other).filter(|other| other.tenant == *tenant);
            spec.service().is_some() && other.is_some_and(|other| other.spec.service() == spec.service())
        };
        spec.ports().find_map(|(kind, port)| {
            let holders = self.index.ports.get(&(kind.host_protocol(), port.host_port))?;
            let taken = |(other, at): &&(MachineId, Option<IpAddr>)| {
                *other != id && addresses_overlap(*at, port.ip) && !same_service(*other)
            };
            holders.iter().find(taken).map(|(other, _)| (kind.format_port(port.host_port), *other))
        })
    }

    /// The first domain of `spec` that another tenant uses, for a machine or for a service that is scaled to zero.
    pub(super) fn find_domain_conflict(&self, tenant: &Name, spec: &MachineSpec) -> Option<String> {
        let is_foreign = |id: &MachineId| self.machines.get(id).is_some_and(|other| other.tenant != *tenant);
        hosts_of(spec).find(|host| match (self.index.domains.get(host), self.index.scale_to_zero.get(host)) {
            (Some(machines), _) => machines.iter().any(is_foreign),
            (None, Some(services)) => services.iter().all(|(owner, _)| owner != tenant),
            (None, None) => false,
        })
    }

    /// The scale-to-zero services that `host` routes to.
    pub fn scale_to_zero_services_at(&self, host: &str) -> impl Iterator<Item = &ServiceRecord> + '_ {
        self.index.scale_to_zero.get(host).into_iter().flatten().filter_map(|key| self.services.get(key))
    }

    /// The machines that have a route at `host`.
    pub fn machines_at<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a MachineRecord> + use<'a> {
        self.index.domains.get(host).into_iter().flatten().filter_map(|id| self.machines.get(id))
    }

    /// The machines that have domains, sorted by id.
    pub fn machines_with_domains(&self) -> impl Iterator<Item = &MachineRecord> + '_ {
        let machines: BTreeSet<&MachineId> = self.index.domains.values().flatten().collect();
        machines.into_iter().filter_map(|id| self.machines.get(id))
    }

    /// Rejects a spec whose port is used by another machine, or whose domain is used by another tenant.
    pub(super) fn check_ports(&self, id: MachineId, tenant: &Name, spec: &MachineSpec) -> Result<(), Refusal> {
        if let Some(host) = self.find_domain_conflict(tenant, spec) {
            return Err(Refusal::new(Code::Exists, reason!(DomainInUse, host))
                .field("domains", host)
                .hint(reason!(ChooseDomain)));
        }
        if let Some(host) = self.registry_host().filter(|host| hosts_of(spec).any(|used| used == *host)) {
            return Err(Refusal::new(Code::Exists, reason!(DomainOfRegistry, host))
                .field("domains", host)
                .hint(reason!(ChooseDomain)));
        }
        self.check_wildcard_use(tenant, spec)?;
        let Some((port, other)) = self.find_port_conflict(id, tenant, spec) else { return Ok(()) };
        let by = match self.machines.get(&other).filter(|other| other.tenant == *tenant) {
            Some(other) => reason!(NamedMachine, other.name),
            None => reason!(ForeignMachine),
        };
        Err(Refusal::new(Code::Exists, reason!(PortInUse, port, by))
            .field("publish", port)
            .hint(reason!(ChoosePort, SERVICE_LABEL)))
    }

    /// Rejects a new app whose port is in the template of a service, which may have no machine yet to reserve it.
    pub(super) fn check_template_ports(&self, tenant: &Name, app: &MachineSpec) -> Result<(), Refusal> {
        for (kind, port) in app.ports() {
            let has_port = |service: &&ServiceRecord| {
                service.spec.machine.ports().any(|(other_kind, other)| {
                    other_kind.host_protocol() == kind.host_protocol()
                        && other.host_port == port.host_port
                        && addresses_overlap(other.ip, port.ip)
                })
            };
            let Some(holder) = self.tagged_services(Tag::Exposed).find(has_port) else { continue };
            let port = kind.format_port(port.host_port);
            let message = if holder.tenant == *tenant {
                reason!(PortInUse, port, holder.name)
            } else {
                reason!(PortInUse, port, reason!(ForeignMachine))
            };
            return Err(Refusal::new(Code::Exists, message)
                .field("publish", port)
                .hint(reason!(ChoosePort, SERVICE_LABEL)));
        }
        Ok(())
    }

    /// The machines that publish a host port, with any protocol and address.
    pub(crate) fn machines_publishing(&self, host_port: u16) -> Vec<&MachineRecord> {
        let mut ids = Vec::new();
        for kind in [PortKind::Tcp, PortKind::Udp] {
            ids.extend(self.index.ports.get(&(kind, host_port)).into_iter().flatten().map(|(id, _)| *id));
        }
        ids.sort();
        ids.dedup();
        ids.iter().filter_map(|id| self.machines.get(id)).collect()
    }

    /// Published ports with their machines and addresses, in order of ports.
    pub fn port_holders(&self) -> impl Iterator<Item = ((PortKind, u16), MachineId, Option<IpAddr>)> + '_ {
        let ports = self.index.ports.iter();
        ports.flat_map(|(port, holders)| holders.iter().map(|(machine, ip)| (*port, *machine, *ip)))
    }

    /// Adds or subtracts a machine's guaranteed resources for its tenant and all tenants above.
    fn charge_machine(&mut self, machine: &MachineRecord, add: bool) {
        let resources = machine.spec.resources;
        self.update_usage(&machine.tenant, |usage| {
            if add {
                usage.cpu_millis = usage.cpu_millis.saturating_add(u64::from(resources.cpu_millis));
                usage.memory_bytes = usage.memory_bytes.saturating_add(resources.memory_bytes);
                usage.machines = usage.machines.saturating_add(1);
            } else {
                usage.cpu_millis = usage.cpu_millis.saturating_sub(u64::from(resources.cpu_millis));
                usage.memory_bytes = usage.memory_bytes.saturating_sub(resources.memory_bytes);
                usage.machines = usage.machines.saturating_sub(1);
            }
        });
    }

    /// Updates the usage of a tenant and its ancestors.
    pub(super) fn update_usage(&mut self, tenant: &Name, change: impl Fn(&mut Usage)) {
        for name in self.self_and_ancestors(tenant) {
            let usage = self.index.usage.entry(name.clone()).or_default();
            change(usage);
            if *usage == Usage::default() {
                self.index.usage.remove(&name);
            }
        }
    }

    /// Computes the index from the records alone.
    pub(super) fn derive_index(&self) -> Index {
        let mut fresh = State { tenants: self.tenants.clone(), ..State::default() };
        for tenant in self.tenants.values() {
            if let Some(parent) = &tenant.parent {
                *fresh.index.children.entry(parent.clone()).or_default() += 1;
            }
        }
        fresh.index.node_names = self.nodes.values().map(|n| (n.name.clone(), n.id)).collect();
        for network in self.networks.values() {
            let names = fresh.index.network_names.entry(network.tenant.clone()).or_default();
            names.insert(network.name.clone(), network.vni);
        }
        for machine in self.machines.values() {
            fresh.insert_machine(machine.clone());
        }
        for (key, service) in &self.services {
            fresh.index.machine_services.extend(service.members.keys().map(|machine| (*machine, key.clone())));
            fresh.index.index_domains(service, true);
            fresh.index.index_addresses(service, true);
        }
        for volume in self.volumes.values() {
            fresh.put_volume(volume.clone());
        }
        self.deployments.values().for_each(|record| fresh.put_deployment(record.clone()));
        let mut counted = State { index: fresh.index, ..self.clone_records() };
        counted.update_tallies(&State::default());
        counted.index
    }

    /// Rebuilds the index after the records were read from a snapshot.
    pub fn rebuild_index(&mut self) {
        self.index = self.derive_index();
    }
}
