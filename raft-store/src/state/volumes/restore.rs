//! Snapshot restores, and the copies that protect a volume during any restore.
//!
//! Until the primary reports the restored content as complete, the copies of the previous epoch stay valid. A failover
//! to one of them cancels the restore. No writes are lost, since machines do not start during a restore.

use fabric::model::{Desired, EpochOrigin, Name, VolumeCopy, VolumePrimary, VolumeRecord};
use fabric::{Code, Reason, Refusal, reason};

use super::super::State;
use super::volume_error;
use crate::command::Outcome;

/// From this feature level on, copies stay valid during a restore.
const FALLBACK_LEVEL: u32 = 5;

/// The primary record from which a failover derives the next epoch. During an unfinished restore, the origin is reset
/// to the copies' epoch, which cancels the restore.
pub(super) fn failover_primary(volume: &VolumeRecord) -> Option<VolumePrimary> {
    let primary = volume.primary?;
    let fallback =
        volume.copies.first().filter(|_| !primary.settled && matches!(primary.origin, EpochOrigin::Volume(_)));
    Some(fallback.map_or(primary, |copy| VolumePrimary { origin: EpochOrigin::Epoch(copy.epoch), ..primary }))
}

impl State {
    /// The copies that stay valid while the volume's content is replaced.
    pub(super) fn fallback_copies(&self, volume: &VolumeRecord) -> Vec<VolumeCopy> {
        let applies =
            self.settings.feature_level >= FALLBACK_LEVEL && volume.primary.is_some_and(|primary| primary.settled);
        if applies { volume.copies.clone() } else { Vec::new() }
    }

    /// Validates a snapshot restore, without checking that the snapshot is on the volume's node. Returns the volume's
    /// current primary, and a primary record on the snapshot's node with the snapshot as its origin.
    ///
    /// # Errors
    /// The snapshot belongs to another volume, the volume is in use, or either is incomplete.
    pub fn check_restore(
        &self,
        (tenant, name): (&Name, &Name),
        from: &Name,
        expected: Option<u64>,
    ) -> Result<(VolumePrimary, VolumePrimary), Refusal> {
        let volume = self.require_volume(tenant, name, expected)?;
        let snapshot = self.require_volume(tenant, from, None)?;
        let refuse = |code, message: Reason, hint: Reason| Err(volume_error(code, name, message).hint(hint));
        if snapshot.snapshot_of != Some(volume.id) {
            return refuse(Code::Invalid, reason!(NotASnapshot, from, name), reason!(ListSnapshots));
        }
        if let Some(user) = self.users_of(volume).iter().find(|user| user.desired == Desired::Running) {
            let hint = reason!(StopMachineFirst, user.name);
            return refuse(Code::InUse, reason!(VolumeInUse, user.name, name), hint);
        }
        let (primary, source) = (volume.primary, self.primary_for_clone(snapshot)?);
        let (Some(primary), Some(source)) = (primary.filter(|primary| primary.settled), source) else {
            return refuse(Code::InUse, reason!(VolumeNotReady, name), reason!(TryAgainSoon));
        };
        Ok((primary, source))
    }

    pub(super) fn restore_volume(
        &mut self,
        (tenant, name): (&Name, &Name),
        from: &Name,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let (primary, source) = self.check_restore((tenant, name), from, expected)?;
        if primary.node != source.node {
            let (one, other) = (self.name_of(primary.node), self.name_of(source.node));
            let message = reason!(SnapshotElsewhere, name, one, other);
            return Err(volume_error(Code::InUse, name, message).hint(reason!(CloneSnapshot, from)));
        }
        let volume = self.require_volume(tenant, name, None)?;
        let primary = VolumePrimary { epoch: primary.epoch + 1, ..source };
        let restored = VolumeRecord { primary: Some(primary), copies: self.fallback_copies(volume), ..volume.clone() };
        self.put_volume(restored);
        Ok(Outcome::Done { revision: self.revision() })
    }
}
