//! The effects of losing some nodes on a unit's services, disks, volumes and key-value stores.

use std::collections::{BTreeMap, BTreeSet};

use fabric::NodeId;
use fabric::model::{
    Desired, ExternalSource, MAX_LOSS_LEVEL, MachineRecord, Name, OnLoss, Restart, ServiceRecord, VOLUME_COPIES_MAX,
    VolumeRecord,
};
use smartnode_api_types::types::FailureImpact;
use smartnode_kv::limits::{PUSH_TIMEOUT, SYNC_INTERVAL};
use smartnode_scheduler::{Obstacle, Outage};

use super::facts::UnitFacts;
use super::findings::{ADD_NODE, Finding};
use super::recovery::{Data, after_loss};

/// A service, or a machine without one.
struct Workload<'a> {
    kind: &'static str,
    name: &'a Name,
    service: Option<&'a ServiceRecord>,
    /// The machines that should run.
    running: Vec<&'a MachineRecord>,
}

impl Workload<'_> {
    fn finding(&self, impact: FailureImpact, reason: impl Into<String>) -> Finding {
        Finding::new(impact, format!("{} {}", self.kind, self.name), reason)
    }

    /// Names the machine only if it is not the workload itself.
    fn state_of(&self, machine: &Name, state: &str) -> String {
        if machine == self.name { state.to_owned() } else { format!("machine {machine} is {state}") }
    }

    /// Whether it runs, or would start by itself.
    fn is_active(&self) -> bool {
        let starts_on_demand = |it: &ServiceRecord| it.spec.job.is_some() || it.spec.effective_scaling().is_some();
        !self.running.is_empty() || self.service.is_some_and(starts_on_demand)
    }

    /// Whether a second replica would run on another node.
    fn can_scale_out(&self) -> bool {
        self.service.is_some_and(|service| {
            let spec = &service.spec;
            let is_plain = spec.job.is_none() && spec.scaling.is_none() && !spec.every_node;
            is_plain && spec.replicas == 1 && !spec.machine.exclusive && spec.machine.options.volumes.is_empty()
        })
    }
}

/// The parts of a unit that depend on nodes.
pub(super) struct Exposure<'a> {
    facts: &'a UnitFacts<'a>,
    workloads: Vec<Workload<'a>>,
    /// Each volume, with the nodes that have its data.
    volumes: Vec<(&'a VolumeRecord, BTreeSet<NodeId>)>,
    disks: Vec<&'a MachineRecord>,
    has_store: bool,
}

/// The machines whose own disk holds data: those that wait for it, and all that are not a service's replicas.
pub(super) fn machines_with_disks<'a>(facts: &UnitFacts<'a>) -> Vec<&'a MachineRecord> {
    let has_disk = |machine: &&MachineRecord| {
        let (options, is_lone) = (&machine.spec.options, machine.spec.service().is_none());
        let has_finished = machine.spec.restart == Restart::Never && machine.desired == Desired::Stopped;
        (is_lone || options.on_loss == OnLoss::Wait)
            && machine.placement.is_some()
            && options.root_disk().is_none()
            && !has_finished
            && !facts.state().is_machine_draining(machine.id)
    };
    facts.members.machines.iter().copied().filter(has_disk).collect()
}

fn is_on_lost_node(outage: &Outage, machine: &MachineRecord) -> bool {
    machine.placement.is_some_and(|at| outage.has_lost(at.node))
}

impl<'a> Exposure<'a> {
    pub(super) fn of(facts: &'a UnitFacts<'a>) -> Self {
        let (state, mut workloads) = (facts.state(), BTreeMap::new());
        for &service in &facts.members.services {
            let (kind, name) = ("service", &service.name);
            workloads.insert((kind, name), Workload { kind, name, service: Some(service), running: Vec::new() });
        }
        // A draining replica is about to be deleted.
        let should_run = |it: &&MachineRecord| {
            it.desired == Desired::Running && !state.is_standby(it) && !state.is_machine_draining(it.id)
        };
        for machine in facts.members.machines.iter().copied().filter(should_run) {
            let (kind, name) = facts.workload_of(machine);
            let lone = Workload { kind, name, service: None, running: Vec::new() };
            workloads.entry((kind, name)).or_insert(lone).running.push(machine);
        }
        let with_holders = |volume: &'a VolumeRecord| match &volume.options.outside {
            Some(ExternalSource::Nfs(_)) => None,
            Some(ExternalSource::HostPath { node, .. }) => Some((volume, BTreeSet::from([*node]))),
            None => Some((volume, state.nodes_with_good_copy(volume))),
        };
        let volumes = facts.data_volumes().into_iter().filter_map(with_holders).collect();
        let (workloads, disks) = (workloads.into_values().collect(), machines_with_disks(facts));
        Exposure { facts, workloads, volumes, disks, has_store: facts.has_store() }
    }

    /// The nodes whose loss can affect the unit.
    pub(super) fn nodes(&self) -> BTreeSet<NodeId> {
        let owners = self.facts.members.machines.iter().filter_map(|machine| Some(machine.placement?.node));
        let holders = self.volumes.iter().flat_map(|(_, holders)| holders);
        let consensus = &self.facts.cluster.consensus;
        owners.chain(holders.chain(&consensus.voters).chain(&consensus.store_replicas).copied()).collect()
    }

    pub(super) fn findings(&self, outage: &Outage) -> Vec<Finding> {
        let workloads = self.workloads.iter().filter_map(|workload| self.workload_finding(outage, workload));
        let volumes = self.volumes.iter().filter_map(|(volume, holders)| self.volume_finding(outage, volume, holders));
        let disks = self.disks.iter().filter(|it| is_on_lost_node(outage, it)).map(|it| self.disk_finding(it));
        workloads.chain(volumes).chain(disks).chain(self.store_finding(outage)).collect()
    }

    fn has_other_node(&self, outage: &Outage) -> bool {
        let state = self.facts.state();
        self.facts.cluster.forecast.live_nodes().iter().any(|it| !outage.has_lost(*it) && !state.is_witness(*it))
    }

    /// The remedy for a gap that closes by itself.
    fn wait_command(&self) -> String {
        self.facts.command(&format!("protect status {} --check --wait", self.facts.unit))
    }

    fn workload_finding(&self, outage: &Outage, workload: &Workload<'a>) -> Option<Finding> {
        let (cluster, state) = (self.facts.cluster, self.facts.state());
        let has_quorum = cluster.has_quorum(outage);
        let keeps_serving = |machine: &&MachineRecord| {
            let at = machine.placement.filter(|at| at.confirmed && !outage.has_lost(at.node));
            at.is_some_and(|at| !cluster.health.is_unready(at.node, machine.id))
                && (has_quorum || !state.is_leased(machine) || state.is_lease_waived(machine))
        };
        if !workload.is_active() || workload.running.iter().any(keeps_serving) {
            return None;
        }
        if !self.has_other_node(outage) {
            let finding = workload.finding(FailureImpact::Manual, "no other node can take over");
            return Some(finding.closed_by("no-node", ADD_NODE));
        }
        if !has_quorum {
            let reason = "the cluster would lose its quorum, so no machine could be rescheduled or renew its lease";
            return Some(workload.finding(FailureImpact::Manual, reason).closed_by("quorum", ADD_NODE));
        }
        let mut first_obstacle = None;
        for machine in workload.running.iter().filter(|machine| is_on_lost_node(outage, machine)) {
            let Some(obstacle) = cluster.forecast.obstacle(outage, machine) else {
                let finding = workload.finding(FailureImpact::Restart, "restarts on another node");
                let scale = self.facts.command(&format!("service scale {}=2", workload.name));
                return Some(if workload.can_scale_out() { finding.closed_by("one-replica", scale) } else { finding });
            };
            first_obstacle.get_or_insert(obstacle);
        }
        if let Some(obstacle) = first_obstacle {
            return Some(self.explain(workload, obstacle));
        }
        let is_stuck = |machine: &&MachineRecord| machine.placement.is_none() && machine.wait_reason.is_some();
        match workload.running.as_slice() {
            [] => None,
            machines if machines.iter().all(is_stuck) => {
                let inspect = self.facts.command(&format!("{} inspect {}", workload.kind, workload.name));
                Some(workload.finding(FailureImpact::Manual, "cannot be scheduled").closed_by("unscheduled", inspect))
            }
            _ => Some(workload.finding(FailureImpact::Restart, "has no ready machine on a remaining node")),
        }
    }

    /// A command that resets a field of a machine with `flag`, or that of its service, which has no such flags.
    fn reset_command(&self, machine: &Name, flag: &str, field: &str) -> String {
        let record = self.facts.state().machine_by_name(&self.facts.unit.tenant, machine);
        let (kind, name) = record.map_or(("machine", machine), |record| self.facts.workload_of(record));
        let change = if kind == "machine" { flag.to_owned() } else { format!("--set {field}=null") };
        self.facts.command(&format!("{kind} update {name} {change}"))
    }

    fn explain(&self, workload: &Workload<'a>, obstacle: Obstacle) -> Finding {
        let facts = self.facts;
        let blocked = |reason: &str| workload.finding(FailureImpact::Manual, reason);
        let volume = |name: &Name| facts.state().volume_by_name(&facts.unit.tenant, name);
        match obstacle {
            Obstacle::Pinned(_) if workload.service.is_some_and(|service| service.spec.every_node) => {
                blocked("has no ready machine on a remaining node").closed_by("no-node", ADD_NODE)
            }
            Obstacle::Pinned(machine) => blocked(&workload.state_of(&machine, "pinned to its node"))
                .closed_by("pinned", self.reset_command(&machine, "--node none", "node")),
            Obstacle::WaitsForDisk(machine) => blocked(&format!("machine {machine} waits for its disk"))
                .closed_by("waits-for-disk", self.reset_command(&machine, "--on-loss restart", "on_loss")),
            Obstacle::HostDirectory(name) => self.host_directory(blocked(""), &name),
            Obstacle::NoCopy(name) => match volume(&name) {
                Some(volume) => self.missing_copy(blocked(""), volume),
                None => blocked(&format!("volume {name} has no copy")),
            },
            Obstacle::MaxLoss(name) => match volume(&name) {
                Some(volume) => self.beyond_max_loss(blocked(""), volume),
                None => blocked(&format!("volume {name} has no recent copy")),
            },
            Obstacle::NoLease(machine) => blocked(&format!("machine {machine} still runs without a lease"))
                .closed_by("no-lease", self.wait_command()),
            Obstacle::NoNode => blocked("no remaining node can take over").closed_by("no-node", ADD_NODE),
            Obstacle::Constraints => {
                let update = format!("{} update {} --constraint none", workload.kind, workload.name);
                blocked("no remaining node meets its constraints, architecture and networks")
                    .closed_by("constraints", facts.command(&update))
            }
            Obstacle::Capacity => blocked("the remaining nodes may lack capacity for all displaced machines")
                .closed_by("capacity", ADD_NODE),
            Obstacle::Image => blocked("no remaining node has its image").closed_by("image", self.wait_command()),
            Obstacle::Refused => blocked("cannot fail over during a move").closed_by("moving", self.wait_command()),
        }
    }

    fn host_directory(&self, finding: Finding, volume: &Name) -> Finding {
        let reason = format!("volume {volume} is a directory of one host; copy its files to a volume and mount that");
        let create = self.facts.command(&format!("volume create {volume}-copy --copies 1"));
        Finding { reason, ..finding }.closed_by("host-directory", create)
    }

    /// Adds the reason and the remedy for a volume that has no copy on a remaining node.
    fn missing_copy(&self, finding: Finding, volume: &VolumeRecord) -> Finding {
        let (facts, name, wanted) = (self.facts, &volume.name, volume.desired_copies);
        let with_reason = |reason: &str| Finding { reason: format!("volume {name} {reason}"), ..finding };
        let live_nodes = facts.cluster.forecast.live_nodes().iter().filter(|it| !facts.state().is_witness(**it));
        let goal = facts.state().copy_goal(facts.unit, volume).map_or(0, |goal| goal.copies);
        if live_nodes.take(2).count() < 2 {
            with_reason("has no copy, since no other node can store one").closed_by("no-node", ADD_NODE)
        } else if wanted == 0 {
            // A new volume gets the copies of its goal within seconds, but a quota may prevent that.
            let (code, reason) =
                if goal > 0 { ("copy-pending", "has no copy yet") } else { ("no-copy", "has no copy") };
            with_reason(reason).closed_by(code, facts.command(&format!("protect set {} --copies 1", facts.unit)))
        } else if volume.copies.len() < wanted as usize {
            let wait = facts.command(&format!("volume copies {name} {wanted} --wait"));
            with_reason("has no complete copy on a remaining node yet").closed_by("copy-pending", wait)
        } else {
            let more = facts.command(&format!("volume copies {name} {} --wait", VOLUME_COPIES_MAX.min(wanted + 1)));
            with_reason("has no copy on a remaining node").closed_by("no-copy", more)
        }
    }

    fn beyond_max_loss(&self, finding: Finding, volume: &VolumeRecord) -> Finding {
        let (name, limit) = (&volume.name, volume.options.max_loss);
        let reason = format!("a failover of volume {name} could exceed its maximum loss ({limit}), and would wait");
        let wider = if limit.is_default() { "any" } else { "default" };
        let command = self.facts.command(&format!("volume copies {name} {} --max-loss {wider}", volume.desired_copies));
        Finding { reason, lost_ms: None, ..finding }.closed_by("max-loss", command)
    }

    fn volume_finding(&self, outage: &Outage, volume: &VolumeRecord, holders: &BTreeSet<NodeId>) -> Option<Finding> {
        let (facts, name) = (self.facts, &volume.name);
        let mut remaining = holders.iter().copied().filter(|node| !outage.has_lost(*node)).peekable();
        if remaining.peek().is_none() {
            let lost = Finding::new(FailureImpact::Lost, facts.volume_subject(volume), "");
            return Some(match volume.options.outside {
                Some(_) => self.host_directory(lost, name),
                None => after_loss(facts, Data::Volume(volume), self.missing_copy(lost, volume)),
            });
        }
        volume.primary.filter(|primary| outage.has_lost(primary.node) || !holders.contains(&primary.node))?;
        let subject = facts.volume_subject(volume);
        if !remaining.any(|node| facts.cluster.forecast.is_copy_recent(volume, node)) {
            return Some(self.beyond_max_loss(Finding::new(FailureImpact::Manual, subject, ""), volume));
        }
        let bound_ms = volume.max_loss_ms().filter(|_| facts.state().settings.feature_level >= MAX_LOSS_LEVEL);
        let reason = format!("volume {name} fails over to a copy");
        Some(Finding::new(FailureImpact::Restart, subject, reason).losing(bound_ms))
    }

    fn disk_finding(&self, machine: &'a MachineRecord) -> Finding {
        let (kind, name) = self.facts.workload_of(machine);
        let subject = format!("{kind} {name}");
        if machine.spec.options.on_loss == OnLoss::Restart {
            let reason = "restarts on another node with a new disk, without the files outside its volumes";
            return Finding::new(FailureImpact::Restart, subject, reason).losing(None);
        }
        Finding::new(
            FailureImpact::Lost,
            subject,
            format!("machine {} waits for its disk, which has no copy", machine.name),
        )
        .closed_by("waits-for-disk", self.reset_command(&machine.name, "--on-loss restart", "on_loss"))
    }

    fn store_finding(&self, outage: &Outage) -> Option<Finding> {
        let (facts, replicas) = (self.facts, &self.facts.cluster.consensus.store_replicas);
        let lost = replicas.iter().filter(|node| outage.has_lost(**node)).count();
        if !self.has_store || lost == 0 {
            return None;
        }
        if lost == replicas.len() {
            let finding =
                Finding::new(FailureImpact::Lost, facts.subject(), "its key-value store has no other replica");
            return Some(after_loss(facts, Data::Store, finding.closed_by("no-store-replica", ADD_NODE)));
        }
        // A write whose push failed reaches the other replicas with the next sync.
        let bound_ms = (SYNC_INTERVAL + PUSH_TIMEOUT).as_millis() as u64;
        let reason = "its key-value store continues on the other replicas";
        Some(Finding::new(FailureImpact::NoDowntime, facts.subject(), reason).losing(Some(bound_ms)))
    }
}
