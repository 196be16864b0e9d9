//! Counts how long each instance of a machine has really run on a host.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::MachineId;

/// The fake runtime has no run history and reports some changes to nobody, so a daemon can see a run's end this late.
const NOTICE_DELAY_MAX: Duration = Duration::from_secs(15);

/// A machine and its placement epoch.
pub(super) type Instance = (MachineId, u64);

#[derive(Debug, Default)]
pub(super) struct RunTimes {
    boottime: Duration,
    running: Vec<Instance>,
    /// Includes [`NOTICE_DELAY_MAX`] for each start and thaw.
    pub totals: BTreeMap<Instance, Duration>,
}

impl RunTimes {
    pub(super) fn advance(&mut self, running: Vec<Instance>, boottime: Duration) {
        let elapsed = boottime.saturating_sub(std::mem::replace(&mut self.boottime, boottime));
        for instance in &running {
            let is_new = !self.running.contains(instance);
            *self.totals.entry(*instance).or_default() += if is_new { elapsed + NOTICE_DELAY_MAX } else { elapsed };
        }
        self.running = running;
    }
}
