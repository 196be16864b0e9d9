//! Backup schedules, which a restore of the cluster pauses.
//!
//! From feature level 7, the record that holds a plan has a field for the pause. The archive of a plan is frozen and
//! has none, so commands, and records below that level, carry a marker: a failure whose retry is never due. Only this
//! file knows the marker.

use super::{BackupPlan, VolumeRecord};

/// The time of the last attempt in a marked plan.
const MARKER_MS: u64 = u64::MAX;
/// Released text: records below level 7 store it.
const PAUSED_PROBLEM: &str = "paused since the cluster was restored; resume with `smartnode backup --resume`";

/// A backup plan, and whether it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupSchedule<'a> {
    pub plan: &'a BackupPlan,
    /// Whether the schedule waits until a user resumes it.
    pub is_paused: bool,
}

impl<'a> BackupSchedule<'a> {
    /// Reads a plan together with the pause field of its record.
    pub fn from_record(plan: &'a BackupPlan, is_paused: bool) -> Self {
        BackupSchedule { plan, is_paused: is_paused || plan.has_marker() }
    }

    /// Reads the plan of a command.
    pub fn from_plan(plan: &'a BackupPlan) -> Self {
        Self::from_record(plan, false)
    }

    /// The plan for a command, including the pause.
    pub fn to_plan(self) -> Box<BackupPlan> {
        let mut plan = Box::new(self.plan.clone());
        if self.is_paused && !plan.has_marker() {
            plan.last_attempt_ms = MARKER_MS;
            plan.problem = Some(PAUSED_PROBLEM.to_owned());
        }
        plan
    }

    /// Why no backups are created, or why the last one failed or is incomplete.
    pub fn problem(self) -> Option<&'a str> {
        if self.is_paused { Some(PAUSED_PROBLEM) } else { self.plan.problem.as_deref() }
    }
}

impl BackupPlan {
    fn has_marker(&self) -> bool {
        self.last_attempt_ms == MARKER_MS
    }

    /// Removes the pause from the plan of a command, so that the ledger can store it in a field. Returns whether there
    /// was one.
    pub fn take_pause(&mut self) -> bool {
        if !self.has_marker() {
            return false;
        }
        self.last_attempt_ms = 0;
        self.problem = None;
        true
    }
}

impl VolumeRecord {
    pub fn backup_schedule(&self) -> Option<BackupSchedule<'_>> {
        Some(BackupSchedule::from_record(self.backup.as_deref()?, self.options.is_backup_paused))
    }
}
