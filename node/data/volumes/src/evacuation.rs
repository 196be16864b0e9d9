//! Moves volumes that do not move along with a machine: off a draining node, or to a new primary after their node was
//! removed.
//!
//! A drain finishes only when removing the node would lose no volume. This module decides which volumes move and where;
//! [`move_volume`] moves them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Desired, MachineRecord, MachineSpec, RaftRole, Resources, Role, VolumeRecord};
use fabric::{Backoff, Code, Digest, MachineId, NodeId, Peer, Refusal, RpcKind, VolumeId, records, wire};
use futures_util::future::BoxFuture;
use raft_store::state::{State, Topic};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::types::VolumeMove;
use smartnode_cluster::{Cluster, Progress, Starting, decode_message, require_started, volume_holders};
use smartnode_scheduler::Inventory;
use tokio_util::sync::CancellationToken;

use crate::activity::operations::with_move_progress;
use crate::copy_placement::HoldersResponseV1;
use crate::manager::VolumeManager;
use crate::volume_move::{move_volume, promote_copy, wait_settled};
use crate::{locality, unfinished_clones};

/// Requests destinations for a volume from a voter, since workers have no records of other nodes.
pub(crate) const VOLUME_TARGETS: RpcKind = 325;
/// Maximum number of nodes tried per volume, since a disk may turn out to be full.
const ATTEMPTS_MAX: usize = 3;
/// How often the leader checks for volumes without a primary.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How often a drain checks for volumes that pending machines need.
const DEMAND_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node may take to confirm a snapshot or clone that it finished before the source volume failed over.
const STRANDED_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeTargetsRequestV1 {
    pub volume: VolumeId,
    /// The node to move the volume off.
    pub from: NodeId,
}

records!(VolumeTargetsRequestV1 = (535, 1));

/// Selects the volumes that leave a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    /// All volumes, for a drain.
    All,
    /// Volumes that belong in another node pool because of node dedication.
    Misplaced,
}

/// The volumes that have their primary or only good copy on `node`, and that will not move along with a machine. Only
/// copies on available nodes count.
fn volumes_to_evacuate<'a>(
    state: &'a State,
    role: Role,
    node: NodeId,
    selection: Selection,
    is_available: impl Fn(NodeId) -> bool + 'a,
) -> impl Iterator<Item = &'a VolumeRecord> + 'a {
    state.volumes_on(node).filter(move |volume| {
        let (good, user_of) = (volume_holders(state, volume, role), state.pinning_machine(volume));
        let is_primary = volume.primary.is_some_and(|primary| primary.node == node);
        let moves_with_user =
            user_of.is_some_and(|user| user.placement.is_some_and(|placement| placement.node == node));
        let is_dropped = |holder: NodeId| volume.dropped_copies().any(|dropped| dropped == holder);
        let can_replace = |other: &NodeId| *other != node && is_available(*other) && !is_dropped(*other);
        let is_elsewhere = is_dropped(node) || good.difference(&state.partial_holders(volume)).any(can_replace);
        let is_selected = selection == Selection::All || state.is_misplaced_volume(volume, node);
        if volume.options.is_standby() {
            return is_selected && is_primary && good.contains(&node);
        }
        is_selected && good.contains(&node) && !moves_with_user && (is_primary || !is_elsewhere)
    })
}

/// Whether a pending machine needs the volume, and no machine of its placement group is on a node.
fn is_awaited(state: &State, volume: &VolumeRecord) -> bool {
    state.users_of(volume).into_iter().any(|user| {
        user.desired == Desired::Running && state.group_members(user).iter().all(|member| member.placement.is_none())
    })
}

/// Moves the volumes of pending machines off their primary `node`. Returns whether all attempts succeeded.
async fn evacuate_awaited(manager: &Arc<VolumeManager>, node: NodeId, progress: &Progress) -> bool {
    let cluster = &manager.cluster;
    let awaited: Vec<VolumeRecord> = cluster.ledger().read(|state| {
        let volumes = volumes_to_evacuate(state, cluster.role(), node, Selection::All, |_| true);
        let is_primary = |volume: &VolumeRecord| volume.primary.is_some_and(|primary| primary.node == node);
        volumes.filter(|it| is_primary(it) && !it.options.is_standby() && is_awaited(state, it)).cloned().collect()
    });
    let mut has_succeeded = true;
    for volume in awaited.iter().take_while(|_| !progress.cancelled.is_cancelled()) {
        match evacuate_one(manager, volume, node).await {
            Ok(to) => {
                let to = Some(cluster.node_name(to).into());
                progress.report_volumes([VolumeMove { to, ..describe_move(cluster, volume, node) }]);
                // The machine's next volume must follow this one.
                if cluster.ledger().linearizable().await.is_err() {
                    return false;
                }
            }
            Err(_) => has_succeeded = false,
        }
    }
    has_succeeded
}

fn describe_move(cluster: &Cluster, volume: &VolumeRecord, from: NodeId) -> VolumeMove {
    VolumeMove {
        tenant: volume.tenant.to_string(),
        volume: volume.name.to_string(),
        from: cluster.node_name(from).into(),
        to: None,
        reason: None,
    }
}

fn is_alive(cluster: &Cluster, node: NodeId) -> bool {
    let members = cluster.membership().members();
    node == cluster.me() || members.borrow().get(&node).is_some_and(|it| it.state == fabric::MemberState::Alive)
}

/// The nodes that are alive and not drained. A worker cannot tell whether other nodes are drained.
fn available_nodes(cluster: &Cluster) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> =
        cluster.ledger().read(|state| state.nodes.values().filter(|it| !it.draining).map(|it| it.id).collect());
    if cluster.role() == Role::Worker {
        nodes.extend(cluster.membership().active().keys().copied().filter(|node| *node != cluster.me()));
    }
    nodes.retain(|node| is_alive(cluster, *node));
    nodes
}

/// The node from which a volume leaves when `drained` has its primary or its only available copy. A live primary is
/// preferred even if it is being drained too, because it may have later writes.
fn source_node(volume: &VolumeRecord, drained: NodeId, is_alive: impl Fn(NodeId) -> bool) -> Result<NodeId, Refusal> {
    let Some(primary) = volume.primary.filter(|it| it.node != drained && !it.lost && is_alive(it.node)) else {
        return Ok(drained);
    };
    if volume.damage().is_some() {
        return Err(Refusal::new(Code::Damaged, "the volume is damaged, and the drained node has its only good copy")
            .hint(format!("smartnode --tenant {} volume repair {}", volume.tenant, volume.name)));
    }
    Ok(primary.node)
}

/// The node from which a volume leaves if its new primary cannot settle it, because that node is down or has lost the
/// content. A live previous primary is preferred to the copy on `drained`, because it may have later writes.
fn fallback_node(volume: &VolumeRecord, drained: NodeId, is_alive: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let primary = volume.primary.filter(|it| !it.settled && it.node != drained && (it.lost || !is_alive(it.node)))?;
    Some(primary.previous_node.filter(|node| is_alive(*node)).unwrap_or(drained))
}

/// Fails on a worker that is not the volume's primary. Promoting a copy can discard writes, so only a voter may do it.
/// A demoted node keeps its copies until the primary has replaced them.
fn check_may_evacuate(volume: &VolumeRecord, role: Role, me: NodeId, my_name: &str) -> Result<(), Refusal> {
    if role != Role::Worker || volume.primary.is_none_or(|primary| primary.node == me) {
        return Ok(());
    }
    Err(Refusal::new(Code::InUse, "this worker has the only available copy, and only a voter can promote it")
        .hint(format!("run `smartnode node drain {my_name}` on a voter")))
}

/// A machine without resources, so that the scheduler can place an unused volume.
fn placeholder_machine(volume: &VolumeRecord) -> MachineRecord {
    let (id, image) = (MachineId(volume.id.0), volume.name.clone());
    let resources = Resources { cpu_millis: 0, memory_bytes: 0, ..Resources::default() };
    let spec = MachineSpec { resources, ..MachineSpec::new(image) };
    MachineRecord::new((id, volume.tenant.clone(), volume.name.clone()), spec, Digest::default(), 0)
}

/// The machine that a standby service would start. It has no replicas until it is promoted.
fn standby_replica(state: &State, volume: &VolumeRecord) -> Option<MachineRecord> {
    let service = state.standby_group(volume)?.machines.iter().find_map(|name| state.service(&volume.tenant, name))?;
    Some(MachineRecord { spec: service.spec.machine.clone(), ..placeholder_machine(volume) })
}

/// Placement constraints from related volumes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Affinity {
    /// The primaries of the other volumes that this volume's machines mount. A machine's volumes must all be on one
    /// node.
    required: BTreeSet<NodeId>,
    /// The preferred destination. For a snapshot, this is its source volume's node, where a restore would need it.
    /// Otherwise it is the node of a volume that a since-deleted machine mounted together with this one.
    preferred: Option<NodeId>,
}

fn affinity_of(state: &State, volume: &VolumeRecord, from: NodeId) -> Affinity {
    // If `from` has only a copy, the volumes that share the failed primary are promoted there too.
    let own = volume.primary.map(|primary| primary.node);
    let is_elsewhere = |node: &NodeId| *node != from && Some(*node) != own;
    let primary = |volume: &VolumeRecord| volume.primary.map(|primary| primary.node).filter(is_elsewhere);
    let others = state.users_of(volume).into_iter().flat_map(|user| state.mounts_of(user));
    let required = others.filter(|(_, other)| other.id != volume.id).filter_map(|(_, other)| primary(other)).collect();
    let preferred = volume.snapshot_of.and_then(|id| primary(state.volumes.get(&id)?));
    let preferred = preferred.or_else(|| state.former_peers(volume).into_iter().find_map(primary));
    Affinity { required, preferred }
}

/// Destinations for a volume, best first: nodes with a good copy, then nodes where its machine could run.
fn rank_targets_locally(cluster: &Cluster, volume: &VolumeRecord, from: NodeId) -> Result<Vec<NodeId>, Refusal> {
    let (user, affinity, good, workers) = cluster.ledger().read(|state| {
        let user = state.users_of(volume).first().copied().cloned().or_else(|| standby_replica(state, volume));
        let workers = state.nodes.values().filter(|node| node.role == Role::Worker).map(|node| node.id);
        (user, affinity_of(state, volume, from), state.nodes_with_good_copy(volume), workers.collect::<BTreeSet<_>>())
    });
    if let Some(user) = user.as_ref().filter(|user| user.spec.pinned == Some(from)) {
        let node = cluster.node_name(from);
        let message = format!("the volume is in use by machine {}, which is pinned to {node}", user.name);
        return Err(Refusal::new(Code::Pinned, message)
            .hint(format!("smartnode --tenant {} machine update {} --node none", user.tenant, user.name)));
    }
    let placeholder = placeholder_machine(volume);
    let mut inventory: Inventory = smartnode_scheduler::inventory(cluster, user.as_ref().unwrap_or(&placeholder));
    inventory.retain(|id, node| {
        node.has_copies |= good.contains(id);
        *id != from
            && node.capacity.memory_bytes > 0
            && (affinity.required.is_empty() || affinity.required.contains(id))
    });
    let fitting = user.and_then(|user| smartnode_scheduler::rank_nodes(user.id, &user.spec, &inventory).ok());
    // If no node has capacity for the volume's machine, still move the volume to preserve its data.
    let mut ranked = match fitting {
        Some(ranked) => ranked,
        None => smartnode_scheduler::rank_nodes(placeholder.id, &placeholder.spec, &inventory).map_err(|why| {
            Refusal::new(Code::NoNode, format!("no other node can store the volume: {why}")).hint("smartnode node list")
        })?,
    };
    ranked.sort_by_key(|node| (!good.contains(node), affinity.preferred != Some(*node), workers.contains(node)));
    Ok(ranked)
}

/// Serves [`VOLUME_TARGETS`]. A worker may query only volumes for which it is the primary.
pub(crate) async fn serve(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let manager = require_started(&starting)?;
    let request: VolumeTargetsRequestV1 = decode_message(&body)?;
    let volume = manager.cluster.ledger().read(|state| state.volumes.get(&request.volume).cloned());
    let is_primary = |volume: &VolumeRecord| volume.primary.is_some_and(|primary| primary.node == peer.id);
    let volume = volume.filter(|volume| peer.role == Role::Voter || is_primary(volume));
    let volume = volume
        .ok_or_else(|| Refusal::new(Code::NotReady, "this node has not received the volume's configuration yet"))?;
    Ok(wire::encode(&HoldersResponseV1 { nodes: rank_targets_locally(&manager.cluster, &volume, request.from)? }))
}

/// Destinations for a volume, best first. Fails if there are none.
pub(crate) async fn find_targets(
    cluster: &Cluster,
    volume: &VolumeRecord,
    from: NodeId,
) -> Result<Vec<NodeId>, Refusal> {
    if cluster.role() == Role::Worker {
        let request = wire::encode(&VolumeTargetsRequestV1 { volume: volume.id, from });
        return Ok(cluster.call_voters::<HoldersResponseV1>(VOLUME_TARGETS, request).await?.nodes);
    }
    rank_targets_locally(cluster, volume, from)
}

/// Whether the volume is a snapshot or clone that has ended without data, so that nothing has to move.
fn has_failed(state: &State, id: VolumeId) -> bool {
    state.volumes.get(&id).is_some_and(unfinished_clones::has_failed)
}

/// Whether the volume is a scheduled snapshot that was deleted after it was selected.
fn has_expired(state: &State, volume: &VolumeRecord) -> bool {
    volume.options.scheduled.is_some() && state.volumes.get(&volume.id).is_none_or(|current| current.deleted)
}

/// Waits until a volume has settled. Fails early if it has no source left to be filled from.
async fn wait_movable(cluster: &Cluster, volume: &VolumeRecord) -> Result<(), Refusal> {
    let Some(problem) = cluster.ledger().read(|state| unfinished_clones::problem(state, volume)) else {
        return wait_settled(cluster, volume).await;
    };
    tokio::time::timeout(STRANDED_TIMEOUT, wait_settled(cluster, volume)).await.map_err(|_| {
        let (tenant, name) = (&volume.tenant, &volume.name);
        let noun = if volume.snapshot_of.is_some() { "snapshot" } else { "volume" };
        Refusal::new(Code::Volume, format!("{noun} {name} is incomplete: {problem}"))
            .hint(format!("smartnode --tenant {tenant} {noun} delete {name}"))
    })?
}

/// Moves a volume to the first node that can take it.
async fn evacuate_one(manager: &Arc<VolumeManager>, volume: &VolumeRecord, node: NodeId) -> Result<NodeId, Refusal> {
    let cluster = &manager.cluster;
    let fallback = fallback_node(volume, node, |other| is_alive(cluster, other));
    if fallback.is_none() {
        wait_movable(cluster, volume).await?;
    }
    let node = fallback.map_or_else(|| source_node(volume, node, |primary| is_alive(cluster, primary)), Ok)?;
    check_may_evacuate(volume, cluster.role(), cluster.me(), cluster.name().as_str())?;
    let candidates = find_targets(cluster, volume, node).await?;
    let mut volume = volume.clone();
    if volume.primary.is_some_and(|primary| primary.node != node) {
        // The primary is unavailable, and `node` has the only reachable copy.
        promote_copy(manager, &volume, node).await?;
        volume = cluster.ledger().read(|state| state.volumes.get(&volume.id).cloned()).unwrap_or(volume);
    }
    let mut failed = None;
    for to in candidates.into_iter().take(ATTEMPTS_MAX) {
        match move_volume(manager, &volume, to).await {
            // The caller must see that the standby's other volumes have moved too.
            Ok(()) if volume.options.is_standby() => {
                return cluster.ledger().linearizable().await.map(|()| to).map_err(Refusal::from);
            }
            Ok(()) => return Ok(to),
            Err(refusal) => {
                if let Some(to) = settled_elsewhere(cluster, &volume, node).await {
                    return Ok(to);
                }
                let message = format!("{}: {}", cluster.node_name(to), refusal.message);
                tracing::info!(volume = %volume.name, reason = message, "failed to move a volume off its node");
                failed.get_or_insert(Refusal { message, ..refusal });
            }
        }
    }
    Err(failed.unwrap_or_else(|| Refusal::new(Code::NoNode, "no other node can store the volume")))
}

/// The volume's new primary, if a concurrent drain has moved it off `node`.
async fn settled_elsewhere(cluster: &Cluster, volume: &VolumeRecord, node: NodeId) -> Option<NodeId> {
    cluster.ledger().linearizable().await.ok()?;
    let current = || cluster.ledger().read(|state| state.volumes.get(&volume.id)?.primary);
    if current()?.node != node {
        wait_settled(cluster, volume).await.ok()?;
    }
    let primary = current()?;
    (primary.node != node && primary.settled && !primary.lost).then_some(primary.node)
}

async fn evacuate_all(
    manager: &Arc<VolumeManager>,
    node: NodeId,
    selection: Selection,
    progress: &Progress,
) -> Result<Vec<(String, Refusal)>, Refusal> {
    let cluster = &manager.cluster;
    // Machines have just left with their volumes, which this node's ledger replica may not show yet.
    cluster.ledger().linearizable().await?;
    let (mut tried, mut failed) = (BTreeSet::new(), Vec::<(String, Refusal)>::new());
    loop {
        let available = available_nodes(cluster);
        let next = cluster.ledger().read(|state| {
            let mut remaining =
                volumes_to_evacuate(state, cluster.role(), node, selection, |other| available.contains(&other))
                    .filter(|it| !tried.contains(&it.id));
            // Move volumes before their snapshots, so that each snapshot can follow its source.
            let first = remaining.next()?;
            Some(std::iter::once(first).chain(remaining).min_by_key(|volume| volume.snapshot_of.is_some())?.clone())
        });
        let Some(volume) = next.filter(|_| !progress.cancelled.is_cancelled()) else { return Ok(failed) };
        tried.insert(volume.id);
        progress.set_phase(&format!("moving volume {}", volume.name), 900);
        let entry = describe_move(cluster, &volume, node);
        let moving = Box::pin(evacuate_one(manager, &volume, node));
        match with_move_progress(manager, volume.id, progress, moving).await {
            Ok(to) => {
                let group = cluster.ledger().read(|state| Some(state.standby_group(&volume)?.volumes.clone()));
                for name in group.unwrap_or_else(|| vec![volume.name.clone()]) {
                    // A standby's volumes move together, even one whose own attempt failed.
                    failed.retain(|(other, _)| *other != format!("{}/{name}", volume.tenant));
                    let to = Some(cluster.node_name(to).into());
                    progress.report_volumes([VolumeMove { volume: name.to_string(), to, ..entry.clone() }]);
                }
            }
            Err(_) if cluster.ledger().read(|state| has_failed(state, volume.id) || has_expired(state, &volume)) => {}
            Err(refusal) => {
                progress.report_volumes([VolumeMove { reason: Some(refusal.message.clone()), ..entry }]);
                failed.push((format!("{}/{}", volume.tenant, volume.name), refusal));
            }
        }
    }
}

fn has_lost_primary(state: &State, volume: &VolumeRecord) -> bool {
    !volume.deleted && volume.primary.is_some_and(|primary| !state.nodes.contains_key(&primary.node))
}

/// Volumes whose primary was removed from the cluster and that no running machine needs. No machine failover will give
/// them a new primary, so their copies would never be replenished.
fn orphaned_volumes(state: &State) -> impl Iterator<Item = &VolumeRecord> + '_ {
    state.volumes.values().filter(|volume| {
        let is_wanted = || state.users_of(volume).iter().any(|user| user.desired == Desired::Running);
        has_lost_primary(state, volume) && !is_wanted() && !state.nodes_with_good_copy(volume).is_empty()
    })
}

/// Promotes the newest copy of each volume whose primary was removed. Runs until shutdown.
pub(crate) async fn run(manager: &Arc<VolumeManager>) {
    let cluster = &manager.cluster;
    let mut checked = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let revision = Some(cluster.ledger().revision(&[Topic::Nodes, Topic::Volumes]));
        if checked == revision || cluster.ledger().status().role != RaftRole::Leader {
            continue;
        }
        if !cluster.ledger().read(|state| state.volumes.values().any(|volume| has_lost_primary(state, volume))) {
            checked = revision;
            continue;
        }
        let orphans: Vec<(VolumeRecord, BTreeSet<NodeId>)> = cluster.ledger().read(|state| {
            orphaned_volumes(state).map(|volume| (volume.clone(), state.resume_plan(volume).nodes)).collect()
        });
        for (volume, good) in orphans {
            // The volumes of a placement group are promoted together.
            if cluster.ledger().read(|state| state.volumes.get(&volume.id).and_then(|it| it.primary)) != volume.primary
            {
                continue;
            }
            let Some(node) = locality::newest_copy_node(manager, volume.id, good).await else { continue };
            if let Err(refusal) = promote_copy(manager, &volume, node).await {
                tracing::info!(volume = %volume.name, reason = %refusal, "failed to promote a volume copy to primary");
            }
        }
    }
}

impl VolumeManager {
    /// Moves the volumes that would be lost with a node, one at a time. Returns those that failed, with the errors.
    ///
    /// # Errors
    /// Fails if the ledger cannot be read.
    pub fn evacuate<'a>(
        self: &'a Arc<Self>,
        node: NodeId,
        selection: Selection,
        progress: &'a Progress,
    ) -> BoxFuture<'a, Result<Vec<(String, Refusal)>, Refusal>> {
        Box::pin(evacuate_all(self, node, selection, progress))
    }

    /// Moves volumes off a draining node as soon as pending machines need them, since those cannot start there. Runs
    /// until `done`, and finishes the current move. [`Self::evacuate`] reports the volumes that could not move.
    pub fn evacuate_on_demand<'a>(
        self: &'a Arc<Self>,
        node: NodeId,
        progress: &'a Progress,
        done: &'a CancellationToken,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut backoff = Backoff::new(DEMAND_POLL_INTERVAL, POLL_INTERVAL);
            while tokio::time::timeout(backoff.advance(), done.cancelled()).await.is_err() {
                if evacuate_awaited(self, node, progress).await {
                    backoff.reset();
                }
            }
        })
    }

    /// Predicts where a drain would move the volumes that do not move along with a machine.
    pub fn plan_evacuation(&self, node: NodeId, selection: Selection) -> Vec<VolumeMove> {
        let cluster = &self.cluster;
        let available = available_nodes(cluster);
        let remaining: Vec<VolumeRecord> = cluster.ledger().read(|state| {
            volumes_to_evacuate(state, cluster.role(), node, selection, |other| available.contains(&other))
                .cloned()
                .collect()
        });
        let moves = remaining.iter().map(|volume| {
            let found = fallback_node(volume, node, |other| is_alive(cluster, other))
                .map_or_else(|| source_node(volume, node, |primary| is_alive(cluster, primary)), Ok)
                .and_then(|source| rank_targets_locally(cluster, volume, source));
            VolumeMove {
                to: found.as_ref().ok().map(|nodes| cluster.node_name(nodes[0]).into()),
                reason: found.err().map(|refusal| refusal.message),
                ..describe_move(cluster, volume, node)
            }
        });
        moves.collect()
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::{EpochOrigin, VolumePrimary};
    use smartnode_cluster::fixtures;

    use super::*;

    const PRIMARY: NodeId = NodeId([1; 32]);
    const PREVIOUS: NodeId = NodeId([2; 32]);
    const DRAINED: NodeId = NodeId([3; 32]);
    const UNSETTLED: VolumePrimary = VolumePrimary {
        node: PRIMARY,
        epoch: 2,
        origin: EpochOrigin::Epoch(1),
        previous_node: Some(PREVIOUS),
        settled: false,
        lost: false,
        since_ms: 0,
    };

    #[test]
    fn drain_does_not_wait_for_a_primary_that_cannot_settle() {
        let fallback = |primary: VolumePrimary, alive: &[NodeId]| {
            fallback_node(&fixtures::volume("data", Some(primary)), DRAINED, |node| alive.contains(&node))
        };
        assert_eq!(fallback(UNSETTLED, &[PRIMARY, PREVIOUS]), None);
        assert_eq!(fallback(UNSETTLED, &[PREVIOUS]), Some(PREVIOUS));
        assert_eq!(fallback(UNSETTLED, &[]), Some(DRAINED));
        assert_eq!(fallback(VolumePrimary { lost: true, ..UNSETTLED }, &[PRIMARY]), Some(DRAINED));
        assert_eq!(fallback(VolumePrimary { node: DRAINED, ..UNSETTLED }, &[]), None);
    }

    #[test]
    fn worker_evacuates_only_volumes_whose_primary_it_is() {
        let volume = fixtures::volume("data", Some(VolumePrimary { settled: true, ..UNSETTLED }));
        assert!(check_may_evacuate(&volume, Role::Worker, PRIMARY, "n1").is_ok());
        assert!(check_may_evacuate(&volume, Role::Voter, DRAINED, "n3").is_ok());
        let refusal = check_may_evacuate(&volume, Role::Worker, DRAINED, "n3").unwrap_err();
        assert_eq!(refusal.code, Code::InUse);
        assert_eq!(refusal.hint.as_deref(), Some("run `smartnode node drain n3` on a voter"));
    }

    #[test]
    fn peer_on_the_same_failed_primary_is_no_destination() {
        let preferred = |peer_node: NodeId| {
            let mut data = fixtures::volume("data", Some(UNSETTLED));
            let mut wal = fixtures::volume("wal", Some(VolumePrimary { node: peer_node, ..UNSETTLED }));
            (data.options.written_with, wal.options.written_with) = (vec![wal.id], vec![data.id]);
            let mut state = State::default();
            state.volumes.insert(wal.id, wal);
            affinity_of(&state, &data, DRAINED).preferred
        };
        assert_eq!(preferred(PRIMARY), None);
        assert_eq!(preferred(PREVIOUS), Some(PREVIOUS));
    }
}
