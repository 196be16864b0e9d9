//! The scheduler's input: this node's view of all nodes, from the ledger, membership and gossip.

use std::sync::Arc;

use fabric::model::{Capacity, ImageRecord, MachineRecord, NodeRecord, NodeState};
use fabric::{GossipStates, MemberState, NodeId, Supplements};
use raft_store::limits::feature_level_of;
use raft_store::state::{Ineligible, Purpose, State};
use smartnode_cluster::{GOSSIPED_IMAGES_MAX, reports_disk_full, reports_unreachable};

use super::constraints::Requirements;
use super::{Candidate, ImageFit, Inventory, Unschedulable, count_zone_siblings};
use crate::cluster_view::ClusterView;

/// Whether a machine's image fits on a node, according to the node's gossip.
pub fn image_fit(state: &State, reported: &NodeState, machine: &MachineRecord) -> ImageFit {
    image_of(state, machine).map_or(ImageFit::Enough, |image| estimate_fit(image, reported))
}

fn image_of<'a>(state: &'a State, machine: &MachineRecord) -> Option<&'a ImageRecord> {
    let image = state.images.get(&(machine.tenant.clone(), machine.spec.image.clone()));
    image.filter(|image| image.digest == machine.image)
}

fn estimate_fit(image: &ImageRecord, reported: &NodeState) -> ImageFit {
    // A full image list may be truncated, so the node may have the image without listing it. A free space of 0 means
    // either full or unknown, so no estimate is made for it.
    let may_have = reported.images.contains(&image.digest) || reported.images.len() >= GOSSIPED_IMAGES_MAX;
    match reported.free.disk_bytes {
        spare if spare > 0 && !may_have => ImageFit::estimate(image.size_bytes, spare),
        _ => ImageFit::Enough,
    }
}

/// Builds the scheduling candidates for `machine`, one per node.
pub fn inventory(cluster: &dyn ClusterView, machine: &MachineRecord) -> Inventory {
    let mut batch = BatchInventory::observe(cluster);
    batch.candidates_for(machine);
    batch.candidates
}

/// One observation of the nodes for a batch of machines. It includes the batch's earlier choices, without which all its
/// machines would prefer the same node.
pub(crate) struct BatchInventory {
    state: Arc<State>,
    now_ms: u64,
    candidates: Inventory,
    /// In the order of `candidates`.
    nodes: Vec<ObservedNode>,
    assumed: Vec<(MachineRecord, NodeId)>,
}

struct ObservedNode {
    id: NodeId,
    reported: Option<Arc<NodeState>>,
    free: Capacity,
}

/// Decides how well a node suits one machine.
struct MachineFit<'a> {
    state: &'a State,
    now_ms: u64,
    machine: &'a MachineRecord,
    image: Option<&'a ImageRecord>,
    requirements: Requirements<'a>,
}

impl<'a> MachineFit<'a> {
    fn new(state: &'a State, now_ms: u64, machine: &'a MachineRecord, group: &'a [&'a MachineRecord]) -> Self {
        let (image, requirements) = (image_of(state, machine), Requirements::new(state, group));
        MachineFit { state, now_ms, machine, image, requirements }
    }

    fn apply(&self, node: &mut Candidate, gossip: Option<&NodeState>) {
        let MachineFit { state, now_ms, machine, image, .. } = *self;
        // The scheduler reports missing capacity separately.
        node.unschedulable = match state.check_eligibility(node.id, &machine.tenant, Purpose::Placement { now_ms }) {
            Err(Ineligible::Cordoned) if state.is_witness(node.id) => Some(Unschedulable::Witness),
            Err(reason) if reason != Ineligible::NoCapacity => Some(Unschedulable::Ineligible(reason)),
            _ => gossip.is_some_and(reports_unreachable).then_some(Unschedulable::NoInbound),
        };
        node.mismatch = self.requirements.mismatch(node.id, gossip);
        node.missed_preferences = self.requirements.missed_preferences(node.id);
        let variant = machine.image_for(state.architecture_of(node.id));
        node.has_image = gossip.is_some_and(|reported| reported.images.contains(&variant));
        node.image_fit = image
            .filter(|_| !node.has_image)
            .zip(gossip)
            .map_or(ImageFit::Enough, |(image, it)| estimate_fit(image, it));
    }
}

impl BatchInventory {
    pub(crate) fn observe(cluster: &dyn ClusterView) -> Self {
        let (ledger, members) = (cluster.ledger(), cluster.members().borrow().clone());
        let (gossiped, supplements) = cluster.gossiped();
        let is_alive =
            |node: NodeId| node == ledger.node() || members.get(&node).is_some_and(|it| it.state == MemberState::Alive);
        let now_ms = ledger.confirmed_time().as_millis() as u64;
        Self::new(ledger.read(State::clone), now_ms, &gossiped, &supplements, &is_alive)
    }

    pub(crate) fn new(
        state: State,
        now_ms: u64,
        gossiped: &GossipStates,
        supplements: &Supplements,
        is_alive: &dyn Fn(NodeId) -> bool,
    ) -> Self {
        let mut nodes = Vec::with_capacity(state.nodes.len());
        let mut candidate = |record: &NodeRecord| {
            let (gossip, free) = (gossiped.get(&record.id), state.free_capacity(record.id));
            nodes.push(ObservedNode { id: record.id, reported: gossip.cloned(), free });
            Candidate {
                id: record.id,
                name: record.name.clone(),
                zone: record.zone.clone(),
                capacity: record.capacity,
                free,
                alive: is_alive(record.id),
                disk_full: gossip.is_some_and(|reported| reports_disk_full(reported)),
                outdated: gossip
                    .and_then(|reported| feature_level_of(&reported.version))
                    .is_some_and(|level| level < state.settings.feature_level),
                hypervisor: supplements.host(record.id).and_then(|host| host.hypervisor.clone()),
                load_millis: gossip.map_or(0, |reported| reported.load_millis),
                pressure: supplements.pressure(record.id).unwrap_or_default(),
                available_bytes: gossip.map(|reported| reported.memory_available_bytes).filter(|bytes| *bytes > 0),
                // The other fields depend on the machine.
                mismatch: None,
                missed_preferences: 0,
                unschedulable: None,
                has_image: false,
                image_fit: ImageFit::Enough,
                failure_rank: 0,
                has_copies: false,
                siblings: 0,
                zone_siblings: 0,
            }
        };
        let candidates = state.nodes.values().map(|record| (record.id, candidate(record))).collect();
        BatchInventory { state: Arc::new(state), now_ms, candidates, nodes, assumed: Vec::new() }
    }

    pub(crate) fn state(&self) -> Arc<State> {
        self.state.clone()
    }

    /// Each node with its gossip. The fields that depend on a machine are not set.
    pub(crate) fn observed_nodes(&self) -> impl Iterator<Item = (&Candidate, Option<&NodeState>)> {
        self.candidates.values().zip(self.nodes.iter().map(|observed| observed.reported.as_deref()))
    }

    /// Whether `accepts` holds for one of `nodes` as a new owner of a scheduled machine. The fields that only affect
    /// the ranking are not set.
    pub(crate) fn any_candidate(
        &self,
        machine: &MachineRecord,
        mut nodes: impl Iterator<Item = NodeId>,
        mut accepts: impl FnMut(&Candidate) -> bool,
    ) -> bool {
        let group = self.state.migration_group(machine);
        let fit = MachineFit::new(&self.state, self.now_ms, machine, group.machines());
        nodes.any(|id| {
            let Ok(at) = self.nodes.binary_search_by_key(&id, |observed| observed.id) else { return false };
            let mut node = self.candidates[&id].clone();
            fit.apply(&mut node, self.nodes[at].reported.as_deref());
            accepts(&node)
        })
    }

    pub(crate) fn assume_placed(&mut self, machine: MachineRecord, node: NodeId) {
        if let Some(available) = self.candidates.get_mut(&node).and_then(|it| it.available_bytes.as_mut()) {
            *available = available.saturating_sub(machine.spec.resources.memory_bytes);
        }
        self.assumed.push((machine, node));
    }

    pub(crate) fn candidates_for(&mut self, machine: &MachineRecord) -> &Inventory {
        let (state, now_ms) = (&*self.state, self.now_ms);
        let copy_nodes = state.nodes_with_copies(machine);
        let group =
            if machine.placement.is_some() { state.migration_group(machine) } else { state.scheduling_group(machine) };
        let fit = MachineFit::new(state, now_ms, machine, group.machines());
        for (node, observed) in self.candidates.values_mut().zip(&self.nodes) {
            fit.apply(node, observed.reported.as_deref());
            node.failure_rank = machine.spec.options.history.failure_recency(node.id);
            node.has_copies = copy_nodes.contains(&node.id);
            (node.free, node.siblings) = (observed.free, 0);
        }
        for placement in state.siblings_of(machine).iter().filter_map(|sibling| sibling.placement) {
            if let Some(node) = self.candidates.get_mut(&placement.node) {
                node.siblings += 1;
            }
        }
        let (service, needed) = (machine.spec.service(), state.scheduling_group(machine).spec().resources);
        for (other, node) in &self.assumed {
            let Some(Candidate { siblings, free, .. }) = self.candidates.get_mut(node) else { continue };
            *siblings +=
                u32::from(service.is_some() && other.tenant == machine.tenant && other.spec.service() == service);
            // The ledger may reject an assumed placement, so it lowers the node's score but never excludes the node.
            let taken = other.spec.resources;
            free.cpu_millis -= taken.cpu_millis.min(free.cpu_millis.saturating_sub(needed.cpu_millis));
            free.memory_bytes -= taken.memory_bytes.min(free.memory_bytes.saturating_sub(needed.memory_bytes));
        }
        count_zone_siblings(&mut self.candidates);
        &self.candidates
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::{Role, SERVICE_LABEL};

    use super::*;
    use crate::{fixtures, rank_nodes};

    /// Places machines of 1 GiB in one batch on nodes of these sizes. Returns the number of machines per node.
    fn place_batch(node_gib: &[u64], machines: u8, service: Option<&str>) -> Vec<usize> {
        let mut state = State::default();
        for (number, gib) in (0u8..).zip(node_gib) {
            let Candidate { id, name, capacity, .. } = fixtures::candidate(number);
            let capacity = Capacity { memory_bytes: gib << 30, ..capacity };
            state.nodes.insert(id, NodeRecord { capacity, ..NodeRecord::new((id, id.0), name, Role::Voter) });
        }
        let mut batch = BatchInventory::new(state, 0, &GossipStates::new(), &Supplements::default(), &|_| true);
        let mut counts = vec![0; node_gib.len()];
        for number in 0..machines {
            let mut machine = fixtures::machine(number, None);
            machine.spec.resources.memory_bytes = 1 << 30;
            machine.spec.labels.extend(service.map(|name| (SERVICE_LABEL.to_owned(), name.to_owned())));
            let node = rank_nodes(machine.id, &machine.spec, batch.candidates_for(&machine)).unwrap()[0];
            counts[usize::from(node.0[0])] += 1;
            batch.assume_placed(machine, node);
        }
        counts
    }

    #[test]
    fn a_batch_fills_nodes_in_proportion_to_their_size() {
        assert_eq!(place_batch(&[8, 8, 16], 8, None), [2, 2, 4]);
    }

    #[test]
    fn replicas_in_one_batch_are_spread() {
        assert_eq!(place_batch(&[4, 4, 64], 6, Some("web")), [2, 2, 2]);
    }

    #[test]
    fn assumed_placements_exclude_no_node() {
        assert_eq!(place_batch(&[1], 2, None), [2]);
    }
}
