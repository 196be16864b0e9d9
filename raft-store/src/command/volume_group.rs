//! Commands that apply atomically to all volumes of a placement group, which is a set of machines that share volumes.

use fabric::VolumeId;
use fabric::model::{BackupPlan, Name};
use rkyv::{Archive, Deserialize, Serialize};

/// A request about the volumes of a placement group.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GroupCommandV1 {
    pub tenant: Name,
    /// For `Snapshot`, the name of the new snapshot. Otherwise, the name of a volume in the group.
    pub name: Name,
    pub action: GroupActionV1,
}
pub type GroupCommand = GroupCommandV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum GroupActionV1 {
    /// Snapshots all volumes at the same instant. The first snapshot gets the request's name, and the others
    /// `NAME-VOLUME`.
    Snapshot {
        /// Each volume's name, with a random id for its snapshot.
        sources: Vec<(Name, VolumeId)>,
        /// Copies of each snapshot on other nodes.
        copies: u32,
        sync_interval_ms: u64,
    },
    /// Restores every volume of a group snapshot.
    Restore {
        /// The snapshot of the volume in [`GroupCommandV1::name`]. It identifies the group snapshot.
        from: Name,
        expected_revision: Option<u64>,
    },
    /// Gives the named volume a backup schedule that covers its group.
    Schedule { plan: Box<BackupPlan>, expected_revision: Option<u64> },
}
pub type GroupAction = GroupActionV1;

impl GroupActionV1 {
    pub(super) fn verb(&self) -> &'static str {
        match self {
            Self::Snapshot { .. } => "create-snapshot",
            Self::Restore { .. } => "restore-volume",
            Self::Schedule { .. } => "schedule-backups",
        }
    }
}
