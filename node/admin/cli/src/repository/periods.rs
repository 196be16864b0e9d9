//! The flags that keep backups by hour, day and week.

use clap::{Args, value_parser};
use fabric::model::{RETENTION_COUNT_MAX, Retention};

const COUNT_MAX: i64 = RETENTION_COUNT_MAX as i64;

#[derive(Debug, Clone, Copy, Args)]
pub struct KeepPeriodFlags {
    /// Also keep the newest backup of each of the last N hours that have one
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(0..=COUNT_MAX))]
    pub keep_hourly: Option<u32>,
    /// Also keep the newest backup of each of the last N days (UTC) that have one
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(0..=COUNT_MAX))]
    pub keep_daily: Option<u32>,
    /// Also keep the newest backup of each of the last N weeks that have one
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(0..=COUNT_MAX))]
    pub keep_weekly: Option<u32>,
}

impl KeepPeriodFlags {
    /// Adds the value of `--keep`. Returns `None` without any rule.
    pub(crate) fn retention(&self, last: Option<u32>) -> Option<Retention> {
        let retention = Retention {
            last: last.unwrap_or(0),
            hourly: self.keep_hourly.unwrap_or(0),
            daily: self.keep_daily.unwrap_or(0),
            weekly: self.keep_weekly.unwrap_or(0),
        };
        (last.is_some() || !retention.is_default()).then_some(retention)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_count_of_zero_is_no_rule() {
        let daily = |count| KeepPeriodFlags { keep_hourly: None, keep_daily: Some(count), keep_weekly: None };
        assert_eq!(daily(0).retention(None), None);
        assert_eq!(daily(0).retention(Some(0)), Some(Retention::default()));
        assert_eq!(daily(7).retention(None), Some(Retention { daily: 7, ..Retention::default() }));
    }
}
