//! Service commands, sent by tenants and by service controllers.

use fabric::model::{ReplicaEviction, ServiceChange, ServiceSpecUpdate};
use fabric::{MachineId, NodeId};
use rkyv::{Archive, Deserialize, Serialize};

/// One reconcile step towards a service's desired state.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ServiceStepV1 {
    /// Creates a machine.
    Add {
        /// Appended to the service name to form the machine name.
        number: u32,
        /// Number of the template to create the machine from.
        template: u64,
        /// The target node, for a service that runs on every node.
        node: Option<NodeId>,
        /// The job run that the machine belongs to; 0 for none.
        run: u64,
    },
    /// Removes the machine from published ports and DNS, so that it can drain its requests.
    Retire { machine: MachineId },
    /// Deletes a machine.
    Remove { machine: MachineId },
    /// Ends an update, either successfully or because new machines did not become ready.
    FinishUpdate {
        /// Why the update failed.
        failure: Option<String>,
    },
    /// Autoscales the service.
    Scale { replicas: u32 },
    StartRun {
        /// The time for which the run was scheduled, Unix milliseconds.
        due_ms: u64,
        /// The run is skipped because the previous one is still active.
        skipped: bool,
    },
    /// A run has failed, and will be retried later by another machine.
    Retry {
        run: u64,
        /// The machine that failed.
        machine: MachineId,
    },
    EndRun {
        run: u64,
        /// Why it failed.
        failure: Option<String>,
        /// The last lines of the process's output.
        last_lines: Vec<String>,
    },
    /// Places the machine created by the previous step, which saves a separate log entry.
    Place {
        number: u32,
        /// Candidate nodes, best first, as in [`super::PlaceItem`].
        candidates: Vec<NodeId>,
    },
    /// Stops a machine without deleting it, so that its log stays readable.
    Stop { machine: MachineId },
    /// Starts or renews a planned move's claim on the disruption budget.
    Evict(Box<ReplicaEviction>),
    /// Releases that claim.
    EndEviction { machine: MachineId },
    /// Restarts a machine with its disk and the secrets of the current template.
    Restart { machine: MachineId },
    /// Removes a machine from published ports and DNS for its restart, or adds it again.
    Withdraw { machine: MachineId, is_withdrawn: bool },
}
pub type ServiceStep = ServiceStepV1;

/// The steps from one reconcile pass.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ServiceStepsV1 {
    /// The service's step count when these steps were planned. If it has changed, they are rejected and the controller
    /// must plan again.
    pub expected_step_count: u64,
    /// The steps, in order.
    pub steps: Vec<ServiceStep>,
}
pub type ServiceSteps = ServiceStepsV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ServiceCommandV1 {
    Create(Box<ServiceSpecUpdate>),
    Change {
        change: ServiceChange,
        expected_revision: Option<u64>,
    },
    /// Deletes the service and its machines.
    Delete {
        expected_revision: Option<u64>,
    },
    /// Sent by the service's controller.
    Reconcile(ServiceSteps),
}
pub type ServiceCommand = ServiceCommandV1;

impl ServiceCommandV1 {
    /// The command's name in the audit log.
    pub fn verb(&self) -> &'static str {
        match self {
            ServiceCommandV1::Create(_) => "create-service",
            ServiceCommandV1::Change { change: ServiceChange::Spec(_), .. } => "update-service",
            ServiceCommandV1::Change { change: ServiceChange::RollBack(_), .. } => "roll-back-service",
            ServiceCommandV1::Change { change: ServiceChange::Resume, .. } => "resume-service",
            ServiceCommandV1::Change { change: ServiceChange::Run, .. } => "run-job",
            ServiceCommandV1::Change { change: ServiceChange::RotateToken, .. } => "rotate-service-token",
            ServiceCommandV1::Change {
                change: ServiceChange::Restart { .. } | ServiceChange::RestartInPlace { .. },
                ..
            } => "restart-service",
            ServiceCommandV1::Change { change: ServiceChange::Stop { .. }, .. } => "stop-service",
            ServiceCommandV1::Change { change: ServiceChange::Start, .. } => "start-service",
            ServiceCommandV1::Delete { .. } => "delete-service",
            ServiceCommandV1::Reconcile(_) => "tend-service",
        }
    }

    /// See [`super::CommandV1::needs_level`].
    pub fn needs_level(&self) -> u32 {
        let is_eviction = |step: &ServiceStep| matches!(step, ServiceStep::Evict(_) | ServiceStep::EndEviction { .. });
        let is_restart =
            |step: &ServiceStep| matches!(step, ServiceStep::Restart { .. } | ServiceStep::Withdraw { .. });
        match self {
            ServiceCommandV1::Reconcile(plan) if plan.steps.iter().any(is_restart) => {
                crate::limits::SAFE_DEFAULTS_LEVEL
            }
            ServiceCommandV1::Change { change: ServiceChange::RestartInPlace { .. }, .. } => {
                crate::limits::SAFE_DEFAULTS_LEVEL
            }
            ServiceCommandV1::Reconcile(plan) if plan.steps.iter().any(is_eviction) => crate::limits::EVICTION_LEVEL,
            ServiceCommandV1::Change { change: ServiceChange::Spec(update), .. }
                if update.spec.options.image_digest.is_some() =>
            {
                crate::limits::RELEASE_LEVEL
            }
            ServiceCommandV1::Create(update) | ServiceCommandV1::Change { change: ServiceChange::Spec(update), .. }
                if update.spec.machine.env.len() > fabric::limits::ENV_MAX_LEVEL_4 =>
            {
                update.spec.machine.options.needs_level().max(5)
            }
            ServiceCommandV1::Create(request)
            | ServiceCommandV1::Change { change: ServiceChange::Spec(request), .. } => {
                let level = request.spec.options.max_unavailable.map_or(3, |_| crate::limits::EVICTION_LEVEL);
                request.spec.machine.options.needs_level().max(level)
            }
            ServiceCommandV1::Change { change: ServiceChange::RotateToken, .. } => crate::limits::TOKEN_ROTATION_LEVEL,
            ServiceCommandV1::Change {
                change: ServiceChange::Restart { .. } | ServiceChange::Stop { .. } | ServiceChange::Start,
                ..
            } => crate::limits::SERVICE_LIFECYCLE_LEVEL,
            ServiceCommandV1::Reconcile(plan) if plan.steps.iter().any(|it| matches!(it, ServiceStep::Stop { .. })) => {
                crate::limits::JOB_STOP_LEVEL
            }
            _ => 3,
        }
    }
}
