//! Compares a tenant's billed machine time with the runs that the census has observed. Performs no I/O.

use std::collections::BTreeMap;
use std::ops::Range;

use super::census::{INTERVAL_MS, Run};

/// A report has all usage up to this long before its request, apart from its gaps.
pub(super) const REPORT_AGE_MAX_MS: u64 = 1_000;
/// The census can be late for a run's start, and early for its end.
const RUN_ERROR_MS: u64 = 3 * INTERVAL_MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Agrees,
    TooLow,
    TooHigh,
}

/// The machine time of one tenant, in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, derive_more::Display)]
#[display(
    "billed {:.1} s; counted {:.1} s, of which {:.1} s in marked gaps and {:.1} s since the last metering; {} runs",
    seconds(self.billed_ms),
    seconds(self.counted_ms),
    seconds(self.in_gaps_ms),
    seconds(self.recent_ms),
    self.runs
)]
pub(super) struct Comparison {
    billed_ms: u64,
    counted_ms: u64,
    in_gaps_ms: u64,
    recent_ms: u64,
    runs: u64,
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1_000.0
}

/// Sorts periods, and joins those that overlap.
fn merged(mut periods: Vec<Range<u64>>) -> Vec<Range<u64>> {
    periods.sort_by_key(|period| period.start);
    let mut merged: Vec<Range<u64>> = Vec::new();
    for period in periods {
        match merged.last_mut() {
            Some(last) if period.start <= last.end => last.end = last.end.max(period.end),
            _ => merged.push(period),
        }
    }
    merged
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> u64 {
    a.end.min(b.end).saturating_sub(a.start.max(b.start))
}

impl Comparison {
    /// `metered_ms` is the time up to which the bill must be complete. A machine that runs on two nodes counts once.
    pub(super) fn new(billed_ms: u64, runs: &[&Run], gaps: Vec<Range<u64>>, metered_ms: u64) -> Self {
        let mut result = Comparison { billed_ms, runs: runs.len() as u64, ..Comparison::default() };
        let (gaps, mut by_machine) = (merged(gaps), BTreeMap::<&str, Vec<Range<u64>>>::new());
        for run in runs {
            by_machine.entry(run.group.machine.as_str()).or_default().push(run.from_ms..run.until_ms);
        }
        for period in by_machine.into_values().flat_map(merged) {
            let due = period.start..period.end.min(metered_ms);
            result.counted_ms += period.end.saturating_sub(period.start);
            result.recent_ms += overlap(&period, &(metered_ms..u64::MAX));
            result.in_gaps_ms += gaps.iter().map(|gap| overlap(&due, gap)).sum::<u64>();
        }
        result
    }

    pub(super) fn verdict(&self) -> Verdict {
        let tolerance_ms = self.counted_ms / 100 + self.runs * RUN_ERROR_MS;
        let due_ms = self.counted_ms - self.recent_ms - self.in_gaps_ms;
        if self.billed_ms + tolerance_ms < due_ms {
            Verdict::TooLow
        } else if self.billed_ms > self.counted_ms + tolerance_ms {
            Verdict::TooHigh
        } else {
            Verdict::Agrees
        }
    }
}

/// Quantities by tenant and meter.
pub(super) type Totals = BTreeMap<(String, String), f64>;

/// Describes each total that is lower than before.
pub(super) fn falls(before: &Totals, now: &Totals) -> Vec<String> {
    let describe = |(key, old): (&(String, String), &f64)| {
        let new = now.get(key).copied().unwrap_or(0.0);
        // Sums of other lines round differently.
        (new < old * (1.0 - 1e-9)).then(|| format!("meter {} of {} fell from {old} to {new}", key.1, key.0))
    };
    before.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::soak::census::Group;

    fn run(machine: &str, from: u64, until: u64) -> Run {
        let group = Group { machine: machine.to_owned(), ..Group::default() };
        Run { group, from_ms: from * 1_000, until_ms: until * 1_000 }
    }

    /// Times are in seconds. The nodes have metered up to 1,000 s.
    fn compare(billed: u64, runs: &[Run], gaps: &[(u64, u64)]) -> Comparison {
        let gaps = gaps.iter().map(|(from, until)| from * 1_000..until * 1_000).collect();
        Comparison::new(billed * 1_000, &runs.iter().collect::<Vec<_>>(), gaps, 1_000_000)
    }

    #[test]
    fn more_than_one_percent_fails_in_both_directions() {
        let verdicts = [0, 989, 990, 1_010, 1_011].map(|billed| compare(billed, &[run("a", 0, 1_000)], &[]).verdict());
        assert_eq!(verdicts, [Verdict::TooLow, Verdict::TooLow, Verdict::Agrees, Verdict::Agrees, Verdict::TooHigh]);
        assert_eq!(compare(5, &[], &[]).verdict(), Verdict::TooHigh, "a census that sees nothing must not pass");
        let text = compare(900, &[run("a", 0, 1_003)], &[]).to_string();
        assert!(text.starts_with("billed 900.0 s; counted 1003.0 s") && text.contains("3.0 s since"), "{text}");
    }

    #[test]
    fn gap_excuses_only_the_time_inside_it_and_only_once() {
        let (runs, gaps) = ([run("a", 0, 1_000)], [(100, 160), (100, 150), (2_000, 3_000)]);
        assert_eq!(compare(940, &runs, &[]).verdict(), Verdict::TooLow);
        assert_eq!(compare(940, &runs, &gaps).verdict(), Verdict::Agrees);
        assert_eq!(compare(920, &runs, &gaps).verdict(), Verdict::TooLow);
    }

    #[test]
    fn superseded_instance_must_not_be_billed() {
        let runs = [run("a", 0, 550), run("a", 500, 1_000)];
        assert_eq!(compare(1_000, &runs, &[]).verdict(), Verdict::Agrees);
        assert_eq!(compare(1_050, &runs, &[(500, 550)]).verdict(), Verdict::TooHigh);
    }

    #[test]
    fn missed_end_of_a_run_is_not_agreement() {
        let verdicts = [109, 100, 90].map(|billed| compare(billed, &[run("a", 0, 109)], &[]).verdict());
        assert_eq!(verdicts, [Verdict::Agrees, Verdict::TooLow, Verdict::TooLow]);
    }

    #[test]
    fn lower_or_missing_total_is_a_fall() {
        let totals = |hours: f64| Totals::from([(("acme".to_owned(), "machine".to_owned()), hours)]);
        assert!(falls(&totals(0.1 + 0.2), &totals(0.3)).is_empty());
        assert_eq!(falls(&totals(2.0), &totals(1.5)), ["meter machine of acme fell from 2 to 1.5"]);
        assert_eq!(falls(&totals(2.0), &Totals::new()).len(), 1);
    }
}
