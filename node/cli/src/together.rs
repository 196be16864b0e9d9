//! Merges the output of several machines: in the order of time or, with `--follow`, in the order of arrival.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use smartnode_api::client::{Client, segment};
use smartnode_api::failure::{Class, Failure};
use smartnode_api::types::{LogLine, Problem};
use smartnode_settings::error::{CliError, Result};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::flags::Output;
use super::output;
use super::session::Session;
use super::streams::stamp;

/// Most lines that wait to be printed. When there are more, reading pauses.
const WAITING_MAX: usize = 1_024;
/// Length at which a line is split.
const LINE_BYTES_MAX: usize = 1 << 20;
/// Interval between two searches for new machines.
const LOOK: Duration = Duration::from_secs(2);

/// A line, and the name of the machine that has printed it.
type MachineLine = (String, LogLine);

/// Selects the lines of each machine, and their format.
#[derive(Debug, Default)]
pub struct LogSelection {
    /// Whether to go on with new lines, also of machines that start later.
    pub follow: bool,
    /// Whether to print the time before each line.
    pub timestamps: bool,
    /// Number of lines from the end of each log.
    pub tail: Option<u64>,
    /// Time of the earliest line.
    pub since: Option<String>,
    /// Time of the latest line.
    pub until: Option<String>,
}

impl LogSelection {
    fn query(&self) -> String {
        let tail = self.tail.map(|lines| lines.to_string());
        let conditions = [("tail", &tail), ("since", &self.since), ("until", &self.until)];
        let conditions =
            conditions.iter().filter_map(|(key, value)| Some(format!("&{key}={}", segment(value.as_ref()?))));
        format!("?follow={}{}", self.follow, conditions.collect::<String>())
    }
}

/// Prints the logs of machines. `machines` returns their present names, and is called repeatedly with `follow`.
///
/// # Errors
/// Errors of `machines`, and of stdout. If a log cannot be read, a message says so, and the others continue.
pub async fn print_logs(
    session: &mut Session,
    wanted: &LogSelection,
    mut machines: impl AsyncFnMut(&mut Session) -> Result<Vec<String>>,
) -> Result<()> {
    let (say, mut said) = mpsc::channel::<MachineLine>(WAITING_MAX);
    let (mut reading, mut known, mut lines) = (JoinSet::new(), BTreeSet::new(), vec![]);
    let (format, query) = (session.global.output, wanted.query());
    loop {
        for name in machines(session).await? {
            if known.insert(name.clone()) {
                let path = session.tenant_path(&format!("machines/{}/logs{query}", segment(&name)));
                reading.spawn(read(session.client.another(), path, name, say.clone()));
            }
        }
        let look = tokio::time::sleep(LOOK);
        tokio::pin!(look);
        while wanted.follow || !reading.is_empty() || !said.is_empty() {
            tokio::select! {
                biased;
                () = &mut look, if wanted.follow => break,
                Some(line) = said.recv() => match wanted.follow {
                    true => if !print(format, wanted.timestamps, &line)? { return Ok(()) },
                    false => lines.push(line),
                },
                Some(ended) = reading.join_next() => {
                    if let Ok(Err(failure)) = ended {
                        CliError::from(failure).print(session.global.quiet);
                    }
                }
            }
        }
        if !wanted.follow {
            break;
        }
    }
    lines.sort_by_key(|(_, line): &MachineLine| line.at_ms);
    for line in &lines {
        if !print(format, wanted.timestamps, line)? {
            return Ok(());
        }
    }
    Ok(())
}

/// Reads the log of one machine. It is no error if the machine is gone.
async fn read(
    mut client: Client,
    path: String,
    machine: String,
    say: mpsc::Sender<MachineLine>,
) -> std::result::Result<(), Failure> {
    let mut lines = match client.lines(&path, None).await {
        Err(failure) if matches!(failure.class, Class::NotFound | Class::Conflict) => return Ok(()),
        lines => lines?,
    };
    // Very long lines come in pieces, and those of both streams may alternate.
    let mut begun = [String::new(), String::new()];
    while let Some(line) = lines.next().await? {
        let Ok(mut line) = serde_json::from_slice::<LogLine>(&line) else {
            let problem = serde_json::from_slice::<Problem>(&line);
            return Err(problem.map_or_else(|_| Failure::internal("cannot read a line of the log"), Failure::from));
        };
        let begun = &mut begun[usize::from(line.stream == "stderr")];
        begun.push_str(&line.text);
        if line.continues && begun.len() < LINE_BYTES_MAX {
            continue;
        }
        line.text = std::mem::take(begun);
        if say.send((machine.clone(), line)).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

/// Prints a line. Returns false when the reader has closed the pipe.
fn print(format: Output, stamps: bool, (machine, line): &MachineLine) -> Result<bool> {
    let stamp = if stamps { format!("{} ", stamp(line.at_ms)) } else { String::new() };
    let text = format!("{machine} | {stamp}{}\n", line.text);
    let whole = || json!({ "machine": machine, "line": line });
    match format {
        Output::Json => output::is_read(&format!("{}\n", whole())),
        Output::Yaml => output::is_read(&output::document(&whole())),
        _ if line.stream == "stderr" => output::write_log(std::io::stderr(), &text),
        _ => output::is_read(&text),
    }
}
