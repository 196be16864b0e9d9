//! Commands with which a primary maintains the copy sets of its synchronous volumes.

use fabric::model::CopyChange;
use fabric::{NodeId, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// Each applies to all of its volumes or to none.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum SyncCommandV1 {
    /// Gives unmounted volumes their configured mode.
    SwitchMode(Vec<ModeSwitchV1>),
    /// Changes one node's copies, in order.
    ChangeCopies { node: NodeId, changes: Vec<SetChangeV1> },
    /// Drops all copies, and continues above the versions that a ledger recovery has discarded.
    Renew { volume: VolumeId, version: u64 },
}

pub type SyncCommand = SyncCommandV1;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModeSwitchV1 {
    pub volume: VolumeId,
    /// The volume's revision, so that a delayed duplicate has no effect.
    pub revision: u64,
    /// The cluster time of the oldest asynchronous copy.
    pub synced_ms: u64,
}

pub type ModeSwitch = ModeSwitchV1;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetChangeV1 {
    pub volume: VolumeId,
    /// The version of the set on which the change was decided.
    pub version: u64,
    pub change: CopyChange,
}

pub type SetChange = SetChangeV1;

impl SyncCommandV1 {
    pub(super) fn verb(&self) -> &'static str {
        match self {
            Self::SwitchMode(_) => "switch-replication",
            Self::Renew { .. } => "drop-copy",
            Self::ChangeCopies { changes, .. } => match changes.last().map(|last| last.change) {
                Some(CopyChange::Add) | None => "add-copy",
                Some(CopyChange::Await(_)) => "join-copy",
                Some(CopyChange::Admit) => "admit-copy",
                Some(CopyChange::Drop) => "drop-copy",
                Some(CopyChange::Remove) => "remove-copy",
            },
        }
    }

    pub(super) fn volume(&self) -> Option<VolumeId> {
        match self {
            Self::SwitchMode(switches) => switches.first().map(|first| first.volume),
            Self::ChangeCopies { changes, .. } => changes.first().map(|first| first.volume),
            Self::Renew { volume, .. } => Some(*volume),
        }
    }
}
