//! Measures how long each machine has run since the last usage sample. Performs no I/O.
//!
//! The log receives an observation whenever a machine changes, so a run counts from its start to its end, however short
//! it is. While the daemon is paused or down, a machine can still exit, restart or lose its lease. The supervisor's run
//! history and the lease deadline provide those times.

use std::collections::BTreeMap;

use fabric::MachineId;
use smartnode_runtime::Meters;

use super::{Billable, RunningMachine};

/// Samples are 10 s apart, so a longer time between two means that the daemon was paused.
pub(crate) const STALL_MS: u64 = 15_000;

/// One machine in an observation.
#[derive(Debug, Clone, Default)]
pub(crate) struct Observed {
    pub id: MachineId,
    pub epoch: u64,
    /// Start of the current run, by the host's clock. `None` if the machine has no process.
    pub started_ms: Option<u64>,
    pub is_frozen: bool,
    /// How long ago the supervisor had to freeze the machine for its lease; 0 if the lease is valid.
    pub expired_for_ms: u64,
    /// Start and end of finished runs, by the host's clock.
    pub past_runs: Vec<(u64, u64)>,
    /// `None` unless the ledger places the machine on this node.
    pub billable: Option<Billable>,
    pub reserved: (u32, u64),
}

/// The time since the previous observation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    /// The host's wall clock at the end.
    pub wall_ms: u64,
    pub length_ms: u64,
    /// Whether the daemon was down. Only then may an unknown run have started before the window.
    pub is_downtime: bool,
}

#[derive(Debug, Default)]
struct Instance {
    started_ms: Option<u64>,
    is_frozen: bool,
    ran_ms: u64,
    billable: Option<Billable>,
    is_owned: bool,
    is_listed: bool,
    reserved: (u32, u64),
    /// From the last sample in which the machine had a process.
    memory_bytes: u64,
}

impl Instance {
    /// The time that the run of the previous observation has continued.
    fn continued_ms(&self, now: Option<&Observed>, window: Window) -> u64 {
        let Some(started_ms) = self.started_ms.filter(|_| !self.is_frozen) else { return 0 };
        if let Some(now) = now.filter(|now| now.started_ms == Some(started_ms)) {
            return window.length_ms.saturating_sub(now.expired_for_ms);
        }
        match now.and_then(|now| now.past_runs.iter().find(|run| run.0 == started_ms)) {
            Some((_, ended_ms)) => window.length_ms.saturating_sub(window.wall_ms.saturating_sub(*ended_ms)),
            None if window.length_ms <= STALL_MS => window.length_ms,
            None => 0,
        }
    }

    /// The time of the runs that the previous observation lacked.
    fn new_runs_ms(&self, now: &Observed, window: Window) -> u64 {
        let from_ms = window.wall_ms.saturating_sub(window.length_ms);
        // The time of a requested freeze is unknown.
        let current = now.started_ms.filter(|_| !now.is_frozen || now.expired_for_ms > 0);
        let current = current.map(|started_ms| (started_ms, window.wall_ms.saturating_sub(now.expired_for_ms)));
        let past = now.past_runs.iter().copied().filter(|run| run.0 > 0 && Some(run.0) != now.started_ms);
        past.chain(current)
            .filter(|run| Some(run.0) != self.started_ms && (window.is_downtime || run.0 >= from_ms))
            .map(|(started_ms, ended_ms)| ended_ms.min(window.wall_ms).saturating_sub(started_ms.max(from_ms)))
            .fold(0, u64::saturating_add)
    }
}

/// The instances on this node, by machine and placement epoch.
#[derive(Debug, Default)]
pub(crate) struct RunLog(BTreeMap<(MachineId, u64), Instance>);

impl RunLog {
    /// `machines` must have all machines on this node, including stopped ones.
    pub(crate) fn observe(&mut self, machines: Vec<Observed>, window: Window) {
        self.0.values_mut().for_each(|instance| instance.is_listed = false);
        for now in machines {
            let instance = self.0.entry((now.id, now.epoch)).or_default();
            let ran_ms = instance.continued_ms(Some(&now), window).saturating_add(instance.new_runs_ms(&now, window));
            instance.ran_ms += ran_ms.min(window.length_ms);
            (instance.started_ms, instance.is_frozen) = (now.started_ms, now.is_frozen);
            (instance.is_listed, instance.is_owned) = (true, now.billable.is_some());
            if now.billable.is_some() {
                (instance.billable, instance.reserved) = (now.billable, now.reserved);
            }
        }
        for instance in self.0.values_mut().filter(|instance| !instance.is_listed) {
            instance.ran_ms += instance.continued_ms(None, window);
            instance.started_ms = None;
        }
    }

    /// Returns the instances that have a process or have run since the last call, and resets their times.
    pub(crate) fn take(&mut self, meters: &BTreeMap<MachineId, Meters>) -> Vec<RunningMachine> {
        let mut machines = Vec::new();
        for ((id, _), instance) in &mut self.0 {
            let reading = instance.started_ms.and_then(|_| meters.get(id)).copied();
            instance.memory_bytes = reading.map_or(instance.memory_bytes, |reading| reading.memory_bytes);
            let ran_ms = std::mem::take(&mut instance.ran_ms);
            // An instance that has moved away is billed for the last time.
            let billable = if instance.is_owned { instance.billable.clone() } else { instance.billable.take() };
            if let Some(billable) = billable.filter(|_| ran_ms > 0 || reading.is_some()) {
                machines.push(RunningMachine {
                    id: *id,
                    billable,
                    reserved: instance.reserved,
                    ran_ms,
                    started_ms: reading.and(instance.started_ms),
                    meters: reading.unwrap_or(Meters { memory_bytes: instance.memory_bytes, ..Meters::default() }),
                });
            }
        }
        self.0.retain(|_, instance| instance.is_listed);
        machines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::usage::tests::machine;

    fn observed(started_ms: Option<u64>) -> Observed {
        Observed { started_ms, billable: Some(machine(0, 0).running.billable), ..Observed::default() }
    }

    /// The billed time of one sample. The first observation is at 1 s, and the machine is stopped.
    fn billed_ms(observations: Vec<(u64, Option<Observed>)>) -> u64 {
        let (mut log, mut last_ms) = (RunLog::default(), 1_000);
        for (wall_ms, machine) in observations {
            let length_ms = wall_ms - std::mem::replace(&mut last_ms, wall_ms);
            log.observe(Vec::from_iter(machine), Window { wall_ms, length_ms, is_downtime: false });
        }
        let ms = log.take(&BTreeMap::new()).iter().map(|machine| machine.ran_ms).sum();
        assert!(log.take(&BTreeMap::new()).is_empty());
        ms
    }

    #[test]
    fn run_between_two_samples_counts_from_its_start_to_its_end() {
        let start = || (2_010, Some(observed(Some(2_000))));
        let moved = Observed { billable: None, ..observed(None) };
        for end in [Some(observed(None)), Some(moved), None] {
            assert_eq!(billed_ms(vec![start(), (4_500, end), (11_000, None)]), 2_500);
        }
    }

    #[test]
    fn frozen_time_does_not_count() {
        let running = || Some(observed(Some(2_000)));
        let frozen = Some(Observed { is_frozen: true, ..observed(Some(2_000)) });
        assert_eq!(billed_ms(vec![(2_000, running()), (3_000, frozen), (9_000, running()), (9_500, None)]), 1_500);
    }

    #[test]
    fn paused_daemon_takes_ends_from_the_run_history_and_the_lease() {
        let start = || (2_000, Some(observed(Some(2_000))));
        let past_runs = vec![(100, 900), (2_000, 5_000), (6_000, 7_000), (0, 8_000)];
        let restarted = Observed { past_runs, ..observed(Some(59_000)) };
        assert_eq!(billed_ms(vec![start(), (60_000, Some(restarted))]), 5_000);
        let expired = Observed { expired_for_ms: 50_000, ..observed(Some(2_000)) };
        assert_eq!(billed_ms(vec![start(), (60_000, Some(expired))]), 8_000);
        assert_eq!(billed_ms(vec![start(), (60_000, Some(observed(None)))]), 0, "an unknown end is not guessed");
    }

    #[test]
    fn earlier_run_counts_only_for_the_downtime_of_the_daemon() {
        for (is_downtime, expected) in [(true, 30_000), (false, 0)] {
            let mut log = RunLog::default();
            log.observe(vec![observed(Some(5))], Window { wall_ms: 900_000, length_ms: 30_000, is_downtime });
            assert_eq!(log.take(&BTreeMap::new()).iter().map(|machine| machine.ran_ms).sum::<u64>(), expected);
        }
    }
}
