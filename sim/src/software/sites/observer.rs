//! Follows the newest committed state of every site and the running machines, and checks the invariants
//! I26 to I31, I34, I51 and I52.

use std::collections::{BTreeMap, BTreeSet};

use fabric::{MachineId, NodeId};
use raft_store::command::Phase;
use raft_store::state::State;

use super::groups::{GroupHistory, GroupView};
use super::setup::{
    self, COLLIDING, DATABASE, GROUPS, GUEST_TENANT, PRIVATE_TENANT, SERVICE, SHARED_TENANT, UNLINKED_MACHINE, name,
};
use super::unit::{self, UnitHistory};
use crate::actor::{HostId, Recorder};
use crate::invariants::site_isolation::Isolation;
use crate::invariants::{site_convergence, site_grants, site_overwrites, unit_convergence};
use crate::kernel::RunningMachine;
use crate::scenario::TransferStep;
use crate::site::Site;
use crate::volumes::VolumeStore;

/// A step that a transfer has just reached.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReachedStep {
    pub group: &'static str,
    pub source: Site,
    pub step: TransferStep,
    /// Whether the step is that of the unit, of which `group` is a part.
    pub is_unit: bool,
}

#[derive(Debug)]
struct Newest {
    index: u64,
    state: State,
    unlinked_machine: Option<MachineId>,
}

#[derive(Debug)]
pub(super) struct Observer {
    host_count: u64,
    newest: BTreeMap<Site, Newest>,
    groups: Vec<GroupHistory>,
    pub unit: Option<UnitHistory>,
    pub now_us: u64,
    running: BTreeSet<MachineId>,
    /// Only the first violation among running machines is reported, since it repeats at every step.
    has_failed: bool,
    pub nodes: BTreeMap<HostId, NodeId>,
    pub isolation: Isolation,
    /// The sites at which a disk was full.
    pub full_disks: BTreeSet<Site>,
    /// The names in requests that were sent over a revoked link.
    pub revoked_probes: BTreeSet<String>,
    pub counts: BTreeMap<String, u64>,
}

/// The step that a change of phase at `site` begins, and the source of that transfer.
fn transfer_step(site: Site, before: Phase, after: Phase) -> Option<(Site, TransferStep)> {
    Some(match (before, after) {
        (_, Phase::Stopping) => (site, TransferStep::Stopping),
        (_, Phase::Prepared) => (site.peer(), TransferStep::Prepared),
        (_, Phase::Released) => (site, TransferStep::Released),
        (_, Phase::Starting) => (site.peer(), TransferStep::Starting),
        (Phase::Starting, Phase::Primary) => (site.peer(), TransferStep::Primary),
        (Phase::Released, Phase::Standby) => (site, TransferStep::Standby),
        _ => return None,
    })
}

fn counter_name(before: Phase, after: Phase) -> Option<&'static str> {
    Some(match (before, after) {
        (Phase::Stopping, Phase::Released) => "transfers-released",
        (Phase::Stopping, Phase::Primary) => "transfers-aborted",
        (Phase::Standby | Phase::Released, Phase::Starting) => "promotions-forced",
        (before, Phase::Standby) if before.is_owner() => "primaries-superseded",
        _ => return None,
    })
}

impl Observer {
    pub(super) fn new(host_count: u64, store: VolumeStore, has_unit: bool) -> Self {
        let names = GROUPS.map(|(group, _)| group).into_iter().chain(unit::PARTS.into_iter().filter(|_| has_unit));
        let groups = names.map(|group| GroupHistory::new(group, store.clone())).collect();
        let (newest, running, nodes, isolation, full_disks, revoked_probes, counts) = Default::default();
        Observer {
            host_count,
            newest,
            groups,
            unit: has_unit.then(UnitHistory::default),
            now_us: 0,
            running,
            has_failed: false,
            nodes,
            isolation,
            full_disks,
            revoked_probes,
            counts,
        }
    }

    pub(super) fn count(&mut self, situation: &str) {
        *self.counts.entry(situation.to_owned()).or_default() += 1;
    }

    pub(super) fn state(&self, site: Site) -> Option<&State> {
        self.newest.get(&site).map(|newest| &newest.state)
    }

    pub(super) fn group(&self, name: &str) -> &GroupHistory {
        self.groups.iter().find(|group| group.name == name).expect("a group of this run")
    }

    pub(super) fn request_force(&mut self, name: &str, site: Site) {
        self.groups.iter_mut().filter(|group| group.name == name).for_each(|group| group.request_force(site));
    }

    pub(super) fn is_running(&self, site: Site, group: &str) -> bool {
        self.group(group).view(site).machines.iter().any(|machine| self.running.contains(machine))
    }

    pub(super) fn storage_host(&self, site: Site, group: &str) -> Option<HostId> {
        let node = self.group(group).view(site).node?;
        self.nodes.iter().find(|(_, other)| **other == node).map(|(host, _)| *host)
    }

    pub(super) fn begin_calm(&mut self) {
        self.groups.iter_mut().for_each(GroupHistory::begin_calm);
    }

    /// Checks a state, unless another node of the site has already applied it.
    pub(super) fn observe(&mut self, recorder: &Recorder, site: Site, index: u64, state: &State) -> Vec<ReachedStep> {
        let mut steps = Vec::new();
        if self.newest.get(&site).is_some_and(|newest| newest.index >= index) {
            return steps;
        }
        let unlinked_machine = setup::machine(state, PRIVATE_TENANT, UNLINKED_MACHINE).map(|machine| machine.id);
        self.newest.insert(site, Newest { index, state: state.clone(), unlinked_machine });
        let mut violations = Vec::from_iter(site_grants::check(state, GUEST_TENANT, &self.revoked_probes));
        let is_deployed = site == Site::Fra && state.service(&name(SHARED_TENANT), &name(COLLIDING)).is_some();
        violations.extend(site_overwrites::check_collision(COLLIDING, is_deployed));
        for group in self.groups.iter_mut().filter(|_| site != Site::Lon) {
            let view = GroupView::read(state, group.name);
            if let Some(record) = view.record.as_ref().filter(|_| view.record != group.view(site).record) {
                let (name, ownership, has_diverged) = (group.name, record.ownership, record.has_diverged);
                recorder
                    .event(format_args!("group {name} at {}: {ownership:?}, diverged: {has_diverged}", site.name()));
            }
            if let Some((before, after)) =
                group.view(site).phase().zip(view.phase()).filter(|(one, other)| one != other)
            {
                let step = transfer_step(site, before, after);
                steps.extend(step.map(|(source, step)| ReachedStep {
                    group: group.name,
                    source,
                    step,
                    is_unit: false,
                }));
                if let Some(counter) = counter_name(before, after) {
                    *self.counts.entry(counter.to_owned()).or_default() += 1;
                }
            }
            violations.extend(group.update(site, view));
        }
        violations.iter().for_each(|violation| recorder.violation(violation));
        steps.extend(self.observe_unit(recorder, site, state));
        steps
    }

    fn observe_unit(&mut self, recorder: &Recorder, site: Site, state: &State) -> Option<ReachedStep> {
        let history = self.unit.as_mut().filter(|_| site != Site::Lon)?;
        let before = history.ownership(site);
        history.update(site, state).iter().for_each(|violation| recorder.violation(violation));
        let after = history.ownership(site).filter(|after| Some(*after) != before)?;
        recorder.event(format_args!("unit at {}: {after:?}", site.name()));
        let (counter, source, step) = match (before?.phase, after.phase) {
            (_, Phase::Stopping) => (None, site, Some(TransferStep::Stopping)),
            (_, Phase::Released) => (None, site, Some(TransferStep::Released)),
            (Phase::Stopping, Phase::Primary) => (Some("unit-aborted"), site, None),
            (_, Phase::Primary) if history.owners.is_forced(after.generation) => (Some("unit-forced"), site, None),
            (_, Phase::Primary) => {
                let counter = if site == unit::HOME { "unit-failed-back" } else { "unit-promoted" };
                (Some(counter), site.peer(), Some(TransferStep::Primary))
            }
            (before, _) => (before.is_owner().then_some("unit-superseded"), site, None),
        };
        counter.into_iter().for_each(|counter| self.count(counter));
        Some(ReachedStep { group: unit::PARTS[0], source, step: step?, is_unit: true })
    }

    pub(super) fn check_unit_settled(&mut self) -> Option<String> {
        let history = self.unit.as_ref()?;
        let sides = Site::PAIR.map(|site| history.side((site, self.state(site)), self.running.iter().copied()));
        self.count(if unit_convergence::is_split(&sides) { "unit-ends-split" } else { "unit-ends-whole" });
        unit_convergence::check(&sides, unit::SERVICES.len())
    }

    /// Checks the running machines, and lets those of groups write.
    pub(super) fn step(&mut self, running: &[(HostId, RunningMachine)]) -> Option<String> {
        self.running = running.iter().map(|(_, machine)| machine.id).collect();
        let mut violation = None;
        for group in &mut self.groups {
            let instance = |(host, machine): &(HostId, RunningMachine)| {
                let site = Site::PAIR.into_iter().find(|site| group.view(*site).machines.contains(&machine.id))?;
                Some((site, *self.nodes.get(host)?))
            };
            let instances: Vec<_> = running.iter().filter_map(instance).collect();
            violation = violation.or(group.write(&instances));
        }
        if let Some(history) = self.unit.as_mut().filter(|_| !self.isolation.has_local_faults) {
            violation = violation.or(history.check_machines(self.running.iter().copied(), self.now_us));
        }
        for (site, newest) in &self.newest {
            let is_running = newest.unlinked_machine.is_some_and(|machine| self.running.contains(&machine));
            violation = violation.or(self.isolation.check_machine(site.name(), is_running));
        }
        violation.filter(|_| !std::mem::replace(&mut self.has_failed, true))
    }

    /// Checks that the database has one primary and a standby, and that the primary is at `site` if that is given.
    pub(super) fn check_primary(&self, site: Option<Site>) -> Option<String> {
        let misplaced = || site.filter(|site| !self.is_running(*site, DATABASE));
        let unsettled = self.group(DATABASE).check_settled(|machine| self.running.contains(&machine));
        unsettled.or_else(|| misplaced().map(|site| format!("the group does not run at {}", site.name())))
    }

    fn check_service(&self, site: Site) -> Option<String> {
        let service = self.state(Site::Ams).and_then(|state| state.service(&name(SHARED_TENANT), &name(SERVICE)));
        let machines = self.state(site).into_iter().flat_map(|state| state.machines.values());
        let machines = machines.filter(|machine| self.unit.as_ref().is_none_or(|unit| !unit.has_machine(machine.id)));
        let running = machines.filter(|machine| machine.spec.service().is_some() && self.running.contains(&machine.id));
        let versions: Vec<_> = running.map(|machine| setup::version(&machine.spec)).collect();
        site_convergence::check_service(site.name(), &versions, service.and_then(|it| setup::version(&it.spec.machine)))
    }

    pub(super) fn final_violations(&self) -> Vec<String> {
        let is_running = |machine| self.running.contains(&machine);
        let groups = self
            .groups
            .iter()
            .flat_map(|group| [group.check_settled(is_running), group.check_retained(&self.full_disks)]);
        let unlinked = Site::ALL.into_iter().filter(|site| !site.hosts(self.host_count).is_empty()).map(|site| {
            let machine = self.newest.get(&site).and_then(|newest| newest.unlinked_machine);
            (!machine.is_some_and(is_running)).then(|| format!("I9: the unlinked machine at {} is down", site.name()))
        });
        groups.chain(Site::PAIR.map(|site| self.check_service(site))).chain(unlinked).flatten().collect()
    }
}
