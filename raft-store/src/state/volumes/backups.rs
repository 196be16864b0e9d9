//! Backups of volumes: their schedules and results, and volumes that are restored from a backup.

use fabric::model::{BackupPlan, EpochOrigin, Name, VolumePrimary, VolumeRecord, check_backup, check_volume};
use fabric::{NodeId, Refusal, VolumeId};

use super::super::{State, truncate};
use super::total_bytes;
use crate::command::{Outcome, VolumeCommand};

/// Backup error messages are truncated to this length.
const PROBLEM_BYTES_MAX: usize = 500;

/// Validates a new schedule and resets its status. The time of the last backup is kept if the target is unchanged.
pub(in crate::state) fn new_schedule(plan: &BackupPlan, current: Option<&BackupPlan>) -> Result<BackupPlan, Refusal> {
    check_backup(plan)?;
    let last_ms = current.filter(|current| current.target == plan.target).and_then(|current| current.last_ms);
    let mut saved = BackupPlan { last_ms, last_attempt_ms: 0, problem: None, ..plan.clone() };
    if plan.is_paused() && current.is_some_and(BackupPlan::is_paused) {
        saved.pause();
    }
    Ok(saved)
}

pub(in crate::state) fn record_backup_result(
    plan: &mut BackupPlan,
    now_ms: u64,
    created_ms: Option<u64>,
    problem: Option<&str>,
) {
    plan.last_ms = created_ms.or(plan.last_ms);
    if plan.is_paused() {
        return;
    }
    plan.last_attempt_ms = now_ms;
    plan.problem = problem.map(|problem| truncate(problem, PROBLEM_BYTES_MAX));
}

impl State {
    /// Distinguishes this cluster's backups from those of other clusters with the same id. `None` until a restore.
    pub fn backup_lineage(&self) -> Option<String> {
        self.settings.extension.lineages.last().cloned()
    }

    /// Separates a restored cluster's backups from those of the original, which may still be running, and pauses all
    /// schedules.
    pub(crate) fn start_backup_lineage(&mut self, lineage: String) {
        self.settings.extension.lineages.push(lineage.clone());
        self.settings.extension.backup.iter_mut().for_each(|plan| plan.pause());
        self.update_named_targets(|target| target.is_paused = true);
        for id in self.volumes.keys().copied().collect::<Vec<_>>() {
            if let Some(volume) = self.volumes.get_mut(&id) {
                volume.options.lineage = Some(lineage.clone());
                volume.backup.iter_mut().for_each(|plan| plan.pause());
            }
        }
    }

    /// Creates a volume whose content `actor` has already received, with that node as its primary.
    pub(super) fn import_volume(&mut self, actor: NodeId, command: &VolumeCommand) -> Result<Outcome, Refusal> {
        let VolumeCommand::Import { id, tenant, name, size_bytes, copies, sync_interval_ms } = command else {
            return Err(Refusal::internal("expected a command that imports a volume"));
        };
        self.check_new_volume(*id, (tenant, name), *copies)?;
        check_volume(*size_bytes, *copies, *sync_interval_ms)?;
        self.check_volume_quota(tenant, 0, total_bytes(*size_bytes, *copies))?;
        let (origin, since_ms) = (EpochOrigin::Empty, self.now_ms());
        let primary =
            VolumePrimary { node: actor, epoch: 1, origin, previous_node: None, settled: true, lost: false, since_ms };
        let key = (*id, tenant.clone(), name.clone());
        let volume = VolumeRecord::new(key, *size_bytes, (*copies, *sync_interval_ms), since_ms);
        self.put_volume(VolumeRecord { primary: Some(primary), ..volume });
        Ok(Outcome::Done { revision: self.revision() })
    }

    pub(super) fn schedule_backups(
        &mut self,
        (tenant, name): (&Name, &Name),
        plan: Option<&BackupPlan>,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let volume = self.require_volume(tenant, name, expected)?;
        let plan = plan.map(|plan| new_schedule(plan, volume.backup.as_deref())).transpose()?;
        let mut changed = VolumeRecord { backup: plan.map(Box::new), ..volume.clone() };
        changed.options.backup_group = false;
        self.put_volume(changed);
        Ok(Outcome::Done { revision: self.revision() })
    }

    pub(super) fn record_backup(
        &mut self,
        actor: NodeId,
        (id, epoch): (VolumeId, u64),
        created_ms: Option<u64>,
        problem: Option<&str>,
    ) -> Result<Outcome, Refusal> {
        let mut volume = self.volume_on_primary(actor, id, epoch)?.clone();
        // The schedule may have been removed meanwhile.
        let Some(plan) = &mut volume.backup else { return Ok(Outcome::Done { revision: volume.revision }) };
        record_backup_result(plan, self.now_ms(), created_ms, problem);
        self.put_volume(volume);
        Ok(Outcome::Done { revision: self.revision() })
    }
}
