//! Services: the steps of a caretaker towards the number and version of machines that was asked for.
//!
//! [`decide`] is pure: from the ledger's record of a service and the observed state of its machines it derives at most
//! a few steps, which the ledger accepts or refuses. Every round compares everything, so that creation, an update, a
//! failure and the loss of a node are one path. [`driver`] gathers the facts.

mod conditions;
pub mod driver;
mod every_node;
mod jobs;
pub mod metric;
mod replicas;
mod scaling;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::human;
use fabric::ids::{MachineId, NodeId};
use fabric::model::{
    Desired, MachineRecord, Name, NodeRecord, OnFailure, PortKind, RolloutState, ServiceMember, ServiceRecord,
    UpdateOrder,
};
use raft_store::command::ServiceStep;
use raft_store::state::{Purpose, State};

pub use conditions::{Condition, condition_of};

/// Most steps at once: the rest follows at the next look.
const STEPS_MAX: usize = 64;
/// An old machine to which no client is connected goes after this time: by then all nodes know that its ports and domains
/// lead to others.
const IDLE_DRAIN_MS: u64 = 2_000;
/// The same for a machine in a network, whose clients may keep the addresses behind names for five seconds.
const NETWORK_IDLE_DRAIN_MS: u64 = 6_000;

/// A machine of a service, as far as a decision needs it.
#[derive(Debug, Clone)]
pub struct MachineFacts {
    /// Its record in the ledger.
    pub record: MachineRecord,
    /// Whether it does its work.
    pub condition: Condition,
    /// For how long it has been seen ready.
    pub ready_for: Duration,
    /// For how long its program has been seen running, without a restart.
    pub up_for: Duration,
    /// Whether clients have connections to it open. None when that is unknown.
    pub in_use: Option<bool>,
    /// What its program printed before it ended.
    pub last_lines: Vec<String>,
}

/// A node as a place for machines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// Its failure domain.
    pub zone: String,
    /// It keeps its machines: it is neither drained nor unable to run machines.
    pub keeps_machines: bool,
    /// It takes new machines.
    pub open: bool,
}

/// Everything that the decision needs.
#[derive(Debug)]
pub struct Facts<'a> {
    /// The service.
    pub service: &'a ServiceRecord,
    /// Its machines.
    pub machines: &'a BTreeMap<MachineId, MachineFacts>,
    /// Numbers in use: those that stand behind the service's name in the names of machines and other services.
    pub taken: &'a BTreeSet<u32>,
    /// The admitted nodes.
    pub nodes: &'a BTreeMap<NodeId, NodeFacts>,
    /// Outdated machines that must keep running because their replacements cannot be placed.
    pub blocked: &'a BTreeSet<MachineId>,
    /// When a job is to run next, Unix milliseconds.
    pub due_ms: Option<u64>,
    /// The cluster's time, Unix milliseconds.
    pub now_ms: u64,
    /// The ledger lets new machines start while some old ones finish their requests. From the same feature level on, several
    /// machines can write to one volume.
    pub overlaps_drain: bool,
}

/// The admitted nodes and their eligibility for a tenant's machines at a cluster time.
fn node_facts(state: &State, tenant: &Name, now_ms: u64) -> BTreeMap<NodeId, NodeFacts> {
    let facts_of = |node: &NodeRecord| {
        let keeps_machines = state.eligibility(node.id, tenant, Purpose::Running).is_ok();
        let open = state.eligibility(node.id, tenant, Purpose::Placement { now_ms }).is_ok();
        NodeFacts { zone: node.zone.clone(), keeps_machines, open }
    };
    state.nodes.iter().map(|(id, node)| (*id, facts_of(node))).collect()
}

/// The desired machine count of an every-node service. A closed node counts while it still has its machine.
pub fn every_node_count(state: &State, service: &ServiceRecord, now_ms: u64) -> usize {
    let occupied: BTreeSet<NodeId> = service.members.values().filter_map(|member| member.node).collect();
    let purpose = |node| if occupied.contains(node) { Purpose::Running } else { Purpose::Placement { now_ms } };
    state.nodes.keys().filter(|node| state.eligibility(**node, &service.tenant, purpose(*node)).is_ok()).count()
}

/// The next steps towards the machines that were asked for.
pub fn decide(facts: &Facts<'_>) -> Vec<ServiceStep> {
    let mut steps = match &facts.service.spec.job {
        Some(job) => jobs::decide(facts, job),
        None if facts.service.spec.every_node => every_node::decide(facts),
        None => replicas::decide(facts),
    };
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
    fn serves(&self) -> bool {
        matches!(self.facts.condition, Condition::Ready | Condition::Unknown)
    }

    /// The step that removes it: after a drain time, in which it finishes what it has begun, or at once if it does not
    /// run or no client reaches it.
    fn removal_step(&self) -> ServiceStep {
        let (machine, spec) = (self.id, &self.facts.record.spec);
        let is_reachable =
            spec.ports().next().is_some() || !spec.networks.is_empty() || !spec.options.domains.is_empty();
        // A program may serve well although its health check fails.
        let runs = match self.facts.condition {
            Condition::Ready | Condition::Unknown | Condition::Unhealthy(_) => true,
            Condition::Starting => !self.facts.up_for.is_zero(),
            Condition::Broken(_) => false,
        };
        if runs && is_reachable { ServiceStep::Retire { machine } } else { ServiceStep::Remove { machine } }
    }
}

impl Facts<'_> {
    /// The order in which machines are replaced, as the ledger sees it.
    fn order(&self) -> UpdateOrder {
        self.service.spec.order_in(self.overlaps_drain)
    }

    fn existing(&self, id: &MachineId) -> Option<&MachineFacts> {
        self.machines.get(id).filter(|facts| facts.record.desired != Desired::Deleted)
    }

    fn active(&self) -> Vec<ActiveMachine<'_>> {
        let members = self.service.members.iter().filter(|(_, member)| member.drain_start_ms.is_none());
        members.filter_map(|(id, member)| Some(ActiveMachine { id: *id, member, facts: self.existing(id)? })).collect()
    }

    /// Number of machines, with those that are leaving, except for the ones that hold up no other.
    fn occupied(&self) -> usize {
        let there = self.service.members.iter().filter(|(id, _)| self.existing(id).is_some());
        let (leaving, active): (Vec<_>, Vec<_>) = there.partition(|(_, member)| member.drain_start_ms.is_some());
        let exempt = if self.overlaps_drain { self.service.spec.update.parallelism as usize } else { 0 };
        active.len() + leaving.len().saturating_sub(exempt)
    }

    /// Removes leaving machines whose drain time is over.
    fn remove_drained(&self) -> Vec<ServiceStep> {
        let drained = self.service.members.iter().filter(|(id, member)| {
            let facts = self.existing(id);
            let end_ms =
                facts.zip(member.drain_start_ms).map(|(facts, since)| since.saturating_add(self.drain_ms(facts)));
            end_ms.is_some_and(|end_ms| end_ms <= self.now_ms)
        });
        drained.map(|(machine, _)| ServiceStep::Remove { machine: *machine }).collect()
    }

    /// How long an old machine stays after ports and names lead to others: as long as the policy says, or less if no
    /// client is connected to it.
    fn drain_ms(&self, facts: &MachineFacts) -> u64 {
        let (longest, spec) = (self.service.spec.update.drain_ms, &facts.record.spec);
        // Clients of a UDP port have no connections.
        if facts.in_use != Some(false) || spec.ports().any(|(kind, _)| kind == PortKind::Udp) {
            return longest;
        }
        longest.min(if spec.networks.is_empty() { IDLE_DRAIN_MS } else { NETWORK_IDLE_DRAIN_MS })
    }

    /// Whether machines are being replaced.
    fn is_rolling(&self) -> bool {
        matches!(self.service.rollout.state, RolloutState::Running | RolloutState::RollingBack)
    }

    /// Whether a new machine has had its time to get ready.
    fn is_overdue(&self, record: &MachineRecord) -> bool {
        // The time begins with the machine, its present node or the update, whichever came last.
        let placed_ms = record.placement.map_or(0, |placement| placement.since_ms);
        let since_ms = record.created_ms.max(placed_ms).max(self.service.rollout.since_ms);
        since_ms.saturating_add(self.service.spec.update.ready_within_ms) <= self.now_ms
    }

    /// Whether a machine lacks nothing but a health check that passes, in a service that ignores it.
    fn is_health_waived(&self, machine: &ActiveMachine<'_>) -> bool {
        let runs = match machine.facts.condition {
            Condition::Unhealthy(_) => true,
            Condition::Starting => machine.facts.record.placement.is_some_and(|placement| placement.confirmed),
            _ => false,
        };
        runs && self.service.spec.options.ignores_health
    }

    /// Why a new machine does not get ready, if it does not.
    fn machine_failure(&self, machine: &ActiveMachine<'_>) -> Option<String> {
        let (record, condition) = (&machine.facts.record, &machine.facts.condition);
        if *condition == Condition::Ready || self.is_health_waived(machine) {
            return None;
        }
        let name = &record.name;
        if let Some(reason) = condition.problem() {
            let output = machine.facts.last_lines.iter().rev().map(|line| line.trim()).find(|line| !line.is_empty());
            let output = output.map_or_else(String::new, |line| format!("; its last output: {line}"));
            return Some(format!("{name}: {reason}{output}"));
        }
        self.is_overdue(record).then(|| {
            let detail = record.wait_reason.as_ref().map_or_else(String::new, |reason| format!(": {reason}"));
            let within = human::duration(Duration::from_millis(self.service.spec.update.ready_within_ms));
            format!("{name} is not ready after {within}{detail}")
        })
    }

    /// Whether the update may go on after this new machine: it has been ready for long enough, or its failure does not
    /// matter.
    fn is_settled(&self, machine: &ActiveMachine<'_>) -> bool {
        let (policy, facts) = (&self.service.spec.update, machine.facts);
        let monitored = Duration::from_millis(policy.monitor_ms);
        let is_stable = facts.condition == Condition::Ready && facts.ready_for >= monitored;
        // While an old machine serves well, a new one gets the time that its health check takes.
        let is_decided = matches!(facts.condition, Condition::Unhealthy(_)) || self.is_overdue(&facts.record);
        let is_accepted =
            self.is_health_waived(machine) && facts.up_for >= monitored && (is_decided || !self.any_old_ready());
        // `continue` tolerates a machine that fails, but not one that was never placed.
        let was_placed = facts.record.epoch > 0;
        is_stable
            || is_accepted
            || (policy.on_failure == OnFailure::Continue && was_placed && self.machine_failure(machine).is_some())
    }

    /// Whether an old machine may go for this new one: it has settled, or it fails like all that the service ever had.
    fn can_replace(&self, machine: &ActiveMachine<'_>) -> bool {
        let never_worked = || self.service.last_good.is_none() && !self.any_old_ready();
        self.is_settled(machine) || (self.machine_failure(machine).is_some() && never_worked())
    }

    /// Whether a machine from before the update is ready.
    fn any_old_ready(&self) -> bool {
        let is_ready = |id: &MachineId| self.existing(id).is_some_and(|facts| facts.condition == Condition::Ready);
        let mut members = self.service.members.iter().filter(|(_, member)| member.drain_start_ms.is_none());
        members.any(|(id, member)| member.template != self.service.template && is_ready(id))
    }

    /// Why an update fails, if it does. The first version of a service does not, since there is none to return to.
    fn failure(&self, new: &[ActiveMachine<'_>]) -> Option<String> {
        let service = self.service;
        let can_roll_back = match service.last_good {
            Some(proven) => proven != service.template,
            // The first version was ready, but was replaced before it had proven itself.
            None => self.any_old_ready(),
        };
        let can_fail = can_roll_back || service.rollout.state == RolloutState::RollingBack;
        if !self.is_rolling() || !can_fail || service.spec.update.on_failure == OnFailure::Continue {
            return None;
        }
        new.iter().find_map(|machine| self.machine_failure(machine))
    }

    /// Free numbers for new machines; none while the service waits because the last ones could not be made.
    fn free_numbers(&self) -> impl Iterator<Item = u32> + '_ {
        let in_backoff = self.service.not_before_ms > self.now_ms;
        (1..1_000_000).filter(|number| !self.taken.contains(number)).take(if in_backoff { 0 } else { STEPS_MAX })
    }
}
