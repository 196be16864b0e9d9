//! Cron schedules: `MINUTE HOUR DAY MONTH WEEKDAY`. The caller handles time zones and queries one day at a time.
//!
//! Stored schedules must give the same times on every version, which rules out the croner crate. It runs
//! `0 0 */2 * mon` on odd days and also on Mondays, omits Sunday from the weekdays `1/2`, and accepts syntax that older
//! nodes reject, such as `L`, `?` and `sat-sun`.

use std::ops::RangeInclusive;
use std::str::FromStr;

use thiserror::Error;

const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

#[derive(Debug, Error, Clone, PartialEq, Eq)]
pub enum ScheduleError {
    /// The text is neither five fields nor an alias such as `@daily`.
    #[error(
        "invalid schedule {0:?}: expected MINUTE HOUR DAY MONTH WEEKDAY (such as \"0 3 * * *\" or \"*/15 8-18 * * \
         mon-fri\"), @hourly, @daily, @weekly, @monthly or @yearly"
    )]
    Syntax(String),
    /// A field that is malformed, or has numbers outside its range.
    #[error("invalid {what} {text:?}: expected {}-{}, a list (1,5), a range (1-5), a step (*/5) or *", range.0, range.1)]
    InvalidField {
        /// Name of the field.
        what: &'static str,
        text: String,
        /// Smallest and largest allowed number.
        range: (u8, u8),
    },
    /// A date that never occurs, such as the 30th of February.
    #[error("schedule {0:?} would never run: the day does not exist in the given months")]
    NeverRuns(String),
}

/// The values that a cron field matches, as a bit set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CronField {
    bits: u64,
    /// Whether the field starts with `*`. As in cron, it then counts as unrestricted, even with a step such as `*/5`.
    is_wildcard: bool,
}

impl CronField {
    fn contains(self, number: i8) -> bool {
        u32::try_from(number).is_ok_and(|number| number < u64::BITS && self.bits >> number & 1 == 1)
    }

    fn parse(what: &'static str, text: &str, range: RangeInclusive<u8>, names: &[&str]) -> Result<Self, ScheduleError> {
        let (first, last) = (*range.start(), *range.end());
        let invalid =
            || ScheduleError::InvalidField { what, text: text.chars().take(40).collect(), range: (first, last) };
        let number = |text: &str| {
            let named = names.iter().position(|name| text.eq_ignore_ascii_case(name)).map(|at| at as u8 + first);
            named.or_else(|| text.parse().ok()).filter(|number| range.contains(number)).ok_or_else(invalid)
        };
        let mut bits = 0_u64;
        for part in text.split(',') {
            let (span, step) = match part.split_once('/') {
                Some((span, step)) => {
                    (span, Some(step.parse::<u8>().ok().filter(|step| *step > 0).ok_or_else(invalid)?))
                }
                None => (part, None),
            };
            let (from, to) = match span.split_once('-') {
                _ if span == "*" => (first, last),
                Some((from, to)) => (number(from)?, number(to)?),
                // `5/15` means every 15th number from 5 on.
                None if step.is_some() => (number(span)?, last),
                None => (number(span)?, number(span)?),
            };
            if from > to {
                return Err(invalid());
            }
            (from..=to).step_by(step.unwrap_or(1).into()).for_each(|number| bits |= 1_u64 << number);
        }
        Ok(CronField { bits, is_wildcard: text.starts_with('*') })
    }

    fn values(self) -> impl Iterator<Item = i8> {
        (0..64_i8).filter(move |number| self.contains(*number))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    minutes: CronField,
    hours: CronField,
    days: CronField,
    months: CronField,
    weekdays: CronField,
}

impl Schedule {
    /// Whether the schedule runs on a day. `month` is 1 for January, and `weekday` is 0 for Sunday. As in cron, if both
    /// the day of the month and the weekday are restricted, either may match.
    pub fn matches_day(&self, month: i8, day: i8, weekday: i8) -> bool {
        let (by_day, by_weekday) = (self.days.contains(day), self.weekdays.contains(weekday));
        let is_day = if self.days.is_wildcard || self.weekdays.is_wildcard {
            by_day && by_weekday
        } else {
            by_day || by_weekday
        };
        self.months.contains(month) && is_day
    }

    /// The (hour, minute) pairs on a matching day, in order.
    pub fn times(&self) -> impl Iterator<Item = (i8, i8)> + '_ {
        self.hours.values().flat_map(move |hour| self.minutes.values().map(move |minute| (hour, minute)))
    }

    /// Whether the hour field is restricted. If not, the schedule follows elapsed time and also fires in the repeated
    /// hour when clocks go back.
    pub fn restricts_hours(&self) -> bool {
        !self.hours.is_wildcard
    }

    /// Whether the schedule includes this time of the day.
    pub fn matches_time(&self, hour: i8, minute: i8) -> bool {
        self.hours.contains(hour) && self.minutes.contains(minute)
    }
}

impl FromStr for Schedule {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        let expression = match text.trim() {
            "@hourly" => "0 * * * *",
            "@daily" | "@midnight" => "0 0 * * *",
            "@weekly" => "0 0 * * 0",
            "@monthly" => "0 0 1 * *",
            "@yearly" | "@annually" => "0 0 1 1 *",
            expression => expression,
        };
        let fields: Vec<&str> = expression.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else {
            return Err(ScheduleError::Syntax(text.chars().take(80).collect()));
        };
        let mut schedule = Schedule {
            minutes: CronField::parse("minute", minutes, 0..=59, &[])?,
            hours: CronField::parse("hour", hours, 0..=23, &[])?,
            days: CronField::parse("day of the month", days, 1..=31, &[])?,
            months: CronField::parse("month", months, 1..=12, &MONTHS)?,
            // Both 0 and 7 mean Sunday.
            weekdays: CronField::parse("weekday", weekdays, 0..=7, &WEEKDAYS)?,
        };
        schedule.weekdays.bits |= schedule.weekdays.bits >> 7;
        let days_in_month = |month: i8| match month {
            2 => 29,
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        };
        let first_day = schedule.days.values().next().unwrap_or(1);
        let occurs = schedule.months.values().any(|month| first_day <= days_in_month(month));
        if occurs || !schedule.weekdays.is_wildcard {
            Ok(schedule)
        } else {
            Err(ScheduleError::NeverRuns(text.to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn schedule(text: &str) -> Schedule {
        text.parse().unwrap()
    }

    #[test]
    fn times_follow_cron_semantics() {
        assert_eq!(schedule("0 3 * * *").times().collect::<Vec<_>>(), [(3, 0)]);
        assert_eq!(schedule("*/20 8-10/2 * * *").times().count(), 6);
        assert_eq!(schedule("5/30 0 * * *").times().collect::<Vec<_>>(), [(0, 5), (0, 35)]);
        assert_eq!(schedule("@hourly").times().count(), 24);
        assert!(!schedule("@hourly").restricts_hours() && schedule("@daily").restricts_hours());
    }

    #[test]
    fn days_follow_cron_semantics() {
        let workdays = schedule("0 0 * * mon-fri");
        assert!(workdays.matches_day(1, 31, 1) && !workdays.matches_day(1, 31, 0) && !workdays.matches_day(1, 31, 6));
        let either = schedule("0 0 13 * 5");
        assert!(either.matches_day(2, 13, 1) && either.matches_day(2, 14, 5) && !either.matches_day(2, 14, 6));
        let both = schedule("0 0 */2 * mon");
        assert!(both.matches_day(1, 5, 1) && !both.matches_day(1, 12, 1) && !both.matches_day(1, 7, 3));
        assert!(schedule("0 0 * * 1/2").matches_day(3, 1, 0));
        let sunday = schedule("0 0 * * 7");
        assert!(sunday.matches_day(3, 1, 0) && !sunday.matches_day(3, 1, 6));
        let summer = schedule("0 0 1 JUN-aug *");
        assert!(summer.matches_day(6, 1, 3) && !summer.matches_day(9, 1, 3) && !summer.matches_day(6, 2, 3));
    }

    #[test]
    fn parse_errors_name_the_field() {
        for text in ["", "0 3 * *", "0 3 * * * *", "@reboot"] {
            assert!(matches!(text.parse::<Schedule>(), Err(ScheduleError::Syntax(_))), "{text:?}");
        }
        for (text, what) in [
            ("60 3 * * *", "minute"),
            ("0 24 * * *", "hour"),
            ("0 3 0 * *", "day of the month"),
            ("0 3 * 13 *", "month"),
            ("0 3 * * 8", "weekday"),
            ("*/0 3 * * *", "minute"),
            ("5-1 3 * * *", "minute"),
            ("0 3 * * mo", "weekday"),
            ("0 3 * * sat-sun", "weekday"),
            ("0 3 L * *", "day of the month"),
        ] {
            let error = text.parse::<Schedule>().unwrap_err();
            assert!(error.to_string().contains(&format!("invalid {what} ")), "{text:?}: {error}");
        }
        assert!(matches!("0 0 30 2 *".parse::<Schedule>(), Err(ScheduleError::NeverRuns(_))));
        assert!("0 0 30 2 1".parse::<Schedule>().is_ok(), "on Mondays");
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "[0-9*/,a-z@ -]{0,40}") {
            if let Ok(schedule) = text.parse::<Schedule>() {
                prop_assert!(schedule.times().next().is_some());
            }
        }
    }
}
