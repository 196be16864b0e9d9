//! Decides whether a request that waits for a machine, or for the machines of a service, is done or will never be.

mod ready;
#[cfg(test)]
mod tests;

use fabric::Code;
use fabric::model::{MachineState, Name};
use smartnode_api_types::backend::{MachineView, One, Read};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{self, BUDGET_EXHAUSTED, Service};

use self::ready::Readiness;
use crate::agent::Agent;

/// Maximum number of a service's machines whose published ports are checked.
const PORT_CHECKS_MAX: usize = 3;

/// The state of a machine that a client waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AwaitedState {
    /// The process is running in the current epoch.
    Running,
    /// The process passes its health check or, without one, has been running for a short time.
    Ready,
    /// The process has exited.
    Stopped,
    /// Removed from the ledger.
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

/// Why a machine has not reached the awaited state yet, or `None` if it has.
///
/// # Errors
/// `conflict` if it will not reach that state without intervention.
pub(crate) fn machine_wait_reason(
    awaited: AwaitedState,
    current: &One<MachineView>,
) -> Result<Option<String>, Failure> {
    let view = &current.item;
    let name = &view.record.name;
    let epoch = view.record.placement.map(|placement| placement.epoch);
    let status = view.status.as_ref().filter(|status| Some(status.epoch) == epoch);
    let why = status.and_then(|status| status.reason.clone()).or_else(|| view.record.wait_reason.clone());
    let cause = why.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
    let describe = |state: &str| format!("machine {name} is {state}{cause}");
    if matches!(awaited, AwaitedState::Running | AwaitedState::Ready) {
        check_requirements(view)?;
    }
    let Some(status) = status else {
        let has_failed = matches!(awaited, AwaitedState::Running | AwaitedState::Ready) && view.record.failures > 0;
        return Ok(match &view.node {
            None if awaited == AwaitedState::Stopped => None,
            None if view.record.failures == 0 => Some(describe("waiting for a node")),
            // The image lacks the executable, so rescheduling on another node cannot help.
            None if why
                .as_ref()
                .is_some_and(|why| fabric::ReasonCode::NoExecutable.matches(fabric::restart_cause(why))) =>
            {
                return Err(Failure::new(Code::Conflict, describe("unable to start"))
                    .hint(format!("smartnode machine update {name} -- COMMAND [ARG...]")));
            }
            None => Some(describe("waiting to start")),
            Some(node) if current.unreachable.contains(node) => Some(describe_unreachable(view, node)),
            Some(_) if (has_failed || view.awaits_verification) && why.is_some() => Some(describe("waiting to start")),
            Some(node) => Some(describe_without_status(awaited, name, node)),
        });
    };
    let restart_pending = status.requested_restarts < view.record.restarts;
    let is_down = matches!(status.state, MachineState::Stopped | MachineState::Exited | MachineState::Failed);
    if awaited == AwaitedState::Ready && !restart_pending {
        match ready::evaluate(status) {
            Readiness::Ready => return Ok(None),
            Readiness::Failing(why) => {
                return Err(Failure::new(Code::Conflict, format!("machine {name} is failing: {why}"))
                    .hint(format!("smartnode machine logs {name}")));
            }
            Readiness::Pending => {}
        }
    }
    match awaited {
        // This run predates the last restart request and is about to stop.
        AwaitedState::Running if status.state == MachineState::Running && restart_pending => {
            Ok(Some(format!("machine {name} is about to restart")))
        }
        AwaitedState::Running if status.state == MachineState::Running => Ok(None),
        // The machine completed successfully before the client polled.
        AwaitedState::Running | AwaitedState::Ready if view.record.exit_code == Some(0) => Ok(None),
        // Fail the wait if the machine will not restart automatically. This does not apply after a restart request,
        // which clears `exit_code` and sets `restart_pending`.
        AwaitedState::Running | AwaitedState::Ready
            if view.record.exit_code.is_some()
                || (ready::has_failed(status, view.record.spec.restart) && !restart_pending) =>
        {
            Err(exit_error(name, why.as_deref(), status.exit_code))
        }
        AwaitedState::Stopped if is_down => Ok(None),
        AwaitedState::Stopped | AwaitedState::Gone if status.state == MachineState::Running => {
            Ok(Some(format!("machine {name} has not stopped yet")))
        }
        AwaitedState::Ready if status.state == MachineState::Running => Ok(Some(describe("not ready yet"))),
        _ => Ok(Some(describe(&format!("{:?}", status.state).to_lowercase()))),
    }
}

/// Fails if the machine waits for an operator to change a host or a budget.
fn check_requirements(view: &MachineView) -> Result<(), Failure> {
    use MachineState::{Frozen, Preparing, Running};
    let MachineView { record, status, lacks_requirement, .. } = view;
    if view.is_over_budget {
        return Err(Failure::new(
            Code::Conflict,
            format!("machine {} is unable to run: {BUDGET_EXHAUSTED}", record.name),
        )
        .hint("the machine starts once the budget is raised or the month ends; see: smartnode budget list"));
    }
    // The ledger clears the reason only after a successful start.
    let has_started = status.as_ref().is_some_and(|it| matches!(it.state, Preparing | Running | Frozen));
    let Some(reason) = record.wait_reason.as_ref().filter(|_| *lacks_requirement && !has_started) else {
        return Ok(());
    };
    let cause = fabric::restart_cause(reason);
    Err(Failure::new(Code::Conflict, format!("machine {} is unable to start: {cause}", record.name))
        .hint("the machine starts by itself once a host meets the requirement"))
}

fn describe_unreachable(view: &MachineView, node: &Name) -> String {
    let is_waived = view.record.spec.options.history.lease_waiver.is_some();
    let until = if is_waived { "; it may still run until that node responds or is removed" } else { "" };
    format!("machine {} is on {node}, which is not responding{until}", view.record.name)
}

fn exit_error(name: &Name, reason: Option<&str>, exit_code: Option<i32>) -> Failure {
    let cause = reason.map(str::to_owned).or_else(|| exit_code.map(|code| format!("exited with code {code}")));
    let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
    Failure::new(Code::Conflict, format!("machine {name} failed{cause}")).hint(format!("smartnode machine logs {name}"))
}

/// A node reports no status before the machine's image and disk exist, or after they are removed.
fn describe_without_status(awaited: AwaitedState, name: &Name, node: &Name) -> String {
    match awaited {
        AwaitedState::Running | AwaitedState::Ready => {
            format!("preparing the image and disk of machine {name} on {node}")
        }
        AwaitedState::Stopped => format!("machine {name} is stopping on {node}"),
        AwaitedState::Gone => format!("machine {name} is being deleted from {node}"),
    }
}

/// The error for a running machine or service whose published ports no node could open.
pub(crate) fn ports_error(kind: &str, name: &str, reason: &str) -> Failure {
    fabric::Refusal::new(Code::Conflict, format!("no node could open the published ports of {kind} {name} ({reason})"))
        .field("publish", name)
        .hint("stop the process that uses the port, or publish a different port")
        .into()
}

/// Whether a lookup failed because the machine no longer exists.
pub(crate) fn is_gone<T>(result: &Result<T, Failure>) -> bool {
    matches!(result, Err(failure) if failure.class == Class::NotFound)
}

impl Agent {
    /// Fails if the service's first replica that has not started waits for an operator.
    pub async fn check_service_requirements(
        &self,
        read: &Read,
        tenant: &Name,
        service: &Service,
    ) -> Result<(), Failure> {
        let mut current = service.machines.iter().filter(|it| it.template == service.template && !it.leaving);
        let waiting = current.find(|it| it.reason.is_some() && it.state != types::MachineState::Running);
        let Some(name) = waiting.and_then(|it| it.name.parse::<Name>().ok()) else { return Ok(()) };
        self.machine(read, tenant, &name).await.map_or(Ok(()), |machine| check_requirements(&machine.item))
    }

    /// Fails if no node could open the published ports of a ready service.
    pub async fn check_service_ports(&self, read: &Read, tenant: &Name, service: &Service) -> Result<(), Failure> {
        if service.spec.machine.publish.is_empty() || service.spec.job.is_some() {
            return Ok(());
        }
        let mut result = Ok(());
        let serving = service.machines.iter().filter(|machine| machine.ready && !machine.leaving);
        let names: Vec<Name> = serving.filter_map(|machine| machine.name.parse().ok()).take(PORT_CHECKS_MAX).collect();
        for name in names {
            let Ok(machine) = self.machine(read, tenant, &name).await else { continue };
            match self.closed_ports(&machine.item.record).await {
                Some(closed) if closed.everywhere => {
                    result = Err(ports_error("service", &service.name, &closed.reason))
                }
                _ => return Ok(()),
            }
        }
        result
    }
}
