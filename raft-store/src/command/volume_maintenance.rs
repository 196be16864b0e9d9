//! Commands for a volume's settings, its automatic growth and its scheduled snapshots.

use fabric::VolumeId;
use fabric::model::{Name, VolumeSettings};
use rkyv::{Archive, Deserialize, Serialize};

/// In commands from a primary, `epoch` is its epoch.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MaintenanceCommandV1 {
    /// Creates or changes a volume, and applies the settings in the same entry.
    Configure { request: Box<super::ConfigureVolumeV1>, settings: VolumeSettings },
    /// The primary reports that the volume is nearly full at a size of `from_bytes`.
    Grow { volume: VolumeId, epoch: u64, from_bytes: u64 },
    /// The primary starts the snapshot that is due. The ledger chooses its name and members.
    StartSnapshot { volume: VolumeId, epoch: u64 },
    /// The primary ends an attempt, which also deletes the expired snapshots. `snapshot` is `None` if the attempt could
    /// not start. A snapshot that is not ready is cancelled.
    FinishSnapshot { volume: VolumeId, epoch: u64, snapshot: Option<VolumeId>, problem: Option<String> },
    /// A voter keeps a scheduled snapshot from expiring while it is moved for a restore.
    HoldSnapshot { snapshot: VolumeId },
    /// The leader sets the number of copies that follows from a protection declaration or default.
    ManageCopies { tenant: Name, name: Name, copies: u32, expected_revision: Option<u64> },
}
pub type MaintenanceCommand = MaintenanceCommandV1;

impl MaintenanceCommandV1 {
    pub(super) fn verb(&self) -> &'static str {
        match self {
            Self::Configure { request, .. } if request.new_id.is_some() => "create-volume",
            Self::Configure { .. } | Self::ManageCopies { .. } => "update-volume",
            Self::Grow { .. } => "grow-volume",
            Self::StartSnapshot { .. } => "start-snapshot",
            Self::FinishSnapshot { problem: None, .. } => "finish-snapshot",
            Self::FinishSnapshot { .. } => "miss-snapshot",
            Self::HoldSnapshot { .. } => "hold-snapshot",
        }
    }

    pub(super) fn qualified_name(&self) -> Option<(&Name, &Name)> {
        match self {
            Self::Configure { request, .. } => Some((&request.tenant, &request.name)),
            Self::ManageCopies { tenant, name, .. } => Some((tenant, name)),
            _ => None,
        }
    }

    pub(super) fn volume(&self) -> Option<VolumeId> {
        match self {
            Self::Configure { .. } | Self::ManageCopies { .. } => None,
            Self::Grow { volume, .. } | Self::StartSnapshot { volume, .. } | Self::FinishSnapshot { volume, .. } => {
                Some(*volume)
            }
            Self::HoldSnapshot { snapshot } => Some(*snapshot),
        }
    }
}

impl From<MaintenanceCommand> for super::Command {
    fn from(command: MaintenanceCommand) -> Self {
        Self::Volume(Box::new(super::VolumeCommand::Maintenance(Box::new(command))))
    }
}
