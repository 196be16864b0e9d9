//! Invariant I32: an acknowledged write stays in its volume, unless an operator requested a rollback, or the ledger
//! reports the loss and it is within the volume's maximum.
//!
//! Source: docs/guides/volumes.md. A write is identified by its simulated time, so the loss is measured without the
//! clocks of the hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::limits::QUANTUM_US;

/// The time between two writes of a running machine.
pub const WRITE_INTERVAL_MS: u64 = QUANTUM_US / 1_000;

/// The content of a volume on its primary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Version {
    pub epoch: u64,
    /// The time of the last write, or 0.
    pub written_ms: u64,
}

/// Writes that a volume no longer has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rollback {
    pub lost_ms: RangeInclusive<u64>,
    /// From the epoch of the last write up to, and without, the one that lacks it.
    epochs: std::ops::Range<u64>,
}

/// A loss as the ledger reports it.
#[derive(Debug, Clone, Copy)]
pub struct LossReport {
    pub span_ms: u64,
    /// `None` if the volume has no maximum, or an operator accepted the loss.
    pub max_ms: Option<u64>,
}

/// The writes to one volume, and the ledger's explanations for their loss.
#[derive(Debug, Default)]
pub struct WriteLog {
    last: Version,
    /// The periods of the writes that the volume should have.
    periods: Vec<RangeInclusive<u64>>,
    pub rollbacks: Vec<Rollback>,
    /// By the epoch of the lost writes.
    pub reports: BTreeMap<u64, LossReport>,
    /// Epochs that may end in a rollback without a report.
    pub exempt_epochs: BTreeSet<u64>,
}

impl WriteLog {
    /// Compares the primary's content with the last write.
    pub fn read(&mut self, found: Version) {
        if let Some(period) = self.periods.iter().find(|period| *period.end() > found.written_ms) {
            let first_ms = (found.written_ms + WRITE_INTERVAL_MS).max(*period.start());
            let epochs = self.last.epoch..found.epoch;
            self.rollbacks.push(Rollback { lost_ms: first_ms..=self.last.written_ms, epochs });
            self.periods.retain(|period| *period.start() <= found.written_ms);
            if let Some(last) = self.periods.last_mut() {
                *last = *last.start()..=found.written_ms.min(*last.end());
            }
        }
        self.last = found;
    }

    /// Records a write on top of `found`.
    pub fn write(&mut self, found: Version, now_ms: u64) {
        self.read(found);
        let continued = self.periods.pop_if(|last| last.end() + WRITE_INTERVAL_MS >= now_ms);
        self.periods.push(continued.map_or(now_ms, |last| *last.start())..=now_ms);
        self.last.written_ms = now_ms;
    }

    pub fn last_epoch(&self) -> u64 {
        self.last.epoch
    }

    /// Checks the rollbacks up to the last epoch that has settled, since a loss is reported at that point.
    pub fn check(&self, volume: &str, settled_epoch: u64) -> Option<String> {
        self.rollbacks.iter().filter(|it| it.epochs.end <= settled_epoch).find_map(|Rollback { lost_ms, epochs }| {
            if self.exempt_epochs.iter().any(|epoch| epochs.contains(epoch)) {
                return None;
            }
            let reports = self.reports.iter().filter(|(epoch, _)| epochs.contains(*epoch));
            let span_ms = lost_ms.end() - lost_ms.start();
            let problem = match reports.map(|(_, report)| report).max_by_key(|report| report.span_ms) {
                None => "without a report".to_owned(),
                Some(LossReport { max_ms: Some(max), .. }) if span_ms > *max => {
                    format!("above its maximum of {max} ms")
                }
                Some(report) if span_ms > report.span_ms => format!("but reports only {} ms", report.span_ms),
                Some(_) => return None,
            };
            Some(format!("I32: volume {volume} lost the writes of {lost_ms:?} ms in epochs {epochs:?}, {problem}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes at 10 ms and from 100 to 120 ms, then starts the next epoch with the content of `kept_ms`.
    fn resumed_from(kept_ms: u64) -> WriteLog {
        let mut log = WriteLog::default();
        for now_ms in [10].into_iter().chain((100..=120).step_by(2)) {
            log.write(Version { epoch: 1, ..log.last }, now_ms);
        }
        log.write(Version { epoch: 2, written_ms: kept_ms }, 500);
        log
    }

    #[test]
    fn idle_time_does_not_count_as_loss() {
        assert!(resumed_from(120).rollbacks.is_empty());
        assert_eq!(resumed_from(10).rollbacks[0].lost_ms, 100..=120);
        assert_eq!(resumed_from(110).rollbacks[0].lost_ms, 112..=120);
    }

    #[test]
    fn loss_needs_a_sufficient_report_of_its_own_epoch() {
        let check = |epoch, span_ms, max_ms| {
            let reports = [(epoch, LossReport { span_ms, max_ms })].into();
            WriteLog { reports, ..resumed_from(10) }.check("data", 2)
        };
        assert_eq!(check(1, 20, Some(20)), None);
        assert!(check(2, 20, None).unwrap().ends_with("without a report"));
        assert!(check(1, 19, None).unwrap().ends_with("reports only 19 ms"));
        assert!(check(1, 20, Some(19)).unwrap().ends_with("maximum of 19 ms"));
        assert_eq!(WriteLog { exempt_epochs: [1].into(), ..resumed_from(10) }.check("data", 2), None);
    }
}
