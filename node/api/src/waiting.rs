//! Requests that wait for a state. They check it again at every change on this node, and at an interval without one.

mod ready;

use std::time::Duration;

use tokio::sync::watch;

use self::ready::Readiness;
use super::backend::{Backend, MachineView, One, OperationState, OperationView};
use super::failure::{Class, Failure};
use crate::limits::API_POLL_INTERVAL;
use fabric::model::{MachineState, NO_EXECUTABLE};

/// The pauses between the checks of one request. It is created before the first check, so that no change is missed.
#[derive(Debug)]
pub struct Waiter {
    deadline: tokio::time::Instant,
    changes: watch::Receiver<u64>,
}

impl Waiter {
    /// Waits for at most `patience` in all.
    pub fn new(backend: &dyn Backend, timeout: Duration) -> Self {
        let mut changes = backend.changes();
        changes.mark_unchanged();
        Waiter { deadline: tokio::time::Instant::now() + timeout, changes }
    }

    /// Waits until the request should check again.
    ///
    /// # Errors
    /// `timeout` at the deadline, with `reason`, which describes the present state.
    pub async fn wait(&mut self, reason: &str) -> Result<(), Failure> {
        let now = tokio::time::Instant::now();
        if now >= self.deadline {
            let hint = "nothing was undone: ask again, or look at the events";
            return Err(Failure::new("timeout", format!("not yet: {reason}")).hint(hint));
        }
        let next_poll = self.deadline.min(now + API_POLL_INTERVAL);
        if let Ok(Err(_closed)) = tokio::time::timeout_at(next_poll, self.changes.changed()).await {
            // The node is stopping and announces no more changes. Without this sleep the request would spin until its
            // deadline.
            tokio::time::sleep_until(next_poll).await;
        }
        Ok(())
    }
}

/// The state of a machine that a client waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AwaitedState {
    /// Its process runs in the present epoch.
    Running,
    /// The same, and it stays up or passes its health check.
    Ready,
    /// Its process has ended.
    Stopped,
    /// It has left the ledger.
    Gone,
}

impl std::str::FromStr for AwaitedState {
    type Err = ();
    fn from_str(text: &str) -> Result<Self, ()> {
        match text {
            "running" => Ok(AwaitedState::Running),
            "ready" => Ok(AwaitedState::Ready),
            "stopped" => Ok(AwaitedState::Stopped),
            "gone" => Ok(AwaitedState::Gone),
            _ => Err(()),
        }
    }
}

/// The reason why a machine is not yet in the state that a client waits for; none when it is.
///
/// # Errors
/// `conflict` when it will not get there by itself.
pub fn machine_pending(awaited: AwaitedState, current: &One<MachineView>) -> Result<Option<String>, Failure> {
    let view = &current.item;
    let name = &view.record.name;
    let epoch = view.record.placement.map(|placement| placement.epoch);
    let status = view.status.as_ref().filter(|status| Some(status.epoch) == epoch);
    let why = status.and_then(|status| status.reason.clone()).or_else(|| view.record.wait_reason.clone());
    let describe = |state: &str| match &why {
        Some(why) => format!("machine {name} is {state}: {why}"),
        None => format!("machine {name} is {state}"),
    };
    let Some(status) = status else {
        return Ok(match &view.node {
            None if awaited == AwaitedState::Stopped => None,
            None if view.record.failures == 0 => Some(describe("waiting for a node")),
            // Another node would fail alike, with the same image. The ledger keeps the reason only as text, so that is
            // compared.
            None if why.as_ref().is_some_and(|why| why.starts_with(NO_EXECUTABLE)) => {
                return Err(Failure::new("conflict", describe("not started"))
                    .hint(format!("smartnode machine update {name} -- PROGRAM ARGUMENTS")));
            }
            None => Some(describe("not started yet")),
            Some(node) if current.unreachable.contains(node) => {
                Some(format!("machine {name} is on {node}, which does not answer"))
            }
            // A node reports no status of a machine before its image and its disk are there, nor after they are
            // removed.
            Some(node) => Some(match awaited {
                AwaitedState::Running | AwaitedState::Ready => {
                    format!("machine {name} is being prepared on {node}: its image and its disk")
                }
                AwaitedState::Stopped => format!("machine {name} is being stopped on {node}"),
                AwaitedState::Gone => format!("machine {name} is being removed from {node}"),
            }),
        });
    };
    let restart_pending = status.requested_restarts < view.record.restarts;
    let is_down = matches!(status.state, MachineState::Stopped | MachineState::Exited | MachineState::Failed);
    if awaited == AwaitedState::Ready && !restart_pending {
        match ready::evaluate(status) {
            Readiness::Ready => return Ok(None),
            Readiness::Failing(why) => {
                return Err(Failure::new("conflict", format!("machine {name} does not stay up: {why}"))
                    .hint(format!("smartnode machine logs {name}")));
            }
            Readiness::Pending => {}
        }
    }
    match awaited {
        // A run from before the last request for a restart is about to end.
        AwaitedState::Running if status.state == MachineState::Running && restart_pending => {
            Ok(Some(format!("machine {name} is about to be restarted")))
        }
        AwaitedState::Running if status.state == MachineState::Running => Ok(None),
        // The machine did its work and ended before the client looked.
        AwaitedState::Running | AwaitedState::Ready if view.record.exit_code == Some(0) => Ok(None),
        // It will not start again by itself. After a client has asked for another run, `ended` is none and an earlier
        // failure does not count: the machine is about to be started.
        AwaitedState::Running | AwaitedState::Ready
            if view.record.exit_code.is_some()
                || (ready::has_failed(status, view.record.spec.restart) && !restart_pending) =>
        {
            let code = status.exit_code.map(|code| format!(" (exit code {code})")).unwrap_or_default();
            let state = format!("{:?}", status.state).to_lowercase();
            Err(Failure::new("conflict", format!("{}{code}", describe(&state)))
                .hint(format!("smartnode machine logs {name}")))
        }
        AwaitedState::Stopped if is_down => Ok(None),
        _ => Ok(Some(describe(&format!("{:?}", status.state).to_lowercase()))),
    }
}

/// Whether the answer to a request for a machine says that it no longer exists.
pub fn is_gone<T>(result: &Result<T, Failure>) -> bool {
    matches!(result, Err(failure) if failure.class == Class::NotFound)
}

/// The progress of an operation; none when it has ended.
pub fn operation_pending(view: &OperationView) -> Option<String> {
    (view.state == OperationState::Running).then(|| format!("{} of {} is at {}", view.kind, view.subject, view.phase))
}
