//! Restarts, stops and starts of services.
//!
//! A stopped service keeps its machines, and with them their disks, addresses, ports and domains. Its spec can still
//! change, but takes effect only when the service starts again.

use fabric::model::{
    Desired, JobRun, Name, Rollout, RolloutState, SecretRef, ServiceChange, ServiceMember, ServiceRecord, ServiceSpec,
};
use fabric::{Code, MachineId, Refusal, reason};

use crate::policies::sites::SPARE_JOB_LABEL;
use crate::state::State;
use crate::state::machines::QuotaCheck;

pub(super) fn check_not_stopped(service: &ServiceRecord) -> Result<(), Refusal> {
    if !service.options.stopped {
        return Ok(());
    }
    let name = &service.name;
    Err(Refusal::new(Code::NotWanted, reason!(ServiceStopped, name))
        .field("service", name)
        .hint(reason!(StartService, name)))
}

fn check_not_job(service: &ServiceRecord) -> Result<(), Refusal> {
    if service.spec.job.is_none() {
        return Ok(());
    }
    let name = &service.name;
    Err(Refusal::new(Code::Invalid, reason!(JobHasNoReplicas, name))
        .field("service", name)
        .hint(reason!(RunJobNow, name)))
}

fn is_rolling(service: &ServiceRecord) -> bool {
    matches!(service.rollout.state, RolloutState::Running | RolloutState::RollingBack)
}

impl State {
    /// Marks all machines as outdated. New secret versions form a new template, so that they can be rolled back.
    pub(super) fn with_restart(&self, service: &ServiceRecord, update_secrets: bool) -> Result<ServiceRecord, Refusal> {
        check_not_job(service)?;
        check_not_stopped(service)?;
        let (mut changed, mut machine) = (service.clone(), service.spec.machine.clone());
        for text in machine.options.secrets.values_mut().filter(|_| update_secrets) {
            if let Some(secret) = SecretRef::parse(text) {
                *text = secret.name.to_string();
            }
        }
        let machine = self.pin_secret_versions(&service.tenant, &machine)?.into_owned();
        if machine != service.spec.machine {
            changed.set_template(machine, service.image, self.now_ms());
            if service.scaled_replicas == 0 {
                // As in an update, a machine must test the new template before it counts as good.
                (changed.scaled_replicas, changed.scaled_ms) = (1, self.now_ms());
            }
        }
        changed.options.restarting.clear();
        for member in changed.members.values_mut().filter(|member| member.template == changed.template) {
            member.template = 0;
        }
        changed.rollout = Rollout { state: RolloutState::Running, since_ms: self.now_ms(), reason: None };
        Ok(changed)
    }

    pub(super) fn with_stopped(&self, service: &ServiceRecord, stopped: bool) -> Result<ServiceRecord, Refusal> {
        check_not_job(service)?;
        let mut changed = service.clone();
        changed.options.stopped = stopped;
        if stopped {
            changed.options.evictions.clear();
            changed.readmit_restarting();
        }
        if service.options.stopped && !stopped && is_rolling(service) {
            // Time spent stopped does not count towards the readiness deadline.
            changed.rollout.since_ms = self.now_ms();
        }
        Ok(changed)
    }

    /// Applies a service's stop or start to its machines.
    pub(super) fn switch_members(&mut self, tenant: &Name, name: &Name, change: &ServiceChange) {
        let (desired, force) = match change {
            ServiceChange::Stop { force } => (Desired::Stopped, *force),
            ServiceChange::Start => (Desired::Running, false),
            _ => return,
        };
        let Some(service) = self.service(tenant, name).cloned() else { return };
        for (id, member) in &service.members {
            let Some(machine) = self.machines.get(id) else { continue };
            let killed_run = force.then_some(machine.restarts);
            let resumes_rollout =
                desired == Desired::Running && machine.desired == Desired::Stopped && is_rolling(&service);
            if resumes_rollout && service.awaits_restart(*id) {
                // Fails only if the machine is already being deleted.
                let _ = self.restart_member(&(tenant.clone(), name.clone()), *id);
                continue;
            }
            // An old version must not run again only to be replaced: it may no longer match the data.
            let is_outdated = resumes_rollout && member.template != service.template;
            // These calls fail only if the machine is already being deleted.
            if !is_outdated {
                let _ = self.set_desired(*id, desired, killed_run, None);
            }
            if is_outdated || (desired == Desired::Stopped && member.drain_start_ms.is_some()) {
                let _ = self.retire_machine(*id);
            }
        }
    }

    /// Starts or stops a service, if there is one with this name, for a change of its site.
    pub(in crate::state) fn switch_service(&mut self, tenant: &Name, name: &Name, runs: bool) {
        match self.service(tenant, name) {
            Some(service) if service.spec.job.is_some() => self.switch_job(service.clone(), runs),
            Some(_) => {
                let change = if runs { ServiceChange::Start } else { ServiceChange::Stop { force: false } };
                // Fails only for a job.
                let _ = self.change_service(tenant, name, &change, None);
                self.switch_members(tenant, name, &change);
            }
            None => {}
        }
    }

    pub(super) fn is_spare_job(&self, spec: &ServiceSpec) -> bool {
        spec.job.is_some() && spec.machine.labels.contains_key(SPARE_JOB_LABEL) && self.has_site_safety()
    }

    /// Suspends or resumes a job. Runs that were due meanwhile belong to the other site, and are not made up.
    fn switch_job(&mut self, mut job: ServiceRecord, runs: bool) {
        if job.options.stopped != runs {
            return;
        }
        let (now_ms, machines) = (self.now_ms(), job.members.keys().copied().collect::<Vec<_>>());
        if job.runs.is_empty() && job.spec.job.as_ref().is_some_and(|it| it.schedule.is_none()) {
            job.add_run(JobRun { due_ms: now_ms, started_ms: now_ms, ..JobRun::default() });
        }
        for run in job.runs.iter_mut().filter(|run| run.ended_ms.is_none()) {
            // A run without attempts counts as skipped, and raises no alert.
            (run.ended_ms, run.attempts) = (Some(now_ms), 0);
            run.failure = Some(self.reason_text(reason!(RunAtOtherSite)));
        }
        (job.options.stopped, job.rollout.since_ms) = (!runs, now_ms);
        (job.revision, job.step_count) = (self.revision(), job.step_count + 1);
        self.put_service(job);
        for id in machines {
            // Fails only if the machine is already being deleted.
            let _ = self.set_desired(id, Desired::Deleted, None, None);
        }
    }

    /// Creates the replicas that a service lacks. Only for trying out, on a copy of the state, whether they would fit.
    pub(in crate::state) fn add_missing_replicas(&mut self, tenant: &Name, name: &Name) -> Result<(), Refusal> {
        let Some(service) = self.service(tenant, name) else { return Ok(()) };
        let (taken, template) = (self.taken_replica_numbers(service), service.template);
        let missing = (service.replicas() as usize).saturating_sub(service.members.len());
        for number in (1..).filter(|number| !taken.contains(number)).take(missing) {
            let member = ServiceMember { number, template, node: None, run_number: 0, drain_start_ms: None };
            self.add_member(&(tenant.clone(), name.clone()), member, QuotaCheck::Enforce)?;
        }
        Ok(())
    }

    /// Rejects the start of a single machine of a stopped service.
    pub(super) fn check_member_start(&self, machine: MachineId) -> Result<(), Refusal> {
        self.service_of(machine).map_or(Ok(()), check_not_stopped)
    }
}
