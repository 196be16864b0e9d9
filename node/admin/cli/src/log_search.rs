//! `logs --search` and `log-retention`: search and configure retained logs, which outlive their machines and nodes.

use std::time::Duration;

use clap::Args;
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{LogMatches, UpdateLogRetention};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;

use super::flags::Output;
use super::output;
use super::session::Session;
use super::streams::format_timestamp;

#[derive(Debug, Args)]
pub struct RetentionArgs {
    /// Maximum size of the retained logs, on each of two nodes; 0 disables retention
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    size: Option<u64>,
    /// Maximum age of the retained logs
    #[arg(long = "for", value_name = "DURATION", value_parser = units::parse_duration)]
    length: Option<Duration>,
}

fn parse_size(text: &str) -> Result<u64, units::ParseValueError> {
    if text == "0" { Ok(0) } else { units::parse_size(text) }
}

/// Prints the result of `logs --search` or `logs --access`.
pub(crate) fn print_matches(session: &mut Session, found: LogMatches) -> Result<()> {
    let width = found.lines.iter().map(|line| line.machine.len()).max().unwrap_or(0);
    let text = || -> String {
        found
            .lines
            .iter()
            .map(|it| format!("{}  {:width$}  {}\n", format_timestamp(it.at_ms), it.machine, it.text))
            .collect()
    };
    let mut names: Vec<&str> = found.lines.iter().map(|line| &line.machine[..]).collect();
    names.sort();
    names.dedup();
    match session.global.output {
        Output::Table => output::try_print_coloured(&text()).map(drop)?,
        format => output::print_object(format, &found, &names.join("\n"), text)?,
    }
    if let Some(cursor) = &found.next {
        session.info(&format!("for older lines, repeat the search with --before {cursor}"));
    } else if let Some(before_ms) = found.more_before_ms {
        session.info(&format!("earlier matches may exist; show them with --until {}", format_timestamp(before_ms)));
    }
    if let (Some(first), Some(last)) = (found.gaps.first(), found.gaps.last()) {
        let lines = human::count(found.gaps.iter().map(|gap| gap.lines as usize).sum(), "line");
        let (from, to) = (format_timestamp(first.first_ms), format_timestamp(last.last_ms));
        let message =
            format!("the logs have a gap: removed nodes had the only copy of at least {lines} from {from} to {to}");
        let hint =
            format!("search after the gap with --since {}", format_timestamp(last.last_ms.saturating_add(1_000)));
        return Err(CliError::new(Exit::Unreachable, message).hint(hint));
    }
    if found.partial {
        return Err(CliError::new(Exit::Unreachable, "results may be incomplete, since some nodes did not respond")
            .hint("repeat the search when the nodes are back"));
    }
    Ok(())
}

pub(crate) async fn run_retention(session: &mut Session, RetentionArgs { size, length }: RetentionArgs) -> Result<()> {
    let mut policy = session.client.call(ops::GetLogRetention::at(session.tenant())).await?;
    if size.is_some() || length.is_some() {
        let update = UpdateLogRetention { size_bytes: size, for_ms: length.map(|length| length.as_millis() as u64) };
        let call = ops::SetLogRetention::at(session.tenant()).dry_run(session.global.dry_run);
        policy = session.client.call(call.body(&update)).await?;
        session.report_dry_run();
    }
    let summary =
        format!("{} for {}", human::bytes(policy.size_bytes), human::duration(Duration::from_millis(policy.for_ms)));
    output::print_name(session.global.output, &policy, &summary)
}
