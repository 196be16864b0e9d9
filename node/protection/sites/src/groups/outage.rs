//! Predicts the downtime of a transfer, and decides when to stop the machines. Pure.

use std::time::Duration;

use fabric::Code;
use fabric::human::duration;
use smartnode_api_types::failure::Failure;

/// Copying continues while a pass takes longer than this and still gets shorter.
const FINAL_PASS_GOAL: Duration = Duration::from_millis(300);
/// How long a transfer with a limit waits for the machines to write less.
pub(super) const CONVERGE_TIMEOUT: Duration = Duration::from_secs(300);
/// Requests between the sites after the final sync: to prepare, to release and to see the start.
const HANDOVER_ROUND_TRIPS: u32 = 3;
/// Without a limit, a longer transfer of the last changes is reported.
const REPORTED_OUTAGE: Duration = Duration::from_secs(5);

/// One sync while the machines run.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pass {
    pub took: Duration,
    /// The bytes that the standby still lacks; `None` if it has caught up.
    pub behind_bytes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Stop,
    /// The passes are still getting shorter.
    Sync,
    /// The limit would be exceeded, so wait until the machines write less.
    Wait,
    /// Time the transfer of this many bytes, and pass the result to [`Forecast::record_rate`].
    Measure(u64),
}

#[derive(Debug)]
pub(super) struct Forecast {
    limit: Option<Duration>,
    handover: Duration,
    bytes_per_sec: Option<u64>,
    last: Option<Pass>,
}

impl Forecast {
    /// Fails if the handover alone would exceed the limit. `restart` is how long the machines took to stop and start in
    /// their last transfer.
    pub(super) fn new(
        limit: Option<Duration>,
        round_trip: Duration,
        restart: Option<Duration>,
    ) -> Result<Self, Failure> {
        // Without a limit, the estimate only selects the warning about writes.
        let restart = limit.and(restart).unwrap_or_default();
        let handover = (round_trip * HANDOVER_ROUND_TRIPS).saturating_add(restart);
        let forecast = Forecast { limit, handover, bytes_per_sec: None, last: None };
        match limit.is_some_and(|limit| forecast.handover >= limit) {
            true if !restart.is_zero() => Err(forecast.limit_error().hint(format!(
                "stopping and starting took {} in the last move; increase --max-outage",
                duration(restart)
            ))),
            true => Err(forecast.limit_error()),
            false => Ok(forecast),
        }
    }

    pub(super) fn record_rate(&mut self, bytes: u64, took: Duration) {
        self.bytes_per_sec = Some(((bytes as f64 / took.as_secs_f64()) as u64).max(1));
    }

    /// The time to send the last changes. `None` while the standby is behind and the link's rate is unknown.
    pub(super) fn final_sync(&self) -> Option<Duration> {
        Some(match self.last {
            None => Duration::ZERO,
            Some(Pass { took, behind_bytes: None }) => took,
            Some(Pass { took, behind_bytes: Some(bytes) }) => {
                took.max(Duration::from_millis(bytes.saturating_mul(1_000) / self.bytes_per_sec?))
            }
        })
    }

    fn outage(&self) -> Option<Duration> {
        Some(self.final_sync()?.saturating_add(self.handover))
    }

    pub(super) fn next_step(&mut self, pass: Pass) -> Step {
        let is_shrinking = self.last.replace(pass).is_none_or(|last| pass.took <= last.took - last.took / 10);
        match (self.limit, self.outage()) {
            _ if pass.took >= FINAL_PASS_GOAL && is_shrinking => Step::Sync,
            (None, _) => Step::Stop,
            (Some(limit), Some(outage)) if outage <= limit => Step::Stop,
            // Each measurement also gives the standby a new checkpoint.
            (Some(_), _) => pass.behind_bytes.map_or(Step::Wait, Step::Measure),
        }
    }

    /// For a transfer without a limit whose machines stop for unusually long.
    pub(super) fn warning(&self) -> Option<String> {
        let is_long = self.limit.is_none() && self.outage().is_none_or(|outage| outage > REPORTED_OUTAGE);
        is_long.then(|| "writes outpaced the link, which lengthens the downtime; --max-outage limits it".to_owned())
    }

    pub(super) fn limit_error(&self) -> Failure {
        let limit = duration(self.limit.unwrap_or_default());
        let message = match self.outage() {
            Some(outage) => format!("estimated downtime of {} exceeds the limit of {limit}", duration(outage)),
            None => format!("writes outpace the link, so the downtime could exceed the limit of {limit}"),
        };
        Failure::new(Code::Outage, message)
            .hint("increase --max-outage, or try again when the machine is writing less data")
    }
}

/// For a transfer that has exceeded its limit.
pub(super) fn overrun_note(limit: Option<Duration>, outage: Duration, restart: Duration) -> Option<String> {
    let [limit, outage, restart] = [limit.filter(|limit| outage > *limit)?, outage, restart].map(duration);
    Some(format!(
        "warning: the downtime of {outage} exceeded the limit of {limit}; stopping and starting took {restart}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const MIB: u64 = 1 << 20;

    fn forecast(limit_ms: Option<u32>) -> Forecast {
        Forecast::new(limit_ms.map(|ms| ms * MS), 100 * MS, None).unwrap()
    }

    fn current(took_ms: u32) -> Pass {
        Pass { took: took_ms * MS, behind_bytes: None }
    }

    fn behind(bytes: u64) -> Pass {
        Pass { took: 2_000 * MS, behind_bytes: Some(bytes) }
    }

    #[test]
    fn machines_stop_once_passes_are_short_or_no_longer_shrink() {
        let steps = |took_ms: [u32; 3]| {
            let mut forecast = forecast(None);
            (took_ms.map(|ms| forecast.next_step(current(ms))), forecast.warning())
        };
        assert_eq!(steps([1_000, 500, 299]), ([Step::Sync, Step::Sync, Step::Stop], None));
        assert_eq!(steps([1_000, 900, 850]), ([Step::Sync, Step::Sync, Step::Stop], None));
    }

    #[test]
    fn limit_below_the_handover_fails_at_once() {
        let failure = Forecast::new(Some(300 * MS), 100 * MS, None).unwrap_err();
        assert_eq!(failure.refusal.code, Code::Outage);
    }

    #[test]
    fn stop_and_start_of_the_last_transfer_count_towards_the_limit() {
        let with_restart = |ms: u32| Forecast::new(Some(1_000 * MS), 100 * MS, Some(ms * MS));
        assert!(with_restart(700).unwrap_err().refusal.hint.as_ref().unwrap().contains("last move"));
        let mut forecast = with_restart(600).unwrap();
        assert_eq!([101, 100].map(|ms| forecast.next_step(current(ms))), [Step::Wait, Step::Stop]);
        let notes =
            [None, Some(2_000 * MS), Some(1_999 * MS)].map(|limit| overrun_note(limit, 2_000 * MS, MS).is_some());
        assert_eq!(notes, [false, false, true]);
    }

    #[test]
    fn transfer_with_a_limit_waits_for_a_short_pass() {
        let mut forecast = forecast(Some(500));
        assert_eq!([250, 201, 200].map(|ms| forecast.next_step(current(ms))), [Step::Wait, Step::Wait, Step::Stop]);
    }

    #[test]
    fn fast_writer_stops_only_if_its_backlog_fits_the_limit() {
        let mut forecast = forecast(Some(10_000));
        assert_eq!([48, 48].map(|mib| forecast.next_step(behind(mib * MIB))), [Step::Sync, Step::Measure(48 * MIB)]);
        assert!(forecast.limit_error().refusal.message.starts_with("writes outpace the link"));
        forecast.record_rate(48 * MIB, 48_000 * MS);
        assert_eq!(forecast.next_step(behind(10 * MIB)), Step::Measure(10 * MIB));
        assert!(forecast.limit_error().refusal.message.starts_with("estimated downtime of 10"));
        assert_eq!((forecast.next_step(behind(9 * MIB)), forecast.warning()), (Step::Stop, None));
    }

    #[test]
    fn fast_writer_without_a_limit_stops_with_a_warning() {
        let mut forecast = forecast(None);
        assert_eq!([48, 48].map(|mib| forecast.next_step(behind(mib * MIB))), [Step::Sync, Step::Stop]);
        assert!(forecast.warning().is_some());
    }
}
