//! Backups of volumes: their schedules and results, and volumes that are restored from a backup.

use fabric::model::{
    BackupPlan, BackupSchedule, EpochOrigin, Name, VolumePrimary, VolumeRecord, check_backup, check_volume,
};
use fabric::{NodeId, Refusal, VolumeId};

use super::super::{State, truncate};
use super::total_bytes;
use crate::command::{Outcome, VolumeCommand};

/// Backup error messages are truncated to this length.
const PROBLEM_BYTES_MAX: usize = 500;

/// Validates a new schedule and resets its status. The time of the last backup is kept if the target is unchanged. A
/// command can keep a pause, but cannot start one.
pub(in crate::state) fn new_schedule(
    plan: &BackupPlan,
    current: Option<BackupSchedule<'_>>,
) -> Result<Box<BackupPlan>, Refusal> {
    check_backup(plan)?;
    let last_ms = current.filter(|current| current.plan.target == plan.target).and_then(|current| current.plan.last_ms);
    let saved = BackupPlan { last_ms, last_attempt_ms: 0, problem: None, ..plan.clone() };
    let is_paused = BackupSchedule::from_plan(plan).is_paused && current.is_some_and(|current| current.is_paused);
    Ok(BackupSchedule { plan: &saved, is_paused }.to_plan())
}

pub(in crate::state) fn with_backup_result(
    schedule: BackupSchedule<'_>,
    now_ms: u64,
    created_ms: Option<u64>,
    problem: Option<&str>,
) -> Box<BackupPlan> {
    let mut plan = schedule.to_plan();
    plan.last_ms = created_ms.or(plan.last_ms);
    if !schedule.is_paused {
        plan.last_attempt_ms = now_ms;
        plan.problem = problem.map(|problem| truncate(problem, PROBLEM_BYTES_MAX));
    }
    plan
}

fn paused(schedule: BackupSchedule<'_>) -> Box<BackupPlan> {
    BackupSchedule { is_paused: true, ..schedule }.to_plan()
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
        self.set_backup_schedule(self.backup_schedule().map(paused));
        self.update_named_targets(|target| target.is_paused = true);
        for volume in self.volumes.values().cloned().collect::<Vec<_>>() {
            let plan = volume.backup_schedule().map(paused);
            let mut volume = self.with_backup_schedule(volume, plan);
            volume.options.lineage = Some(lineage.clone());
            self.volumes.insert(volume.id, volume);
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
        let plan = plan.map(|plan| new_schedule(plan, volume.backup_schedule())).transpose()?;
        let mut changed = self.with_backup_schedule(volume.clone(), plan);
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
        let volume = self.volume_on_primary(actor, id, epoch)?.clone();
        // The schedule may have been removed meanwhile.
        let Some(schedule) = volume.backup_schedule() else { return Ok(Outcome::Done { revision: volume.revision }) };
        let plan = with_backup_result(schedule, self.now_ms(), created_ms, problem);
        self.put_volume(self.with_backup_schedule(volume, Some(plan)));
        Ok(Outcome::Done { revision: self.revision() })
    }
}
