//! Decides which networks a node needs, with which machines and rules. Pure.
//!
//! A pass visits this node's machines and the members that have changed, however large a network is.

use std::collections::BTreeMap;
use std::net::IpAddr;

use fabric::model::{FirewallPeer, FirewallTag, MTU, Mac, MachineRecord, Name, NetworkRecord, Subnet, Vni};
use fabric::{MachineId, NodeId};
use netvirt::directory::{Endpoint, Entries, Network, RoutedEndpoint, Tenant};
use netvirt::switch::{EgressPolicy, LabelsByAddress, MachineFirewall, Port, Service};
use raft_store::feed::{FeedView, Neighbour, NetworkUpdate};
use raft_store::limits::SAFE_DEFAULTS_LEVEL;
use raft_store::policies::drills::is_clone_name;
use raft_store::state::ChangedMembers;
use smartnode_cluster::Health;
use smartnode_port_proxy::dns::{NameSnapshot, NetworkNames};
use tokio::time::Instant;

use super::members::{Conditions, Members};

/// The desired state of one network on one node, apart from its members on other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NetworkPlan {
    pub network: Network,
    pub tenant: Name,
    /// Local machines and VPN clients, with their firewall rules.
    pub local_ports: Vec<MachineFirewall>,
    /// The labels of the machines that those rules match, by address.
    pub labels_by_address: LabelsByAddress,
    /// The subnets of peered networks.
    pub routed_subnets: Vec<Subnet>,
    /// Whether any local machine may use the API.
    pub serves_api: bool,
    pub egress: EgressPolicy,
}

impl NetworkPlan {
    pub(crate) fn empty(network: Network, tenant: Name) -> Self {
        let (local_ports, labels_by_address, routed_subnets, serves_api, egress) = Default::default();
        NetworkPlan { network, tenant, local_ports, labels_by_address, routed_subnets, serves_api, egress }
    }

    /// The ports of this node's machines.
    pub(crate) fn ports(&self) -> Vec<Port> {
        self.local_ports.iter().map(|firewall| firewall.port.clone()).collect()
    }
}

/// Members of a network and its peers, as the data plane and the switch need them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Content {
    pub entries: Entries,
    pub services: Vec<Service>,
}

impl Content {
    fn add_machine(&mut self, neighbour: &Neighbour, vni: Vni, is_routed: bool) {
        let Neighbour { machine, node, epoch, previous, ref addresses, .. } = *neighbour;
        let mac = Mac::for_interface(machine, vni);
        if is_routed {
            self.entries.routed.extend(addresses.iter().map(|ip| (*ip, RoutedEndpoint { vni, mac, node, epoch })));
        } else {
            self.entries.endpoints.push(Endpoint { machine, mac, addresses: addresses.clone(), node, epoch, previous });
        }
    }

    fn add_service(&mut self, service: Service) {
        self.entries.service_ips.extend_from_slice(&service.addresses);
        self.services.push(service);
    }
}

/// The old and new versions of the members that changed since the previous pass.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Delta {
    pub old: Content,
    pub new: Content,
}

/// The result of a pass for one network.
pub(super) struct PlannedNetwork {
    pub plan: NetworkPlan,
    /// `None` if all members must be replaced with [`Planner::content`].
    pub delta: Option<Delta>,
}

/// A network and its peers.
#[derive(Debug)]
struct Topology {
    /// The network itself comes first.
    members: Vec<Members>,
    /// Set if no pass has seen these members.
    is_new: bool,
    /// The labels that local firewall rules match, and the machines that have any of them.
    tags: Vec<FirewallTag>,
    tagged: LabelsByAddress,
}

/// The members of this node's networks.
#[derive(Debug, Default)]
pub(super) struct Planner {
    networks: Vec<Topology>,
    health: Health,
    has_planned: bool,
    /// The interfaces of each local machine that has several.
    multihomed: Vec<Vec<(Vni, IpAddr)>>,
}

impl Planner {
    /// Applies changes from the ledger. [`Planner::plan`] must follow before the next update.
    pub(super) fn update(&mut self, me: NodeId, updates: Vec<NetworkUpdate>, changed: &ChangedMembers, now: Instant) {
        let (mut known, default_start) = (std::mem::take(&mut self.networks), self.has_planned.then_some(now));
        for NetworkUpdate { mut view, is_complete } in updates {
            let at = known.iter().position(|it| it.record().vni == view.network.vni);
            let mut replaced = at.map(|at| known.swap_remove(at));
            let mut views = std::mem::take(&mut view.routed);
            views.insert(0, view);
            let mut topology = replaced.take_if(|_| !is_complete).unwrap_or_else(|| {
                let members = views.iter().map(|it| Members::new(me, it.network.clone())).collect();
                Topology { members, is_new: true, tags: Vec::new(), tagged: LabelsByAddress::new() }
            });
            let start_time = |id: MachineId| {
                replaced.iter().flat_map(|it| &it.members).find_map(|it| it.start_time(id)).unwrap_or(default_start)
            };
            let conditions = Conditions { now, health: &self.health, start_time: &start_time };
            for (members, view) in topology.members.iter_mut().zip(views) {
                members.update(view, changed, &conditions);
            }
            self.networks.push(topology);
        }
    }

    /// Plans the networks in which `me` owns machines or serves VPN clients.
    pub(super) fn plan(&mut self, me: NodeId, view: &FeedView, health: Health, now: Instant) -> Vec<PlannedNetwork> {
        let owned = |machine: &&MachineRecord| machine.placement.is_some_and(|placement| placement.node == me);
        let local: BTreeMap<MachineId, &MachineRecord> =
            view.machines.iter().filter(owned).map(|machine| (machine.id, machine)).collect();
        // A moving machine is down while it is attached at the destination, so open its networks in advance.
        let is_incoming =
            |it: &&MachineRecord| it.placement.and_then(|at| at.active_move).is_some_and(|to| to.to == me);
        let incoming: Vec<Vni> =
            view.machines.iter().filter(is_incoming).flat_map(|it| &it.interfaces).map(|it| it.vni).collect();
        let mut planned = Vec::new();
        for topology in &mut self.networks {
            let delta = topology.settle(&self.health, &Conditions { now, health: &health, start_time: &|_| None });
            let plan = topology.plan(&local, view.feature_level >= SAFE_DEFAULTS_LEVEL);
            if !plan.local_ports.is_empty() || incoming.contains(&plan.network.vni) {
                planned.push(PlannedNetwork { plan, delta });
            }
        }
        for bounds in view.bounds.values() {
            let mut own: Vec<_> = planned.iter_mut().filter(|it| it.plan.tenant == bounds.tenant).collect();
            let egress = EgressPolicy {
                tenant: Some(bounds.tenant.clone()),
                is_restricted: bounds.is_restricted,
                allowed_ranges: bounds.allowed_ranges.clone(),
                traffic_bytes: bounds.traffic_bytes.and_then(|bytes| bytes.checked_div(own.len() as u64)),
            };
            own.iter_mut().for_each(|it| it.plan.egress = egress.clone());
        }
        self.multihomed.clear();
        for machine in local.values().filter(|machine| machine.interfaces.len() > 1) {
            let addresses = machine.interfaces.iter().flat_map(|it| it.addresses.iter().map(move |ip| (it.vni, *ip)));
            self.multihomed.push(addresses.collect());
        }
        (self.health, self.has_planned) = (health, true);
        planned
    }

    fn topology(&self, vni: Vni) -> Option<&Topology> {
        self.networks.iter().find(|it| it.record().vni == vni)
    }

    /// Whether external DNS names must not resolve in a network.
    pub(super) fn is_isolated(&self, vni: Vni) -> bool {
        self.topology(vni).is_some_and(Topology::is_isolated)
    }

    /// All members of a network and its peers.
    pub(super) fn content(&self, vni: Vni) -> Content {
        let mut content = Content::default();
        for members in self.topology(vni).into_iter().flat_map(|it| &it.members) {
            members
                .neighbours()
                .for_each(|it| content.add_machine(it, members.network.vni, members.network.vni != vni));
            members.services().for_each(|it| content.add_service(it.clone()));
        }
        content
    }

    /// Whether a DNS response may have changed since the previous call.
    pub(super) fn take_name_changes(&mut self) -> bool {
        let mut has_changed = false;
        for members in self.networks.iter_mut().flat_map(|it| &mut it.members) {
            has_changed |= std::mem::take(&mut members.has_new_names);
        }
        has_changed
    }

    /// All DNS names. This host cannot forward the service addresses of the `unbalanced` networks.
    pub(super) fn name_snapshot(&self, unbalanced: &[Vni]) -> NameSnapshot {
        let networks = self.networks.iter().map(|it| it.names(!unbalanced.contains(&it.record().vni)));
        NameSnapshot { networks: networks.collect(), multihomed: self.multihomed.clone() }
    }

    /// The networks whose names a client of `vni` can resolve, in order of precedence. A machine in several networks
    /// can resolve names from all of them, whichever network's DNS server it queries.
    pub(super) fn visible_to(&self, vni: Vni, client: IpAddr) -> impl Iterator<Item = &Members> {
        let interfaces = self.multihomed.iter().find(|it| it.contains(&(vni, client)));
        let others = interfaces.into_iter().flatten().rev().map(|(other, _)| *other);
        [vni].into_iter().chain(others).filter_map(move |vni| self.topology(vni)).flat_map(Topology::trusted)
    }
}

impl Topology {
    fn record(&self) -> &NetworkRecord {
        &self.members[0].network
    }

    /// A drill's clone has no egress, and DNS queries could carry its data out.
    fn is_isolated(&self) -> bool {
        is_clone_name(self.record().name.as_str()) && !self.record().firewall.is_empty()
    }

    /// The networks of the same tenant. Another tenant could inject DNS names, or labels that match firewall rules.
    fn trusted(&self) -> impl Iterator<Item = &Members> {
        self.members.iter().filter(move |it| it.network.tenant == self.record().tenant)
    }

    fn names(&self, is_balanced: bool) -> NetworkNames {
        let (mut addresses, mut names) = (BTreeMap::new(), BTreeMap::new());
        for members in self.trusted() {
            let (own_names, own_addresses) = members.dns_keys();
            for name in own_names {
                let found = members.addresses_of(&name, is_balanced);
                if !found.is_empty() {
                    addresses.entry(name).or_insert(found);
                }
            }
            for (address, name) in own_addresses.into_iter().filter_map(|ip| Some((ip, members.name_at(ip)?))) {
                names.entry(address).or_insert(name);
            }
        }
        let NetworkRecord { vni, tenant, subnets, .. } = self.record();
        let (addresses, names) = (addresses.into_iter().collect(), names.into_iter().collect());
        let is_isolated = self.is_isolated();
        NetworkNames { vni: *vni, tenant: tenant.to_string(), subnets: subnets.clone(), addresses, names, is_isolated }
    }

    fn settle(&mut self, before: &Health, conditions: &Conditions<'_>) -> Option<Delta> {
        let (mut delta, tenant) = (Delta::default(), self.record().tenant.clone());
        for (at, members) in self.members.iter_mut().enumerate() {
            let changes = members.settle(before, conditions);
            if self.is_new {
                continue;
            }
            let (vni, is_trusted) = (members.network.vni, members.network.tenant == tenant);
            for neighbour in &changes.old_machines {
                delta.old.add_machine(neighbour, vni, at > 0);
                for address in tagged_addresses(neighbour, vni, &self.tags).into_iter().filter(|_| is_trusted) {
                    self.tagged.remove(&address);
                }
            }
            for neighbour in &changes.new_machines {
                delta.new.add_machine(neighbour, vni, at > 0);
                for address in tagged_addresses(neighbour, vni, &self.tags).into_iter().filter(|_| is_trusted) {
                    self.tagged.insert(address, neighbour.labels.clone());
                }
            }
            changes.old_services.into_iter().for_each(|it| delta.old.add_service(it));
            changes.new_services.into_iter().for_each(|it| delta.new.add_service(it));
        }
        (!std::mem::take(&mut self.is_new)).then_some(delta)
    }

    fn plan(&mut self, local: &BTreeMap<MachineId, &MachineRecord>, has_safe_defaults: bool) -> NetworkPlan {
        let NetworkRecord { vni, tenant, subnets, mtu, firewall, .. } = self.record();
        let network = Network::new(*vni, Tenant::from_name(tenant.as_str()), subnets.clone(), mtu.unwrap_or(MTU));
        let mut plan = NetworkPlan::empty(network, tenant.clone());
        plan.network.lan_interface.clone_from(&self.members[0].extras.lan);
        plan.egress.tenant = Some(tenant.clone());
        plan.routed_subnets = self.members[1..].iter().flat_map(|it| &it.network.subnets).copied().collect();
        for Neighbour { machine, addresses, .. } in self.members[0].local() {
            let spec = local.get(machine).map(|record| &record.spec);
            let is_router = spec.is_some_and(|spec| spec.options.is_lan_router());
            let port = Port {
                machine: *machine,
                mac: Mac::for_interface(*machine, *vni),
                addresses: addresses.clone(),
                is_router,
            };
            let mut rules: Vec<_> = spec.into_iter().flat_map(|spec| &spec.firewall).chain(firewall).cloned().collect();
            let mut has_public_egress_only = false;
            if has_safe_defaults && let Some(spec) = spec {
                rules.extend(spec.implied_firewall(self.record(), &plan.routed_subnets));
                has_public_egress_only = spec.has_public_egress_only();
            }
            plan.local_ports.push(MachineFirewall { port, rules, has_public_egress_only });
            plan.serves_api |= spec.is_some_and(|spec| spec.options.api);
        }
        self.track_tags(&plan.local_ports);
        plan.labels_by_address.clone_from(&self.tagged);
        plan
    }

    /// Scans the members only if the rules match other labels than before.
    fn track_tags(&mut self, firewalls: &[MachineFirewall]) {
        let mut tags: Vec<FirewallTag> = Vec::new();
        for rule in firewalls.iter().flat_map(|it| &it.rules) {
            if let FirewallPeer::Tag(tag) = &rule.peer
                && !tags.contains(tag)
            {
                tags.push(tag.clone());
            }
        }
        if tags.len() == self.tags.len() && tags.iter().all(|tag| self.tags.contains(tag)) {
            return;
        }
        let mut tagged = LabelsByAddress::new();
        for members in self.trusted() {
            for neighbour in members.neighbours() {
                for address in tagged_addresses(neighbour, members.network.vni, &tags) {
                    tagged.insert(address, neighbour.labels.clone());
                }
            }
        }
        (self.tags, self.tagged) = (tags, tagged);
    }
}

/// All addresses of a machine that has one of `tags`, including the link-local one.
fn tagged_addresses(neighbour: &Neighbour, vni: Vni, tags: &[FirewallTag]) -> Vec<IpAddr> {
    if !tags.iter().any(|tag| neighbour.labels.get(&tag.key) == Some(&tag.value)) {
        return Vec::new();
    }
    let link_local = IpAddr::V6(Mac::for_interface(neighbour.machine, vni).link_local());
    neighbour.addresses.iter().copied().chain([link_local]).collect()
}

#[cfg(test)]
mod tests;
