//! `machine top --since`: what machines have used in the last hours or days.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::human;
use smartnode_api::client::segment;
use smartnode_api::types::History;
use smartnode_settings::error::Result;

use super::output;
use super::session::Session;

/// Characters of a course.
const WIDTH: usize = 30;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
const COLUMNS: [&str; 5] = ["name", "of", "average", "most", "course"];

/// Bars for the highest value of each part. Unknown times are dots.
fn course(points: &[Option<f64>], most: f64) -> String {
    let bar = |part: &[Option<f64>]| match part.iter().flatten().copied().reduce(f64::max) {
        Some(value) => BARS[((value / most * 7.0).round() as usize).min(7)],
        None => '·',
    };
    points.chunks(points.len().div_ceil(WIDTH).max(1)).map(bar).collect()
}

/// A line for each figure.
fn rows(name: &str, history: &History) -> Vec<Vec<String>> {
    let row = |of: &str, points: Vec<Option<f64>>, show: &dyn Fn(f64) -> String| {
        let known: Vec<f64> = points.iter().flatten().copied().collect();
        let most = known.iter().copied().reduce(f64::max);
        let average = most.map(|_| known.iter().sum::<f64>() / known.len() as f64);
        let [average, shown] = [average, most].map(|value| value.map_or_else(|| "-".to_owned(), show));
        vec![name.to_owned(), of.to_owned(), average, shown, course(&points, most.unwrap_or(0.0))]
    };
    let real = |points: &[Option<u64>]| points.iter().map(|point| point.map(|value| value as f64)).collect();
    let rate = |value: f64| format!("{}/s", human::bytes(value as u64));
    vec![
        row("cpu", real(&history.cpu_millis), &|value| human::cpu(value as u64)),
        row("memory", real(&history.memory_bytes), &|value| human::bytes(value as u64)),
        row("disk", real(&history.disk_bytes_per_second), &rate),
        row("network", real(&history.network_bytes_per_second), &rate),
        row("requests", history.requests_per_second.clone(), &|value| format!("{value:.1}/s")),
    ]
}

/// Prints the history of these machines; without names, the sum of the tenant's.
pub async fn run(session: &mut Session, names: &[String], since: Duration) -> Result<()> {
    let mut asked: Vec<_> = names.iter().map(|name| (name.clone(), format!("machines/{}/", segment(name)))).collect();
    if asked.is_empty() {
        asked.push((session.global.tenant().to_owned(), String::new()));
    }
    let mut all = BTreeMap::<String, History>::new();
    for (name, path) in asked {
        // No node remembers more than a week, and the API takes six digits.
        let path = session.tenant_path(&format!("{path}history?since={}s", since.as_secs().min(999_999)));
        let history: History = session.client.get(&path).await?;
        if history.partial {
            session.say(&format!("some nodes do not answer: their part of {name} is missing"));
        }
        all.insert(name, history);
    }
    let table = || output::table(&COLUMNS, &all.iter().flat_map(|(name, it)| rows(name, it)).collect::<Vec<_>>());
    output::one(session.global.output, &all, &all.keys().cloned().collect::<Vec<_>>().join("\n"), table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_times_count_for_no_average() {
        let history = History { cpu_millis: vec![Some(0), None, Some(1_000)], ..History::default() };
        let rows = rows("web", &history);
        assert_eq!(rows[0], ["web", "cpu", "0.5 CPU", "1 CPU", "▁·█"]);
        assert_eq!(rows[1], ["web", "memory", "-", "-", ""]);
        assert_eq!(course(&[Some(0.0); 360], 0.0), "▁".repeat(WIDTH));
    }
}
