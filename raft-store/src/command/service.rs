//! Requests about services, from tenants and from the caretakers.

use fabric::ids::{MachineId, NodeId};
use fabric::model::{ServiceChange, ServiceSpecUpdate};
use rkyv::{Archive, Deserialize, Serialize};

/// One step by which a caretaker brings a service to its desired state.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ServiceStepV1 {
    /// Creates a machine.
    Add {
        /// The machine's name is that of the service with this number.
        number: u32,
        /// Number of the template that it is made from.
        template: u64,
        /// The node for which it is made, when every node has one.
        node: Option<NodeId>,
        /// The run of a job for which it is made; 0 for none.
        run: u64,
    },
    /// Makes ports and names lead to other machines, while this one finishes its requests.
    Retire {
        /// The machine.
        machine: MachineId,
    },
    /// Deletes a machine.
    Remove {
        /// The machine.
        machine: MachineId,
    },
    /// An update is complete, or new machines did not become ready.
    FinishUpdate {
        /// Why the update failed.
        failure: Option<String>,
    },
    /// Changes the number of machines because of the load.
    Scale {
        /// The new number.
        replicas: u32,
    },
    /// Begins a run of a job.
    StartRun {
        /// The time for which the run was scheduled, Unix milliseconds.
        due_ms: u64,
        /// The run is skipped, because the one before is still going on.
        skipped: bool,
    },
    /// A run has failed, and will be retried later by another machine.
    Retry {
        /// Its number.
        run: u64,
        /// The machine that failed.
        machine: MachineId,
    },
    /// A run has ended.
    EndRun {
        /// Its number.
        run: u64,
        /// Why it failed.
        failure: Option<String>,
        /// The last lines that its program printed.
        last_lines: Vec<String>,
    },
    /// Places a machine that the step before has created. Otherwise its caretaker would need another entry for that.
    Place {
        /// Its number.
        number: u32,
        /// Like the candidates of [`super::PlaceItem`].
        candidates: Vec<NodeId>,
    },
}
/// Current version of a step.
pub type ServiceStep = ServiceStepV1;

/// Steps that a caretaker decided together.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ServiceStepsV1 {
    /// Number of earlier steps. If there are others since, the caretaker has to decide anew.
    pub after: u64,
    /// The steps, in order.
    pub steps: Vec<ServiceStep>,
}
/// Current version of such steps.
pub type ServiceSteps = ServiceStepsV1;

/// A request about a service.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ServiceCommandV1 {
    /// Creates it.
    Create(Box<ServiceSpecUpdate>),
    /// Changes it.
    Change {
        /// The change.
        change: ServiceChange,
        /// See [`super::CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Deletes it with its machines.
    Delete {
        /// See [`super::CommandV1`].
        expected_revision: Option<u64>,
    },
    /// Takes steps towards its desired state. Sent by caretakers.
    Reconcile(ServiceSteps),
}
/// Current version of what is asked.
pub type ServiceCommand = ServiceCommandV1;

impl ServiceCommandV1 {
    /// Name of the request in the audit.
    pub fn verb(&self) -> &'static str {
        match self {
            ServiceCommandV1::Create(_) => "create-service",
            ServiceCommandV1::Change { change: ServiceChange::Spec(_), .. } => "update-service",
            ServiceCommandV1::Change { change: ServiceChange::RollBack(_), .. } => "roll-back-service",
            ServiceCommandV1::Change { change: ServiceChange::Resume, .. } => "resume-service",
            ServiceCommandV1::Change { change: ServiceChange::Run, .. } => "run-job",
            ServiceCommandV1::Change { change: ServiceChange::RotateToken, .. } => "rotate-service-token",
            ServiceCommandV1::Delete { .. } => "delete-service",
            ServiceCommandV1::Reconcile(_) => "tend-service",
        }
    }

    /// See [`super::CommandV1::needs_level`].
    pub fn needs_level(&self) -> u32 {
        match self {
            ServiceCommandV1::Create(request)
            | ServiceCommandV1::Change { change: ServiceChange::Spec(request), .. } => {
                request.spec.machine.options.needs_level().max(3)
            }
            ServiceCommandV1::Change { change: ServiceChange::RotateToken, .. } => crate::limits::TOKEN_ROTATION_LEVEL,
            _ => 3,
        }
    }
}
