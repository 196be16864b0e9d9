//! Decides the steps that bring a service to its desired replica count and version.
//!
//! [`decide`] is pure. From a service's ledger record and the observed state of its machines it derives a few steps,
//! which the ledger accepts or rejects. Every pass compares the full desired and observed state, so creation, updates,
//! failures and node loss share one code path. `driver` gathers the inputs.
//!
//! A template is one version of the service's machine spec. During an update, new machines have the current template
//! and old machines an earlier one.

mod conditions;
mod every_node;
mod evictions;
mod jobs;
mod replicas;
mod restarts;
mod surge;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::model::{
    Desired, MachineRecord, Name, NodeRecord, OnFailure, RolloutState, ServiceMember, ServiceRecord, UpdateOrder,
};
use fabric::{MachineId, NodeId, human};
use raft_store::command::ServiceStep;
use raft_store::state::{Purpose, State};
use smartnode_agent::{ErrorRate, UNDECIDED_WAIT_MAX};

pub(crate) use conditions::{Condition, condition_of};

/// Maximum steps per pass. The rest follow in the next pass.
const STEPS_MAX: usize = 64;
/// How much longer a version is monitored until its first response is reported. An ingress learns of a ready machine
/// seconds after the controller. A service with a shorter monitoring period than this prefers speed, and does not wait.
const FIRST_RESPONSE_WAIT: Duration = Duration::from_secs(5);
/// The time for a request to reach an unproven version after its predecessor has left, and for an error to be reported.
const LAST_REPORT_WAIT: Duration = Duration::from_secs(3);

/// The decision inputs for one machine of a service.
#[derive(Debug, Clone)]
pub(crate) struct MachineFacts {
    pub record: MachineRecord,
    pub condition: Condition,
    /// How long the machine has been observed to be ready.
    pub ready_for: Duration,
    /// How long the process has been observed running without a restart.
    pub up_for: Duration,
    /// Whether clients have open connections to the machine, if known.
    pub in_use: Option<bool>,
    /// The last output before the process exited.
    pub last_lines: Vec<String>,
}

/// The last line of output that is not a stack frame, since a stack trace follows its error. Otherwise the last line.
fn last_message(lines: &[String]) -> Option<&str> {
    let mut newest_first = lines.iter().rev().map(|line| line.trim()).filter(|line| !line.is_empty());
    newest_first.clone().find(|line| !line.starts_with("at ")).or_else(|| newest_first.next())
}

/// A node's zone and eligibility for machines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NodeFacts {
    /// Failure domain.
    pub zone: String,
    /// The node can run machines and is not drained.
    pub can_run_machines: bool,
    /// The node accepts new machines.
    pub schedulable: bool,
}

/// The inputs of [`decide`].
#[derive(Debug)]
pub(crate) struct Facts<'a> {
    pub service: &'a ServiceRecord,
    pub machines: &'a BTreeMap<MachineId, MachineFacts>,
    /// The numbers `N` for which the name `<service>-N` is already used by a machine or another service.
    pub used_numbers: &'a BTreeSet<u32>,
    /// The used numbers whose machines are being deleted, including those of a deleted service with the same name.
    pub deleting_numbers: &'a BTreeSet<u32>,
    /// All cluster members.
    pub nodes: &'a BTreeMap<NodeId, NodeFacts>,
    /// Outdated machines that must keep running because their replacements cannot be placed.
    pub blocked: &'a BTreeSet<MachineId>,
    /// How the responses of the current template compare with those of the last good one.
    pub error_rate: ErrorRate,
    /// Whether only the last good template has reported responses during the update.
    pub awaits_responses: bool,
    /// When a job is to run next, Unix milliseconds.
    pub due_ms: Option<u64>,
    /// The cluster's time, Unix milliseconds.
    pub now_ms: u64,
    /// Whether the feature level keeps a service with per-replica volumes on the lowest numbers.
    pub can_keep_numbers: bool,
}

/// Every node's zone and its eligibility for a service's machines at `now_ms`.
pub(crate) fn node_facts(state: &State, service: &ServiceRecord, now_ms: u64) -> BTreeMap<NodeId, NodeFacts> {
    let facts_of = |node: &NodeRecord| {
        let keeps_machines = state.is_service_node(service, node.id, Purpose::Running);
        let schedulable = state.is_service_node(service, node.id, Purpose::Placement { now_ms });
        NodeFacts { zone: node.zone.clone(), can_run_machines: keeps_machines, schedulable }
    };
    state.nodes.iter().map(|(id, node)| (*id, facts_of(node))).collect()
}

/// The numbers among `used` whose machines are being deleted.
pub(crate) fn deleting_numbers(state: &State, service: &ServiceRecord, used: &BTreeSet<u32>) -> BTreeSet<u32> {
    let is_deleting = |number: &u32| {
        let name = format!("{}-{number}", service.name).parse::<Name>().ok();
        let machine = name.and_then(|name| state.machine_by_name(&service.tenant, &name));
        machine.is_some_and(|machine| machine.desired == Desired::Deleted)
    };
    used.iter().copied().filter(is_deleting).collect()
}

/// The desired machine count of an every-node service. An unschedulable node counts while it still has its machine.
pub(crate) fn every_node_count(state: &State, service: &ServiceRecord, now_ms: u64) -> usize {
    let occupied: BTreeSet<NodeId> = service.members.values().filter_map(|member| member.node).collect();
    let purpose = |node| if occupied.contains(node) { Purpose::Running } else { Purpose::Placement { now_ms } };
    state.nodes.keys().filter(|node| state.is_service_node(service, **node, purpose(*node))).count()
}

/// The next steps towards the service's desired state.
pub(crate) fn decide(facts: &Facts<'_>) -> Vec<ServiceStep> {
    if let Some(steps) = surge::expire(facts) {
        return steps;
    }
    if facts.service.options.stopped {
        // A machine that belongs to one node cannot move, and must not block that node's drain.
        let is_lost = |node| facts.nodes.get(&node).is_none_or(|node| !node.can_run_machines);
        let stray = facts.active_machines().into_iter().filter(|machine| machine.member.node.is_some_and(is_lost));
        return stray.map(|machine| ServiceStep::Remove { machine: machine.id }).take(STEPS_MAX).collect();
    }
    let mut steps = match &facts.service.spec.job {
        Some(job) => jobs::decide(facts, job),
        None if facts.service.spec.every_node => every_node::decide(facts),
        None => replicas::decide(facts),
    };
    restarts::adjust(facts, &mut steps);
    evictions::adjust(facts, &mut steps);
    surge::adjust(facts, &mut steps);
    steps.truncate(STEPS_MAX);
    steps
}

/// A machine that is neither leaving nor being deleted.
#[derive(Debug, Clone, Copy)]
struct ActiveMachine<'a> {
    id: MachineId,
    member: &'a ServiceMember,
    facts: &'a MachineFacts,
}

impl ActiveMachine<'_> {
    fn is_serving(&self) -> bool {
        matches!(self.facts.condition, Condition::Ready | Condition::Unknown)
    }

    /// The step that removes the machine: after a drain period for requests in flight, or immediately if it is not
    /// running or no client can reach it.
    fn removal_step(&self) -> ServiceStep {
        let (machine, spec) = (self.id, &self.facts.record.spec);
        let is_reachable =
            spec.ports().next().is_some() || !spec.networks.is_empty() || !spec.options.domains.is_empty();
        // A process may serve requests even though its health check fails.
        let is_running = match self.facts.condition {
            Condition::Ready | Condition::Unknown | Condition::Unhealthy(_) => true,
            Condition::Starting => !self.facts.up_for.is_zero(),
            Condition::Broken(_) => false,
        };
        if is_running && is_reachable { ServiceStep::Retire { machine } } else { ServiceStep::Remove { machine } }
    }
}

impl Facts<'_> {
    /// Whether an update starts the new machine or stops the old one first. Uses the same rule as the ledger.
    fn update_order(&self) -> UpdateOrder {
        self.service.spec.update_order()
    }

    /// Whether the service must use the lowest numbers, because a machine's number selects its volumes.
    fn keeps_numbers(&self) -> bool {
        self.can_keep_numbers && self.service.spec.machine.options.has_per_replica_volumes()
    }

    fn undeleted_machine(&self, id: &MachineId) -> Option<&MachineFacts> {
        self.machines.get(id).filter(|facts| facts.record.desired != Desired::Deleted)
    }

    fn active_machines(&self) -> Vec<ActiveMachine<'_>> {
        let members = self.service.members.iter().filter(|(id, _)| !self.service.is_leaving(**id));
        members
            .filter_map(|(id, member)| Some(ActiveMachine { id: *id, member, facts: self.undeleted_machine(id)? }))
            .collect()
    }

    /// Whether the machine needs no replacement: it has the current template, or gets it by a restart.
    fn is_current(&self, machine: &ActiveMachine<'_>) -> bool {
        machine.member.template == self.service.template || self.service.awaits_restart(machine.id)
    }

    /// The number of machines that count against the service's limit. Up to `parallelism` draining machines are not
    /// counted, so that drains overlap with replacements.
    fn occupied_slots(&self) -> usize {
        let existing = self.service.members.iter().filter(|(id, _)| self.undeleted_machine(id).is_some());
        let (leaving, active): (Vec<_>, Vec<_>) = existing.partition(|(id, _)| self.service.is_leaving(**id));
        let exempt = self.service.spec.update.parallelism as usize;
        active.len() + leaving.len().saturating_sub(exempt)
    }

    /// Returns removal steps for draining machines whose drain time has elapsed.
    fn remove_drained(&self) -> Vec<ServiceStep> {
        let drained = self.service.members.keys().filter(|id| self.service.is_leaving(**id) && self.has_drained(id));
        drained.map(|machine| ServiceStep::Remove { machine: *machine }).collect()
    }

    /// Whether the machine is draining, and its drain time has elapsed.
    fn has_drained(&self, id: &MachineId) -> bool {
        let since_ms = self.service.members.get(id).and_then(|member| member.drain_start_ms);
        let (Some(facts), Some(since_ms)) = (self.undeleted_machine(id), since_ms) else { return false };
        since_ms.saturating_add(self.drain_ms(facts)) <= self.now_ms
    }

    /// Whether nodes have had time to stop sending new connections to draining machines. Until then, clients can still
    /// reach the old version, so an update is not complete.
    fn is_rerouted(&self) -> bool {
        // Nodes reroute within tens of milliseconds. A service without a monitoring period prefers a smaller margin.
        let reroute_ms = if self.service.spec.update.monitor_ms == 0 { 250 } else { 500 };
        let mut drains = self.service.members.values().filter_map(|member| member.drain_start_ms);
        drains.all(|since| self.now_ms.abs_diff(since) >= reroute_ms)
    }

    fn drain_ms(&self, facts: &MachineFacts) -> u64 {
        self.service.spec.update.drain_ms_for(&facts.record.spec, facts.in_use)
    }

    fn is_rolling(&self) -> bool {
        matches!(self.service.rollout.state, RolloutState::Running | RolloutState::RollingBack)
    }

    /// Whether a new machine's readiness deadline has passed.
    fn is_overdue(&self, record: &MachineRecord) -> bool {
        // The deadline counts from the latest of creation, placement and the start of the update.
        let placed_ms = record.placement.map_or(0, |placement| placement.since_ms);
        let since_ms = record.created_ms.max(placed_ms).max(self.service.rollout.since_ms);
        since_ms.saturating_add(self.service.spec.update.ready_within_ms) <= self.now_ms
    }

    /// Whether the machine lacks only a passing health check, and its service ignores health checks.
    fn is_health_waived(&self, machine: &ActiveMachine<'_>) -> bool {
        let is_running = match machine.facts.condition {
            Condition::Unhealthy(_) => true,
            Condition::Starting => machine.facts.record.placement.is_some_and(|placement| placement.confirmed),
            _ => false,
        };
        is_running && self.service.spec.options.ignores_health
    }

    /// Why a new machine has failed to become ready, if it has.
    fn machine_failure(&self, machine: &ActiveMachine<'_>) -> Option<String> {
        let (record, condition) = (&machine.facts.record, &machine.facts.condition);
        if *condition == Condition::Ready || self.is_health_waived(machine) || self.service.awaits_restart(machine.id) {
            return None;
        }
        let name = &record.name;
        if let Some(reason) = condition.problem() {
            let output = last_message(&machine.facts.last_lines);
            let output = output.map_or_else(String::new, |line| format!("{}{line}", fabric::OUTPUT_MARKER));
            return Some(format!("{name}: {reason}{output}"));
        }
        self.is_overdue(record).then(|| {
            let detail = record.wait_message().map_or_else(String::new, |reason| format!(": {reason}"));
            let within = human::duration(Duration::from_millis(self.service.spec.update.ready_within_ms));
            format!("machine {name} did not become ready within {within}{detail}")
        })
    }

    /// Whether the update may proceed past this new machine: it has been ready for long enough, or its failure is
    /// tolerated.
    fn is_settled(&self, machine: &ActiveMachine<'_>) -> bool {
        if self.service.awaits_restart(machine.id) {
            return false;
        }
        let (policy, facts) = (&self.service.spec.update, machine.facts);
        let monitor_period = Duration::from_millis(policy.monitor_ms);
        let is_stable = facts.condition == Condition::Ready
            && facts.ready_for >= monitor_period + self.extra_monitoring(monitor_period);
        // Even if the service ignores health checks, wait for the new machine's check result as long as an old machine
        // is ready.
        let is_decided = matches!(facts.condition, Condition::Unhealthy(_)) || self.is_overdue(&facts.record);
        let is_accepted =
            self.is_health_waived(machine) && facts.up_for >= monitor_period && (is_decided || !self.any_old_ready());
        // `OnFailure::Continue` tolerates a machine that fails, but not one that was never placed on a node.
        let was_placed = facts.record.epoch > 0;
        is_stable
            || is_accepted
            || (policy.on_failure == OnFailure::Continue && was_placed && self.machine_failure(machine).is_some())
    }

    /// Gives a version with a few errors, or with no responses yet, time to receive enough requests for a decision.
    fn extra_monitoring(&self, period: Duration) -> Duration {
        if self.error_rate == ErrorRate::Undecided && !period.is_zero() {
            UNDECIDED_WAIT_MAX
        } else if self.awaits_responses && period >= FIRST_RESPONSE_WAIT {
            FIRST_RESPONSE_WAIT
        } else {
            Duration::ZERO
        }
    }

    /// Whether an update whose new machines have all settled is complete.
    fn can_finish(&self, new: &[ActiveMachine<'_>]) -> bool {
        self.is_rerouted() && !self.awaits_last_report(new)
    }

    /// Whether the update must stay open for the errors of a version that has replaced its predecessor unproven.
    fn awaits_last_report(&self, new: &[ActiveMachine<'_>]) -> bool {
        let period = Duration::from_millis(self.service.spec.update.monitor_ms);
        let extra = self.extra_monitoring(period);
        let is_recent = |machine: &ActiveMachine<'_>| {
            machine.facts.condition == Condition::Ready && machine.facts.ready_for < period + extra + LAST_REPORT_WAIT
        };
        !extra.is_zero() && new.iter().any(is_recent)
    }

    /// Whether this new machine may replace an old one: it has settled, or it fails and the service has never had a
    /// working version.
    fn can_replace(&self, machine: &ActiveMachine<'_>) -> bool {
        let never_worked = || self.service.last_good_template.is_none() && !self.any_old_ready();
        self.is_settled(machine) || (self.machine_failure(machine).is_some() && never_worked())
    }

    /// Whether a machine from before the update is ready.
    fn any_old_ready(&self) -> bool {
        let is_ready =
            |id: &MachineId| self.undeleted_machine(id).is_some_and(|facts| facts.condition == Condition::Ready);
        let mut members = self.service.members.iter().filter(|(_, member)| member.drain_start_ms.is_none());
        members.any(|(id, member)| member.template != self.service.template && is_ready(id))
    }

    /// Why the update has failed, if it has. A service's first version never fails, since there is nothing to roll back
    /// to.
    fn update_failure(&self, new: &[ActiveMachine<'_>]) -> Option<String> {
        let service = self.service;
        let can_roll_back = match service.last_good_template {
            Some(last_good) => last_good != service.template,
            // No version has completed a rollout. The first version may still work, if this update began before its
            // monitoring period ended.
            None => self.any_old_ready(),
        };
        let can_fail = can_roll_back || service.rollout.state == RolloutState::RollingBack;
        if !self.is_rolling() || !can_fail || service.spec.update.on_failure == OnFailure::Continue {
            return None;
        }
        new.iter().find_map(|machine| self.machine_failure(machine)).or_else(|| self.error_rate.failure())
    }

    /// Free numbers for new machines. Empty while the service backs off after failing to create machines.
    fn free_numbers(&self) -> impl Iterator<Item = u32> + '_ {
        let in_backoff = self.service.not_before_ms > self.now_ms;
        (1..1_000_000).filter(|number| !self.used_numbers.contains(number)).take(if in_backoff { 0 } else { STEPS_MAX })
    }
}
