//! Commands that bound and report the loss of a volume failover.

use fabric::model::{MaxLoss, Name};
use fabric::{NodeId, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// In commands from nodes, `epoch` is the volume's current epoch unless stated otherwise.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum FailoverCommandV1 {
    /// Creates or changes a volume, and sets its maximum loss in the same entry.
    Configure { request: Box<super::ConfigureVolumeV1>, max_loss: MaxLoss },
    /// Lets the blocked failover of a volume and its placement group proceed.
    AcceptLoss { tenant: Name, name: Name, expected_revision: Option<u64> },
    /// Closes the alert for the losses up to and including `epoch`.
    Acknowledge { tenant: Name, name: Name, epoch: u64 },
    /// A voter reports what a failover to the best usable copy would lose. The times are cluster time.
    /// `revision` is that of the volume in the voter's replica.
    Assess { volume: VolumeId, epoch: u64, revision: u64, to: NodeId, synced_ms: u64, until_ms: u64 },
    /// The old primary is back. If a copy was promoted but not used yet, the placement group returns.
    Cancel { volume: VolumeId, epoch: u64 },
    /// A voter reports whether the old primary retains the writes that were lost in `epoch`.
    Retained { volume: VolumeId, epoch: u64, retained: Option<VolumeId> },
}
pub type FailoverCommand = FailoverCommandV1;

impl FailoverCommandV1 {
    pub(super) fn verb(&self) -> &'static str {
        match self {
            Self::Configure { request, .. } if request.new_id.is_some() => "create-volume",
            Self::Configure { .. } => "update-volume",
            Self::AcceptLoss { .. } => "accept-volume-loss",
            Self::Acknowledge { .. } => "acknowledge-volume-loss",
            Self::Assess { .. } => "assess-failover",
            Self::Cancel { .. } => "cancel-failover",
            Self::Retained { .. } => "locate-lost-writes",
        }
    }

    pub(super) fn qualified_name(&self) -> Option<(&Name, &Name)> {
        match self {
            Self::Configure { request, .. } => Some((&request.tenant, &request.name)),
            Self::AcceptLoss { tenant, name, .. } | Self::Acknowledge { tenant, name, .. } => Some((tenant, name)),
            Self::Assess { .. } | Self::Cancel { .. } | Self::Retained { .. } => None,
        }
    }

    pub(super) fn volume(&self) -> Option<VolumeId> {
        match self {
            Self::Assess { volume, .. } | Self::Cancel { volume, .. } | Self::Retained { volume, .. } => Some(*volume),
            Self::Configure { .. } | Self::AcceptLoss { .. } | Self::Acknowledge { .. } => None,
        }
    }
}

impl From<FailoverCommand> for super::Command {
    fn from(command: FailoverCommand) -> Self {
        Self::Volume(Box::new(super::VolumeCommand::Failover(Box::new(command))))
    }
}
