//! Decides how a service's replicas leave a node without exceeding its disruption budget. Pure.
//!
//! If enough other replicas are ready, the replica is withdrawn from traffic, moves with its disk, and holds its share
//! of the budget until it is ready again. Otherwise a replacement starts first. If neither is possible, the move waits.
//! The exception is an app with a volume, which stops for a move as it does for each update.
//!
//! Evictions are recorded in the service's ledger record, so operations on different nodes share one budget.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::{
    Desired, EVICTION_TTL_MS, MachineRecord, MachineSpec, MachineState, MachineStatus, ONE_SHOT_LABEL, ReplicaEviction,
    Restart, RolloutState, ServiceRecord, UpdateOrder,
};
use fabric::{Code, MachineId, NodeId, OperationId, Refusal, human, records};
use raft_store::command::ServiceStep;
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::types::is_app_command;
use smartnode_settings::ALIASES_LABEL;

/// A replica must stay ready for at least this long, so that gossip has reported it to every node.
const SETTLE_MS_MIN: u64 = 2_000;
const SETTLE_MS_MAX: u64 = 60_000;
/// A new or moved replica has failed after this many restarts.
const RESTARTS_MAX: u32 = 3;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StageV1 {
    #[default]
    Prepare,
    Moving,
    Moved,
    /// The operation has failed or was cancelled.
    Abandon,
    /// The machine stays on its node, and only its jobs matter.
    Stay,
}

/// Advances the eviction of a machine and of all that move with it. Safe to repeat.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EvictionRequestV1 {
    pub machine: MachineId,
    pub operation: OperationId,
    pub from: NodeId,
    pub to: Option<NodeId>,
    pub stage: StageV1,
    /// Overrides the service's budget.
    pub max_unavailable: Option<u32>,
    pub force: bool,
    pub interrupt_jobs: bool,
    pub skip_replacement: bool,
    /// How long the response has been [`EvictionStatusV1::Settling`].
    pub settled_ms: u64,
}

/// The state of an eviction. A group has the lowest status of its services.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum EvictionStatusV1 {
    /// The eviction cannot start, for this reason.
    Blocked(String),
    /// The replacement or the moved replica did not become ready.
    Failed(String),
    /// The eviction has started, and waits for this.
    Pending(String),
    /// The replacement or the moved replica is ready, and is being monitored.
    Settling,
    /// Another machine has taken over.
    Replaced { name: String, node: NodeId },
    /// The stage is complete.
    Proceed,
    /// The machine has left the node or is being deleted.
    Gone,
}

records!(EvictionRequestV1 = (660, 1), EvictionStatusV1 = (661, 1));

use EvictionStatusV1::{Blocked, Failed, Pending, Proceed, Replaced, Settling};

/// The inputs of [`decide`] for one service.
pub(crate) struct Facts<'a> {
    pub request: &'a EvictionRequestV1,
    pub service: &'a ServiceRecord,
    /// All machines of the service.
    pub machines: &'a [MachineRecord],
    /// The machines that move together, of any service.
    pub group: &'a [MachineId],
    pub statuses: &'a BTreeMap<MachineId, MachineStatus>,
    pub destination: &'a Result<NodeId, Refusal>,
    /// An unused replica number.
    pub free_number: u32,
    pub now_ms: u64,
}

/// The status holds once the ledger has accepted the steps.
#[derive(Debug)]
pub(crate) struct Decision {
    pub status: EvictionStatusV1,
    pub steps: Vec<ServiceStep>,
}

/// Whether the service is a job or a one-shot compose service, such as a database migration.
fn runs_to_completion(service: &ServiceRecord) -> bool {
    service.spec.job.is_some() || service.spec.machine.labels.get(ONE_SHOT_LABEL).is_some_and(|value| value == "true")
}

/// Version 0.5 did not label one-shot services, so any compose service that never restarts may be one.
fn may_be_one_shot(spec: &MachineSpec) -> bool {
    spec.restart == Restart::Never && spec.labels.contains_key(ALIASES_LABEL)
}

pub(crate) fn is_running_job(state: &State, machine: &MachineRecord) -> bool {
    should_run(machine) && state.service_of(machine.id).is_some_and(runs_to_completion)
}

pub(crate) fn has_budget(service: &ServiceRecord) -> bool {
    !runs_to_completion(service) && !service.spec.every_node
}

fn should_run(machine: &MachineRecord) -> bool {
    machine.desired == Desired::Running && machine.exit_code.is_none()
}

/// Whether a second machine can run on another node and take over. A VM's disk is not disposable.
fn is_replaceable(service: &ServiceRecord, machine: &MachineRecord) -> bool {
    let options = &machine.spec.options;
    let may_overlap = service.spec.update_order() == UpdateOrder::StartFirst && !machine.spec.exclusive;
    may_overlap && options.volumes.is_empty() && !options.is_vm() && !may_be_one_shot(&machine.spec)
}

/// Whether a drain may stop the service's only replica. An app with a volume cannot have another, and the ingress holds
/// its requests. Git followers and previews serve no users. A budget of 0 forbids that too.
fn may_restart(service: &ServiceRecord, max_unavailable: Option<u32>) -> bool {
    let machine = &service.spec.machine;
    let is_app_with_volume =
        machine.options.engine && is_app_command(&machine.command) && !machine.options.volumes.is_empty();
    let is_expendable = is_app_with_volume || machine.is_git_follower() || machine.labels.contains_key("preview-of");
    is_expendable && service.replicas() == 1 && max_unavailable.unwrap_or(service.spec.max_unavailable()) > 0
}

/// Whether a drain moves the machine only with `--force`.
pub(crate) fn needs_force(state: &State, machine: &MachineRecord, max_unavailable: Option<u32>) -> bool {
    exceeds_budget(state, machine, max_unavailable)
        && !state.service_of(machine.id).is_some_and(|service| may_restart(service, max_unavailable))
}

/// Whether moving the machine exceeds its service's budget even while all replicas are ready.
fn exceeds_budget(state: &State, machine: &MachineRecord, max_unavailable: Option<u32>) -> bool {
    let Some(service) = state.service_of(machine.id) else { return false };
    if !should_run(machine) || !has_budget(service) || is_replaceable(service, machine) {
        return false;
    }
    let moving = state.migration_group(machine).ids().iter().filter(|id| service.members.contains_key(id)).count();
    moving >= service.replicas() as usize || moving > max_unavailable.unwrap_or(service.spec.max_unavailable()) as usize
}

/// Whether optional moves must leave the machine where it is.
pub(crate) fn is_protected(state: &State, machine: &MachineRecord) -> bool {
    is_running_job(state, machine) || exceeds_budget(state, machine, None)
}

pub(crate) fn decide(facts: &Facts<'_>) -> Decision {
    match facts.request.stage {
        StageV1::Prepare if facts.service.options.stopped => facts.record_stopped(),
        StageV1::Prepare => match facts.held().find_map(|held| Some((held, held.replacement?))) {
            Some((held, number)) => facts.await_replacement(held, number),
            None => facts.prepare(),
        },
        StageV1::Moving => facts.renew(Proceed),
        StageV1::Moved => facts.await_moved(),
        StageV1::Abandon | StageV1::Stay => facts.release(Proceed),
    }
}

impl Facts<'_> {
    fn leaving(&self) -> impl Iterator<Item = &MachineRecord> {
        self.machines.iter().filter(|machine| self.group.contains(&machine.id))
    }

    fn is_held(&self, eviction: &ReplicaEviction) -> bool {
        eviction.operation == self.request.operation
            && eviction.from == self.request.from
            && self.group.contains(&eviction.machine)
    }

    fn held(&self) -> impl Iterator<Item = &ReplicaEviction> {
        self.service.options.evictions.iter().filter(|eviction| self.is_held(eviction))
    }

    fn other_evictions(&self) -> impl Iterator<Item = &ReplicaEviction> {
        self.service.options.evictions.iter().filter(|eviction| !self.is_held(eviction))
    }

    fn numbered(&self, number: u32) -> Option<&MachineRecord> {
        let has_number = |id| self.service.members.get(id).is_some_and(|member| member.number == number);
        self.machines.iter().find(|machine| has_number(&machine.id) && machine.desired != Desired::Deleted)
    }

    fn is_in_other_eviction(&self, machine: &MachineRecord) -> bool {
        let number = self.service.members.get(&machine.id).map(|member| member.number);
        self.other_evictions().any(|other| other.machine == machine.id || other.replacement == number)
    }

    fn status(&self, machine: &MachineRecord) -> Option<&MachineStatus> {
        self.statuses.get(&machine.id).filter(|status| machine.placement.is_some_and(|at| at.epoch == status.epoch))
    }

    fn is_ready(&self, machine: &MachineRecord) -> bool {
        let is_ready = |it: &MachineStatus| it.state == MachineState::Running && it.details.ready != Some(false);
        should_run(machine) && self.status(machine).is_some_and(is_ready)
    }

    /// A machine whose node did not respond in time may still be serving.
    fn may_be_ready(&self, machine: &MachineRecord) -> bool {
        let is_unknown = self.status(machine).is_none_or(|status| status.state == MachineState::Frozen);
        self.is_ready(machine)
            || (is_unknown && should_run(machine) && machine.placement.is_some_and(|at| at.confirmed))
    }

    /// The number of ready replicas that nothing is about to stop.
    fn ready_others(&self) -> usize {
        let stays = |machine: &&MachineRecord| {
            !self.group.contains(&machine.id)
                && !self.is_in_other_eviction(machine)
                && machine.placement.is_some_and(|at| at.active_move.is_none())
                && self.service.members.get(&machine.id).is_some_and(|member| member.drain_start_ms.is_none())
        };
        self.machines.iter().filter(stays).filter(|machine| self.is_ready(machine)).count()
    }

    /// Why the budget does not allow the leaving replicas to stop now.
    fn shortfall(&self) -> Option<String> {
        let stopping = self.leaving().filter(|machine| self.may_be_ready(machine)).count();
        let budget = self.request.max_unavailable.unwrap_or(self.service.spec.max_unavailable()) as usize;
        let used = self.other_evictions().filter(|other| other.uses_budget()).count();
        let (ready, desired) = (self.ready_others(), self.service.replicas() as usize);
        if stopping == 0 {
            None
        } else if ready == 0 {
            Some("would lose its last ready replica".to_owned())
        } else {
            (ready + budget < desired || used + stopping > budget)
                .then(|| format!("would have {ready}/{desired} replicas ready, with --max-unavailable {budget}"))
        }
    }

    fn blocked(&self, cause: &str) -> Decision {
        self.release(Blocked(format!("service {}/{} {cause}", self.service.tenant, self.service.name)))
    }

    fn prepare(&self) -> Decision {
        let (service, force, shortfall) = (self.service, self.request.force, self.shortfall());
        let must_queue = shortfall.is_some() && self.other_evictions().next().is_some();
        if must_queue || self.leaving().any(|machine| self.is_in_other_eviction(machine)) {
            return self.blocked("is already moving a replica");
        }
        let is_serving = self.leaving().any(|machine| self.may_be_ready(machine));
        let to = match self.destination {
            Ok(to) => *to,
            Err(refusal) if is_serving && !force && self.request.to.is_none() && refusal.code == Code::NoNode => {
                return self.blocked(&format!("has no destination: {}", refusal.message));
            }
            Err(refusal) => return self.release(Failed(refusal.message.clone())),
        };
        if self.held().next().is_some() {
            return match shortfall.filter(|_| self.held().any(|held| !held.is_forced)) {
                Some(cause) => self.blocked(&cause),
                None => self.await_idle(),
            };
        }
        let is_updating = matches!(service.rollout.state, RolloutState::Running | RolloutState::RollingBack)
            && service.members.values().any(|member| member.template != service.template);
        if is_updating && is_serving && !force {
            return self.blocked("is being updated");
        }
        let Some(cause) = shortfall else { return self.withdraw(false) };
        match self.replace(to) {
            Some(decision) => decision,
            None if force || may_restart(service, self.request.max_unavailable) => self.withdraw(true),
            None => {
                self.blocked(&format!("{cause} and cannot start a replacement (drain with --force to accept that)"))
            }
        }
    }

    fn eviction_of(&self, machine: &MachineRecord) -> ReplicaEviction {
        ReplicaEviction {
            machine: machine.id,
            operation: self.request.operation,
            from: self.request.from,
            was_ready: self.may_be_ready(machine),
            ..ReplicaEviction::default()
        }
    }

    /// A stopped replica moves at once. If its service starts before the move begins, other moves must not rely on it.
    fn record_stopped(&self) -> Decision {
        let unrecorded = self.leaving().filter(|machine| self.held().all(|held| held.machine != machine.id));
        let steps = unrecorded.map(|machine| ServiceStep::Evict(Box::new(self.eviction_of(machine))));
        Decision { status: Proceed, steps: steps.collect() }
    }

    fn withdraw(&self, is_forced: bool) -> Decision {
        // The last replica serves until it stops.
        let is_withdrawn = self.ready_others() > 0;
        let evict = |machine| Box::new(ReplicaEviction { is_withdrawn, is_forced, ..self.eviction_of(machine) });
        Decision {
            status: self.finishing_requests(),
            steps: self.leaving().map(evict).map(ServiceStep::Evict).collect(),
        }
    }

    fn finishing_requests(&self) -> EvictionStatusV1 {
        Pending(format!("a replica of {}/{} is finishing its requests", self.service.tenant, self.service.name))
    }

    fn await_idle(&self) -> Decision {
        let is_busy = |machine: &MachineRecord| {
            let in_use = self.status(machine).and_then(|status| status.details.in_use);
            let drain_ms = self.service.spec.update.drain_ms_for(&machine.spec, in_use);
            let is_draining = |held: &ReplicaEviction| held.is_withdrawn && held.since_ms + drain_ms > self.now_ms;
            self.may_be_ready(machine) && self.held().any(is_draining)
        };
        self.renew(if self.leaving().any(is_busy) { self.finishing_requests() } else { Proceed })
    }

    fn replace(&self, to: NodeId) -> Option<Decision> {
        let (service, number) = (self.service, self.free_number);
        let machine = self.leaving().find(|it| !self.request.skip_replacement && is_replaceable(service, it))?;
        let own = service.members.get(&machine.id)?.template;
        let template = if service.find_template(own).is_some() { own } else { service.template };
        let steps = vec![
            ServiceStep::Evict(Box::new(ReplicaEviction { replacement: Some(number), ..self.eviction_of(machine) })),
            ServiceStep::Add { number, template, node: None, run: 0 },
            ServiceStep::Place { number, candidates: vec![to] },
        ];
        Some(Decision {
            status: Pending(format!("{}/{}-{number} is not ready yet", service.tenant, service.name)),
            steps,
        })
    }

    /// The status of a replica that was created or moved at `since_ms`.
    fn readiness(&self, machine: &MachineRecord, since_ms: u64) -> EvictionStatusV1 {
        let (policy, name) = (&self.service.spec.update, format!("{}/{}", machine.tenant, machine.name));
        if self.is_ready(machine) {
            let is_settled = self.request.settled_ms >= policy.monitor_ms.clamp(SETTLE_MS_MIN, SETTLE_MS_MAX);
            return if is_settled { Proceed } else { Settling };
        }
        let status = self.status(machine);
        let reason = machine.wait_message().or_else(|| status?.reason.clone());
        let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
        if machine.exit_code.is_some() || status.map_or(machine.failures, |it| it.restarts) >= RESTARTS_MAX {
            Failed(format!("{name} failed to start{reason}"))
        } else if since_ms + policy.ready_within_ms <= self.now_ms {
            let limit = human::duration(Duration::from_millis(policy.ready_within_ms));
            Failed(format!("{name} did not become ready within {limit}{reason}"))
        } else {
            Pending(format!("{name} is not ready yet"))
        }
    }

    fn await_replacement(&self, held: &ReplicaEviction, number: u32) -> Decision {
        let Some(new) = self.numbered(number) else {
            let reason = self.service.wait_message().unwrap_or_else(|| "the machine was deleted".to_owned());
            return self.release(Failed(format!("failed to create a replacement: {reason}")));
        };
        let Some(node) = new.placement.map(|at| at.node).filter(|node| *node != held.from) else {
            return self.release(Failed(format!("failed to schedule {} on another node", new.name)));
        };
        match self.readiness(new, held.since_ms) {
            Proceed => Decision {
                status: Replaced { name: new.name.to_string(), node },
                steps: vec![
                    ServiceStep::Retire { machine: held.machine },
                    ServiceStep::EndEviction { machine: held.machine },
                ],
            },
            status @ Failed(_) => self.release(status),
            status => self.renew(status),
        }
    }

    fn await_moved(&self) -> Decision {
        let was_ready = |machine: &&MachineRecord| self.held().any(|held| held.machine == machine.id && held.was_ready);
        let readiness = |it: &MachineRecord| self.readiness(it, it.placement.map_or(0, |at| at.since_ms));
        match self.leaving().filter(was_ready).map(readiness).min().unwrap_or(Proceed) {
            status @ (Proceed | Failed(_)) => self.release(status),
            status => self.renew(status),
        }
    }

    fn renew(&self, status: EvictionStatusV1) -> Decision {
        // A moved replica serves again once it is ready, and an unmoved one if the others fail during a long transfer.
        let is_back = status == Settling;
        let is_withdrawn = |held: &ReplicaEviction| held.is_withdrawn && !is_back && self.ready_others() > 0;
        let due = self
            .held()
            .filter(|held| held.renewed_ms + EVICTION_TTL_MS / 2 <= self.now_ms || (is_back && held.is_withdrawn));
        let renewed = due.map(|held| Box::new(ReplicaEviction { is_withdrawn: is_withdrawn(held), ..*held }));
        Decision { status, steps: renewed.map(ServiceStep::Evict).collect() }
    }

    /// Ends the evictions. A replacement that is not ready is deleted; the controller removes a ready surplus.
    pub(crate) fn release(&self, status: EvictionStatusV1) -> Decision {
        let mut steps = Vec::new();
        // A move whose outcome is unknown keeps its share of the budget.
        let is_moving = self.leaving().any(|machine| machine.placement.is_some_and(|at| at.active_move.is_some()));
        for held in self.held().filter(|_| !is_moving) {
            let unused =
                held.replacement.and_then(|number| self.numbered(number)).filter(|new| !self.may_be_ready(new));
            steps.extend(unused.map(|new| ServiceStep::Remove { machine: new.id }));
            steps.push(ServiceStep::EndEviction { machine: held.machine });
        }
        Decision { status, steps }
    }
}
