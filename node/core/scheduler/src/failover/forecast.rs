//! Predicts whether a machine would fail over if some nodes were lost. No IO.
//!
//! The candidates pass the filters of a real takeover, and the ledger checks the result as it would check the proposal.
//! Nodes that are down already count as lost.

mod capacity;
mod nodes;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};

use fabric::limits::{LEASE_TTL, PLACE_CANDIDATES_MAX};
use fabric::model::{Capacity, Desired, ExternalSource, MachineRecord, Name, OnLoss, VolumeRecord};
use fabric::{Digest, NodeId, VolumeId};
use raft_store::state::{PlacementGroup, State};

use self::capacity::{Amount, Contest, Demand};
use crate::placement::inventory::BatchInventory;
use crate::placement::rejection_reason;
use crate::scheduler::Scheduler;

/// Why a machine would not restart on another node. Each name is that of the cause, which may be another machine of
/// the placement group, or a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    Pinned(Name),
    /// The machine has `--on-loss wait`.
    WaitsForDisk(Name),
    HostDirectory(Name),
    NoCopy(Name),
    /// The failover could exceed the volume's maximum loss, or no copy of a synchronous volume is in sync.
    MaxLoss(Name),
    /// The machine still runs without a lease.
    NoLease(Name),
    /// No remaining node with the machine's volumes accepts machines of its tenant.
    NoNode,
    /// A node could take over if it accepted new machines.
    Cordoned(NodeId),
    /// A node would meet the constraints if an operator approved its zone and labels.
    Unapproved(NodeId),
    Constraints(Name),
    /// The image has no variant for the remaining nodes.
    Architecture(Name),
    /// No remaining node is on the LAN of an attached network.
    Lan,
    /// No remaining node can run the virtual machine.
    Hypervisor,
    Capacity,
    /// No remaining node has the image.
    Image(Name),
    /// The ledger would refuse the takeover, as during a move.
    Refused,
}

type ImageHolders = BTreeMap<Digest, BTreeSet<NodeId>>;

/// One observation of the cluster, for any number of outages.
pub struct FailoverForecast {
    batch: BatchInventory,
    state: Arc<State>,
    /// The live nodes, most free memory first.
    live: Vec<NodeId>,
    /// The free capacity of each live node.
    free: BTreeMap<NodeId, Capacity>,
    down: Arc<BTreeSet<NodeId>>,
    image_holders: ImageHolders,
    stale_copies: BTreeSet<(VolumeId, NodeId)>,
    /// The machines that need a node already, and so compete in every outage.
    waiting: OnceLock<Competition>,
    /// The live nodes that meet a list of constraints.
    matching: Mutex<BTreeMap<Vec<String>, Arc<Vec<NodeId>>>>,
}

/// A set of lost nodes.
#[derive(Debug)]
pub struct Outage {
    /// Without those that are down already.
    lost: BTreeSet<NodeId>,
    down: Arc<BTreeSet<NodeId>>,
    /// The machines of `lost`.
    competition: OnceLock<Competition>,
}

impl Outage {
    pub fn has_lost(&self, node: NodeId) -> bool {
        self.lost.contains(&node) || self.down.contains(&node)
    }
}

/// The machines of all tenants that need a node after an outage.
#[derive(Debug, Default)]
struct Competition {
    all: Demand,
    /// The sum of the groups that may run on any node.
    anywhere: Amount,
    /// The sum of the groups that need a node's volume copies.
    by_node: BTreeMap<NodeId, Amount>,
}

impl Scheduler {
    /// `stale_copies` are too old for an automatic failover. `image_holders` adds to those that gossip lists.
    pub fn forecast(
        &self,
        stale_copies: BTreeSet<(VolumeId, NodeId)>,
        image_holders: BTreeMap<Digest, BTreeSet<NodeId>>,
    ) -> FailoverForecast {
        FailoverForecast::new(BatchInventory::observe(&*self.cluster), stale_copies, image_holders)
    }
}

impl FailoverForecast {
    fn new(batch: BatchInventory, stale_copies: BTreeSet<(VolumeId, NodeId)>, mut image_holders: ImageHolders) -> Self {
        let (mut free, mut down) = (BTreeMap::new(), BTreeSet::new());
        for (node, reported) in batch.observed_nodes() {
            if !node.alive {
                down.insert(node.id);
                continue;
            }
            free.insert(node.id, node.free);
            for image in reported.into_iter().flat_map(|reported| &reported.images) {
                image_holders.entry(*image).or_default().insert(node.id);
            }
        }
        let (state, mut live) = (batch.state(), Vec::from_iter(free.keys().copied()));
        live.sort_by_cached_key(|node| Reverse(free[node].memory_bytes));
        down.extend(state.nodes_with_machines().filter(|node| !state.nodes.contains_key(node)));
        let (down, waiting, matching) = (Arc::new(down), OnceLock::new(), Mutex::default());
        FailoverForecast { batch, state, live, free, down, image_holders, stale_copies, waiting, matching }
    }

    /// A forecast in which every node is up, and only `image_holders` have images.
    #[cfg(any(test, feature = "fixtures"))]
    pub fn for_tests(state: State, image_holders: Vec<NodeId>, stale_copies: BTreeSet<(VolumeId, NodeId)>) -> Self {
        let holders = BTreeSet::from_iter(image_holders);
        let images = state.machines.values().flat_map(|machine| machine.image_digests());
        let image_holders = images.map(|image| (image, holders.clone())).collect();
        let batch = BatchInventory::new(state, 0, &Default::default(), &Default::default(), &|_| true);
        Self::new(batch, stale_copies, image_holders)
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn live_nodes(&self) -> &[NodeId] {
        &self.live
    }

    /// The loss of `nodes`, and of those that are down now.
    pub fn outage(&self, nodes: impl IntoIterator<Item = NodeId>) -> Outage {
        let lost = nodes.into_iter().filter(|node| !self.down.contains(node)).collect();
        Outage { lost, down: self.down.clone(), competition: OnceLock::new() }
    }

    /// Whether the copy on `node` is sure to be within the maximum loss, which also covers the primary's lease.
    pub fn is_copy_recent(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        if volume.options.sync.is_some() {
            // The record lists exactly the copies that may be promoted.
            return volume.copies.iter().any(|copy| copy.node == node);
        }
        Self::allows_one_interval(volume) && !self.stale_copies.contains(&(volume.id, node))
    }

    /// Whether an asynchronous copy that is synced on time is within the maximum loss.
    pub fn allows_one_interval(volume: &VolumeRecord) -> bool {
        let least_ms = volume.interval_ms.saturating_add(LEASE_TTL.as_millis() as u64);
        volume.max_loss_ms().is_none_or(|max_ms| max_ms >= least_ms)
    }

    /// Why a machine on a lost node would stay down; `None` if it is sure to get another node. Assumes a quorum.
    pub fn obstacle(&self, outage: &Outage, machine: &MachineRecord) -> Option<Obstacle> {
        let group = self.state.scheduling_group(machine);
        match self.nodes_with_data(outage, &group) {
            Ok(holders) => self.check_placement(outage, machine, &group, holders.as_deref()).err(),
            // Copies go only to nodes that could run the machine.
            Err(no_copy @ Obstacle::NoCopy(_)) => self.node_obstacle(outage, machine, &group).or(Some(no_copy)),
            Err(obstacle) => Some(obstacle),
        }
    }

    /// Why a machine without a node waits; `None` if a node could run it now.
    pub fn wait_cause(&self, machine: &MachineRecord) -> Option<Obstacle> {
        let (now, group) = (self.outage([]), self.state.scheduling_group(machine));
        match self.nodes_with_data(&now, &group) {
            Ok(Some(holders)) => Some(self.explain(&now, machine, &group, Some(&holders))),
            // A machine without a node has no disk to wait for.
            Ok(None) | Err(Obstacle::WaitsForDisk(_)) => self.node_obstacle(&now, machine, &group),
            Err(obstacle) => Some(obstacle),
        }
    }

    /// The remaining nodes that can provide the group's volumes; `None` if any node can.
    fn nodes_with_data(&self, outage: &Outage, group: &PlacementGroup<'_>) -> Result<Option<Vec<NodeId>>, Obstacle> {
        for member in group.machines() {
            if member.spec.pinned.is_some() {
                return Err(Obstacle::Pinned(member.name.clone()));
            }
            if member.spec.options.on_loss == OnLoss::Wait && member.spec.options.root_disk().is_none() {
                return Err(Obstacle::WaitsForDisk(member.name.clone()));
            }
        }
        let mut common: Option<Vec<NodeId>> = None;
        for volume in group.volumes() {
            if matches!(volume.options.outside, Some(ExternalSource::HostPath { .. })) {
                return Err(Obstacle::HostDirectory(volume.name.clone()));
            }
            let holders = self.state.nodes_with_good_copy(volume);
            let Some(primary) = volume.primary.filter(|primary| primary.settled || !holders.is_empty()) else {
                continue;
            };
            let nodes = common.get_or_insert_with(|| holders.iter().copied().collect());
            nodes.retain(|node| holders.contains(node) && !outage.has_lost(*node));
            if nodes.is_empty() {
                return Err(Obstacle::NoCopy(volume.name.clone()));
            }
            nodes.retain(|node| *node == primary.node || self.is_copy_recent(volume, *node));
            if nodes.is_empty() {
                return Err(Obstacle::MaxLoss(volume.name.clone()));
            }
        }
        match group.machines().iter().find(|member| self.state.is_lease_waived(member)) {
            Some(member) => Err(Obstacle::NoLease(member.name.clone())),
            None => Ok(common),
        }
    }

    fn waiting(&self) -> &Competition {
        self.waiting.get_or_init(|| {
            let displaced = self.down.iter().flat_map(|node| self.state.machines_on(*node));
            // A machine with a wait reason fits nowhere even now.
            let pending = self.state.unplaced().filter(|machine| machine.wait_reason.is_none());
            self.competition(&self.outage([]), displaced.chain(pending).collect())
        })
    }

    fn competition(&self, outage: &Outage, machines: Vec<&MachineRecord>) -> Competition {
        let (state, mut competition, mut seen) = (&*self.state, Competition::default(), BTreeSet::new());
        for machine in machines.into_iter().filter(|machine| machine.desired == Desired::Running) {
            let group = state.scheduling_group(machine);
            if !seen.insert(group.ids().into_iter().min()) {
                continue;
            }
            let holders = match self.nodes_with_data(outage, &group) {
                Ok(holders) => holders,
                // These may end in time for a takeover.
                Err(Obstacle::MaxLoss(_) | Obstacle::NoLease(_)) => None,
                Err(_) if machine.placement.is_none() => None,
                Err(_) => continue,
            };
            let need = Amount::needed_by(&group.spec().resources);
            competition.all.add(need);
            if holders.is_none() {
                competition.anywhere = competition.anywhere.plus(need);
            }
            for node in holders.into_iter().flatten() {
                let local = competition.by_node.entry(node).or_default();
                *local = local.plus(need);
            }
        }
        competition
    }

    /// Examines `nodes` only until the machine is safe, so that the cost rarely depends on the size of the cluster.
    fn check_placement(
        &self,
        outage: &Outage,
        machine: &MachineRecord,
        group: &PlacementGroup<'_>,
        holders: Option<&[NodeId]>,
    ) -> Result<(), Obstacle> {
        let displaced = || outage.lost.iter().flat_map(|node| self.state.machines_on(*node)).collect();
        let rivals = [self.waiting(), outage.competition.get_or_init(|| self.competition(outage, displaced()))];
        let (spec, matching, mut targets) = (group.spec(), self.matching_nodes(group), Vec::new());
        let mut contest = Contest::new(Amount::needed_by(&spec.resources), rivals[0].all.plus(rivals[1].all));
        let has_volumes = |node: &NodeId| group.missing_volume_reason(*node, |it| outage.has_lost(it)).is_none();
        let nodes = holders.unwrap_or(&matching).iter().copied().filter(|node| self.has_space(outage, *node, &spec));
        let is_safe = self.batch.any_candidate(machine, nodes.filter(has_volumes), |node| {
            if rejection_reason(node, &spec).is_some() {
                return false;
            }
            targets.push(node.id);
            let [waiting, displaced] =
                rivals.map(|it| it.anywhere.plus(it.by_node.get(&node.id).copied().unwrap_or_default()));
            contest.add_node(Amount::of(node.free), waiting.plus(displaced))
        });
        if targets.is_empty() {
            return Err(self.explain(outage, machine, group, holders));
        }
        if !is_safe && !contest.totals_suffice() {
            return Err(Obstacle::Capacity);
        }
        if let Some(image) = targets.iter().find_map(|node| self.lost_image(outage, group, *node)) {
            return Err(Obstacle::Image(image));
        }
        targets.truncate(PLACE_CANDIDATES_MAX);
        self.state.takeover_wait_reason(machine, &targets, "").map_or(Ok(()), |_| Err(Obstacle::Refused))
    }

    /// An image of the group that `target` could no longer fetch.
    fn lost_image(&self, outage: &Outage, group: &PlacementGroup<'_>, target: NodeId) -> Option<Name> {
        let is_lost =
            |image: &Digest| self.image_holders.get(image).into_iter().flatten().all(|node| outage.has_lost(*node));
        group.machines().iter().find_map(|member| {
            if is_lost(&member.image_for(self.state.architecture_of(target))) {
                return Some(member.spec.image.clone());
            }
            let folder = member.spec.options.folder_images().find(is_lost)?;
            Some(self.state.image_by_digest(&member.tenant, folder)?.name.clone())
        })
    }
}
