//! The goal of `--wait` for a backup schedule: a backup with its settings has succeeded.

use smartnode_api_types::types::VolumeBackups;
use smartnode_settings::error::{CliError, Exit, Result};

use crate::output::now_ms;

pub(crate) const EXTRA_BACKUP_NOTE: &str = "no scheduled backup is due yet; testing the settings with an extra backup";

pub(crate) struct FirstBackupWait {
    /// Time of the most recent backup before the schedule was saved.
    previous_ms: Option<u64>,
    is_due: bool,
}

impl FirstBackupWait {
    pub(crate) fn new(saved: &VolumeBackups) -> Self {
        let is_due = saved.last_ms.is_none_or(|last_ms| last_ms.saturating_add(saved.every_ms) <= now_ms());
        FirstBackupWait { previous_ms: saved.last_ms, is_due }
    }

    /// Whether the schedule runs now. If not, only an extra backup can show that its settings work.
    pub(crate) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Describes the wait, or returns `None` once the backup exists.
    pub(crate) fn pending(&self, schedule: &VolumeBackups) -> Result<Option<String>> {
        if let Some(problem) = &schedule.problem {
            return Err(CliError::new(Exit::Failed, format!("scheduled backup failed: {problem}"))
                .hint("the schedule is saved and will be retried; fix the target, or disable it with --every never"));
        }
        Ok((self.is_due && schedule.last_ms == self.previous_ms).then(|| format!("backing up to {}", schedule.to)))
    }
}
