//! Moves the volumes of an unscheduled placement group onto one node.
//!
//! Unused volumes move one at a time, so an interrupted drain can leave a group's volumes on several nodes. The group's
//! machines then cannot start anywhere.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{MachineRecord, RaftRole, VolumeRecord};
use fabric::{Backoff, NodeId};
use raft_store::state::{Purpose, State};
use smartnode_cluster::{OwnerState, owner_states};

use crate::manager::VolumeManager;
use crate::volume_move::move_volume;

/// Interval between passes. It doubles, up to `INTERVAL_MAX`, while transfers fail.
const INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Picks the next volume to move for an unplaced machine, and its destination: the eligible node that already holds the
/// largest share of the group's volumes by size.
fn next_move(
    state: &State,
    machine: &MachineRecord,
    is_alive: impl Fn(NodeId) -> bool,
) -> Option<(VolumeRecord, NodeId)> {
    let group = state.scheduling_group(machine);
    let stored = || group.volumes().filter_map(|volume| Some((volume, volume.primary?)));
    let mut sizes = BTreeMap::<NodeId, u64>::new();
    for (volume, primary) in stored() {
        if !primary.settled || primary.lost || !is_alive(primary.node) || state.pinning_machine(volume).is_some() {
            return None;
        }
        *sizes.entry(primary.node).or_default() += volume.size_bytes;
    }
    let pinned = group.spec().pinned;
    sizes.retain(|node, _| {
        pinned.is_none_or(|pinned| pinned == *node)
            && state.check_eligibility(*node, &machine.tenant, Purpose::Failover).is_ok()
            && state.find_group_mismatch(*node, group.machines()).is_none()
    });
    let (to, _) = sizes.into_iter().max_by_key(|(_, bytes)| *bytes)?;
    // Skip volumes shared with another group, or the two groups could move them back and forth.
    let machines = group.ids();
    let is_private = |volume| state.users_of(volume).iter().all(|user| machines.contains(&user.id));
    let (volume, _) = stored().find(|(volume, primary)| primary.node != to && is_private(*volume))?;
    Some((volume.clone(), to))
}

/// Moves volumes while this node is the leader, until it stops.
pub(crate) async fn run(manager: &Arc<VolumeManager>) {
    let (cluster, mut backoff) = (&manager.cluster, Backoff::new(INTERVAL, INTERVAL_MAX));
    let has_several = |machine: &MachineRecord| machine.spec.options.volumes.len() > 1;
    loop {
        tokio::time::sleep(backoff.advance()).await;
        let is_leader = cluster.ledger().status().role == RaftRole::Leader;
        if !is_leader || !cluster.ledger().read(|state| state.unplaced().any(has_several)) {
            backoff.reset();
            continue;
        }
        let nodes = owner_states(cluster);
        let is_alive = |node| nodes.get(&node) == Some(&OwnerState::Alive);
        let moves: BTreeMap<_, _> = cluster.ledger().read(|state| {
            let waiting = state.unplaced().filter(|machine| has_several(machine));
            let moves = waiting.filter_map(|machine| next_move(state, machine, is_alive));
            moves.map(|(volume, to)| (volume.id, (volume, to))).collect()
        });
        let mut has_failed = false;
        for (volume, to) in moves.into_values() {
            if let Err(refusal) = move_volume(manager, &volume, to).await {
                tracing::warn!(volume = %volume.name, reason = %refusal, "failed to move a machine's volumes onto the same node");
                has_failed = true;
            }
        }
        if !has_failed {
            backoff.reset();
        }
    }
}
