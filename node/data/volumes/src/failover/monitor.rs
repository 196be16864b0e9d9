//! Background work for failovers: saves the sync times, takes volumes back after this node returns, and finds the data
//! that old primaries retain.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::model::{RaftRole, VolumeLoss, VolumeRecord};
use fabric::{Backoff, NodeId, VolumeId};
use raft_store::command::FailoverCommand;
use raft_store::state::{State, Topic};
use smartnode_cluster::{poll_delay, wait_for_topics};
use smartnode_volume_store::RetainedContent;
use tokio::time::Instant;

use crate::handover::retained::list_on;
use crate::manager::VolumeManager;
use crate::retained::LEFT_BEHIND;
use crate::sync_times::renewals::{self, RenewalTracker};
use crate::sync_times::{SAVE_INTERVAL, SyncTimes};

const RETRY_DELAY_INITIAL: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(16);
const RETAINED_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How often all nodes are searched for data that was not found.
const RETAINED_SEARCH_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until shutdown.
pub(crate) async fn run(manager: &VolumeManager) {
    tokio::join!(track_times(manager), track_renewals(manager), cancel_failovers(manager), locate_retained(manager));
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
                let soon = due.deadline().min(Instant::now() + RETRY_DELAY_INITIAL);
                due.as_mut().reset(soon);
            }
        }
    }
}

/// Polls only while a node is down.
async fn track_renewals(manager: &VolumeManager) {
    let (cluster, mut tracker) = (&manager.cluster, RenewalTracker::default());
    let mut members = cluster.membership().members();
    let mut nodes = cluster.ledger().watch(&[Topic::Nodes, Topic::Settings]);
    loop {
        manager.sync_times.observe_voters(cluster);
        let Some(has_changed) = tracker.poll(cluster, &manager.sync_times).await else {
            tokio::select! {
                biased;
                () = poll_delay(cluster, SAVE_INTERVAL) => {}
                Ok(()) = members.changed() => {}
                Ok(_) = nodes.changed() => {}
            }
            continue;
        };
        if has_changed {
            save_times(manager);
        }
        tokio::time::sleep(renewals::POLL_INTERVAL).await;
    }
}

/// Returns whether a failover may need the file. If not, this node writes nothing.
fn save_times(manager: &VolumeManager) -> bool {
    let (cluster, ledger) = (&manager.cluster, manager.cluster.ledger());
    // Until the ledger replica has been current, it may lack volumes.
    if ledger.state_age().is_none() {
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
    let (topics, mut backoff) = ([Topic::Node(me)], Backoff::new(RETRY_DELAY_INITIAL, RETRY_DELAY_MAX));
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
        if tokio::time::timeout(backoff.advance(), changed).await.is_ok() {
            backoff.reset();
        }
    }
}

/// The node and the id of the retained data that has a loss's writes.
fn find_lost_writes(
    listed: &BTreeMap<NodeId, Vec<RetainedContent>>,
    volume: VolumeId,
    loss: &VolumeLoss,
) -> Option<(NodeId, VolumeId)> {
    let all = listed.iter().flat_map(|(node, all)| all.iter().map(move |it| (*node, it)));
    let matching =
        all.filter(|(_, it)| it.volume == volume && it.epoch == loss.epoch && it.retention.reason == LEFT_BEHIND);
    // A discarded copy has the same epoch, but older data.
    let best =
        matching.max_by_key(|(node, it)| (*node == loss.from, loss.retained == Some(it.retention.id), it.as_of_ms));
    best.map(|(node, it)| (node, it.retention.id))
}

/// On the leader, keeps the retained ids of unacknowledged losses current. The old primary cannot: if it is a worker, it
/// no longer sees the volume. A drain moves the data, so all nodes are searched if its last known node lacks it.
async fn locate_retained(manager: &VolumeManager) {
    let cluster = &manager.cluster;
    let (mut checked, mut open) = (None, Vec::<(VolumeId, VolumeLoss)>::new());
    let (mut holders, mut next_search) = (BTreeMap::<(VolumeId, u64), NodeId>::new(), Instant::now());
    loop {
        poll_delay(cluster, RETAINED_POLL_INTERVAL).await;
        if cluster.ledger().status().role != RaftRole::Leader {
            continue;
        }
        let revision = Some(cluster.ledger().revision(&[Topic::Volumes, Topic::Nodes]));
        if std::mem::replace(&mut checked, revision) != revision {
            open = cluster.ledger().read(|state| {
                let volumes = state.volumes.values().filter(|volume| !volume.deleted);
                volumes.flat_map(|volume| volume.open_losses().map(move |loss| (volume.id, *loss))).collect()
            });
            let known = std::mem::take(&mut holders);
            for (volume, loss) in &open {
                let key = (*volume, loss.epoch);
                holders.insert(key, known.get(&key).copied().unwrap_or(loss.from));
            }
            next_search = Instant::now();
        }
        let is_member = |node: NodeId| cluster.ledger().read(|state| state.nodes.contains_key(&node));
        let expected: BTreeSet<NodeId> = holders
            .values()
            .copied()
            .chain(open.iter().map(|(_, loss)| loss.from))
            .filter(|node| is_member(*node))
            .collect();
        let (mut listed, mut has_searched) = (list_on(manager, Vec::from_iter(expected)).await, false);
        for &(volume, loss) in &open {
            let holder = holders[&(volume, loss.epoch)];
            if is_member(holder) && !listed.contains_key(&holder) {
                continue;
            }
            let found = find_lost_writes(&listed, volume, &loss).map(|(_, id)| id);
            let is_missing =
                loss.retained.map_or(found.is_none() && next_search <= Instant::now(), |id| found != Some(id));
            if is_missing && !has_searched {
                let nodes: Vec<NodeId> = cluster.ledger().read(|state| state.nodes.keys().copied().collect());
                listed.extend(list_on(manager, nodes).await);
                (has_searched, next_search) = (true, Instant::now() + RETAINED_SEARCH_INTERVAL);
            }
            let (node, retained) = find_lost_writes(&listed, volume, &loss).unzip();
            holders.insert((volume, loss.epoch), node.unwrap_or(holder));
            let command = FailoverCommand::Retained { volume, epoch: loss.epoch, retained };
            if retained != loss.retained
                && let Err(refusal) = cluster.submit(command.into()).await
            {
                tracing::info!(volume = %volume.short(), reason = %refusal, "failed to record retained volume data");
            }
        }
    }
}
