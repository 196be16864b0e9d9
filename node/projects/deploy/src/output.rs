//! Captures the last output of failing machines.

use smartnode_api_types::LAST_LINES_MARKER;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{Rollout, ServiceMachine};

use crate::client::DeployJob;

const LOG_TAIL_LINES: u64 = 10;
/// Longer log lines are truncated.
const LINE_CHARS_MAX: usize = 1_000;

/// The last lines of a machine's log, each on an indented line of its own; empty if there are none.
pub(crate) async fn last_lines(job: &DeployJob<'_>, machine: &str) -> String {
    let lines = job.tail_log(machine, LOG_TAIL_LINES).await.unwrap_or_default().into_iter();
    lines.map(|line| format!("\n  {}", line.text.chars().take(LINE_CHARS_MAX).collect::<String>())).collect()
}

/// The name and last log lines of a machine that fails during a rolling update. A failed update deletes such machines
/// and their logs, so the lines are captured while the deployment waits.
#[derive(Debug, Default)]
pub(crate) struct FailedMachineLog(Option<(String, String)>);

impl FailedMachineLog {
    /// Reads the output of a failing machine that the update created. `template` is the service's current template.
    pub(crate) async fn capture(
        &mut self,
        job: &DeployJob<'_>,
        rollout: &Rollout,
        template: u64,
        machines: &[ServiceMachine],
    ) {
        if let Some(machine) = machines.iter().find(|machine| machine.is_failing_update(rollout, template)) {
            self.read(job, &machine.name).await;
        }
    }

    pub(crate) async fn read(&mut self, job: &DeployJob<'_>, machine: &str) {
        let lines = last_lines(job, machine).await;
        if !lines.is_empty() {
            self.0 = Some((machine.to_owned(), lines));
        }
    }

    /// Appends the output to a failure's message.
    pub(crate) fn add_to(&self, mut failure: Failure) -> Failure {
        if let Some((name, lines)) = &self.0 {
            failure.refusal.message.push_str(&format!("\n\n{LAST_LINES_MARKER}the log of {name}:{lines}"));
        }
        failure
    }
}
