//! The effects of losing some nodes on a unit's services, disks, volumes and key-value stores.

use std::collections::{BTreeMap, BTreeSet};

use fabric::NodeId;
use fabric::model::{Desired, ExternalSource, MachineRecord, Name, OnLoss, Restart, ServiceRecord, VolumeRecord};
use smartnode_api_types::types::FailureImpact;
use smartnode_kv::limits::{PUSH_TIMEOUT, SYNC_INTERVAL};
use smartnode_scheduler::{Obstacle, Outage};

use super::facts::{UnitFacts, has_store};
use super::findings::Finding;
use super::recovery::{Data, after_loss};
use super::remedies::{ADD_NODE, Remedies, about_machine};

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
            let has_fixed_address = spec.machine.networks.iter().any(|network| !network.addresses.is_empty());
            let is_single = spec.machine.exclusive || has_fixed_address || !spec.machine.options.volumes.is_empty();
            is_plain && spec.replicas == 1 && !is_single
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

/// The loss of a machine's own disk. Its volumes have their own bounds; without any, all of its writes are lost.
pub(super) fn without_disk(finding: Finding, machine: &MachineRecord) -> Finding {
    let has_bound = machine.spec.options.writes_to(None) && finding.impact != FailureImpact::Lost;
    Finding { resets_disk: true, ..finding.losing(has_bound.then_some(0)) }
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
            it.desired == Desired::Running && !facts.cluster.is_standby(it) && !state.is_machine_draining(it.id)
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
        Exposure { facts, workloads, volumes, disks, has_store: has_store(facts.members) }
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
        let disks = self.disks.iter().filter(|it| is_on_lost_node(outage, it)).map(|it| self.disk_finding(outage, it));
        workloads.chain(volumes).chain(disks).chain(self.store_finding(outage)).collect()
    }

    fn has_other_node(&self, outage: &Outage) -> bool {
        let state = self.facts.state();
        self.facts.cluster.forecast.live_nodes().iter().any(|it| !outage.has_lost(*it) && !state.is_witness(*it))
    }

    fn workload_finding(&self, outage: &Outage, workload: &Workload<'a>) -> Option<Finding> {
        let (cluster, state) = (self.facts.cluster, self.facts.state());
        let (remedies, missing_voters) = (Remedies::new(self.facts, outage), cluster.missing_voters(outage));
        let keeps_serving = |machine: &&MachineRecord| {
            let at = machine.placement.filter(|at| at.confirmed && !outage.has_lost(at.node));
            at.is_some_and(|at| !cluster.health.is_unready(at.node, machine.id))
                && (missing_voters == 0 || !state.is_leased(machine) || state.is_lease_waived(machine))
        };
        if !workload.is_active() || workload.running.iter().any(keeps_serving) {
            return None;
        }
        if !self.has_other_node(outage) {
            let finding = workload.finding(FailureImpact::Manual, "no other node can take over");
            return Some(finding.closed_by("no-node", ADD_NODE));
        }
        if missing_voters > 0 {
            let reason = "the cluster would lose its quorum, so no machine could be rescheduled or renew its lease";
            return Some(Remedies::add_voters(workload.finding(FailureImpact::Manual, reason), missing_voters));
        }
        let mut first_obstacle = None;
        for machine in workload.running.iter().filter(|machine| is_on_lost_node(outage, machine)) {
            let Some(obstacle) = cluster.forecast.obstacle(outage, machine) else {
                let finding = workload.finding(FailureImpact::Restart, "restarts on another node");
                return Some(if workload.can_scale_out() {
                    remedies.scale_out(finding, workload.name)
                } else {
                    finding
                });
            };
            first_obstacle.get_or_insert(obstacle);
        }
        let blocked = workload.finding(FailureImpact::Manual, "has no ready machine on a remaining node");
        match first_obstacle {
            Some(Obstacle::Pinned(_)) if workload.service.is_some_and(|service| service.spec.every_node) => {
                return Some(blocked.closed_by("no-node", ADD_NODE));
            }
            Some(obstacle) => return Some(remedies.remove(blocked, obstacle)),
            None => {}
        }
        let is_stuck = |machine: &&MachineRecord| machine.placement.is_none() && machine.wait_reason.is_some();
        match workload.running.as_slice() {
            [] => None,
            machines if machines.iter().all(is_stuck) => {
                Some(Remedies::new(self.facts, &cluster.current_outage).schedule(blocked, machines[0]))
            }
            _ => Some(workload.finding(FailureImpact::Restart, "has no ready machine on a remaining node")),
        }
    }

    fn volume_finding(&self, outage: &Outage, volume: &VolumeRecord, holders: &BTreeSet<NodeId>) -> Option<Finding> {
        let (facts, name, remedies) = (self.facts, &volume.name, Remedies::new(self.facts, outage));
        let mut remaining = holders.iter().copied().filter(|node| !outage.has_lost(*node)).peekable();
        if remaining.peek().is_none() {
            let lost = Finding::new(FailureImpact::Lost, facts.volume_subject(volume), "");
            return Some(match volume.options.outside {
                Some(_) => remedies.host_directory(lost, volume),
                None => after_loss(facts, Some(outage), Data::Volume(volume), remedies.missing_copy(lost, volume)),
            });
        }
        volume.primary.filter(|primary| outage.has_lost(primary.node) || !holders.contains(&primary.node))?;
        let subject = facts.volume_subject(volume);
        if !remaining.any(|node| facts.cluster.forecast.is_copy_recent(volume, node)) {
            return Some(remedies.beyond_max_loss(Finding::new(FailureImpact::Manual, subject, ""), volume));
        }
        let (copy, bound_ms) = match &volume.options.sync {
            None => ("a copy", volume.max_loss_ms()),
            Some(sync) if volume.copies.iter().all(|copy| sync.is_in_sync(copy.node)) => ("an in-sync copy", Some(0)),
            Some(_) => ("a copy whose loss was accepted", None),
        };
        let reason = format!("volume {name} fails over to {copy}");
        Some(Finding::new(FailureImpact::Restart, subject, reason).losing(bound_ms))
    }

    fn disk_finding(&self, outage: &Outage, machine: &'a MachineRecord) -> Finding {
        let (kind, name) = self.facts.workload_of(machine);
        let subject = format!("{kind} {name}");
        if machine.spec.options.on_loss == OnLoss::Restart {
            let reason = "restarts on another node with a new disk, without the files outside its volumes";
            return without_disk(Finding::new(FailureImpact::Restart, subject, reason), machine);
        }
        let lost = Finding::new(FailureImpact::Lost, subject, "");
        let lost = about_machine(lost, &machine.name, "waits for its disk, which has no copy");
        Remedies::new(self.facts, outage).restart_on_loss(lost, &machine.name)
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
            return Some(after_loss(facts, Some(outage), Data::Store, finding.closed_by("no-store-replica", ADD_NODE)));
        }
        // A write whose push failed reaches the other replicas with the next sync.
        let bound_ms = (SYNC_INTERVAL + PUSH_TIMEOUT).as_millis() as u64;
        let reason = "its key-value store continues on the other replicas";
        Some(Finding::new(FailureImpact::NoDowntime, facts.subject(), reason).losing(Some(bound_ms)))
    }
}
