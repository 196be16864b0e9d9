//! Reads the changes to a node's networks from its replica or its feed, without visiting unchanged members.

use std::sync::Arc;

use fabric::NodeId;
use fabric::model::{NetworkRecord, Vni};

use super::{Checkpoint, FeedView, Neighbour, NetworkService, NetworkView, ViewChange, ViewDelta, networks, ports};
use crate::state::{ChangedMembers, State};

/// The position of one reader. See [`crate::ledger::Ledger::overlay_update`].
#[derive(Default)]
pub struct OverlayCursor {
    view: Arc<FeedView>,
    /// The state of the last update, unless that came from the feed.
    state: Option<State>,
    /// The version of the feed's view at the last update; 0 if that came from the replica.
    pub(crate) feed_version: u64,
    /// The revision of the ports in `view`, if it is known.
    ports_revision: Option<u64>,
}

pub struct OverlayUpdate {
    /// The node's record, machines, bounds and ports, and the ledger's members and feature level. Its networks list no
    /// members.
    pub view: Arc<FeedView>,
    /// All networks of the node, by VNI.
    pub networks: Vec<NetworkUpdate>,
    /// A member that is listed here but is missing from a network is not in that network.
    pub changed: ChangedMembers,
}

pub struct NetworkUpdate {
    pub view: NetworkView,
    /// Whether `view` lists all members. Otherwise it may omit unchanged ones, and has the same peers as before.
    pub is_complete: bool,
}

impl OverlayCursor {
    /// Advances to a replica's state. Returns `None` if the cursor is already there.
    pub(crate) fn read_state(
        &mut self,
        node: NodeId,
        Checkpoint { at, state, members, .. }: Checkpoint,
        ports_revision: Option<u64>,
    ) -> Option<OverlayUpdate> {
        if self.state.is_some() && (self.view.at, &self.view.members) == (at, &members) {
            return None;
        }
        let changed = self.state.as_ref().map(|before| state.members_changed_since(before));
        let mut view = copy_ports(&self.view);
        if let Some((before, changed)) = self.state.as_ref().zip(changed.as_ref()) {
            ViewDelta::update_ports(&mut view, before, &state, &changed.machines);
        } else {
            (view.published_ports, view.port_owners) = (super::published_ports(&state), ports::port_owners(&state));
        }
        if ports_revision.is_none() || ports_revision != self.ports_revision {
            view.ingress_listeners = ports::ingress_listeners(&state);
        }
        (view.at, view.members, view.node) = (at, members, state.nodes.get(&node).cloned());
        view.feature_level = state.settings.feature_level;
        let mut vnis: Vec<Vni> = networks::vpn_networks(&state, node).collect();
        for machine in state.machines_on(node).chain(state.machines_reserved_on(node)) {
            vnis.extend(machine.interfaces.iter().map(|interface| interface.vni));
            if !view.bounds.contains_key(&machine.tenant) {
                view.bounds.extend(state.bounds_of(&machine.tenant).map(|bounds| (machine.tenant.clone(), bounds)));
            }
            view.machines.push(machine.clone());
        }
        vnis.sort();
        vnis.dedup();
        let update = self.finish(view, &vnis, changed, &|vni, only| match only {
            Some(only) => {
                NetworkView::with_routes(&state, vni, &|state, network| select_in_state(state, network, only))
            }
            None => NetworkView::from_state(&state, vni),
        });
        (self.state, self.feed_version, self.ports_revision) = (Some(state), 0, ports_revision);
        Some(update)
    }

    /// Advances to the feed's view. `changes` lead there from `feed_version`; `None` if they are unknown.
    pub(crate) fn read_view(
        &mut self,
        feed: &FeedView,
        version: u64,
        changes: Option<Vec<Arc<ViewChange>>>,
    ) -> Option<OverlayUpdate> {
        let changes = changes.filter(|_| self.state.is_none());
        if self.view.at == feed.at && changes.as_ref().is_some_and(Vec::is_empty) {
            return None;
        }
        let view = FeedView {
            at: feed.at,
            feature_level: feed.feature_level,
            node: feed.node.clone(),
            members: feed.members.clone(),
            machines: feed.machines.clone(),
            bounds: feed.bounds.clone(),
            ..copy_ports(feed)
        };
        let vnis: Vec<Vni> = feed.networks.iter().map(|it| it.network.vni).collect();
        let update = self.finish(view, &vnis, changes.map(|it| touched_members(feed, &it)), &|vni, only| {
            let network = feed.networks.iter().find(|it| it.network.vni == vni)?;
            Some(only.map_or_else(|| network.clone(), |only| select(network, only)))
        });
        (self.state, self.feed_version, self.ports_revision) = (None, version, None);
        Some(update)
    }

    fn finish(
        &mut self,
        mut view: FeedView,
        vnis: &[Vni],
        changed: Option<ChangedMembers>,
        read: &dyn Fn(Vni, Option<&ChangedMembers>) -> Option<NetworkView>,
    ) -> OverlayUpdate {
        let mut networks = Vec::new();
        for vni in vnis {
            let known = self.view.networks.iter().find(|it| it.network.vni == *vni);
            let partial = known
                .zip(changed.as_ref())
                .and_then(|(known, changed)| read(*vni, Some(changed)).filter(|new| layout(new).eq(layout(known))));
            let is_complete = partial.is_none();
            let Some(network) = partial.or_else(|| read(*vni, None)) else { continue };
            view.networks.push(select(&network, &ChangedMembers::default()));
            networks.push(NetworkUpdate { view: network, is_complete });
        }
        self.view = Arc::new(view);
        OverlayUpdate { view: self.view.clone(), networks, changed: changed.unwrap_or_default() }
    }
}

fn records(network: &NetworkView) -> impl Iterator<Item = &NetworkRecord> {
    network.routed.iter().chain([network]).map(|it| &it.network)
}

/// Identifies a network and its peers. The creation time tells apart networks that have had the same VNI.
fn layout(network: &NetworkView) -> impl Iterator<Item = (Vni, u64)> {
    records(network).map(|record| (record.vni, record.created_ms))
}

fn copy_ports(view: &FeedView) -> FeedView {
    FeedView {
        published_ports: view.published_ports.clone(),
        port_owners: view.port_owners.clone(),
        ingress_listeners: view.ingress_listeners.clone(),
        ..FeedView::default()
    }
}

fn touched_members(feed: &FeedView, changes: &[Arc<ViewChange>]) -> ChangedMembers {
    let mut changed = ChangedMembers::default();
    for change in changes {
        changed.machines.extend(change.neighbours.iter().map(|(_, machine)| *machine));
        for (vni, service) in &change.services {
            let network = feed.networks.iter().flat_map(records).find(|record| record.vni == *vni);
            changed.services.extend(network.map(|record| (record.tenant.clone(), service.clone())));
        }
    }
    changed.sorted()
}

/// Reads a network with only its VPN clients and the given members.
fn select_in_state(state: &State, network: &NetworkRecord, only: &ChangedMembers) -> NetworkView {
    let mut view = NetworkView::without_members(state, network);
    let machines = only.machines.iter().filter_map(|id| state.machines.get(id));
    view.neighbours.extend(machines.filter_map(|machine| Neighbour::of(state, machine, network.vni)));
    let services = only.services.iter().filter_map(|key| state.services.get(key));
    view.services.extend(services.filter_map(|service| NetworkService::of(state, service, network)));
    view
}

/// Copies a network with only the given members.
fn select(view: &NetworkView, only: &ChangedMembers) -> NetworkView {
    let mut selected = NetworkView { extras: view.extras.clone(), ..NetworkView::empty(view.network.clone()) };
    selected.neighbours.extend(only.machines.iter().filter_map(|id| view.neighbour(*id)).cloned());
    for (_, name) in only.services.iter().filter(|(tenant, _)| *tenant == view.network.tenant) {
        let at = view.services.binary_search_by(|it| it.name.cmp(name)).ok();
        selected.services.extend(at.map(|at| view.services[at].clone()));
    }
    selected.routed = view.routed.iter().map(|peer| select(peer, only)).collect();
    selected
}
