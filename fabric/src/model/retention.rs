//! Decides which scheduled snapshots or backups to keep.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::HOUR_MS;
use super::check::Invalid;
use super::check::rule::invalid;
use crate::reason;

/// The largest count of a retention rule.
pub const RETENTION_COUNT_MAX: u32 = 1_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The Unix epoch was a Thursday, and ISO weeks start on Monday.
const WEEK_OFFSET_DAYS: u64 = 3;

/// Rules that each keep some items. An item is kept if any rule keeps it, and one item can count for several rules.
#[derive(
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
)]
#[serde(default)]
pub struct RetentionV1 {
    /// Keeps this many of the newest items.
    pub last: u32,
    /// Keeps the newest item of each of the last UTC hours that have one.
    pub hourly: u32,
    /// Likewise for UTC days.
    pub daily: u32,
    /// Likewise for ISO weeks.
    pub weekly: u32,
}
pub type Retention = RetentionV1;

impl RetentionV1 {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Checks that each count is within its limit, and that there is a rule.
    pub fn check(&self) -> Result<(), Invalid> {
        let counts = [
            ("keep", self.last),
            ("keep_hourly", self.hourly),
            ("keep_daily", self.daily),
            ("keep_weekly", self.weekly),
        ];
        if let Some((field, count)) = counts.into_iter().find(|it| it.1 > RETENTION_COUNT_MAX) {
            return Err(invalid(field, count, reason!(CountLimit, RETENTION_COUNT_MAX)));
        }
        if self.is_default() {
            return Err(invalid("keep", 0, "at least 1, unless an hourly, daily or weekly count is set"));
        }
        Ok(())
    }

    /// The indexes of the items to keep. The newest item is always kept.
    pub fn kept(&self, times_ms_oldest_first: &[u64]) -> BTreeSet<usize> {
        let times = times_ms_oldest_first;
        let mut kept: BTreeSet<usize> = (0..times.len()).rev().take(self.last.max(1) as usize).collect();
        kept.extend(newest_per_period(times, self.hourly, |ms| ms / HOUR_MS));
        kept.extend(newest_per_period(times, self.daily, |ms| ms / DAY_MS));
        kept.extend(newest_per_period(times, self.weekly, |ms| (ms / DAY_MS + WEEK_OFFSET_DAYS) / 7));
        kept
    }
}

fn newest_per_period(times_ms: &[u64], periods: u32, period_of: fn(u64) -> u64) -> Vec<usize> {
    let mut seen = BTreeSet::new();
    (0..times_ms.len()).rev().filter(|index| seen.insert(period_of(times_ms[*index]))).take(periods as usize).collect()
}

/// Such as `last 3, 24 hourly, 4 weekly`.
impl fmt::Display for RetentionV1 {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let periods = [(self.hourly, "hourly"), (self.daily, "daily"), (self.weekly, "weekly")];
        let periods = periods.into_iter().filter(|it| it.0 > 0).map(|(count, period)| format!("{count} {period}"));
        let last = (self.last > 0).then(|| format!("last {}", self.last));
        out.write_str(&last.into_iter().chain(periods).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Retention = Retention { last: 0, hourly: 0, daily: 0, weekly: 0 };
    /// 2024-01-01, a Monday.
    const MONDAY_MS: u64 = 1_704_067_200_000;

    fn kept(retention: Retention, times_ms: &[u64]) -> Vec<usize> {
        retention.kept(times_ms).into_iter().collect()
    }

    #[test]
    fn the_newest_item_is_always_kept() {
        assert_eq!(kept(NONE, &[1, 2, 3]), [2]);
        assert_eq!(kept(Retention { last: 2, ..NONE }, &[1, 2, 3]), [1, 2]);
        assert!(kept(Retention { last: 2, daily: 1, ..NONE }, &[]).is_empty());
    }

    #[test]
    fn periods_without_an_item_do_not_count() {
        let times = [0, 1, HOUR_MS - 1, 5 * HOUR_MS, 5 * HOUR_MS + 1, 90 * HOUR_MS];
        assert_eq!(kept(Retention { hourly: 3, ..NONE }, &times), [2, 4, 5]);
        assert_eq!(kept(Retention { daily: 9, ..NONE }, &times), [4, 5]);
    }

    #[test]
    fn weeks_start_on_monday() {
        let times = [MONDAY_MS - 2, MONDAY_MS - 1, MONDAY_MS, MONDAY_MS + 7 * DAY_MS - 1];
        assert_eq!(kept(Retention { weekly: 5, ..NONE }, &times), [1, 3]);
    }

    #[test]
    fn pruning_after_each_item_keeps_the_same_items_as_pruning_once() {
        let retention = Retention { last: 3, hourly: 5, daily: 4, weekly: 3 };
        let all: Vec<u64> = (0..2_000).map(|index| MONDAY_MS + index * 1_700_000).collect();
        let prune = |times: &[u64]| -> Vec<u64> { retention.kept(times).into_iter().map(|at| times[at]).collect() };
        let stepwise = all.iter().fold(Vec::new(), |mut times, time| {
            times.push(*time);
            prune(&times)
        });
        assert_eq!(stepwise, prune(&all));
    }

    #[test]
    fn counts_are_limited_and_one_rule_is_required() {
        assert_eq!(NONE.check().unwrap_err().field, "keep");
        assert_eq!(Retention { daily: 1_001, ..NONE }.check().unwrap_err().field, "keep_daily");
        let valid = Retention { last: 3, weekly: 1_000, ..NONE };
        assert_eq!((valid.check(), valid.to_string().as_str()), (Ok(()), "last 3, 1000 weekly"));
    }
}
