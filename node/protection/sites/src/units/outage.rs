//! Predicts the downtime of a whole unit in a planned promotion. Pure.

use std::time::Duration;

use fabric::Code;
use fabric::human::duration;
use smartnode_api_types::failure::Failure;

use crate::gates::PASS_DELAY;

/// The requests that all parts send at the same time: the final sync, and those to prepare, release and see the start.
const PART_ROUND_TRIPS: u32 = 4;
/// The requests for the unit's own record, which moves last.
const UNIT_ROUND_TRIPS: u32 = 2;

#[derive(Debug)]
pub(super) struct Forecast {
    pub round_trip: Duration,
    /// The time to mirror the key-value stores that belong to no part.
    pub stores: Duration,
    /// The longest time that a part took to stop and start in its last transfer.
    pub restart: Duration,
    /// The time that each part needs for its last changes; `None` while writes outpace the link.
    pub parts: Vec<Option<Duration>>,
}

impl Forecast {
    /// The downtime without any writes.
    fn least(&self) -> Duration {
        let parts =
            if self.parts.is_empty() { Duration::ZERO } else { PASS_DELAY + self.round_trip * PART_ROUND_TRIPS };
        parts + self.round_trip * UNIT_ROUND_TRIPS
    }

    /// The parts share the link, so their transfer times add up. The other services stop one pass earlier.
    fn outage(&self) -> Option<Duration> {
        let syncs: Vec<Duration> = self.parts.iter().copied().collect::<Option<_>>()?;
        let transfers = syncs.iter().map(|sync| sync.saturating_sub(self.round_trip));
        let last_pass = syncs.iter().copied().max().unwrap_or_default();
        Some(transfers.chain([last_pass, self.stores, self.restart]).fold(self.least(), Duration::saturating_add))
    }

    pub(super) fn check(&self, unit: &str, limit: Duration) -> Result<(), Failure> {
        let message = match self.outage() {
            Some(outage) if outage <= limit => return Ok(()),
            Some(outage) => format!("estimated downtime of {} for {unit} exceeds", duration(outage)),
            None => format!("writes outpace the link, so the downtime of {unit} could exceed"),
        };
        Err(Failure::new(Code::Outage, format!("{message} the limit of {}", duration(limit)))
            .hint("increase --max-outage, or try again when the services are writing less data"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn fits(parts_ms: &[Option<u32>], stores_ms: u32, limit_ms: u32) -> bool {
        let parts = parts_ms.iter().map(|part| part.map(|ms| ms * MS)).collect();
        Forecast { round_trip: 100 * MS, stores: stores_ms * MS, restart: Duration::ZERO, parts }
            .check("app/a", limit_ms * MS)
            .is_ok()
    }

    #[test]
    fn parts_that_fit_alone_can_exceed_the_limit_together() {
        assert!(fits(&[Some(1_000)], 0, 3_000) && !fits(&[Some(1_000); 2], 0, 3_000));
        assert!(!fits(&[Some(100), None], 0, 1_000_000));
    }

    #[test]
    fn latency_of_idle_parts_counts_once() {
        assert!(fits(&[Some(100); 50], 0, 950) && !fits(&[Some(100)], 0, 949));
    }

    #[test]
    fn a_unit_without_volumes_waits_for_its_stores() {
        assert!(fits(&[], 800, 1_000) && !fits(&[], 801, 1_000));
    }
}
