//! Predicts how long a machine will be down for its move, and decides whether that is short enough to stop it now.
//! Pure.

use std::time::Duration;

use fabric::human::duration;
use fabric::model::PastMove;
use fabric::{Code, Refusal};

/// Assumed duration of stop, switch and start, until it has been measured.
const DEFAULT_OVERHEAD: Duration = Duration::from_millis(50);
/// Network round trips in the final sync of a nearly unchanged disk. They cover the file list, the request for missing
/// data and completion.
const ROUND_TRIPS: u32 = 4;
/// How long a move with an outage limit waits for the machine's write rate to drop.
pub(crate) const CONVERGE_TIMEOUT: Duration = Duration::from_secs(300);

/// A predicted outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Forecast {
    /// Time to send the machine's last changes.
    pub sync: Duration,
    /// Time to stop the machine, switch its owner and start it. Taken from the last move, since it mostly depends on
    /// the application.
    pub overhead: Duration,
}

/// The next step after a sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncDecision {
    /// Stop the machine, and send the rest.
    Stop,
    /// Keep the machine running and sync again.
    Sync,
    /// More syncs cannot help, or they have timed out.
    GiveUp,
}

impl Forecast {
    /// `sync` is the time to send the last changes. The overhead is predicted from past moves.
    pub(crate) fn new(sync: Duration, past: &[PastMove]) -> Self {
        let measured = past.iter().rev().find_map(|entry| Some(entry.outage_ms?.saturating_sub(entry.sync_ms)));
        Forecast { sync, overhead: measured.map_or(DEFAULT_OVERHEAD, Duration::from_millis) }
    }

    /// The forecast before anything was sent, from the round-trip time.
    pub(crate) fn initial(rtt: Duration, past: &[PastMove]) -> Self {
        let last = past.iter().rev().find(|entry| entry.outage_ms.is_some());
        let sync = last.map_or(Duration::ZERO, |entry| Duration::from_millis(entry.sync_ms));
        Forecast::new(sync.max(rtt * ROUND_TRIPS), past)
    }

    pub(crate) fn total(&self) -> Duration {
        self.sync + self.overhead
    }

    pub(crate) fn total_ms(&self) -> u64 {
        self.total().as_millis() as u64
    }

    /// Decides the next step, given the outage `limit` and the time already spent syncing (`waited`).
    pub(crate) fn next_step(&self, limit: Option<Duration>, waited: Duration) -> SyncDecision {
        match limit {
            Some(limit) if self.overhead >= limit => SyncDecision::GiveUp,
            Some(limit) if self.total() > limit && waited >= CONVERGE_TIMEOUT => SyncDecision::GiveUp,
            Some(limit) if self.total() > limit => SyncDecision::Sync,
            _ => SyncDecision::Stop,
        }
    }

    /// The error for a move that cannot meet its outage limit.
    pub(crate) fn limit_error(&self, limit: Duration) -> Refusal {
        let [total, limit, sync, overhead] = [self.total(), limit, self.sync, self.overhead].map(duration);
        let message = format!(
            "estimated downtime of {total} exceeds the limit of {limit} ({sync} for the final sync, {overhead} to \
             stop and start)"
        );
        Refusal::new(Code::Outage, message)
            .hint("increase --max-outage, or try again when the machine is writing less data")
    }
}

/// Rejects a limit that the machine's stop and start alone would exceed.
pub(crate) fn check_limit(limit: Option<Duration>, past: &[PastMove]) -> Result<(), Refusal> {
    let least = Forecast::new(Duration::ZERO, past);
    match limit.filter(|limit| least.next_step(Some(*limit), Duration::ZERO) == SyncDecision::GiveUp) {
        Some(limit) => Err(least.limit_error(limit)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn past(outage_ms: Option<u64>, sync_ms: u64) -> PastMove {
        PastMove { from: "n1".into(), to: "n2".into(), epoch: 2, at_ms: 0, outage_ms, sync_ms }
    }

    #[test]
    fn forecast_reuses_the_last_moves_overhead() {
        assert_eq!(Forecast::new(20 * MS, &[]), Forecast { sync: 20 * MS, overhead: DEFAULT_OVERHEAD });
        let moves = [past(Some(500), 100), past(Some(1_200), 200), past(None, 0)];
        assert_eq!(Forecast::new(20 * MS, &moves).total(), 1_020 * MS);
        assert_eq!(Forecast::initial(MS, &moves).total(), 1_200 * MS);
        assert_eq!(Forecast::initial(100 * MS, &[]).total(), DEFAULT_OVERHEAD + 400 * MS);
    }

    #[test]
    fn machine_is_stopped_once_forecast_meets_the_limit() {
        let forecast = Forecast { sync: 300 * MS, overhead: 100 * MS };
        assert_eq!(forecast.next_step(None, Duration::ZERO), SyncDecision::Stop);
        assert_eq!(forecast.next_step(Some(400 * MS), Duration::ZERO), SyncDecision::Stop);
        assert_eq!(forecast.next_step(Some(399 * MS), Duration::ZERO), SyncDecision::Sync);
        assert_eq!(forecast.next_step(Some(399 * MS), CONVERGE_TIMEOUT), SyncDecision::GiveUp);
        assert_eq!(forecast.next_step(Some(100 * MS), Duration::ZERO), SyncDecision::GiveUp, "no round changes that");
        assert!(check_limit(Some(DEFAULT_OVERHEAD + MS), &[]).is_ok() && check_limit(None, &[]).is_ok());
        assert_eq!(check_limit(Some(DEFAULT_OVERHEAD), &[]).unwrap_err().code, Code::Outage);
        let message = forecast.limit_error(200 * MS).message;
        assert!(message.starts_with("estimated downtime of 400ms exceeds the limit of 200ms"), "{message}");
    }
}
