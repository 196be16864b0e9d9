//! The difference between two views of one node. It is built from the changed keys, without building either view, and
//! contains only records that are in one of the two.

use std::cmp::Ordering;

use fabric::model::{MachineRecord, Name, NetworkRecord, Vni, VolumeRecord};
use fabric::wire::WireError;
use fabric::{MachineId, NodeId};

use super::changes::{Changes, Checkpoint};
use super::delta::encode_delta;
use super::ports::{ingress_listeners, owners_of};
use super::sorted::{patch, reduce};
use super::{
    FeedView, Neighbour, NetworkService, NetworkView, PortOwner, PublishedPort, attached_networks, bounds_for_node,
    networks_for_node, port_owners, published_port, volumes_for_node,
};
use crate::state::{State, Topic};

/// Two partial views. A network that is only in `removed` leaves the view.
#[derive(Debug, Clone, Default)]
pub(crate) struct ViewDelta {
    removed: FeedView,
    /// New and changed records, and all fields of [`FeedView::head`].
    added: FeedView,
}

/// The keys that a delta changes.
#[derive(Debug, Default)]
pub(crate) struct ViewChange {
    pub(crate) topics: Vec<Topic>,
    pub(crate) neighbours: Vec<(Vni, MachineId)>,
    pub(crate) services: Vec<(Vni, Name)>,
}

impl ViewChange {
    fn add_members(&mut self, view: &NetworkView) {
        self.neighbours.extend(view.neighbours.iter().map(|it| (view.network.vni, it.machine)));
        self.services.extend(view.services.iter().map(|it| (view.network.vni, it.name.clone())));
    }
}

fn machine_order(node: NodeId) -> impl Fn(&MachineRecord, &MachineRecord) -> Ordering {
    let key = move |it: &MachineRecord| (it.placement.is_none_or(|placement| placement.node != node), it.id);
    move |a, b| key(a).cmp(&key(b))
}

fn volume_order(a: &VolumeRecord, b: &VolumeRecord) -> Ordering {
    a.id.cmp(&b.id)
}

fn neighbour_order(a: &Neighbour, b: &Neighbour) -> Ordering {
    a.machine.cmp(&b.machine)
}

fn service_order(a: &NetworkService, b: &NetworkService) -> Ordering {
    a.name.cmp(&b.name)
}

fn port_order(a: &PublishedPort, b: &PublishedPort) -> Ordering {
    let key = |it: &PublishedPort| (it.kind.host_protocol(), it.port.host_port, it.machine, it.port.ip);
    key(a).cmp(&key(b))
}

fn position_of(networks: &[NetworkView], vni: Vni) -> Option<usize> {
    networks.iter().position(|it| it.network.vni == vni)
}

/// Whether `node` has a machine in one of the networks of `machine`.
fn shares_network(state: &State, node: NodeId, machine: &MachineRecord) -> bool {
    let Some(claims) = state.index.claims.get(&node) else { return false };
    claims.networks.iter().any(|(vni, _)| machine.interfaces.iter().any(|interface| interface.vni == *vni))
}

impl ViewDelta {
    /// Returns `None` if the node's view is unchanged.
    pub(crate) fn between(base: &Checkpoint, head: &Checkpoint, changes: &Changes, node: NodeId) -> Option<Self> {
        let (old, new) = (&base.state, &head.state);
        let is_own = changes.contains(Topic::Node(node));
        let mut delta = ViewDelta::default();
        if is_own {
            delta.diff_machines(old, new, changes, node);
        }
        // A tenant can enter or leave the view only with a machine. One that shares a network is not its only machine.
        let is_alone = |machine: &MachineRecord, other: &State| {
            !other.index.has_claim(node, machine.id) && !shares_network(other, node, machine)
        };
        let reuses_id = |it: &MachineRecord| old.machines.get(&it.id).is_some_and(|before| before.tenant != it.tenant);
        if changes.affects_bounds
            || delta.added.machines.iter().any(reuses_id)
            || delta.removed.machines.iter().any(|machine| is_alone(machine, new))
        {
            let (mut before, mut after) = (bounds_for_node(old, node), bounds_for_node(new, node));
            after.retain(|tenant, bounds| before.remove(tenant).as_ref() != Some(&*bounds));
            (delta.removed.bounds, delta.added.bounds) = (before, after);
        } else {
            let tenants = delta.added.machines.iter().filter(|it| is_alone(it, old)).map(|it| &it.tenant);
            delta.added.bounds.extend(tenants.filter_map(|tenant| Some((tenant.clone(), new.bounds_of(tenant)?))));
        }
        let has_changed = |vni: Vni| changes.contains(Topic::Network(vni));
        if is_own || (changes.affects_networks() && attached_networks(new, node).any(has_changed)) {
            delta.diff_networks(old, new, changes, node);
        }
        if changes.contains(Topic::Ports) || changes.affects_bounds {
            delta.diff_ports(old, new, &changes.machines, changes.affects_bounds);
            (delta.removed.ingress_listeners, delta.added.ingress_listeners) =
                (ingress_listeners(old), ingress_listeners(new));
            reduce(&mut delta.removed.ingress_listeners, &mut delta.added.ingress_listeners, &Ord::cmp);
        }
        let empty = FeedView::default();
        let is_same_group = base.members == head.members && base.witnesses == head.witnesses;
        if !is_own && !changes.affects_all && is_same_group && delta.removed == empty && delta.added == empty {
            return None;
        }
        let fields = FeedView::head(new, node, head.at, head.members.clone());
        delta.added.set_head(FeedView { witnesses: head.witnesses.clone(), ..fields });
        Some(delta)
    }

    fn diff_machines(&mut self, old: &State, new: &State, changes: &Changes, node: NodeId) {
        for (side, state) in [(&mut self.removed, old), (&mut self.added, new)] {
            let Some(claims) = state.index.claims.get(&node) else { continue };
            let ids = claims.owned.iter().chain(&claims.reserved);
            let changed = ids.filter(|id| changes.machines.binary_search(id).is_ok());
            side.machines = changed.filter_map(|id| state.machines.get(id)).cloned().collect();
        }
        let has_mounts = |side: &FeedView| side.machines.iter().any(|it| it.spec.options.mounts().next().is_some());
        if changes.contains(Topic::Volumes) || has_mounts(&self.removed) || has_mounts(&self.added) {
            (self.removed.volumes, self.added.volumes) = (volumes_for_node(old, node), volumes_for_node(new, node));
        }
        reduce(&mut self.removed.machines, &mut self.added.machines, &machine_order(node));
        reduce(&mut self.removed.volumes, &mut self.added.volumes, &volume_order);
    }

    fn diff_networks(&mut self, old: &State, new: &State, changes: &Changes, node: NodeId) {
        let after = networks_for_node(new, node);
        let mut before = if changes.contains(Topic::Node(node)) { networks_for_node(old, node) } else { after.clone() };
        for vni in after {
            if !before.remove(&vni) {
                self.added.networks.extend(NetworkView::from_state(new, vni));
            } else if changes.contains(Topic::Network(vni))
                && let Some((removed, added)) = diff_network(old, new, changes, vni)
            {
                self.removed.networks.push(removed);
                self.added.networks.push(added);
            }
        }
        let left = before.iter().filter_map(|vni| old.networks.get(vni));
        self.removed.networks.extend(left.map(|network| NetworkView::empty(network.clone())));
    }

    /// Advances a view's published ports and their owners from `old` to `new`, in which the `changed` machines differ.
    /// Returns whether the view changed.
    pub(super) fn update_ports(view: &mut FeedView, old: &State, new: &State, changed: &[MachineId]) -> bool {
        let mut delta = ViewDelta::default();
        delta.diff_ports(old, new, changed, old.tenant_policies != new.tenant_policies);
        let ViewDelta { removed, added } = delta;
        let has_changed = [&removed, &added].iter().any(|it| it.published_ports.len() + it.port_owners.len() > 0);
        patch(&mut view.published_ports, 0, &removed.published_ports, added.published_ports, &port_order);
        patch_owners(&mut view.port_owners, &removed.port_owners, added.port_owners);
        has_changed
    }

    fn diff_ports(&mut self, old: &State, new: &State, changed: &[MachineId], affects_bounds: bool) {
        let ViewDelta { removed, added } = self;
        for (side, state) in [(&mut *removed, old), (&mut *added, new)] {
            let machines = changed.iter().filter_map(|id| state.machines.get(id));
            let publishers = || machines.clone().filter(|it| it.spec.ports().next().is_some());
            let ports =
                publishers().flat_map(|it| it.spec.ports().filter_map(move |port| published_port(state, it, port)));
            patch(&mut side.published_ports, 0, &[], ports.collect(), &port_order);
            side.port_owners = if affects_bounds { port_owners(state) } else { owners_of(state, &mut publishers()) };
        }
        reduce(&mut removed.published_ports, &mut added.published_ports, &port_order);
        added.port_owners.retain_mut(|owner| {
            let Ok(at) = removed.port_owners.binary_search_by(|it| it.tenant.cmp(&owner.tenant)) else { return true };
            let before = &mut removed.port_owners[at];
            reduce(&mut before.machines, &mut owner.machines, &MachineId::cmp) || before != owner
        });
        removed.port_owners.retain(|owner| !owner.machines.is_empty());
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        encode_delta(&self.removed.encode(), &self.added.encode())
    }

    pub(crate) fn decode(position: ((u64, u64), u64), removed: &[u8], added: &[u8]) -> Result<Self, WireError> {
        Ok(ViewDelta { removed: FeedView::decode(position, removed)?, added: FeedView::decode(position, added)? })
    }

    /// Whether the delta changes only the members of networks, or published ports.
    pub(crate) fn is_routing_only(&self, view: &FeedView) -> bool {
        let ViewDelta { removed, added } = self;
        let is_same_record = |it: &NetworkView| view.networks.iter().any(|known| known.network == it.network);
        [removed, added].iter().all(|it| it.machines.is_empty() && it.volumes.is_empty() && it.bounds.is_empty())
            && removed.networks.len() == added.networks.len()
            && added.networks.iter().all(is_same_record)
            && (&added.node, added.removed, added.placement_revision)
                == (&view.node, view.removed, view.placement_revision)
            && (&added.members, &added.witnesses) == (&view.members, &view.witnesses)
            && (&added.roles, &added.time_corrections) == (&view.roles, &view.time_corrections)
    }

    /// Lists the keys that applying the delta to `view` changes.
    pub(crate) fn describe(&self, view: &FeedView, node: NodeId) -> ViewChange {
        let mut change = ViewChange::default();
        change.topics.extend((!self.is_routing_only(view)).then_some(Topic::Node(node)));
        for side in [&self.removed, &self.added] {
            let ports = side.published_ports.len() + side.port_owners.len() + side.ingress_listeners.len();
            change.topics.extend((ports > 0).then_some(Topic::Ports));
            change.topics.extend((!side.bounds.is_empty()).then_some(Topic::Tenants));
            for network in &side.networks {
                change.topics.push(Topic::Network(network.network.vni));
                network.routed.iter().chain([network]).for_each(|part| change.add_members(part));
            }
        }
        // A reader may miss that a network left and returned, and must still drop the members deleted meanwhile.
        for known in view.networks.iter().filter(|it| position_of(&self.removed.networks, it.network.vni).is_some()) {
            let after = position_of(&self.added.networks, known.network.vni).map(|at| &self.added.networks[at]);
            let stays = |vni| after.is_some_and(|it| it.network.vni == vni || position_of(&it.routed, vni).is_some());
            let left = known.routed.iter().chain([known]).filter(|part| !stays(part.network.vni));
            left.for_each(|part| change.add_members(part));
        }
        change
    }

    pub(crate) fn apply(self, view: &mut FeedView, node: NodeId) {
        use std::mem::take;
        let ViewDelta { mut removed, mut added } = self;
        patch(&mut view.machines, 0, &removed.machines, take(&mut added.machines), &machine_order(node));
        patch(&mut view.volumes, 0, &removed.volumes, take(&mut added.volumes), &volume_order);
        patch(&mut view.published_ports, 0, &removed.published_ports, take(&mut added.published_ports), &port_order);
        patch(
            &mut view.ingress_listeners,
            0,
            &removed.ingress_listeners,
            take(&mut added.ingress_listeners),
            &Ord::cmp,
        );
        patch_owners(&mut view.port_owners, &removed.port_owners, take(&mut added.port_owners));
        removed.bounds.keys().for_each(|tenant| drop(view.bounds.remove(tenant)));
        view.bounds.extend(take(&mut added.bounds));
        for mut network in take(&mut added.networks) {
            patch_network(&mut network, &mut view.networks, &mut removed.networks);
            let at = view.networks.partition_point(|it| it.network.vni < network.network.vni);
            view.networks.insert(at, network);
        }
        view.networks.retain(|it| position_of(&removed.networks, it.network.vni).is_none());
        view.set_head(added);
    }
}

/// The removed and added parts of a network that stays in the view; `None` if it is unchanged.
fn diff_network(old: &State, new: &State, changes: &Changes, vni: Vni) -> Option<(NetworkView, NetworkView)> {
    let changed_part = |state: &State, network: &NetworkRecord| {
        let mut view = NetworkView::without_members(state, network);
        let machines = changes.machines_in(network.vni).filter_map(|id| state.machines.get(id));
        view.neighbours.extend(machines.filter_map(|machine| Neighbour::of(state, machine, network.vni)));
        let first = changes.services.partition_point(|(tenant, _)| *tenant < network.tenant);
        let keys = changes.services[first..].iter().take_while(|(tenant, _)| *tenant == network.tenant);
        view.services.extend(keys.filter_map(|key| NetworkService::of(state, state.services.get(key)?, network)));
        view
    };
    let mut removed = NetworkView::with_routes(old, vni, &changed_part)?;
    let mut added = NetworkView::with_routes(new, vni, &|state, network| {
        let is_known = network.vni == vni || position_of(&removed.routed, network.vni).is_some();
        if is_known { changed_part(state, network) } else { NetworkView::without_routes(state, network) }
    })?;
    if removed == added {
        return None;
    }
    reduce_network(&mut removed, &mut added);
    Some((removed, added))
}

fn reduce_network(old: &mut NetworkView, new: &mut NetworkView) {
    let (mut before, mut after) =
        (old.neighbours.split_off(old.client_count), new.neighbours.split_off(new.client_count));
    reduce(&mut before, &mut after, &neighbour_order);
    reduce(&mut old.services, &mut new.services, &service_order);
    // VPN clients are few, so they are replaced together.
    if old.neighbours == new.neighbours {
        (old.neighbours, old.client_count, new.neighbours, new.client_count) = (Vec::new(), 0, Vec::new(), 0);
    }
    old.neighbours.append(&mut before);
    new.neighbours.append(&mut after);
    for peer in &mut new.routed {
        if let Some(at) = position_of(&old.routed, peer.network.vni) {
            reduce_network(&mut old.routed[at], peer);
        }
    }
}

/// Completes `added` with the unchanged members of its network, whose entries it takes out of `known` and `removed`.
fn patch_network(added: &mut NetworkView, known: &mut Vec<NetworkView>, removed: &mut Vec<NetworkView>) {
    let take = |list: &mut Vec<NetworkView>| position_of(list, added.network.vni).map(|at| list.remove(at));
    let (Some(mut known), Some(mut removed)) = (take(known), take(removed)) else { return };
    let machines = added.neighbours.split_off(added.client_count);
    if added.client_count == 0 && removed.client_count == 0 {
        (added.neighbours, added.client_count) = (known.neighbours, known.client_count);
    } else {
        added.neighbours.append(&mut known.neighbours.split_off(known.client_count));
    }
    let gone = &removed.neighbours[removed.client_count..];
    patch(&mut added.neighbours, added.client_count, gone, machines, &neighbour_order);
    let services = std::mem::replace(&mut added.services, known.services);
    patch(&mut added.services, 0, &removed.services, services, &service_order);
    for peer in &mut added.routed {
        patch_network(peer, &mut known.routed, &mut removed.routed);
    }
}

fn patch_owners(owners: &mut Vec<PortOwner>, removed: &[PortOwner], added: Vec<PortOwner>) {
    for mut owner in added {
        match owners.binary_search_by(|it| it.tenant.cmp(&owner.tenant)) {
            Ok(at) => {
                let machines = std::mem::replace(&mut owner.machines, std::mem::take(&mut owners[at].machines));
                patch(&mut owner.machines, 0, &[], machines, &MachineId::cmp);
                owners[at] = owner;
            }
            Err(at) => owners.insert(at, owner),
        }
    }
    for owner in removed {
        let Ok(at) = owners.binary_search_by(|it| it.tenant.cmp(&owner.tenant)) else { continue };
        patch(&mut owners[at].machines, 0, &owner.machines, Vec::new(), &MachineId::cmp);
        if owners[at].machines.is_empty() {
            owners.remove(at);
        }
    }
}
