//! A service's record in the ledger.

use std::collections::{BTreeMap, BTreeSet};

use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize};

use super::{ServiceOptions, ServiceSpec, UpdateOrder};
use crate::extension::WithExtension;
use crate::ids::{Digest, MachineId, NodeId};
use crate::model::{MachineSpec, Name};
use crate::records;

/// Number of previous templates kept for rollbacks.
const HISTORY_MAX: usize = 5;
/// Number of a job's runs that are kept.
const RUNS_MAX: usize = 20;

/// The spec and image from which a service's machines are created.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct TemplateV1 {
    /// Identifies the template within its service. A rollback reuses the number.
    pub number: u64,
    #[rkyv(with = WithExtension)]
    pub machine: MachineSpec,
    pub image: Digest,
    /// When this template was superseded, Unix milliseconds.
    pub until_ms: u64,
}
pub type Template = TemplateV1;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceMemberV1 {
    /// Appended to the service name to form the machine name.
    pub number: u32,
    /// Number of the template that the machine was created from. Reset to 0 by a restart or token rotation, which
    /// makes the machine outdated.
    pub template: u64,
    /// The assigned node, for `every_node` services.
    pub node: Option<NodeId>,
    /// Number of the job run that the machine belongs to; 0 if the service is not a job.
    pub run_number: u64,
    /// When the machine started draining, Unix milliseconds. It finishes its requests while ports and DNS names point
    /// to other machines.
    pub drain_start_ms: Option<u64>,
}
pub type ServiceMember = ServiceMemberV1;

/// Progress of an update.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RolloutStateV1 {
    /// Old machines are being replaced by new ones.
    #[default]
    Running,
    /// All machines are up to date.
    Done,
    /// New machines did not become ready. The update is paused until a user resumes it or rolls it back.
    Paused,
    /// New machines did not become ready; they are being replaced by the last good template.
    RollingBack,
    /// All machines have the last good template again.
    RolledBack,
}
pub type RolloutState = RolloutStateV1;

/// An update of a service's machines.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct RolloutV1 {
    pub state: RolloutState,
    /// Time of the last state change, Unix milliseconds.
    pub since_ms: u64,
    /// Why the update failed.
    pub reason: Option<String>,
}
pub type Rollout = RolloutV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct JobRunV1 {
    /// Sequence number within the job, starting at 1.
    pub number: u64,
    /// The scheduled start time, Unix milliseconds.
    pub due_ms: u64,
    /// Start time, Unix milliseconds.
    pub started_ms: u64,
    pub attempts: u32,
    /// No retry before this time, Unix milliseconds.
    pub not_before_ms: u64,
    /// End time, Unix milliseconds; `None` while running.
    pub ended_ms: Option<u64>,
    /// Why the run failed or was skipped. `None` if it is still running or has succeeded.
    pub failure: Option<String>,
    /// The last lines of output.
    pub last_lines: Vec<String>,
}
pub type JobRun = JobRunV1;

/// A service's record in the ledger.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ServiceRecordV1 {
    pub tenant: Name,
    /// Unique among the tenant's services.
    pub name: Name,
    #[rkyv(with = WithExtension)]
    pub spec: ServiceSpec,
    /// Digest of the image, resolved when the spec was set.
    pub image: Digest,
    /// Number of the current template, which consists of `spec.machine` and `image`.
    pub template: u64,
    /// The largest template number so far.
    pub highest_template: u64,
    /// The last template whose machines were all ready.
    pub last_good_template: Option<u64>,
    /// Previous templates, oldest first.
    pub history: Vec<Template>,
    /// Progress of the current update.
    pub rollout: Rollout,
    /// All machines, including those being replaced.
    pub members: BTreeMap<MachineId, ServiceMember>,
    /// The replica count chosen by the autoscaler.
    pub scaled_replicas: u32,
    /// When `scaled_replicas` last changed, Unix milliseconds.
    pub scaled_ms: u64,
    /// Job runs, oldest first.
    pub runs: Vec<JobRun>,
    /// Number of rescheduler steps applied to this service. Acts as a version, which ensures that each step is based on
    /// the result of the previous one.
    pub step_count: u64,
    /// Why a machine cannot be created. May hold an encoded reason, so use [`Self::wait_message`] to display it.
    pub wait_reason: Option<String>,
    /// Number of consecutive failed rescheduler steps, used for backoff.
    pub failures: u32,
    /// No new machine before this time, Unix milliseconds.
    pub not_before_ms: u64,
    /// Creation time, Unix milliseconds.
    pub created_ms: u64,
    /// Ledger index of the last change of its spec.
    pub revision: u64,
    /// Extension fields.
    #[rkyv(with = Skip)]
    pub options: ServiceOptions,
}
pub type ServiceRecord = ServiceRecordV1;

records!(ServiceRecordV1 = (27, 1));

crate::extensible!(ServiceRecordV1, options: ServiceOptions);

impl ServiceRecordV1 {
    /// A new service. The ledger assigns its revision.
    pub fn new((tenant, name): (Name, Name), spec: ServiceSpec, image: Digest, created_ms: u64) -> Self {
        // Jobs have no rollout, since each run creates its own machine.
        let state = if spec.job.is_some() { RolloutState::Done } else { RolloutState::Running };
        ServiceRecordV1 {
            tenant,
            name,
            scaled_replicas: spec.replicas,
            spec,
            image,
            template: 1,
            highest_template: 1,
            last_good_template: None,
            history: Vec::new(),
            rollout: Rollout { state, since_ms: created_ms, reason: None },
            members: BTreeMap::new(),
            scaled_ms: created_ms,
            runs: Vec::new(),
            step_count: 0,
            wait_reason: None,
            failures: 0,
            not_before_ms: 0,
            created_ms,
            revision: 0,
            options: ServiceOptions::default(),
        }
    }

    /// Why the service is waiting, as text for users.
    pub fn wait_message(&self) -> Option<String> {
        self.wait_reason.as_deref().map(crate::reason::render_reason)
    }

    /// The desired number of machines. Does not apply to `every_node` services.
    pub fn replicas(&self) -> u32 {
        match self.spec.effective_scaling() {
            Some(scaling) => self.scaled_replicas.clamp(scaling.min, scaling.max.max(scaling.min)),
            None => self.spec.replicas,
        }
    }

    /// Returns the machine spec and image digest of the template with this number.
    pub fn find_template(&self, template: u64) -> Option<(&MachineSpec, Digest)> {
        if template == self.template {
            return Some((&self.spec.machine, self.image));
        }
        let earlier = self.history.iter().find(|earlier| earlier.number == template)?;
        Some((&earlier.machine, earlier.image))
    }

    /// Digests of the images of all its templates, since a rollback needs earlier ones.
    pub fn images(&self) -> impl Iterator<Item = Digest> + '_ {
        self.history.iter().map(|earlier| earlier.image).chain([self.image])
    }

    /// Whether one more machine would violate the update policy. `node` is the target node for `every_node` services.
    ///
    /// Start-first updates allow a surge above the desired count; stop-first updates do not, and also count the
    /// machines in `deleting`. For `shared_writes` see [`ServiceSpec::update_order_with`].
    pub fn is_full(&self, shared_writes: bool, deleting: &BTreeSet<MachineId>, node: Option<NodeId>) -> bool {
        let stop_first = self.spec.update_order_with(shared_writes) == UpdateOrder::StopFirst;
        let existing = |(id, member): &(&MachineId, &ServiceMember)| {
            member.node == node && (stop_first || !deleting.contains(*id))
        };
        let existing = self.members.iter().filter(existing).count();
        let desired = if self.spec.every_node { 1 } else { self.replicas() as usize };
        let surge = match (stop_first, self.spec.every_node) {
            (true, _) => 0,
            (false, true) => 1,
            (false, false) => self.spec.update.parallelism as usize,
        };
        existing >= desired + surge
    }

    /// Returns up to `parallelism` draining machines that should not count towards the replica limit, so that the
    /// update can continue while they drain. Add them to the `deleting` argument of [`is_full`](Self::is_full).
    pub fn surplus_draining(&self, deleting: &BTreeSet<MachineId>) -> Vec<MachineId> {
        let draining =
            self.members.iter().filter(|(id, member)| member.drain_start_ms.is_some() && !deleting.contains(*id));
        draining.map(|(id, _)| *id).take(self.spec.update.parallelism as usize).collect()
    }

    /// Sets the current template and moves the previous one to the history.
    pub fn set_template(&mut self, machine: MachineSpec, image: Digest, now_ms: u64) {
        if image != self.image || !differs_only_in_secrets(&machine, &self.spec.machine) {
            self.options.restarting.clear();
        }
        let existing = self.history.iter().position(|earlier| earlier.machine == machine && earlier.image == image);
        let number = match existing {
            Some(at) => self.history.remove(at).number,
            None => self.highest_template + 1,
        };
        self.highest_template = self.highest_template.max(number);
        let previous = Template {
            number: std::mem::replace(&mut self.template, number),
            machine: std::mem::replace(&mut self.spec.machine, machine),
            image: std::mem::replace(&mut self.image, image),
            until_ms: now_ms,
        };
        self.history.push(previous);
        if self.history.len() > HISTORY_MAX {
            // The last good template is kept, since a rollback needs it.
            let oldest = self.history.iter().position(|earlier| Some(earlier.number) != self.last_good_template);
            self.history.remove(oldest.unwrap_or(0));
        }
    }

    /// Whether a restart in place has yet to reach this machine.
    pub fn awaits_restart(&self, machine: MachineId) -> bool {
        let is_outdated = self.members.get(&machine).is_some_and(|member| member.template != self.template);
        is_outdated && self.options.restarting.contains(&machine)
    }

    /// Whether the machine is draining in order to be deleted. One that drains for a restart stays.
    pub fn is_leaving(&self, machine: MachineId) -> bool {
        let is_draining = self.members.get(&machine).is_some_and(|member| member.drain_start_ms.is_some());
        is_draining && !self.options.restarting.contains(&machine)
    }

    /// Routes requests to all machines again that were withdrawn for a restart.
    pub fn readmit_restarting(&mut self) {
        for machine in &self.options.restarting {
            if let Some(member) = self.members.get_mut(machine) {
                member.drain_start_ms = None;
            }
        }
    }

    /// The last good template, unless its image must not find data that the current one may have converted.
    pub fn fallback_template(&self) -> Option<u64> {
        let keeps_image = self.spec.machine.labels.get(crate::model::NO_DOWNGRADE_LABEL).is_some_and(|it| it == "true");
        let has_same_image = |number: &u64| self.find_template(*number).is_some_and(|(_, image)| image == self.image);
        self.last_good_template.filter(|number| !keeps_image || has_same_image(number))
    }

    /// Returns false if the template is no longer in the history.
    pub fn roll_back_to(&mut self, template: u64, now_ms: u64) -> bool {
        let Some(earlier) = self.history.iter().find(|earlier| earlier.number == template).cloned() else {
            return false;
        };
        self.set_template(earlier.machine, earlier.image, now_ms);
        true
    }

    /// Issues a new token. Machines read their token only when they start, so all of them become outdated.
    pub fn rotate_token(&mut self, generation: u64, now_ms: u64) {
        self.options.token_generation = Some(generation);
        if self.spec.job.is_some() || self.members.is_empty() {
            return;
        }
        self.options.restarting.clear();
        self.members.values_mut().for_each(|member| member.template = 0);
        if matches!(self.rollout.state, RolloutState::Done | RolloutState::RolledBack) {
            self.rollout = Rollout { state: RolloutState::Running, since_ms: now_ms, reason: None };
        }
    }

    /// Adds a run with the next number, and forgets the oldest runs if there are too many.
    pub fn add_run(&mut self, run: JobRun) {
        let number = self.runs.last().map_or(1, |last| last.number + 1);
        self.runs.push(JobRun { number, ..run });
        if self.runs.len() > RUNS_MAX {
            // Prefer to evict a finished run.
            let oldest = self.runs.iter().position(|run| run.ended_ms.is_some());
            self.runs.remove(oldest.unwrap_or(0));
        }
    }
}

/// A machine reads its secrets at each start, so such a difference needs no new machine.
fn differs_only_in_secrets(one: &MachineSpec, other: &MachineSpec) -> bool {
    let mut one = one.clone();
    one.options.secrets.clone_from(&other.options.secrets);
    one == *other
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extension::{decode, encode};
    use crate::model::Vni;

    fn machine(argument: &str) -> MachineSpec {
        MachineSpec { command: vec![argument.into()], ..MachineSpec::new("shell".parse().unwrap()) }
    }

    fn record() -> ServiceRecord {
        let spec = ServiceSpec { replicas: 3, ..ServiceSpec::new(machine("v1")) };
        let key = ("acme".parse().unwrap(), "web".parse().unwrap());
        ServiceRecord { last_good_template: Some(1), revision: 1, ..ServiceRecord::new(key, spec, Digest([1; 32]), 0) }
    }

    fn member(node: Option<NodeId>) -> ServiceMember {
        ServiceMember { number: 1, template: 1, node, run_number: 0, drain_start_ms: None }
    }

    #[test]
    fn rollback_restores_the_template_number() {
        let mut service = record();
        service.set_template(machine("v2"), Digest([1; 32]), 5);
        assert_eq!((service.template, service.history.len()), (2, 1));
        assert!(service.roll_back_to(1, 6) && !service.roll_back_to(7, 6));
        assert_eq!((service.template, service.highest_template, &service.spec.machine), (1, 2, &machine("v1")));
        service.set_template(machine("v1"), Digest([2; 32]), 7);
        assert_eq!(service.template, 3, "another content under the same name");
        assert_eq!(service.find_template(1), Some((&machine("v1"), Digest([1; 32]))));
        assert_eq!(decode::<ServiceRecord>(&encode(&service)), Ok(service));
    }

    #[test]
    fn service_addresses_round_trip() {
        let mut service = record();
        let addresses = vec!["10.0.200.1".parse().unwrap(), "fd00::8000:0:0:1".parse().unwrap()];
        service.options.addresses.insert(Vni::new(7).unwrap(), addresses);
        let bytes = encode(&service);
        assert_eq!(decode::<ServiceRecord>(&bytes), Ok(service));
        let text = br#"{"addresses":{"7":["10.0.200.1","fd00::8000:0:0:1"]}}"#;
        assert!(bytes.windows(text.len()).any(|window| window == text));
    }

    #[test]
    fn last_good_template_is_never_evicted() {
        let mut service = record();
        for version in 2..20 {
            service.set_template(machine(&format!("v{version}")), Digest([1; 32]), version);
        }
        assert_eq!((service.history.len(), service.history[0].number), (HISTORY_MAX, 1));
        assert!(service.roll_back_to(1, 20));
    }

    #[test]
    fn there_are_never_more_machines_than_the_policy_allows() {
        let mut service = record();
        let ids = [1, 2, 3, 4].map(|n| MachineId([n; 16]));
        let none = BTreeSet::new();
        service.members = ids[..3].iter().map(|id| (*id, member(None))).collect();
        assert!(!service.is_full(true, &none, None), "one more while they are replaced");
        service.members.insert(ids[3], member(None));
        assert!(service.is_full(true, &none, None) && !service.is_full(true, &[ids[0]].into(), None));
        service.spec.update.order = Some(UpdateOrder::StopFirst);
        service.members.remove(&ids[3]);
        assert!(service.is_full(true, &[ids[0]].into(), None), "a machine that is being deleted may still be running");
        service.members.remove(&ids[0]);
        assert!(!service.is_full(true, &none, None));
        service.spec.every_node = true;
        let node = Some(NodeId([1; 32]));
        service.members = [(ids[0], member(node))].into();
        assert!(service.is_full(true, &none, node) && !service.is_full(true, &none, Some(NodeId([2; 32]))));
    }

    #[test]
    fn surplus_draining_is_limited_by_parallelism() {
        let mut service = record();
        let ids = [1, 2, 3, 4].map(|n| MachineId([n; 16]));
        service.members = ids.iter().map(|id| (*id, member(None))).collect();
        let mut deleting = BTreeSet::new();
        assert_eq!(service.surplus_draining(&deleting), []);
        for id in &ids[..2] {
            service.members.get_mut(id).unwrap().drain_start_ms = Some(1);
        }
        assert_eq!(service.surplus_draining(&deleting), [ids[0]]);
        assert!(service.is_full(true, &deleting, None) && !service.is_full(true, &[ids[0]].into(), None));
        deleting.insert(ids[0]);
        assert_eq!(service.surplus_draining(&deleting), [ids[1]]);
        service.spec.update.parallelism = 3;
        assert_eq!(service.surplus_draining(&BTreeSet::new()), ids[..2]);
    }

    #[test]
    fn active_run_is_not_evicted() {
        let mut service = record();
        service.add_run(JobRun::default());
        for _ in 0..30 {
            service.add_run(JobRun { ended_ms: Some(1), ..JobRun::default() });
        }
        assert_eq!((service.runs.len(), service.runs[0].number), (RUNS_MAX, 1));
        assert_eq!(service.runs.last().map(|run| run.number), Some(31));
    }
}
