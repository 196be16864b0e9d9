//! Predicts whether a machine would fail over if some nodes were lost. No IO.
//!
//! The candidates pass the filters of a real takeover, and the ledger checks the result as it would check the proposal.
//! Nodes that are down already count as lost.

mod capacity;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use fabric::limits::{LEASE_TTL, PLACE_CANDIDATES_MAX};
use fabric::model::{Desired, ExternalSource, MachineRecord, Name, OnLoss, VolumeRecord};
use fabric::{Digest, NodeId, VolumeId};
use raft_store::state::{PlacementGroup, State};
use smartnode_cluster::GOSSIPED_IMAGES_MAX;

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
    /// The failover could exceed the volume's maximum loss.
    MaxLoss(Name),
    /// The machine still runs without a lease.
    NoLease(Name),
    /// No remaining node with the machine's volumes accepts machines of its tenant.
    NoNode,
    Constraints,
    Capacity,
    /// No remaining node has the image.
    Image,
    /// The ledger would refuse the takeover, as during a move.
    Refused,
}

/// One observation of the cluster, for any number of outages.
pub struct FailoverForecast {
    batch: BatchInventory,
    state: Arc<State>,
    /// The live nodes, most free memory first.
    live: Vec<NodeId>,
    down: BTreeSet<NodeId>,
    image_holders: BTreeMap<Digest, Vec<NodeId>>,
    /// Nodes whose gossiped image list is cut off. They are assumed to have every image.
    unlisted_holders: Vec<NodeId>,
    stale_copies: BTreeSet<(VolumeId, NodeId)>,
}

/// A set of lost nodes.
#[derive(Debug)]
pub struct Outage {
    lost: BTreeSet<NodeId>,
    competition: OnceLock<Competition>,
}

impl Outage {
    pub fn has_lost(&self, node: NodeId) -> bool {
        self.lost.contains(&node)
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
    /// `stale_copies` are too old for an automatic failover.
    pub fn forecast(&self, stale_copies: BTreeSet<(VolumeId, NodeId)>) -> FailoverForecast {
        FailoverForecast::new(BatchInventory::observe(&*self.cluster), stale_copies)
    }
}

impl FailoverForecast {
    fn new(batch: BatchInventory, stale_copies: BTreeSet<(VolumeId, NodeId)>) -> Self {
        let (mut live, mut down) = (Vec::new(), BTreeSet::new());
        let (mut image_holders, mut unlisted_holders) = (BTreeMap::<Digest, Vec<NodeId>>::new(), Vec::new());
        for (node, reported) in batch.observed_nodes() {
            if !node.alive {
                down.insert(node.id);
                continue;
            }
            live.push((Reverse(node.free.memory_bytes), node.id));
            let Some(reported) = reported else { continue };
            reported.images.iter().for_each(|image| image_holders.entry(*image).or_default().push(node.id));
            unlisted_holders.extend((reported.images.len() >= GOSSIPED_IMAGES_MAX).then_some(node.id));
        }
        live.sort();
        let (state, live) = (batch.state(), live.into_iter().map(|(_, node)| node).collect());
        down.extend(state.nodes_with_machines().filter(|node| !state.nodes.contains_key(node)));
        FailoverForecast { batch, state, live, down, image_holders, unlisted_holders, stale_copies }
    }

    /// A forecast in which every node is up, and only `image_holders` have images.
    #[cfg(any(test, feature = "fixtures"))]
    pub fn for_tests(state: State, image_holders: Vec<NodeId>, stale_copies: BTreeSet<(VolumeId, NodeId)>) -> Self {
        let batch = BatchInventory::new(state, 0, &Default::default(), &Default::default(), &|_| true);
        FailoverForecast { unlisted_holders: image_holders, ..Self::new(batch, stale_copies) }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn live_nodes(&self) -> &[NodeId] {
        &self.live
    }

    /// The loss of `nodes`, and of those that are down now.
    pub fn outage(&self, nodes: impl IntoIterator<Item = NodeId>) -> Outage {
        Outage { lost: nodes.into_iter().chain(self.down.iter().copied()).collect(), competition: OnceLock::new() }
    }

    /// Whether the copy on `node` is sure to be within the maximum loss, which also covers the primary's lease.
    pub fn is_copy_recent(&self, volume: &VolumeRecord, node: NodeId) -> bool {
        let least_ms = volume.interval_ms.saturating_add(LEASE_TTL.as_millis() as u64);
        volume.max_loss_ms().is_none_or(|max_ms| max_ms >= least_ms) && !self.stale_copies.contains(&(volume.id, node))
    }

    /// Why a machine on a lost node would stay down; `None` if it is sure to get another node. Assumes a quorum.
    pub fn obstacle(&self, outage: &Outage, machine: &MachineRecord) -> Option<Obstacle> {
        let group = self.state.scheduling_group(machine);
        self.nodes_with_data(outage, &group)
            .and_then(|holders| self.check_placement(outage, machine, &group, holders.as_deref().unwrap_or(&self.live)))
            .err()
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

    fn competition(&self, outage: &Outage) -> Competition {
        let (state, mut competition, mut seen) = (&*self.state, Competition::default(), BTreeSet::new());
        let displaced = outage.lost.iter().flat_map(|node| state.machines_on(*node));
        // A machine with a wait reason fits nowhere even now.
        let pending = state.unplaced().filter(|machine| machine.wait_reason.is_none());
        for machine in displaced.chain(pending).filter(|machine| machine.desired == Desired::Running) {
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
        nodes: &[NodeId],
    ) -> Result<(), Obstacle> {
        let (spec, competition) = (group.spec(), outage.competition.get_or_init(|| self.competition(outage)));
        let mut contest = Contest::new(Amount::needed_by(&spec.resources), competition.all);
        let (mut targets, mut obstacle) = (Vec::new(), Obstacle::NoNode);
        let has_volumes = |node: &NodeId| group.missing_volume_reason(*node, |it| outage.has_lost(it)).is_none();
        let remaining = nodes.iter().copied().filter(|node| !outage.has_lost(*node)).filter(has_volumes);
        let is_safe = self.batch.any_candidate(machine, remaining, |node| {
            if node.unschedulable.is_some() {
                return false;
            }
            if node.mismatch.is_none() {
                obstacle = Obstacle::Capacity;
            } else if obstacle == Obstacle::NoNode {
                obstacle = Obstacle::Constraints;
            }
            if rejection_reason(node, &spec).is_some() {
                return false;
            }
            targets.push(node.id);
            let local = competition.by_node.get(&node.id).copied().unwrap_or_default();
            contest.add_node(Amount::of(node.free), competition.anywhere.plus(local))
        });
        if !is_safe && !contest.totals_suffice() {
            return Err(obstacle);
        }
        if !targets.iter().all(|node| self.keeps_images(outage, group, *node)) {
            return Err(Obstacle::Image);
        }
        targets.truncate(PLACE_CANDIDATES_MAX);
        self.state.takeover_wait_reason(machine, &targets, "").map_or(Ok(()), |_| Err(Obstacle::Refused))
    }

    /// Whether `target` could still fetch the group's images.
    fn keeps_images(&self, outage: &Outage, group: &PlacementGroup<'_>, target: NodeId) -> bool {
        group.machines().iter().all(|member| {
            let holders = self.image_holders.get(&member.image_for(self.state.architecture_of(target)));
            holders.into_iter().flatten().chain(&self.unlisted_holders).any(|node| !outage.has_lost(*node))
        })
    }
}
