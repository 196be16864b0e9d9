//! Converts cron triggers to schedules. Cloudflare numbers weekdays from 1 for Sunday, while cron starts with 0.

const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

fn weekday(text: &str) -> &str {
    text.parse::<usize>().ok().and_then(|number| WEEKDAYS.get(number.checked_sub(1)?)).map_or(text, |name| name)
}

fn position(text: &str) -> Option<usize> {
    WEEKDAYS.iter().position(|name| name.eq_ignore_ascii_case(weekday(text)))
}

/// Converts one item of a list, such as `2`, `2-6` or `2/2`.
fn weekdays(item: &str) -> String {
    let (range, step) = item.split_at(item.find('/').unwrap_or(item.len()));
    match range.split_once('-') {
        // A range of cron cannot continue into the next week.
        Some((first, last)) if step.is_empty() && position(last).is_some() && position(first) > position(last) => {
            format!("{}-sat,sun-{}", weekday(first), weekday(last))
        }
        Some((first, last)) => format!("{}-{}{step}", weekday(first), weekday(last)),
        // In cron, an open range would continue to 7, which is Sunday again.
        None if !step.is_empty() && range != "*" => format!("{}-sat{step}", weekday(range)),
        None => format!("{}{step}", weekday(range)),
    }
}

/// Replaces weekday numbers with names. Text that is not understood is left for the schedule's parser to report.
pub(super) fn schedule(trigger: &str) -> String {
    match trigger.trim_end().rsplit_once([' ', '\t']) {
        Some((start, last)) if trigger.split_whitespace().count() == 5 => {
            format!("{start} {}", last.split(',').map(weekdays).collect::<Vec<_>>().join(","))
        }
        _ => trigger.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weekday_numbers_start_with_sunday() {
        for (field, expected) in
            [("*", "*"), ("*/2", "*/2"), ("MON", "MON"), ("1,7", "sun,sat"), ("2-6", "mon-fri"), ("2/2", "mon-sat/2")]
        {
            assert_eq!(schedule(&format!("1 2 3 4 {field}")), format!("1 2 3 4 {expected}"));
        }
        assert_eq!(schedule("1 2\t3\t4\t1"), "1 2\t3\t4 sun");
    }

    #[test]
    fn ranges_continue_past_saturday() {
        assert_eq!(schedule("0 0 * * 6-2"), "0 0 * * fri-sat,sun-mon");
        assert_eq!(schedule("0 0 * * SAT-SUN"), "0 0 * * SAT-sat,sun-SUN");
    }
}
