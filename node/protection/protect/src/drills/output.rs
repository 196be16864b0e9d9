//! Runs a drill's command, and adds the output of the clone to the drill's notes.

use std::time::Duration;

use fabric::Code;
use fabric::model::Name;
use smartnode_api_types::LAST_LINES_MARKER;
use smartnode_api_types::backend::{Read, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::frames::ExecFrame;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Exec, LogLine, MachineKind, Service, parse_name};
use smartnode_cluster::Progress;

use super::trial::Trial;
use crate::handle::Protect;

const LINES_MAX: usize = 20;
const OUTPUT_BYTES_MAX: usize = 8 << 10;
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// The exit code of any command in a virtual machine whose guest agent does not respond.
const NO_GUEST_AGENT: i32 = 126;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The end of a process's output. Dropping it adds the note, so that a timeout shows the output too.
struct Tail<'a> {
    title: String,
    bytes: Vec<u8>,
    progress: &'a Progress,
}

/// Quotes the last lines in the form that is hidden from auditors.
fn quote(title: &str, bytes: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(bytes);
    let lines: Vec<&str> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(LINES_MAX)..];
    (!last.is_empty()).then(|| format!("{LAST_LINES_MARKER}{title}:\n  {}", last.join("\n  ")))
}

impl Tail<'_> {
    fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.bytes.drain(..self.bytes.len().saturating_sub(OUTPUT_BYTES_MAX));
    }
}

impl Drop for Tail<'_> {
    fn drop(&mut self) {
        if let Some(note) = quote(&self.title, &self.bytes) {
            self.progress.add_note(note);
        }
    }
}

impl Protect {
    pub(super) async fn run_command(
        &self,
        trial: &Trial,
        service: &Name,
        command: &[String],
        progress: &Progress,
    ) -> Result<()> {
        let failed = |message: String| Failure::new(Code::Failed, message).hint("the clone started; check its data");
        let Service { machines, spec, .. } = self.cloned_service(trial, service).await?;
        let machine = machines.first().ok_or_else(|| failed("the command's service has no machine".to_owned()))?;
        let (read, machine) = (Read { caller: trial.caller.clone(), linearizable: true }, &machine.name);
        let (machine, exec) = (parse_name("machine", machine)?, Exec { argv: command.to_vec(), ..Exec::default() });
        if spec.machine.kind == MachineKind::Vm {
            progress.set_phase("waiting for the guest agent", 700);
            self.wait_for_guest_agent(&read, &trial.unit.tenant, &machine).await?;
        }
        progress.set_phase("running the command", 800);
        let mut frames = self.parts.agent.exec(&read, &trial.unit.tenant, &machine, exec).await?;
        let mut tail = Tail { title: "the command's output".to_owned(), bytes: Vec::new(), progress };
        loop {
            match ExecFrame::read(&mut frames).await {
                Ok(Some(ExecFrame::Stdout(bytes) | ExecFrame::Stderr(bytes))) => tail.push(&bytes),
                Ok(Some(ExecFrame::Exit(0))) => return Ok(()),
                Ok(Some(ExecFrame::Exit(code))) => return Err(failed(format!("the command exited with code {code}"))),
                Ok(Some(ExecFrame::Failed(why))) => return Err(failed(format!("failed to run the command: {why}"))),
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return Err(Failure::unreachable("lost the connection to the command's machine")),
            }
        }
    }

    /// A virtual machine without a health check is ready before its guest has booted.
    async fn wait_for_guest_agent(&self, read: &Read, tenant: &Name, machine: &Name) -> Result<()> {
        loop {
            let probe = Exec { argv: vec!["true".to_owned()], ..Exec::default() };
            let mut frames = self.parts.agent.exec(read, tenant, machine, probe).await?;
            while let Ok(Some(frame)) = ExecFrame::read(&mut frames).await {
                match frame {
                    ExecFrame::Exit(NO_GUEST_AGENT) | ExecFrame::Failed(_) => break,
                    ExecFrame::Exit(_) => return Ok(()),
                    _ => {}
                }
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Saves the end of a machine's log, which is removed with the clone.
    pub(super) async fn note_log(&self, trial: &Trial, machine: &str, progress: &Progress) {
        let get = ops::GetMachineLogs::at(trial.unit.tenant.as_str(), machine);
        let log = self.send(&trial.caller, get.with(ops::LogsQuery::TAIL, LINES_MAX as u64));
        let Ok(Ok(log)) = tokio::time::timeout(LOG_TIMEOUT, log).await else { return };
        let mut tail = Tail { title: format!("the log of {machine}"), bytes: Vec::new(), progress };
        for line in log.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<LogLine>(line).ok()) {
            tail.push(format!("{}\n", line.text).as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_lines_are_quoted() {
        assert_eq!(quote("x", b""), None);
        assert_eq!(quote("x", b"a\nb\n").unwrap(), "The last lines of x:\n  a\n  b");
        assert_eq!(quote("x", "line\n".repeat(99).as_bytes()).unwrap().lines().count(), LINES_MAX + 1);
    }
}
