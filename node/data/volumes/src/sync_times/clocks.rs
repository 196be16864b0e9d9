//! Keeps the start of a loss from being later than it was, whatever the clocks of the primary and the leader did.
//!
//! A sync is stamped by the primary, and the end of the loss by other nodes. Two rules make the times comparable. A
//! stamp that relied on the primary's wall clock is not trusted. Also, a sync is at least as old as the copy's node has
//! measured with its monotonic clock, which matters if ledger stamps have fallen behind since. Its wall clock
//! measures only the time in which its daemon was down.

use rkyv::{Archive, Deserialize, Serialize};
use smartnode_volume_store::Stamp;
use tokio::time::Instant;

/// Set in the nonce of a checkpoint whose time relied on a wall clock. The nonce is stored atomically with the content,
/// in a format that older releases share. Their random nonces can only make a loss seem larger.
const UNCONFIRMED_BIT: u64 = 1;
/// Smaller differences are network delay. Following them would change the loss with every assessment.
const LEAD_TOLERANCE_MS: u64 = 500;

/// Marks a checkpoint whose time is later than `confirmed_ms`, the current stamp without the wall clock.
pub(crate) fn marked(stamp: Stamp, confirmed_ms: u64) -> Stamp {
    let mark = if stamp.at_ms > confirmed_ms { UNCONFIRMED_BIT } else { 0 };
    Stamp { nonce: (stamp.nonce & !UNCONFIRMED_BIT) | mark, ..stamp }
}

/// The time of a checkpoint, unless it relied on a wall clock.
pub(crate) fn confirmed_time_ms(stamp: Stamp) -> Option<u64> {
    (stamp.nonce & UNCONFIRMED_BIT == 0).then_some(stamp.at_ms)
}

/// The age of a sync by the monotonic clock of the copy's node.
#[derive(Debug)]
pub(super) struct SyncAge {
    at_ms: u64,
    duration_ms: u64,
    received: Instant,
    lead_ms: u64,
}

/// A [`SyncAge`] at the time `wall_ms` of this host's wall clock.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub(super) struct SavedAgeV1 {
    at_ms: u64,
    age_ms: u64,
    lead_ms: u64,
    wall_ms: u64,
}

impl SyncAge {
    /// For a sync that began at the stamp `at_ms`, and took `duration_ms`.
    pub(super) fn new(at_ms: u64, duration_ms: u64, received: Instant) -> Self {
        Self { at_ms, duration_ms, received, lead_ms: 0 }
    }

    /// If the wall clock has gone back, the downtime is unknown, and the lead exceeds every stamp.
    pub(super) fn restore(saved: SavedAgeV1, now: Instant, wall_ms: u64) -> Self {
        let duration_ms = wall_ms.checked_sub(saved.wall_ms).map_or(u64::MAX, |ms| ms.saturating_add(saved.age_ms));
        Self { at_ms: saved.at_ms, duration_ms, received: now, lead_ms: saved.lead_ms }
    }

    pub(super) fn to_saved(&self, now: Instant, wall_ms: u64) -> SavedAgeV1 {
        SavedAgeV1 { at_ms: self.at_ms, age_ms: self.age_ms(now), lead_ms: self.lead_ms, wall_ms }
    }

    fn age_ms(&self, now: Instant) -> u64 {
        self.duration_ms.saturating_add(now.saturating_duration_since(self.received).as_millis() as u64)
    }

    /// How far the sync's stamp is ahead of a clock that reads `now_ms`. The result never decreases, since an
    /// assessment keeps the end of its loss when that clock catches up.
    pub(super) fn measure_lead_ms(&mut self, now: Instant, now_ms: u64) -> u64 {
        let lead_ms = self.at_ms.saturating_add(self.age_ms(now)).saturating_sub(now_ms);
        if lead_ms.saturating_sub(self.lead_ms) > LEAD_TOLERANCE_MS {
            self.lead_ms = lead_ms;
        }
        self.lead_ms
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn checkpoint_time_counts_only_if_the_ledger_had_reached_it() {
        for nonce in [6, 7] {
            let time_ms = |confirmed_ms| confirmed_time_ms(marked(Stamp { epoch: 1, at_ms: 50, nonce }, confirmed_ms));
            assert_eq!([49, 50, 51].map(time_ms), [None, Some(50), Some(50)]);
        }
    }

    #[test]
    fn lead_is_the_time_that_the_ledger_has_lost_and_outlasts_its_recovery() {
        let received = Instant::now();
        let (mut age, now) = (SyncAge::new(20_000, 1_000, received), received + Duration::from_secs(9));
        let leads = [30_000, 29_900, 22_000, 21_900, 30_000].map(|now_ms| age.measure_lead_ms(now, now_ms));
        assert_eq!(leads, [0, 0, 8_000, 8_000, 8_000]);
    }

    #[test]
    fn age_outlasts_a_restart_and_is_unbounded_if_the_wall_clock_went_back() {
        let now = Instant::now();
        let saved = SyncAge::new(20_000, 1_000, now).to_saved(now + Duration::from_secs(4), 700_000);
        let lead_ms = |wall_ms, now_ms| SyncAge::restore(saved, now, wall_ms).measure_lead_ms(now, now_ms);
        assert_eq!([lead_ms(705_000, 30_000), lead_ms(705_000, 22_000)], [0, 8_000]);
        assert_eq!(lead_ms(699_000, 30_000), u64::MAX - 30_000);
    }
}
