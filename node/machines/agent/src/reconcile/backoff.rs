//! Restart backoff for machines whose supervisor was killed. No IO.
//!
//! A supervisor restarts an exited process with its own backoff (`runtime::restart_policy`). When the supervisor itself dies,
//! the node restarts the machine by the same rule: almost immediately at first, then with growing delays.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::{Backoff, MachineId};
use smartnode_runtime::restart_policy;

use super::LocalMachine;

/// The backoff state of a machine that has lost its supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Retry {
    /// Number of the pending or most recent restart.
    pub attempt: u32,
    /// Earliest time of the restart, on `CLOCK_BOOTTIME`.
    pub not_before: Duration,
    /// The delay to use if the supervisor is lost again.
    backoff: Backoff,
    /// When the machine was restarted. `None` while it waits.
    started_at: Option<Duration>,
}

pub(crate) type Retries = BTreeMap<MachineId, Retry>;

/// Updates `retries` at `now`. `lost` are the machines that need a restart because their supervisor was killed.
pub(crate) fn update(
    retries: &mut Retries,
    now: Duration,
    locals: &BTreeMap<MachineId, LocalMachine>,
    lost: &BTreeSet<MachineId>,
) {
    retries.retain(|id, retry| {
        let up = locals.get(id).is_some_and(|local| local.is_running());
        let uptime = retry.started_at.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        lost.contains(id) || (up && uptime < smartnode_runtime::limits::BACKOFF_RESET)
    });
    for id in lost {
        let existing = retries.get(id).copied();
        let (attempt, uptime, mut backoff) = match existing {
            None => (0, Duration::ZERO, restart_policy::BACKOFF),
            Some(Retry { started_at: Some(since), attempt, backoff, .. }) => {
                (attempt, now.saturating_sub(since), backoff)
            }
            // Already waiting.
            Some(_) => continue,
        };
        let wait = restart_policy::restart_delay(&mut backoff, uptime);
        retries.insert(*id, Retry { attempt: attempt + 1, not_before: now + wait, backoff, started_at: None });
    }
}

/// Records that a machine is being started at `now`.
pub(crate) fn mark_started(retries: &mut Retries, id: MachineId, now: Duration) {
    if let Some(retry) = retries.get_mut(&id) {
        retry.started_at = Some(now);
    }
}

/// Machines that must wait, and the time until the first of them may start.
pub(crate) fn waiting_machines(retries: &Retries, now: Duration) -> (BTreeSet<MachineId>, Option<Duration>) {
    let waiting = || retries.iter().filter(|(_, retry)| retry.started_at.is_none() && retry.not_before > now);
    let first = waiting().map(|(_, retry)| retry.not_before - now).min();
    (waiting().map(|(id, _)| *id).collect(), first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::Phase;
    use smartnode_runtime::limits::{BACKOFF_MAX, BACKOFF_RESET};

    const ID: MachineId = MachineId([1; 16]);

    fn locals(phase: Phase) -> BTreeMap<MachineId, LocalMachine> {
        BTreeMap::from([(ID, LocalMachine { epoch: 1, restarts: 0, limits: None, phase })])
    }

    #[test]
    fn backoff_doubles_on_repeated_supervisor_loss() {
        let (mut retries, lost) = (Retries::new(), BTreeSet::from([ID]));
        let mut now = Duration::from_secs(5);
        let mut waits = vec![];
        for attempt in 1..=11 {
            update(&mut retries, now, &locals(Phase::Lost), &lost);
            let (machines, wait) = waiting_machines(&retries, now);
            let wait = wait.expect("it waits");
            assert_eq!((machines, retries[&ID].attempt), (lost.clone(), attempt));
            // Another update changes nothing.
            update(&mut retries, now + wait / 2, &locals(Phase::Lost), &lost);
            now += wait;
            assert_eq!(waiting_machines(&retries, now), (BTreeSet::new(), None));
            waits.push(wait.as_millis());
            mark_started(&mut retries, ID, now);
        }
        assert_eq!(waits[..4], [100, 200, 400, 800]);
        assert_eq!(waits[10], BACKOFF_MAX.as_millis());
    }

    #[test]
    fn long_run_or_normal_exit_resets_the_backoff() {
        let (mut retries, lost) = (Retries::new(), BTreeSet::from([ID]));
        let second = Duration::from_secs(1);
        update(&mut retries, second, &locals(Phase::Lost), &lost);
        mark_started(&mut retries, ID, second * 2);
        update(&mut retries, second * 3, &locals(Phase::Up), &BTreeSet::new());
        assert_eq!(retries[&ID].attempt, 1, "still remembered");
        update(&mut retries, second * 2 + BACKOFF_RESET, &locals(Phase::Up), &BTreeSet::new());
        assert!(retries.is_empty());
        update(&mut retries, second, &locals(Phase::Lost), &lost);
        update(&mut retries, second, &locals(Phase::Failed), &BTreeSet::new());
        assert!(retries.is_empty());
    }
}
