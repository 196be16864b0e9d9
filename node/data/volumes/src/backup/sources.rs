//! Selects the volumes that a backup reads.

use fabric::model::{EpochOrigin, VolumeRecord};
use fabric::{Code, Refusal, VolumeId};
use raft_store::state::State;
use serde::{Deserialize, Serialize};
use smartnode_repository::UnitLink;

use crate::store_grants::Relay;

/// Makes a backup request part of a unit backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct UnitRequest {
    pub link: UnitLink,
    /// Captured at one instant.
    pub volumes: Vec<VolumeId>,
    /// Set for a worker, which gets no credentials.
    pub relay: Option<Relay>,
}

impl UnitRequest {
    /// Fails if the volumes are not on one node.
    pub(super) fn sources(&self, state: &State) -> Result<Vec<VolumeRecord>, Refusal> {
        let found = self.volumes.iter().map(|id| state.volumes.get(id).filter(|volume| !volume.deleted));
        let volumes: Option<Vec<&VolumeRecord>> = found.collect();
        let volumes = volumes.ok_or_else(|| Refusal::new(Code::Conflict, "a volume was deleted during the backup"))?;
        state.check_group_snapshot(&volumes)?;
        Ok(volumes.into_iter().cloned().collect())
    }
}

/// Whether a machine has ever used the volume, or it was restored.
pub fn has_data(volume: &VolumeRecord) -> bool {
    volume.primary.is_some_and(|primary| primary.settled || primary.origin != EpochOrigin::Empty)
}
