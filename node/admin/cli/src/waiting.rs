//! Implements `--wait`. If a machine or service fails instead of becoming ready, shows its last log lines.

use std::time::Duration;

use serde::de::DeserializeOwned;
use smartnode_api_types::client::Client;
use smartnode_api_types::limits::VM_STOP_TIMEOUT_MS;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    BUDGET_EXHAUSTED, ItemResponse, LogLine, Machine, MachineSpec, MachineState, Rollout, ServiceMachine, Volume,
    VolumeTaskKind,
};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::time::{Instant, sleep};

use super::progress::{Progress, describe_tasks};
use super::session::Session;

/// Number of log lines that are shown when a machine does not stay up.
const LOG_TAIL_LINES: u64 = 10;
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(50);
const SERVICE_POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const SIGKILL_EXIT_CODE: i32 = 137;

/// Handles progress output, sleeping and the timeout in a polling loop. Used where the API has no long poll.
pub(crate) struct Poller {
    progress: Progress,
    started: Instant,
    timeout: Duration,
}

impl Poller {
    pub(crate) fn new(session: &Session) -> Self {
        Poller {
            progress: Progress::new(session.global.quiet),
            started: Instant::now(),
            timeout: session.global.timeout,
        }
    }

    /// Shows the current `state` and sleeps until the next poll. Fails once `--timeout` has expired.
    pub(crate) async fn pause(&self, state: &str) -> Result<()> {
        self.pause_with(state, None).await
    }

    /// Like [`Poller::pause`], and also shows the progress of the volume's long tasks.
    pub(crate) async fn pause_for_volume(&self, state: &str, volume: &Volume) -> Result<()> {
        self.pause_with(state, describe_tasks(volume)).await
    }

    async fn pause_with(&self, state: &str, measurement: Option<String>) -> Result<()> {
        if self.started.elapsed() >= self.timeout {
            let message = format!("timed out after {}: {state}", fabric::human::duration(self.timeout));
            return Err(CliError::new(Exit::Timeout, message)
                .hint("the change remains in effect; use --timeout 10m to wait longer"));
        }
        match measurement {
            Some(measurement) => self.progress.update_measured(&format!("{state}; {measurement}")),
            None => self.progress.update(state),
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

/// A condition to wait for. Returns a progress message while it is unmet, `None` once it is met, and an error if
/// waiting cannot help.
pub(crate) type VolumeGoal<'a> = &'a dyn Fn(&Volume) -> Result<Option<String>>;

/// With `--wait`, polls a volume until it reaches `goal`.
pub(crate) async fn wait_for_volume(session: &mut Session, volume: Volume, goal: VolumeGoal<'_>) -> Result<Volume> {
    if !session.should_wait() {
        return Ok(volume);
    }
    let poller = Poller::new(session);
    loop {
        let volume = session.client.call(ops::GetVolume::at(session.tenant(), &volume.name)).await?.item;
        match goal(&volume)? {
            Some(state) => poller.pause_for_volume(&state, &volume).await?,
            None => return Ok(volume),
        }
    }
}

/// A [`VolumeGoal`] that is reached once all copies are complete. A volume that was never mounted has no data to copy,
/// and meets it immediately.
pub(crate) fn copies_complete(volume: &Volume) -> Result<Option<String>> {
    let (complete, wanted) = (volume.copies.iter().filter(|copy| copy.complete).count(), volume.copies_wanted);
    // The problem of a slow first sync would only repeat its progress.
    let copying = volume.tasks.iter().filter(|task| task.kind == VolumeTaskKind::Copy).count();
    let problem = volume.problem.as_ref().filter(|_| copying == 0 || complete + copying < wanted as usize);
    let problem = problem.map(|problem| format!(" ({problem})")).unwrap_or_default();
    let is_pending = volume.node.is_some() && complete < wanted as usize;
    Ok(is_pending.then(|| format!("{}: {complete}/{wanted} copies complete{problem}", volume.name)))
}

/// Extends the default `--timeout` by the machine's stop timeout, so that a slow shutdown does not fail the wait.
pub(crate) fn allow_for_shutdown(session: &mut Session, spec: &MachineSpec) {
    session.global.allow_for_shutdown(spec.stop_timeout_ms.or((!spec.kind.is_default()).then_some(VM_STOP_TIMEOUT_MS)));
}

/// Waits until a machine has stopped, and warns if it had to be killed.
pub(crate) async fn wait_for_stop(session: &mut Session, before: Machine) -> Result<Machine> {
    allow_for_shutdown(session, &before.spec);
    let Some(machine) = wait_quietly(session, &before.name, "stopped").await? else { return Ok(before) };
    if before.status.pid.is_some() && machine.status.exit_code == Some(SIGKILL_EXIT_CODE) {
        let action = if machine.spec.kind.is_default() { "killed" } else { "powered off" };
        session.info(&format!("warning: {} did not shut down within its stop timeout and was {action}", machine.name));
    }
    Ok(machine)
}

/// Waits for a state and warns about remaining problems. Returns `None` once an awaited deletion is complete. To count
/// as running, a machine must stay up briefly or pass its health check.
///
/// # Errors
/// API errors. If the machine does not stay up, the error includes the end of its log.
pub(crate) async fn wait_for_machine(session: &mut Session, name: &str, target_state: &str) -> Result<Option<Machine>> {
    let machine = wait_quietly(session, name, target_state).await?;
    machine.iter().for_each(|machine| warn_if_unhealthy(session, machine));
    Ok(machine)
}

/// Like [`wait_for_machine`], but prints no warning if the machine is unhealthy.
async fn wait_quietly(session: &mut Session, name: &str, wanted: &str) -> Result<Option<Machine>> {
    let wanted = if wanted == "running" { "ready" } else { wanted };
    let next = format!("smartnode machine inspect {name}");
    match session
        .wait_for::<ItemResponse<Machine>>(ops::GetMachine::at(session.tenant(), name).wait(wanted), &next)
        .await
    {
        Err(error) if wanted == "ready" && error.exit == Exit::Conflict => {
            Err(append_log_tail(session, name, error).await)
        }
        waited => Ok(waited?.map(|response| response.item)),
    }
}

pub(crate) fn is_over_budget(machine: &Machine) -> bool {
    machine.waiting.as_deref() == Some(BUDGET_EXHAUSTED)
}

/// Warns that a request to run a machine has no effect yet.
pub(crate) fn warn_if_over_budget(session: &Session, machine: &Machine) {
    if is_over_budget(machine) {
        session.info(&format!(
            "warning: {} stays stopped because the {BUDGET_EXHAUSTED}; see: smartnode budget list",
            machine.name
        ));
    }
}

/// Reports the problem of a running machine, if it has one.
pub(crate) fn warn_if_unhealthy(session: &Session, machine: &Machine) {
    warn_if_over_budget(session, machine);
    if let Some(warning) = machine.status.ulimit_warning(&machine.name).filter(|_| machine.status.pid.is_some()) {
        session.info(&warning);
    }
    if let Some(reason) = machine.status.reason.as_ref().filter(|_| machine.status.state == MachineState::Running) {
        session.info(&format!("warning: {} is running but reports a problem: {reason}", machine.name));
    }
}

/// Adds the last lines of the machine's log to an error.
async fn append_log_tail(session: &mut Session, name: &str, mut error: CliError) -> CliError {
    error.exit = Exit::Failed;
    let last = fetch_log_tail(&mut session.client, session.global.tenant(), name).await;
    if !last.is_empty() {
        error.cause.push_str(&format!("\n\nThe last lines of its log:{last}"));
    }
    error
}

/// The last log lines of a machine, indented; empty if there are none.
pub(crate) async fn fetch_log_tail(client: &mut Client, tenant: &str, name: &str) -> String {
    let Ok(mut lines) =
        client.call_stream(ops::GetMachineLogs::at(tenant, name).with(ops::LogsQuery::TAIL, LOG_TAIL_LINES)).await
    else {
        return String::new();
    };
    let mut last = String::new();
    while let Ok(Some(line)) = lines.next().await {
        if let Ok(LogLine { text, .. }) = serde_json::from_slice(&line) {
            last.push_str(&format!("\n  {text}"));
        }
    }
    last
}

/// The last log lines of a machine that fails during a rolling update. A failed update deletes such machines and their
/// logs, so the lines are captured while the command waits.
#[derive(Debug, Default)]
pub(crate) struct FailedMachineLog {
    /// Name of the machine, and its last lines.
    captured: Option<(String, String)>,
}

impl FailedMachineLog {
    /// Saves the last log lines of a failing machine created by the update. `template` is the service's current
    /// template number.
    pub(crate) async fn capture(
        &mut self,
        client: &mut Client,
        tenant: &str,
        (rollout, template): (&Rollout, u64),
        machines: &[ServiceMachine],
    ) {
        let Some(machine) = machines.iter().find(|machine| machine.is_failing_update(rollout, template)) else {
            return;
        };
        let lines = fetch_log_tail(client, tenant, &machine.name).await;
        if !lines.is_empty() {
            self.captured = Some((machine.name.clone(), lines));
        }
    }

    /// Sleeps, then captures the output of a failing machine of the service.
    async fn poll(&mut self, client: &mut Client, tenant: &str, service: &str) {
        sleep(SERVICE_POLL_INTERVAL).await;
        if let Ok(ItemResponse { item, .. }) = client.call(ops::GetService::at(tenant, service)).await {
            self.capture(client, tenant, (&item.rollout, item.template), &item.machines).await;
        }
    }

    /// Appends the output to the error of a failed wait.
    pub(crate) fn append_to_error(&self, mut error: CliError) -> CliError {
        if let (Some((name, lines)), Exit::Failed | Exit::Conflict | Exit::Timeout) = (&self.captured, error.exit) {
            error.cause.push_str(&format!("\n\nThe last lines of the log of {name}:{lines}"));
        }
        error
    }
}

/// Waits until a service is ready or its job has run. `status_command` is suggested after an interrupt.
///
/// # Errors
/// API errors. If new machines fail, the error includes the last output of one.
pub(crate) async fn wait_for_service<T: DeserializeOwned>(
    session: &mut Session,
    name: &str,
    status_command: &str,
) -> Result<Option<T>> {
    let tenant = session.tenant().to_owned();
    let (mut client, mut output) = (session.client.duplicate(), FailedMachineLog::default());
    let waiting = session.wait_for::<T>(ops::GetService::at(&tenant, name).wait("ready"), status_command);
    tokio::pin!(waiting);
    let waited = loop {
        tokio::select! {
            biased;
            waited = &mut waiting => break waited,
            () = output.poll(&mut client, &tenant, name) => {}
        }
    };
    waited.map_err(|error| output.append_to_error(error))
}

/// Waits until a machine runs with a new process, or has completed. Waiting for the state `running` is not enough,
/// since that also holds before the old process stops.
pub(crate) async fn wait_for_restart(session: &mut Session, before: &Machine) -> Result<Machine> {
    allow_for_shutdown(session, &before.spec);
    let run_id = |machine: &Machine| (machine.status.pid, machine.status.started_ms);
    // A completed run has no process to compare. The ledger records no exit of a run that predates the restart.
    let is_new_run =
        |machine: &Machine| machine.status.state == MachineState::Exited || run_id(machine) != run_id(before);
    let deadline = Instant::now() + session.global.timeout;
    loop {
        let machine = wait_quietly(session, &before.name, "running").await?;
        if let Some(machine) = machine.filter(is_new_run) {
            warn_if_unhealthy(session, &machine);
            return Ok(machine);
        }
        if Instant::now() >= deadline {
            let message = format!("timed out waiting for machine {} to restart", before.name);
            let next = format!("smartnode machine inspect {}", before.name);
            return Err(CliError::new(Exit::Timeout, message).hint(next));
        }
        sleep(RESTART_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use smartnode_api_types::types::describe_progress;

    use super::*;

    #[test]
    fn progress_counts_towards_the_goal() {
        let machine = |template: &u64| {
            serde_json::from_value(json!({"name": "web-1", "state": "running", "ready": true, "template": template}))
                .unwrap()
        };
        for (templates, expected) in [
            (&[1, 1, 1, 2][..], "web: 0/3 replaced"),
            (&[1, 1], "web: 0/3 replaced"),
            (&[1, 1, 2, 2], "web: 1/3 replaced"),
            (&[2, 2], "web: 2/3 ready"),
            (&[2, 2, 2, 2], "web: 3/3 ready"),
        ] {
            let machines: Vec<ServiceMachine> = templates.iter().map(machine).collect();
            assert_eq!(describe_progress("web", 2, 3, &machines, None), expected);
        }
    }
}
