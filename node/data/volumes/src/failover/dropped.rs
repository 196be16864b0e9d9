//! Assesses the failover of a synchronous volume to a copy that was dropped, so that a user can accept its loss. The
//! ledger lists such a copy only afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::model::{RaftRole, VolumeRecord};
use fabric::{NodeId, VolumeId};
use raft_store::command::FailoverCommand;
use raft_store::state::{State, Topic};
use smartnode_cluster::{OwnerState, is_booting, owner_states, wait_for_topics};
use tokio::time::sleep;

use super::times::{self, TimesRequestV1};
use crate::manager::VolumeManager;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

fn with_dropped_copies(state: &State) -> impl Iterator<Item = &VolumeRecord> {
    state.volumes.values().filter(|volume| !volume.deleted && volume.dropped_copies().next().is_some())
}

/// The live node with the newest dropped copy and its time, unless a failover can use a copy that is in sync.
fn best_copy(state: &State, volume: &VolumeRecord, up: &BTreeSet<NodeId>) -> Option<(u64, NodeId)> {
    let (sync, siblings) = (volume.options.sync.as_ref()?, state.sibling_volumes(volume));
    let sets = Vec::from_iter(siblings.iter().filter_map(|sibling| sibling.options.sync.as_ref()));
    if sync.set.in_sync().any(|node| up.contains(&node) && sets.iter().all(|other| other.is_in_sync(node))) {
        return None;
    }
    let has_group = |node: &NodeId| sets.iter().all(|it| it.is_in_sync(*node) || it.dropped_ms.contains_key(node));
    sync.dropped_ms.iter().filter(|(node, _)| up.contains(node) && has_group(node)).map(|(node, ms)| (*ms, *node)).max()
}

async fn assess(manager: &VolumeManager, id: VolumeId) -> Option<()> {
    let (cluster, owners) = (&manager.cluster, owner_states(&manager.cluster));
    let volume = cluster.ledger().read(|state| state.volumes.get(&id).cloned())?;
    let primary = volume.primary?;
    let is_dead = owners.get(&primary.node).is_none_or(|owner| *owner == OwnerState::Dead);
    (primary.lost || (primary.settled && is_dead && !is_booting(cluster, primary.node))).then_some(())?;
    let up = owners.iter().filter(|(_, owner)| **owner == OwnerState::Alive).map(|(node, _)| *node).collect();
    let (synced_ms, to) = cluster.ledger().read(|state| best_copy(state, &volume, &up))?;
    let request = TimesRequestV1 { volume: id, primary: primary.node, now_ms: cluster.ledger().stamp_ms() };
    let responses = times::query(manager, request, &[]).await;
    let until_ms = times::last_write_ms(manager, &volume, primary.node, &responses).await?.max(synced_ms + 1);
    let recorded = volume.options.failover.as_ref().map(|it| (it.assessed_epoch, it.to, it.synced_ms, it.until_ms));
    if recorded != Some((primary.epoch, to, synced_ms, until_ms)) {
        let (epoch, revision) = (primary.epoch, volume.revision);
        let command = FailoverCommand::Assess { volume: id, epoch, revision, to, synced_ms, until_ms };
        cluster.submit(command.into()).await.ok()?;
    }
    Some(())
}

/// Runs until shutdown.
pub(crate) async fn run(manager: &VolumeManager) {
    let cluster = &manager.cluster;
    loop {
        sleep(POLL_INTERVAL).await;
        if cluster.ledger().status().role != RaftRole::Leader {
            continue;
        }
        wait_for_topics(cluster, &[Topic::Volumes], |state| with_dropped_copies(state).next().is_some()).await;
        for id in cluster.ledger().read(|state| Vec::from_iter(with_dropped_copies(state).map(|volume| volume.id))) {
            assess(manager, id).await;
        }
    }
}
