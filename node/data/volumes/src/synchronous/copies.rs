//! Proposes the changes to a placement group's sets: those that follow from the servers' reports, and those that follow
//! from the placement of copies.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::NodeId;
use fabric::model::{COPY_SET_NODES_MAX, CopyChange, CopyState};
use raft_store::command::{SetChange, SyncCommand};
use raft_store::state::Topic;
use smartnode_sync_volumes::{CopyReport, Progress, Proposal, Report, STALL_TIMEOUT, next_proposal};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::{Member, Members, read_members};
use crate::copier::{move_destinations, unfit_nodes};
use crate::copy_placement::select_nodes;
use crate::manager::VolumeManager;

const PLACEMENT_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(200);

async fn submit(manager: &VolumeManager, node: NodeId, changes: Vec<SetChange>) {
    if let Err(refusal) = manager.cluster.submit(SyncCommand::ChangeCopies { node, changes }.into()).await {
        tracing::info!(node = %node.short(), reason = %refusal, "failed to change a synchronous copy; retrying");
        sleep(RETRY_DELAY).await;
    }
}

/// A volume without a running server has no connections, and must not prevent a drop.
fn report_of(manager: &VolumeManager, member: &Member) -> Report {
    manager.servers.report(member.volume.id, member.sync.epoch).unwrap_or_else(|| {
        let disconnected = |node: &NodeId| (*node, CopyReport { progress: Progress::Disconnected, problem: None });
        let set = &member.sync.set;
        Report { version: set.version, copies: set.copies.keys().map(disconnected).collect(), ..Report::default() }
    })
}

/// Drops and admits copies. `reported` is notified after each poll of the servers.
pub(super) async fn propose_changes(manager: &VolumeManager, ids: &Members, reported: &Notify) {
    let started = Instant::now();
    while let Some(members) = read_members(manager, ids) {
        let reports = Vec::from_iter(members.iter().map(|member| report_of(manager, member)));
        let proposal = next_proposal(&Vec::from_iter(members.iter().map(|it| &it.sync.set).zip(&reports)));
        // The servers also count the time for which this daemon was not running.
        let is_due =
            |it: &Proposal| started.elapsed() >= STALL_TIMEOUT || !it.changes.contains(&Some(CopyChange::Drop));
        if let Some(Proposal { node, changes }) = proposal.filter(is_due) {
            let change = |(member, change): (&Member, Option<CopyChange>)| {
                Some(SetChange { volume: member.volume.id, version: member.sync.set.version, change: change? })
            };
            submit(manager, node, members.iter().zip(changes).filter_map(change).collect()).await;
        }
        reported.notified().await;
    }
}

/// Adds and removes copies.
pub(super) async fn place(manager: &VolumeManager, ids: &Members) {
    let cluster = &manager.cluster;
    let mut ledger = cluster.ledger().watch(&[Topic::Node(cluster.me()), Topic::Nodes]);
    while let Some(members) = read_members(manager, ids) {
        let requested = manager.servers.placement_wanted.notified();
        let Some(most_copied) = members.iter().max_by_key(|member| member.volume.desired_copies) else { return };
        let mut unfit = unfit_nodes(manager, &most_copied.volume, cluster.ledger().stamp_ms());
        unfit.extend(members.iter().flat_map(|member| blocking_nodes(manager, member)));
        let destinations = move_destinations(manager, members.iter().map(|member| member.volume.id));
        let chosen = select_nodes(cluster, &most_copied.volume, unfit).await;
        if let Some((node, changes)) = chosen.ok().and_then(|it| next_placement(&members, &it, &destinations)) {
            submit(manager, node, changes).await;
            continue;
        }
        tokio::select! {
            biased;
            Ok(_) = ledger.changed() => {}
            () = requested => {}
            () = sleep(PLACEMENT_INTERVAL) => {}
        }
    }
}

/// The nodes that a strict volume should not wait for, if another one can take their copies.
fn blocking_nodes(manager: &VolumeManager, member: &Member) -> Vec<NodeId> {
    let (report, up) = (report_of(manager, member), manager.cluster.membership().active());
    let is_blocking = |(node, copy): &(&NodeId, &CopyReport)| match member.sync.is_in_sync(**node) {
        true => copy.progress == Progress::Stalled,
        false => !up.contains_key(*node),
    };
    report.copies.iter().filter(|copy| member.sync.set.is_strict && is_blocking(copy)).map(|it| *it.0).collect()
}

/// The next node to add to the sets, or else to remove from them. `chosen` has the best nodes first.
fn next_placement(
    members: &[Member],
    chosen: &[NodeId],
    destinations: &BTreeSet<NodeId>,
) -> Option<(NodeId, Vec<SetChange>)> {
    let wanted = |member: &Member| &chosen[..chosen.len().min(member.volume.desired_copies as usize)];
    let is_complete = members.iter().all(|member| {
        let in_sync = wanted(member).iter().filter(|node| member.sync.is_in_sync(**node));
        in_sync.count() >= member.volume.desired_copies as usize
    });
    let changes_for = |member: &Member, node: NodeId| -> &[CopyChange] {
        let (set, previous) = (&member.sync.set, member.volume.primary.and_then(|primary| primary.previous_node));
        let is_wanted = wanted(member).contains(&node) || destinations.contains(&node);
        match set.copies.get(&node) {
            None if is_wanted && node != set.primary && set.copies.len() < COPY_SET_NODES_MAX => &[CopyChange::Add],
            _ if is_wanted || previous.is_some() || !destinations.is_empty() => &[],
            Some(CopyState::Behind { fallback }) if is_complete || fallback.is_none() => &[CopyChange::Remove],
            Some(_) if is_complete => &[CopyChange::Drop, CopyChange::Remove],
            _ => &[],
        }
    };
    let present = members.iter().flat_map(|member| member.sync.set.copies.keys());
    destinations.iter().chain(chosen).chain(present).find_map(|&node| {
        let mut changes = Vec::new();
        for member in members {
            let numbered = (member.sync.set.version..).zip(changes_for(member, node));
            changes.extend(numbered.map(|(version, &change)| SetChange { volume: member.volume.id, version, change }));
        }
        (!changes.is_empty()).then_some((node, changes))
    })
}

#[cfg(test)]
mod tests {
    use fabric::VolumeId;
    use fabric::model::{CopySet, Fallback, StoreId, SyncState, VolumeRecord};

    use super::*;

    const IN_SYNC: CopyState = CopyState::InSync { store: StoreId(1) };
    const NEW: CopyState = CopyState::Behind { fallback: None };
    const DROPPED: CopyState = CopyState::Behind { fallback: Some(Fallback { store: StoreId(1), version: 1 }) };

    fn node(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    /// For a volume that wants one copy.
    fn next(copies: &[(u8, CopyState)], chosen: &[u8], destination: Option<u8>) -> Option<(u8, Vec<CopyChange>)> {
        let key = (VolumeId::default(), "default".parse().unwrap(), "data".parse().unwrap());
        let copies = copies.iter().map(|(number, state)| (node(*number), *state)).collect();
        let set = CopySet { copies, ..CopySet::new(node(0), StoreId(0), false) };
        let sync = SyncState { set, epoch: 1, first_version: 1, dropped_ms: Default::default() };
        let member = Member { volume: VolumeRecord::new(key, 1 << 30, (1, 10_000), 0), sync };
        let chosen = Vec::from_iter(chosen.iter().copied().map(node));
        let (node, changes) = next_placement(&[member], &chosen, &destination.map(node).into_iter().collect())?;
        Some((node.0[0], changes.iter().map(|it| it.change).collect()))
    }

    #[test]
    fn copy_with_data_stays_until_its_replacement_is_in_sync() {
        for old in [IN_SYNC, DROPPED] {
            assert_eq!(next(&[(1, old)], &[2], None), Some((2, vec![CopyChange::Add])));
            assert_eq!(next(&[(1, old), (2, NEW)], &[2], None), None);
            assert_eq!(next(&[(1, old)], &[], None), None);
            let (removed, changes) = next(&[(1, old), (2, IN_SYNC)], &[2], None).unwrap();
            assert_eq!((removed, changes.last()), (1, Some(&CopyChange::Remove)));
        }
        assert_eq!(next(&[(1, NEW), (2, NEW)], &[2], None), Some((1, vec![CopyChange::Remove])));
    }

    #[test]
    fn move_adds_its_destination_and_removes_nothing() {
        assert_eq!(next(&[(1, IN_SYNC)], &[1], Some(2)), Some((2, vec![CopyChange::Add])));
        assert_eq!(next(&[(1, IN_SYNC), (2, IN_SYNC)], &[2], Some(2)), None);
    }
}
