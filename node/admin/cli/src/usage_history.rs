//! `machine top --since`: resource usage over the last hours or days.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::History;
use smartnode_settings::error::Result;

use super::output;
use super::session::Session;

/// Width of a sparkline, in characters.
const SPARKLINE_WIDTH: usize = 30;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
const COLUMNS: [&str; 5] = ["name", "metric", "average", "peak", "trend"];

/// Groups the points into buckets and draws each bucket's maximum as a bar. A bucket without data is drawn as a dot.
fn sparkline(points: &[Option<f64>], max: f64) -> String {
    let bar = |bucket: &[Option<f64>]| match bucket.iter().flatten().copied().reduce(f64::max) {
        Some(value) => BARS[((value / max * 7.0).round() as usize).min(7)],
        None => '·',
    };
    points.chunks(points.len().div_ceil(SPARKLINE_WIDTH).max(1)).map(bar).collect()
}

/// One row per metric.
fn rows(name: &str, history: &History) -> Vec<Vec<String>> {
    let row = |metric: &str, points: Vec<Option<f64>>, show: &dyn Fn(f64) -> String| {
        let values: Vec<f64> = points.iter().flatten().copied().collect();
        let max = values.iter().copied().reduce(f64::max);
        let average = max.map(|_| values.iter().sum::<f64>() / values.len() as f64);
        let [average, peak] = [average, max].map(|value| value.map_or_else(|| "-".to_owned(), show));
        vec![name.to_owned(), metric.to_owned(), average, peak, sparkline(&points, max.unwrap_or(0.0))]
    };
    let to_f64 = |points: &[Option<u64>]| points.iter().map(|point| point.map(|value| value as f64)).collect();
    let rate = |value: f64| format!("{}/s", human::bytes(value as u64));
    vec![
        row("cpu", to_f64(&history.cpu_millis), &|value| human::cpu(value as u64)),
        row("memory", to_f64(&history.memory_bytes), &|value| human::bytes(value as u64)),
        row("disk", to_f64(&history.disk_bytes_per_second), &rate),
        row("network", to_f64(&history.network_bytes_per_second), &rate),
        row("requests", history.requests_per_second.clone(), &|value| format!("{value:.1}/s")),
    ]
}

/// Prints the history of these machines and services, or the tenant's total if there are none.
pub(crate) async fn run(session: &mut Session, names: &[String], services: &[String], since: Duration) -> Result<()> {
    let for_machine = |name: &String| {
        (name.clone(), ops::GetMachineHistory::at(session.tenant(), name).accepting::<ops::HistoryOptions>())
    };
    let mut targets: Vec<_> = names.iter().map(for_machine).collect();
    for name in services {
        targets.push((name.clone(), ops::GetServiceHistory::at(session.tenant(), name).accepting()));
    }
    if targets.is_empty() {
        targets.push((session.tenant().to_owned(), ops::GetTenantHistory::at(session.tenant()).accepting()));
    }
    let mut all = BTreeMap::<String, History>::new();
    for (name, call) in targets {
        // The API accepts at most six digits. Clamping loses nothing, since nodes keep only a week of history.
        let since = format!("{}s", since.as_secs().min(999_999));
        let history: History = session.client.call_as(call.with(ops::HistoryOptions::SINCE, &since)).await?;
        if history.partial {
            session.info(&format!("warning: the history of {name} is incomplete, since some nodes did not respond"));
        }
        all.insert(name, history);
    }
    let table =
        || output::format_table(&COLUMNS, &all.iter().flat_map(|(name, it)| rows(name, it)).collect::<Vec<_>>());
    output::print_object(session.global.output, &all, &all.keys().cloned().collect::<Vec<_>>().join("\n"), table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_points_are_excluded_from_the_average() {
        let history = History { cpu_millis: vec![Some(0), None, Some(1_000)], ..History::default() };
        let rows = rows("web", &history);
        assert_eq!(rows[0], ["web", "cpu", "0.5 CPU", "1 CPU", "▁·█"]);
        assert_eq!(rows[1], ["web", "memory", "-", "-", ""]);
        assert_eq!(sparkline(&[Some(0.0); 360], 0.0), "▁".repeat(SPARKLINE_WIDTH));
    }
}
