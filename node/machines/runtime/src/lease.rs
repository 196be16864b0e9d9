//! Decides when a supervisor freezes or kills its machine as the lease deadline approaches. Pure, so that every instant
//! can be tested.
//!
//! An exclusive machine is frozen 1.5 s before its lease expires. If the kernel has not confirmed the freeze, it is
//! killed 0.5 s before expiry. It is therefore never running when another node may take over.

use std::time::Duration;

use fabric::limits::{LEASE_FREEZE_MARGIN, LEASE_KILL_MARGIN};

use super::limits::FREEZE_POLL_INTERVAL;

/// Status reason for an exclusive machine that did not start because its lease had expired.
pub(crate) const LEASE_EXPIRED: &str = "lease expired";

/// Progress of a freeze.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FreezeState {
    NotRequested,
    /// Some process may still be running.
    Requested,
    /// The kernel has confirmed that nothing runs.
    Confirmed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseAction {
    /// Nothing to do until this time.
    Wait(Duration),
    Freeze,
    /// The freeze was not confirmed in time.
    Kill,
    /// The machine is frozen; wait for a request from the daemon.
    Hold,
}

/// Decides at `now` for a machine whose lease ends at `deadline` (both on `CLOCK_BOOTTIME`).
pub(crate) fn decide(now: Duration, deadline: Duration, freeze: FreezeState) -> LeaseAction {
    let freeze_at = deadline.saturating_sub(LEASE_FREEZE_MARGIN);
    let kill_at = deadline.saturating_sub(LEASE_KILL_MARGIN);
    match freeze {
        _ if now < freeze_at => LeaseAction::Wait(freeze_at),
        FreezeState::Confirmed => LeaseAction::Hold,
        _ if now >= kill_at => LeaseAction::Kill,
        FreezeState::NotRequested => LeaseAction::Freeze,
        FreezeState::Requested => LeaseAction::Wait((now + FREEZE_POLL_INTERVAL).min(kill_at)),
    }
}

/// Whether a machine may (re)start at `now`, that is, before the freeze margin begins.
pub(crate) fn may_start(now: Duration, deadline: Duration) -> bool {
    now < deadline.saturating_sub(LEASE_FREEZE_MARGIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn waits_then_freezes_then_holds() {
        let deadline = at(10_000);
        assert_eq!(decide(at(0), deadline, FreezeState::NotRequested), LeaseAction::Wait(at(8_500)));
        assert_eq!(decide(at(8_500), deadline, FreezeState::NotRequested), LeaseAction::Freeze);
        assert_eq!(decide(at(8_500), deadline, FreezeState::Requested), LeaseAction::Wait(at(8_502)));
        assert_eq!(decide(at(9_499), deadline, FreezeState::Requested), LeaseAction::Wait(at(9_500)));
        assert_eq!(decide(at(9_400), deadline, FreezeState::Confirmed), LeaseAction::Hold);
        assert_eq!(decide(at(60_000), deadline, FreezeState::Confirmed), LeaseAction::Hold);
    }

    #[test]
    fn machine_not_frozen_in_time_is_killed() {
        for freeze in [FreezeState::NotRequested, FreezeState::Requested] {
            for now in [9_500, 9_999, 10_000, 99_000] {
                assert_eq!(decide(at(now), at(10_000), freeze), LeaseAction::Kill);
            }
        }
    }

    #[test]
    fn no_start_near_or_after_the_deadline() {
        assert!(may_start(at(8_499), at(10_000)));
        assert!(!may_start(at(8_500), at(10_000)));
        assert!(!may_start(at(0), at(0)));
        assert_eq!(decide(at(0), at(0), FreezeState::NotRequested), LeaseAction::Kill);
    }

    /// In any freeze state, nothing is left running within the kill margin.
    #[test]
    fn nothing_runs_in_the_last_half_second() {
        for now in (0..12_000).map(at) {
            for freeze in [FreezeState::NotRequested, FreezeState::Requested, FreezeState::Confirmed] {
                let action = decide(now, at(10_000), freeze);
                if now >= at(9_500) {
                    assert!(matches!(action, LeaseAction::Kill | LeaseAction::Hold));
                }
                if let LeaseAction::Wait(until) = action {
                    assert!(until > now && until <= at(9_500));
                }
            }
        }
    }
}
