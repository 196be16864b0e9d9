//! Publishes the block servers' reports, for machine starts, moves, listings, events and alerts.

use std::collections::BTreeMap;

use fabric::model::VolumeRecord;
use fabric::{Code, NewEvent, NodeId, Refusal};
use smartnode_sync_volumes::{CopyReport, Progress};

use super::Member;
use crate::copy_lag::{CopyStatus, describe_problem};
use crate::manager::VolumeManager;
use crate::server_states::ServerState;

/// Why a copy is not current. `link_error` is from the last attempt to reach it.
fn copy_problem(copy: &CopyReport, link_error: Option<&Refusal>) -> Option<Refusal> {
    let reported = copy.problem.as_ref().map(|problem| Refusal::new(Code::Volume, problem.as_str()));
    match copy.progress {
        Progress::Current | Progress::CaughtUp { .. } => None,
        Progress::Copying { remaining_bytes: 1.. } if reported.is_none() => None,
        _ => link_error.cloned().or(reported),
    }
}

/// Records the result of a poll.
pub(super) fn publish(
    manager: &VolumeManager,
    member: &Member,
    state: &ServerState,
    errors: &BTreeMap<NodeId, Refusal>,
) {
    let (Member { volume, sync }, now_ms) = (member, manager.cluster.ledger().stamp_ms());
    manager.servers.set(volume.id, sync.epoch, state.clone());
    let mut copies = Vec::new();
    for (&node, copy) in state.report().into_iter().flat_map(|report| &report.copies) {
        let at_ms = if sync.is_in_sync(node) { Some(now_ms) } else { sync.dropped_ms.get(&node).copied() };
        let behind_bytes = if let Progress::Copying { remaining_bytes } = copy.progress { remaining_bytes } else { 0 };
        let catching_up =
            || Refusal::new(Code::Busy, format!("the copy on {} is catching up", manager.cluster.node_name(node)));
        let problem =
            copy_problem(copy, errors.get(&node)).or_else(|| sync.dropped_ms.get(&node).map(|_| catching_up()));
        copies.push((CopyStatus { at_ms, behind_bytes, ..CopyStatus::new(node) }, problem));
    }
    manager.replication.update_copies(volume.id, |tracked| {
        tracked.record_count(sync.set.in_sync().count(), volume.desired_copies as usize, now_ms);
        if state.report().is_some() {
            tracked.record_synchronous(copies, now_ms);
        }
    });
}

/// An event that the volume's tenant can read.
pub(super) fn volume_event(kind: &'static str, volume: &VolumeRecord, message: String) -> NewEvent {
    let data = vec![("tenant".to_owned(), volume.tenant.to_string())];
    NewEvent { kind, subject: volume.name.to_string(), message, data }
}

/// Records an event for each copy that has been admitted or dropped since `before`.
pub(super) fn report_changes(manager: &VolumeManager, before: &Member, Member { volume, sync }: &Member) {
    let (cluster, name) = (&manager.cluster, &volume.name);
    for &node in sync.set.copies.keys().filter(|node| sync.is_in_sync(**node) != before.sync.is_in_sync(**node)) {
        let copy = format!("the copy of volume {name} on {}", cluster.node_name(node));
        cluster.events().record(if sync.is_in_sync(node) {
            volume_event("volume-copy-in-sync", volume, format!("{copy} is in sync"))
        } else {
            let tracked = manager.replication.copies_of(volume.id).all.into_iter().find(|copy| copy.node == node);
            let problem = tracked.and_then(|copy| describe_problem(&copy, |node| cluster.node_name(node)));
            let message = format!("{copy} is out of sync: {}", problem.as_deref().unwrap_or("it has stalled"));
            tracing::warn!("{message}");
            volume_event("volume-copy-dropped", volume, message)
        });
    }
}
