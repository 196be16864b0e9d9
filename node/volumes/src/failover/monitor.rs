//! Background work for failovers: saves the sync times, takes volumes back after this node returns, and finds the data
//! that old primaries retain.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::ids::{NodeId, VolumeId};
use fabric::model::{RaftRole, VolumeLoss, VolumeRecord};
use raft_store::command::FailoverCommand;
use raft_store::state::{State, Topic};
use smartnode_cluster::{poll_delay, wait_for_topics};

use crate::manager::VolumeManager;
use crate::retained::LEFT_BEHIND;
use crate::sync_times::{SAVE_INTERVAL, SyncTimes, is_enabled};

const RETRY_DELAY_INITIAL: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(16);
const RETAINED_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until shutdown.
pub(crate) async fn run(manager: &VolumeManager) {
    tokio::join!(track_times(manager), cancel_failovers(manager), locate_retained(manager));
}

async fn track_times(manager: &VolumeManager) {
    let cluster = &manager.cluster;
    let mut members = cluster.membership().members();
    let mut volumes = cluster.ledger().watch(&[Topic::Volumes]);
    let observe = || {
        manager.sync_times.observe(cluster.membership().active().keys().copied().collect(), cluster.ledger().stamp_ms())
    };
    loop {
        observe();
        let is_saved = save_times(manager);
        let mut due = std::pin::pin!(poll_delay(cluster, SAVE_INTERVAL));
        loop {
            let is_outdated = tokio::select! {
                biased;
                () = &mut due => break,
                Ok(()) = members.changed() => observe(),
                Ok(_) = volumes.changed(), if !is_saved => true,
            };
            if is_outdated {
                // One save covers a burst of changes.
                let soon = due.deadline().min(tokio::time::Instant::now() + RETRY_DELAY_INITIAL);
                due.as_mut().reset(soon);
            }
        }
    }
}

/// Returns whether a failover may need the file. If not, this node writes nothing.
fn save_times(manager: &VolumeManager) -> bool {
    let (cluster, ledger) = (&manager.cluster, manager.cluster.ledger());
    // Until the ledger replica has been current, it may lack volumes.
    if ledger.state_age().is_none() || !is_enabled(cluster) {
        return false;
    }
    let is_in_raft = ledger.status().role != RaftRole::Spare;
    let (volumes, nodes, is_needed) = ledger.read(|state| {
        let is_copied = |volume: &VolumeRecord| volume.desired_copies > 0 || !volume.copies.is_empty();
        let volumes: BTreeSet<VolumeId> =
            state.volumes_on(cluster.me()).filter(|it| is_copied(it)).map(|it| it.id).collect();
        let nodes: BTreeSet<NodeId> = state.nodes.keys().chain(state.former_nodes.keys()).copied().collect();
        let is_needed = !volumes.is_empty() || (is_in_raft && state.volumes.values().any(is_copied));
        (volumes, nodes, is_needed)
    });
    manager.sync_times.retain(&volumes, &nodes);
    let shortage = |id: VolumeId| Some((id, manager.replication.copies_of(id).short_since_ms?));
    match is_needed {
        true => manager.sync_times.save(cluster, volumes.into_iter().filter_map(shortage).collect()),
        false => SyncTimes::discard(cluster),
    }
    is_needed
}

/// The volumes, with their epochs, whose failover away from `me` has not used a copy yet.
fn cancellable(state: &State, me: NodeId) -> Vec<(VolumeId, u64)> {
    let volumes = state.volumes_on(me).filter(|volume| state.can_cancel_failover(volume, me));
    volumes.filter_map(|volume| Some((volume.id, volume.primary?.epoch))).collect()
}

async fn cancel_failovers(manager: &VolumeManager) {
    let (cluster, me) = (&manager.cluster, manager.cluster.me());
    let (topics, mut delay) = ([Topic::Node(me)], RETRY_DELAY_INITIAL);
    loop {
        wait_for_topics(cluster, &topics, |state| !cancellable(state, me).is_empty()).await;
        let pending = cluster.ledger().read(|state| cancellable(state, me));
        let stored = manager.store.list_local().await.unwrap_or_default();
        for &(volume, epoch) in &pending {
            // The volumes of a placement group return together.
            let group = cluster.ledger().read(|state| {
                let record = state.volumes.get(&volume).filter(|it| state.can_cancel_failover(it, me))?;
                if record.promoted_failover().is_none() {
                    // Even a damaged primary may write again, which outdates the assessment. A missing one cannot.
                    return stored.contains_key(&volume).then(Vec::new);
                }
                Some(state.sibling_volumes(record).into_iter().map(|it| it.id).chain([volume]).collect::<Vec<_>>())
            });
            let mut is_intact = group.is_some();
            for id in group.unwrap_or_default() {
                is_intact &= stored.get(&id).is_some_and(|it| it.epoch > 0) && manager.store.damage(id).await.is_none();
            }
            if is_intact && let Err(refusal) = cluster.submit(FailoverCommand::Cancel { volume, epoch }.into()).await {
                tracing::info!(volume = %volume.short(), reason = %refusal, "failed to cancel a volume failover");
            }
        }
        tokio::time::sleep(RETRY_DELAY_INITIAL).await;
        let changed = wait_for_topics(cluster, &topics, |state| cancellable(state, me) != pending);
        delay = match tokio::time::timeout(delay, changed).await {
            Ok(()) => RETRY_DELAY_INITIAL,
            Err(_) => RETRY_DELAY_MAX.min(2 * delay),
        };
    }
}

/// On the leader, keeps the retained ids of unacknowledged losses current. The old primary cannot: if it is a worker, it
/// no longer sees the volume.
async fn locate_retained(manager: &VolumeManager) {
    let cluster = &manager.cluster;
    let (mut checked, mut open) = (None, BTreeMap::<NodeId, Vec<(VolumeId, VolumeLoss)>>::new());
    loop {
        poll_delay(cluster, RETAINED_POLL_INTERVAL).await;
        if cluster.ledger().status().role != RaftRole::Leader {
            continue;
        }
        let revision = Some(cluster.ledger().revision(&[Topic::Volumes]));
        if std::mem::replace(&mut checked, revision) != revision {
            open.clear();
            cluster.ledger().read(|state| {
                for volume in state.volumes.values().filter(|volume| !volume.deleted) {
                    volume.open_losses().for_each(|loss| open.entry(loss.from).or_default().push((volume.id, *loss)));
                }
            });
        }
        for (node, losses) in &open {
            let Some(all) = manager.query_retained(*node).await else { continue };
            for &(volume, loss) in losses {
                let found = all
                    .iter()
                    .find(|it| it.volume == volume && it.epoch == loss.epoch && it.retention.reason == LEFT_BEHIND);
                let retained = found.map(|it| it.retention.id);
                let command = FailoverCommand::Retained { volume, epoch: loss.epoch, retained };
                if retained != loss.retained
                    && let Err(refusal) = cluster.submit(command.into()).await
                {
                    tracing::info!(volume = %volume.short(), reason = %refusal, "failed to record retained volume data");
                }
            }
        }
    }
}
