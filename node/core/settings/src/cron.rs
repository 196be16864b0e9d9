//! Computes when a job runs next. Pure, except for time zone rules, which come from the host or the binary.

use fabric::model::{Job, Schedule};
use fabric::{Code, Refusal};
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;

/// Maximum days to search. Leap days can be eight years apart.
const DAYS_MAX: usize = 9 * 366;
const MINUTE_MS: i64 = 60_000;

/// The time zone of a job's schedule.
///
/// # Errors
/// `invalid` for an unknown zone.
pub fn resolve_time_zone(job: &Job) -> Result<TimeZone, Refusal> {
    match job.time_zone.as_str() {
        "" | "UTC" => Ok(TimeZone::UTC),
        name => TimeZone::get(name).map_err(|_| {
            Refusal::new(Code::Invalid, format!("unknown time zone {name:?}"))
                .field("time_zone", name)
                .hint("use a name such as Europe/Berlin, or omit the time zone for UTC")
        }),
    }
}

/// A job's next scheduled time after `after_ms`, in Unix milliseconds. `None` if it never runs again.
pub fn next_run_ms(job: &Job, after_ms: u64) -> Option<u64> {
    let schedule: Schedule = job.schedule.as_ref()?.parse().ok()?;
    next_match(&schedule, &resolve_time_zone(job).ok()?, after_ms)
}

/// A job's most recent scheduled time, in Unix milliseconds. `None` if it has never been due.
pub fn last_run_ms(job: &Job, now_ms: u64) -> Option<u64> {
    // Look back over increasingly long spans until one contains a run, then step forward to the latest run. Starting
    // with the shortest span keeps the number of steps small.
    const DAY_MS: u64 = 24 * 3_600_000;
    const SPANS_MS: [u64; 5] = [60_000, 3_600_000, DAY_MS, 32 * DAY_MS, 9 * 366 * DAY_MS];
    let after = |at: u64| next_run_ms(job, at).filter(|next| *next <= now_ms);
    let first = SPANS_MS.iter().find_map(|span| after(now_ms.saturating_sub(*span)))?;
    std::iter::successors(Some(first), |at| after(*at)).last()
}

fn next_match(schedule: &Schedule, zone: &TimeZone, after_ms: u64) -> Option<u64> {
    let after = Timestamp::from_millisecond(i64::try_from(after_ms).ok()?).ok()?;
    let mut date = zone.to_datetime(after).date();
    for _ in 0..DAYS_MAX {
        let day_matches = schedule.matches_day(date.month(), date.day(), date.weekday().to_sunday_zero_offset());
        if let Some(found) = day_matches.then(|| first_match_on(schedule, zone, date, after)).flatten() {
            return u64::try_from(found.as_millisecond()).ok();
        }
        date = date.tomorrow().ok()?;
    }
    None
}

/// The first scheduled time on `date` that is later than `after`.
fn first_match_on(schedule: &Schedule, zone: &TimeZone, date: Date, after: Timestamp) -> Option<Timestamp> {
    if schedule.restricts_hours() {
        // A time skipped by a DST change still runs. A repeated time runs once.
        let times = schedule.times().filter_map(|(hour, minute)| zone.to_timestamp(date.at(hour, minute, 0, 0)).ok());
        return times.filter(|time| *time > after).min();
    }
    let day_start = zone.to_timestamp(date.at(0, 0, 0, 0)).ok()?.as_millisecond();
    let day_end = zone.to_timestamp(date.tomorrow().ok()?.at(0, 0, 0, 0)).ok()?.as_millisecond();
    let minutes = (0..(day_end - day_start) / MINUTE_MS).map(|minute| day_start + minute * MINUTE_MS);
    let mut times = minutes.filter_map(|at| Timestamp::from_millisecond(at).ok()).filter(|time| *time > after);
    times.find(|time| {
        let clock = zone.to_datetime(*time);
        schedule.matches_time(clock.hour(), clock.minute())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The next `count` scheduled times, formatted in UTC.
    fn times(schedule: &str, time_zone: &str, after: &str, count: usize) -> Vec<String> {
        let job = Job { schedule: Some(schedule.into()), time_zone: time_zone.into(), ..Job::default() };
        let mut at = after.parse::<Timestamp>().unwrap().as_millisecond() as u64;
        let next = || {
            at = next_run_ms(&job, at).unwrap();
            Timestamp::from_millisecond(at as i64).unwrap().to_string()
        };
        std::iter::repeat_with(next).take(count).collect()
    }

    #[test]
    fn a_job_runs_at_the_times_of_its_schedule() {
        assert_eq!(times("0 3 * * *", "", "2026-01-31T03:00:00Z", 2), ["2026-02-01T03:00:00Z", "2026-02-02T03:00:00Z"]);
        assert_eq!(times("0 0 29 2 *", "", "2096-03-01T00:00:00Z", 1), ["2104-02-29T00:00:00Z"]);
        let quarters = times("*/15 * * * *", "", "2026-01-01T00:07:30Z", 2);
        assert_eq!(quarters, ["2026-01-01T00:15:00Z", "2026-01-01T00:30:00Z"]);
    }

    #[test]
    fn daily_job_runs_once_across_dst_changes() {
        // Clocks go from 2 to 3 on the 29th of March, and from 3 to 2 on the 25th of October.
        let spring = times("30 2 * * *", "Europe/Berlin", "2026-03-28T12:00:00Z", 2);
        assert_eq!(spring, ["2026-03-29T01:30:00Z", "2026-03-30T00:30:00Z"]);
        let autumn = times("30 2 * * *", "Europe/Berlin", "2026-10-24T12:00:00Z", 2);
        assert_eq!(autumn, ["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"]);
        let hourly = times("30 * * * *", "Europe/Berlin", "2026-10-25T00:00:00Z", 3);
        assert_eq!(hourly, ["2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z", "2026-10-25T02:30:00Z"]);
    }

    #[test]
    fn finds_the_most_recent_scheduled_time() {
        let last = |schedule: &str, now: &str| {
            let job = Job { schedule: Some(schedule.into()), ..Job::default() };
            let now = now.parse::<Timestamp>().unwrap().as_millisecond() as u64;
            last_run_ms(&job, now).map(|at| Timestamp::from_millisecond(at as i64).unwrap().to_string())
        };
        assert_eq!(last("*/5 * * * *", "2026-01-31T03:14:59.2Z").as_deref(), Some("2026-01-31T03:10:00Z"));
        assert_eq!(last("0 3 * * *", "2026-01-31T03:00:00Z").as_deref(), Some("2026-01-31T03:00:00Z"));
        assert_eq!(last("0 0 29 2 *", "2026-01-31T03:00:00Z").as_deref(), Some("2024-02-29T00:00:00Z"));
    }

    #[test]
    fn unknown_time_zone_is_rejected() {
        let job = Job { time_zone: "Europe/Nowhere".into(), ..Job::default() };
        assert_eq!(resolve_time_zone(&job).unwrap_err().field.as_deref(), Some("time_zone"));
        assert_eq!(next_run_ms(&Job::default(), 0), None, "it runs once, and has no schedule");
    }
}
