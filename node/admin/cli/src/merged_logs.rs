//! Merges the logs of several machines, by timestamp or, with `--follow`, in order of arrival.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::json;
use smartnode_api_types::client::Client;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::{self, Call};
use smartnode_api_types::types::{LogLine, Problem};
use smartnode_settings::error::{CliError, Result};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::flags::Output;
use super::output;
use super::session::Session;
use super::streams::{format_timestamp, suggest_stored_log};

/// Lines buffered for printing. Reading pauses when the buffer is full.
const QUEUED_LINES_MAX: usize = 1_024;
/// Longer lines are split.
const LINE_BYTES_MAX: usize = 1 << 20;
/// How often to check for new machines.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);

/// A machine's name and one of its log lines.
type MachineLine = (String, LogLine);

enum ReadError {
    Open { machine: String, failure: Failure },
    Read(Failure),
}

/// Which log lines to show, and how to format them.
#[derive(Debug, Default)]
pub(crate) struct LogSelection {
    /// Keep printing new lines, including those of machines that start later.
    pub follow: bool,
    /// Whether to print the time before each line.
    pub timestamps: bool,
    /// Number of lines from the end of each log.
    pub tail: Option<u64>,
    /// Show only lines after this time.
    pub since: Option<String>,
    /// Show only lines before this time.
    pub until: Option<String>,
    /// With `follow`, print only the text, to stderr.
    pub is_progress: bool,
}

impl LogSelection {
    /// `last_ms` is the time of the last line that was read under this machine's name.
    fn to_call(&self, tenant: &str, machine: &str, last_ms: Option<u64>) -> Call<ops::GetMachineLogs> {
        let since = last_ms.map(|last_ms| format_timestamp(last_ms + 1)).or_else(|| self.since.clone());
        ops::GetMachineLogs::at(tenant, machine)
            .with(ops::LogsQuery::FOLLOW, self.follow)
            .with_each(ops::LogsQuery::TAIL, self.tail.filter(|_| last_ms.is_none()))
            .with_each(ops::LogsQuery::SINCE, since.as_deref())
            .with_each(ops::LogsQuery::UNTIL, self.until.as_deref())
    }
}

/// Prints the logs of several machines. `machines` returns the current machine names. With `--follow`, it is polled to
/// discover new machines, and logs that cannot be opened are retried. Without `--follow`, such errors are reported
/// after the other logs are printed.
pub(crate) async fn print_logs(
    session: &mut Session,
    selection: &LogSelection,
    mut machines: impl AsyncFnMut(&mut Session) -> Result<Vec<String>>,
) -> Result<()> {
    let (sender, mut receiver) = mpsc::channel::<MachineLine>(QUEUED_LINES_MAX);
    let (mut readers, mut started, mut lines) = (JoinSet::new(), BTreeSet::new(), vec![]);
    let (format, mut last_lines) = (session.global.output, BTreeMap::new());
    let (mut unreadable, mut errors) = (BTreeSet::new(), Vec::<CliError>::new());
    loop {
        for name in machines(session).await? {
            if started.insert(name.clone()) {
                let call = selection.to_call(session.tenant(), &name, last_lines.get(&name).copied());
                readers.spawn(read_log(session.client.duplicate(), call, name, sender.clone()));
            }
        }
        let next_discovery = tokio::time::sleep(DISCOVERY_INTERVAL);
        tokio::pin!(next_discovery);
        while selection.follow || !readers.is_empty() || !receiver.is_empty() {
            tokio::select! {
                biased;
                () = &mut next_discovery, if selection.follow => break,
                Some(line) = receiver.recv() => match selection.follow {
                    true if selection.is_progress => session.info(&line.1.text),
                    true => if !print_line(format, selection.timestamps, &line)? { return Ok(()) },
                    false => lines.push(line),
                },
                Some(result) = readers.join_next() => match result {
                    Ok(Err(ReadError::Open { machine, failure })) => {
                        started.remove(&machine);
                        match failure.class {
                            Class::Unauthenticated | Class::Denied if selection.follow => return Err(failure.into()),
                            // The machine is deleted or not scheduled yet, so it has no log.
                            Class::NotFound | Class::Conflict => {}
                            _ if !unreadable.insert(machine.clone()) => {}
                            _ if selection.follow => {
                                session.info(&format!("warning: failed to read the log of {machine}; retrying: {failure}"));
                            }
                            _ => errors.push(suggest_stored_log(failure.into(), &machine)),
                        }
                    }
                    Ok(Err(ReadError::Read(failure))) if selection.follow => return Err(failure.into()),
                    Ok(Err(ReadError::Read(failure))) => errors.push(failure.into()),
                    // The machine may start again, and its replacement may get the same name.
                    Ok(Ok((machine, last_ms))) => {
                        started.remove(&machine);
                        last_lines.extend(last_ms.map(|last_ms| (machine, last_ms)));
                    }
                    Err(_) => {}
                },
            }
        }
        if !selection.follow {
            break;
        }
    }
    lines.sort_by_key(|(_, line): &MachineLine| line.at_ms);
    for line in &lines {
        if !print_line(format, selection.timestamps, line)? {
            return Ok(());
        }
    }
    let last = errors.pop();
    errors.iter().for_each(|error| output::print_error(error, session.global.quiet));
    last.map_or(Ok(()), Err)
}

/// Returns the machine's name and the time of its last line.
async fn read_log(
    mut client: Client,
    call: Call<ops::GetMachineLogs>,
    machine: String,
    sender: mpsc::Sender<MachineLine>,
) -> std::result::Result<(String, Option<u64>), ReadError> {
    let mut lines = match client.call_stream(call).await {
        Ok(lines) => lines,
        Err(failure) => return Err(ReadError::Open { machine, failure }),
    };
    // Very long lines arrive in chunks. Chunks from stdout and stderr may interleave, so each stream has its own
    // buffer.
    let (mut partial, mut last_ms) = ([String::new(), String::new()], None);
    while let Some(line) = lines.next().await.map_err(ReadError::Read)? {
        let Ok(mut line) = serde_json::from_slice::<LogLine>(&line) else {
            let problem = serde_json::from_slice::<Problem>(&line);
            let failure = problem.map_or_else(|_| Failure::internal("failed to parse a log line"), Failure::from);
            return Err(ReadError::Read(failure));
        };
        let partial = &mut partial[usize::from(line.stream == "stderr")];
        partial.push_str(&line.text);
        if line.continues && partial.len() < LINE_BYTES_MAX {
            continue;
        }
        line.text = std::mem::take(partial);
        last_ms = last_ms.max(Some(line.at_ms));
        if sender.send((machine.clone(), line)).await.is_err() {
            break;
        }
    }
    Ok((machine, last_ms))
}

/// Prints a line. Returns false when the reader has closed the pipe.
fn print_line(format: Output, timestamps: bool, (machine, line): &MachineLine) -> Result<bool> {
    let stamp = if timestamps { format!("{} ", format_timestamp(line.at_ms)) } else { String::new() };
    let text = format!("{machine} | {stamp}{}\n", line.text);
    let record = || json!({ "machine": machine, "line": line });
    match format {
        Output::Json => output::try_print(&format!("{}\n", record())),
        Output::Yaml => output::try_print(&output::yaml_document(&record())),
        // As in `docker compose logs`, both streams go to stdout, so that a pipe receives every line.
        _ => output::try_print_coloured(&text),
    }
}
