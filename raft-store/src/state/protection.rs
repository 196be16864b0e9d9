//! State transitions for the protection of units: named backup targets, and copy counts that follow a declaration.

use std::sync::Arc;

use fabric::model::{Name, VolumeRecord};
use fabric::{Code, Refusal, reason};

use super::State;
use crate::command::{NamedTargetV1, Policy, PolicyKey, PolicyKind};
use crate::limits::PROTECTION_LEVEL;

impl State {
    /// Fails if a declaration or default names the target.
    pub(super) fn check_target_unused(&self, target: &PolicyKey) -> Result<(), Refusal> {
        let is_target = |name: &Name| name.as_str() == target.name;
        let count = self.stored_protections().filter(|it| it.value.backup.as_ref().is_some_and(is_target)).count();
        if count == 0 {
            return Ok(());
        }
        Err(Refusal::new(Code::InUse, reason!(BackupTargetInUse, target.name, count)).hint(reason!(ListTargetUsers)))
    }

    pub(super) fn update_named_targets(&mut self, update: impl Fn(&mut NamedTargetV1)) {
        let records: Vec<_> = self.policies_of(PolicyKind::NamedTarget).cloned().collect();
        for mut record in records {
            if let Policy::NamedTarget(target) = &mut Arc::make_mut(&mut record).policy {
                update(target);
            }
            self.policies.insert(record.key.clone(), record);
        }
    }

    /// Sets the copy count that a user has stated. Copies that a declaration of the volume's units asks for stay.
    pub(super) fn with_stated_copies(&self, mut volume: VolumeRecord, copies: Option<u32>) -> VolumeRecord {
        let Some(copies) = copies else { return volume };
        if self.settings.feature_level < PROTECTION_LEVEL {
            return VolumeRecord { desired_copies: copies, ..volume };
        }
        let units = self.units_of_volume(&volume);
        let declared = units.iter().filter_map(|unit| self.declared_protection(unit)?.value.copies).max();
        volume.desired_copies = copies.max(declared.unwrap_or(0).min(volume.desired_copies));
        volume.options.has_managed_copies = volume.desired_copies > copies;
        volume.options.stated_copies = (copies == 0 || volume.options.has_managed_copies).then_some(copies);
        volume
    }
}

/// Sets a copy count that follows from a declaration or default, and remembers the count that a user has stated.
pub(super) fn with_managed_copies(mut volume: VolumeRecord, copies: u32) -> VolumeRecord {
    let (stated, copies) = (volume.stated_copies(), copies.max(u32::from(!volume.options.replication.is_async())));
    volume.desired_copies = copies;
    volume.options.has_managed_copies = copies != stated.unwrap_or(0);
    volume.options.stated_copies = stated.filter(|stated| *stated == 0 || *stated != copies);
    volume
}
