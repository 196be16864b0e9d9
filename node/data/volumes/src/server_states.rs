//! The latest state of this node's block servers.

use std::collections::{BTreeMap, BTreeSet};

use fabric::{Refusal, VolumeId};
use parking_lot::Mutex;
use smartnode_sync_volumes::Report;
use tokio::sync::Notify;

#[derive(Debug, Clone, Default)]
pub(crate) enum ServerState {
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
    pub(crate) fn report(&self) -> Option<&Report> {
        if let ServerState::Running(report) = self { Some(report) } else { None }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Servers {
    /// By volume and epoch.
    states: Mutex<BTreeMap<(VolumeId, u64), ServerState>>,
    /// Notified when a move needs a copy on its destination.
    pub(crate) placement_wanted: Notify,
    pub(crate) mode_lock: tokio::sync::Mutex<()>,
}

impl Servers {
    pub(crate) fn set(&self, volume: VolumeId, epoch: u64, state: ServerState) {
        self.states.lock().insert((volume, epoch), state);
    }

    pub(crate) fn state(&self, volume: VolumeId, epoch: u64) -> ServerState {
        self.states.lock().get(&(volume, epoch)).cloned().unwrap_or_default()
    }

    pub(crate) fn report(&self, volume: VolumeId, epoch: u64) -> Option<Report> {
        self.states.lock().get(&(volume, epoch))?.report().cloned()
    }

    pub(crate) fn retain(&self, wanted: &BTreeSet<(VolumeId, u64)>) {
        self.states.lock().retain(|key, _| wanted.contains(key));
    }
}
