//! Converts cron triggers to schedules. Cloudflare numbers weekdays from 1 for Sunday, while cron starts with 0.

const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

fn weekday(text: &str) -> &str {
    text.parse::<usize>().ok().and_then(|number| WEEKDAYS.get(number.checked_sub(1)?)).map_or(text, |name| name)
}

/// Converts one item of a list, such as `2`, `2-6` or `2/2`.
fn weekdays(item: &str) -> String {
    let (range, step) = item.split_at(item.find('/').unwrap_or(item.len()));
    match range.split_once('-') {
        Some((first, last)) => format!("{}-{}{step}", weekday(first), weekday(last)),
        // In cron, an open range would continue to 7, which is Sunday again.
        None if !step.is_empty() && range != "*" => format!("{}-sat{step}", weekday(range)),
        None => format!("{}{step}", weekday(range)),
    }
}

/// Replaces weekday numbers with names. Text that is not understood is left for the schedule's parser to report.
pub(super) fn schedule(trigger: &str) -> String {
    match trigger.trim_end().rsplit_once(' ') {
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
    }
}
