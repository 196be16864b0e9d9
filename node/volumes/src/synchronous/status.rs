//! The state of this node's block servers, for machine starts, moves, listings and alerts.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::VolumeRecord;
use fabric::{NodeId, Refusal, VolumeId, human};
use parking_lot::Mutex;
use smartnode_blocks::{CopyReport, Progress, Report, STALL_TIMEOUT};
use tokio::sync::Notify;

use super::{Member, served_by};
use crate::copy_lag::{BUSY, CopyStatus};
use crate::lookup::local_primary;
use crate::manager::VolumeManager;

#[derive(Debug, Clone, Default)]
pub(super) enum ServerState {
    #[default]
    Starting,
    Running(Report),
    /// This node lacks the content.
    Missing,
    /// The store has recorded the damage.
    Damaged,
    Failed(Refusal),
}

impl ServerState {
    pub(super) fn report(&self) -> Option<&Report> {
        if let ServerState::Running(report) = self { Some(report) } else { None }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Servers {
    /// By volume and epoch.
    states: Mutex<BTreeMap<(VolumeId, u64), ServerState>>,
    /// Notified when a move needs a copy on its destination.
    pub(super) placement_wanted: Notify,
    pub(super) mode_lock: tokio::sync::Mutex<()>,
}

impl Servers {
    pub(super) fn state(&self, volume: VolumeId, epoch: u64) -> ServerState {
        self.states.lock().get(&(volume, epoch)).cloned().unwrap_or_default()
    }

    pub(super) fn report(&self, volume: VolumeId, epoch: u64) -> Option<Report> {
        self.states.lock().get(&(volume, epoch))?.report().cloned()
    }

    pub(super) fn retain(&self, wanted: &BTreeSet<(VolumeId, u64)>) {
        self.states.lock().retain(|key, _| wanted.contains(key));
    }
}

/// Why a copy is not current. `link_error` is from the last attempt to reach it.
fn copy_problem(copy: &CopyReport, link_error: Option<&Refusal>) -> Option<Refusal> {
    let reported = copy.problem.as_ref().map(|problem| Refusal::new("volume", problem.as_str()));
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
    manager.servers.states.lock().insert((volume.id, sync.epoch), state.clone());
    let mut copies = Vec::new();
    for (&node, copy) in state.report().into_iter().flat_map(|report| &report.copies) {
        let at_ms = if sync.is_in_sync(node) { Some(now_ms) } else { sync.dropped_ms.get(&node).copied() };
        let behind_bytes = if let Progress::Copying { remaining_bytes } = copy.progress { remaining_bytes } else { 0 };
        let catching_up =
            || Refusal::new(BUSY, format!("the copy on {} is catching up", manager.cluster.node_name(node)));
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

/// Why a local primary does not have the protection that is configured, or cannot be used.
pub(crate) fn problem(manager: &VolumeManager, volume: &VolumeRecord) -> Option<String> {
    let primary = local_primary(&manager.cluster, volume)?;
    let Some(sync) = served_by(volume, primary.node) else {
        let is_waiting = primary.settled && volume.options.sync.is_none() && volume.is_switching_mode();
        let is_in_use = is_waiting && manager.cluster.ledger().read(|state| state.is_volume_in_use(volume));
        return is_in_use.then(|| "replication stays asynchronous until all its machines are restarted".to_owned());
    };
    match manager.servers.state(volume.id, sync.epoch) {
        ServerState::Failed(refusal) => Some(format!("failed to serve the volume: {}", refusal.message)),
        ServerState::Missing => Some(format!("the data is missing on {}", manager.cluster.name())),
        ServerState::Running(report) if report.lost_blocks > 0 => Some(format!(
            "reads fail for {} that no copy can supply; restore the affected files or a backup",
            human::count(report.lost_blocks as usize, "corrupt block")
        )),
        ServerState::Running(report)
            if sync.set.is_strict && u128::from(report.blocked_ms) > STALL_TIMEOUT.as_millis() =>
        {
            let command =
                format!("smartnode volume copies {} {} --replication sync", volume.name, volume.desired_copies);
            Some(format!("writes are blocked until a copy is in sync; to continue without one, run `{command}`"))
        }
        _ => None,
    }
}
