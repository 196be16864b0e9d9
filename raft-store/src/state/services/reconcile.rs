//! Applies the reconcile steps that controllers plan for a service.
//!
//! Controllers plan from node observations, which the ledger does not have. Each plan carries the service's step
//! counter at planning time and is rejected if the counter has changed, so only one of several concurrent controllers
//! succeeds. Replica limits are enforced here, regardless of the plan. Names and ids of new machines are derived from
//! the log entry.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::human::count;
use fabric::model::{Desired, JobRun, Name, OnFailure, RolloutState, ServiceMember, ServiceRecord};
use fabric::{Backoff, Code, Digest, MachineId, NodeId, Reason, Refusal, reason};

use super::{ServiceKey, State, check_revision};
use crate::audit_text::ServiceEvent;
use crate::command::{Command, Outcome, PlaceItem, ServiceCommand, ServiceStep, ServiceSteps};
use crate::limits::{BACKGROUND_DRAIN_LEVEL, REASON_BYTES_MAX};
use crate::state::machines::QuotaCheck;
use crate::state::service_tokens::issue_token_if_enabled;
use crate::state::truncate;

/// Maximum steps per log entry.
const STEPS_MAX: usize = 128;
/// Backoff after a failed machine creation or job run.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));
/// Maximum lines of output stored per job run.
const LINES_MAX: usize = 20;
const LINE_BYTES_MAX: usize = 256;

fn back_off_ms(failures: u32) -> u64 {
    BACKOFF.delay_at(failures).as_millis() as u64
}

fn new_member(step: &ServiceStep) -> Option<ServiceMember> {
    let &ServiceStep::Add { number, template, node, run } = step else { return None };
    Some(ServiceMember { number, template, node, run_number: run, drain_start_ms: None })
}

impl State {
    pub(super) fn reconcile_service(
        &mut self,
        tenant: &Name,
        name: &Name,
        plan: &ServiceSteps,
    ) -> Result<Outcome, Refusal> {
        if !(1..=STEPS_MAX).contains(&plan.steps.len()) {
            return Err(Refusal::new(Code::Invalid, reason!(StepBatchSize, STEPS_MAX)).field("steps", plan.steps.len()));
        }
        let service = self.require_service(tenant, name)?;
        check_revision(Some(plan.expected_step_count), service.step_count)?;
        if plan.steps.iter().any(|step| matches!(step, ServiceStep::Add { .. })) {
            super::lifecycle::check_not_stopped(service)?;
        }
        let key = (tenant.clone(), name.clone());
        let mut first_error = None;
        let counts = (self.index.tallies.clone(), self.index.totals);
        let added = self.add_together(&key, &plan.steps);
        for step in &plan.steps[added..] {
            if let Err(refusal) = self.apply_service_step(&key, step) {
                first_error.get_or_insert(self.encode_reason(&refusal.reason()));
            }
        }
        // Undo the resource counting that `add_within_limits` did per machine. `execute_with_limits` counts the whole
        // entry afterwards, and would count these machines twice.
        (self.index.tallies, self.index.totals) = counts;
        let now_ms = self.now_ms();
        let Some(service) = self.services.get_mut(&key) else { return Ok(Outcome::Removed) };
        service.step_count += 1;
        match first_error {
            None => (service.failures, service.not_before_ms, service.wait_reason) = (0, 0, None),
            // Back off before the retry, since each attempt writes a log entry.
            Some(reason) => {
                service.not_before_ms = now_ms.saturating_add(back_off_ms(service.failures));
                service.failures = service.failures.saturating_add(1);
                service.wait_reason = Some(reason);
            }
        }
        Ok(Outcome::Done { revision: service.revision })
    }

    fn apply_service_step(&mut self, key: &ServiceKey, step: &ServiceStep) -> Result<(), Refusal> {
        let (now_ms, revision) = (self.now_ms(), self.revision());
        let (token_generation, level) = (self.next_token_generation(), self.settings.feature_level);
        if let Some(member) = new_member(step) {
            return self.admit_member(key, member);
        }
        match step {
            ServiceStep::Place { number, candidates } => return self.place_member(key, *number, candidates),
            ServiceStep::Restart { machine } => return self.restart_member(key, *machine),
            ServiceStep::Stop { machine } if self.index.machine_services.get(machine) == Some(key) => {
                return self.set_desired(*machine, Desired::Stopped, None, None).map(drop);
            }
            ServiceStep::Remove { machine } | ServiceStep::Retry { machine, .. } => {
                self.remove_member(key, *machine)?
            }
            _ => {}
        }
        let may_roll_back = matches!(step, ServiceStep::FinishUpdate { failure: Some(_) });
        let replaced_access = if may_roll_back { self.service_access(&key.0, &key.1) } else { None };
        let Some(service) = self.services.get_mut(key) else { return Ok(()) };
        match step {
            ServiceStep::Add { .. }
            | ServiceStep::Remove { .. }
            | ServiceStep::Place { .. }
            | ServiceStep::Restart { .. }
            | ServiceStep::Stop { .. } => {}
            ServiceStep::Withdraw { machine, is_withdrawn } => {
                super::restart::set_withdrawn(service, *machine, is_withdrawn.then_some(now_ms));
            }
            ServiceStep::Evict(eviction) => super::evictions::record(service, eviction, now_ms),
            ServiceStep::EndEviction { machine } => service.options.evictions.retain(|it| it.machine != *machine),
            ServiceStep::Retire { machine } => {
                service.options.restarting.remove(machine);
                if let Some(member) = service.members.get_mut(machine) {
                    member.drain_start_ms.get_or_insert(now_ms);
                }
            }
            ServiceStep::FinishUpdate { failure } => {
                // Reindex the domains, because a rollback may restore a template with different ones.
                self.index.index_domains(service, false);
                let had_token = service.spec.machine.options.api;
                let rolls_back = finish_update(service, failure.as_deref(), now_ms, level);
                if rolls_back {
                    issue_token_if_enabled(service, had_token, token_generation, now_ms);
                    service.revision = revision;
                }
                self.index.index_domains(service, true);
                if rolls_back && let Some(access) = &replaced_access {
                    self.keep_access_rules(&key.0, &key.1, access);
                }
            }
            ServiceStep::Scale { replicas } => (service.scaled_replicas, service.scaled_ms) = (*replicas, now_ms),
            ServiceStep::StartRun { due_ms, skipped } => start_run(service, *due_ms, *skipped, now_ms, level),
            ServiceStep::Retry { run, .. } => {
                if let Some(run) = service.runs.iter_mut().find(|it| it.number == *run) {
                    run.not_before_ms = now_ms.saturating_add(back_off_ms(run.attempts));
                }
            }
            ServiceStep::EndRun { run, failure, last_lines } => {
                if let Some(run) = service.runs.iter_mut().find(|it| it.number == *run && it.ended_ms.is_none()) {
                    let lines = last_lines.iter().skip(last_lines.len().saturating_sub(LINES_MAX));
                    run.last_lines = lines.map(|line| truncate(line, LINE_BYTES_MAX)).collect();
                    run.failure = failure.as_deref().map(|failure| truncate(failure, REASON_BYTES_MAX));
                    run.ended_ms = Some(now_ms);
                }
            }
        }
        Ok(())
    }

    /// Applies a plan's leading `Add` steps with a single check of the limits, which costs more than a step. Returns the
    /// number of steps applied: none if any would fail.
    fn add_together(&mut self, key: &ServiceKey, steps: &[ServiceStep]) -> usize {
        let members: Vec<ServiceMember> = steps.iter().map_while(new_member).collect();
        if members.len() < 2 || !self.enforces_shares() {
            return 0;
        }
        let token = self.services.get(key).and_then(|service| service.options.requested_by.clone());
        let before = self.clone();
        if members.iter().all(|member| self.add_member(key, *member, QuotaCheck::Enforce).is_ok()) {
            let mut changed = self.update_tallies(&before);
            changed.dedup();
            if self.check_changes(&before, &changed, token.as_ref()).is_ok() {
                return members.len();
            }
        }
        *self = before;
        0
    }

    /// Adds a machine, and reverts the change if it exceeds a tenant limit. Limits apply as if the client that last
    /// changed the service had created the machine.
    pub(super) fn add_within_limits(&mut self, key: &ServiceKey, member: ServiceMember) -> Result<(), Refusal> {
        let token = self.services.get(key).and_then(|service| service.options.requested_by.clone());
        if !self.enforces_shares() || (token.is_none() && self.bounds_of(&key.0).is_none()) {
            return self.add_member(key, member, QuotaCheck::Enforce);
        }
        let before = self.clone();
        self.add_member(key, member, QuotaCheck::Enforce)?;
        let changed = self.update_tallies(&before);
        self.check_changes(&before, &changed, token.as_ref()).inspect_err(|_| *self = before)
    }

    /// Creates a machine for a service, unless the service is at its limit.
    pub(super) fn add_member(
        &mut self,
        key: &ServiceKey,
        member: ServiceMember,
        quota: QuotaCheck,
    ) -> Result<(), Refusal> {
        let Some(service) = self.services.get(key) else { return Ok(()) };
        let (tenant, service_name) = key;
        let is_gone = |id: &&MachineId| self.machines.get(*id).is_none_or(|it| it.desired == Desired::Deleted);
        let mut gone: BTreeSet<MachineId> = service.members.keys().filter(is_gone).copied().collect();
        if self.settings.feature_level >= BACKGROUND_DRAIN_LEVEL {
            let draining = service.surplus_draining(&gone);
            gone.extend(draining);
        }
        let is_full = match member.run_number {
            0 => service.is_full(self.has_groups(), &gone, member.node),
            run => service.members.iter().any(|(id, other)| other.run_number == run && !gone.contains(id)),
        };
        if is_full {
            return Err(Refusal::new(Code::Limit, reason!(ServiceFull, service_name)));
        }
        let Some((machine, image)) = service.find_template(member.template) else {
            let message = reason!(TemplateNotFound, service_name, member.template);
            return Err(Refusal::new(Code::NotFound, message));
        };
        let mut spec = machine.clone();
        spec.pinned = member.node.or(spec.pinned);
        spec.options.resolve_replica_volumes(&member);
        self.check_predecessors(service, &spec)?;
        self.check_replica_origins(tenant, service_name, &spec)?;
        let full_name = format!("{service_name}-{}", member.number);
        let name: Name = full_name.parse().map_err(|_| Refusal::new(Code::Invalid, reason!(InvalidName, full_name)))?;
        if self.machine_by_name(tenant, &name).is_some() {
            return Err(Refusal::new(Code::Exists, reason!(MachineExists, tenant, name)));
        }
        self.check_no_service(tenant, &name)?;
        let Digest(hash) = Digest::of(format!("{tenant}/{name} by {}", self.revision()).as_bytes());
        let mut id = MachineId::default();
        id.0.copy_from_slice(&hash[..16]);
        self.add_machine((id, tenant, &name), &spec, image, Desired::Running, quota)?;
        self.index.machine_services.insert(id, key.clone());
        if let Some(service) = self.services.get_mut(key) {
            service.members.insert(id, member);
            if let Some(run) = service.runs.iter_mut().find(|run| run.number == member.run_number) {
                run.attempts += 1;
            }
        }
        Ok(())
    }

    /// Places one of the service's machines. If no candidate has capacity, the machine stays pending and the
    /// rescheduler retries later.
    fn place_member(&mut self, key: &ServiceKey, number: u32, candidates: &[NodeId]) -> Result<(), Refusal> {
        let mut members = self.services.get(key).into_iter().flat_map(|service| &service.members);
        let member = members.find(|(_, member)| member.number == number);
        let Some(machine) = member.and_then(|(id, _)| self.machines.get(id)) else { return Ok(()) };
        let (machine, expected_epoch) = (machine.id, machine.epoch);
        self.place(&[PlaceItem { machine, expected_epoch, candidates: candidates.to_vec(), reason: None }]).map(drop)
    }

    /// Deletes a machine, if it belongs to the service.
    fn remove_member(&mut self, key: &ServiceKey, machine: MachineId) -> Result<(), Refusal> {
        if self.index.machine_services.get(&machine) == Some(key) {
            self.retire_machine(machine)?;
        }
        Ok(())
    }

    /// Deletes a machine that its service no longer needs, and has its node quarantine the disk. The disk of a job's run
    /// ends with the run.
    pub(super) fn retire_machine(&mut self, id: MachineId) -> Result<(), Refusal> {
        let is_replica = self.service_of(id).is_some_and(|service| service.spec.job.is_none());
        if self.has_safe_defaults() && is_replica && self.machine_of(id)?.desired != Desired::Deleted {
            self.change_machine(id, |machine| machine.spec.options.history.retired = true);
        }
        self.set_desired(id, Desired::Deleted, None, None).map(drop)
    }

    /// Audit details for reconcile steps: the event kind, followed by a description.
    pub(in crate::state) fn reconcile_details(&self, command: &Command) -> Option<String> {
        let Command::Service { tenant, name, command: request } = command else { return None };
        let ServiceCommand::Reconcile(plan) = &**request else { return None };
        let service = self.service(tenant, name)?;
        let reason = service.rollout.reason.as_deref().map_or(reason!(MachinesNotReady), Reason::from);
        let details = plan.steps.iter().find_map(|step| match step {
            ServiceStep::FinishUpdate { .. } => Some(match service.rollout.state {
                RolloutState::RollingBack => ("service-rolls-back", reason!(RollingBack, reason)),
                RolloutState::Paused => ("service-paused", reason!(UpdatePaused, reason)),
                RolloutState::RolledBack => ("service-rolled-back", reason!(RolledBack)),
                _ => ("service-ready", reason!(ServiceReady)),
            }),
            ServiceStep::Scale { replicas } => {
                Some(("service-scaled", reason!(Autoscaled, count(*replicas as usize, "machine"))))
            }
            ServiceStep::Evict(it) => Some(("service-machines", reason!(ReplicaEvicting, self.name_of(it.from)))),
            ServiceStep::EndEviction { .. } => Some(("service-machines", reason!(EvictionEnded))),
            ServiceStep::Restart { .. } | ServiceStep::Withdraw { .. } => {
                Some(("service-machines", reason!(RestartingInPlace)))
            }
            ServiceStep::StartRun { skipped: true, .. } => Some(("job-skipped", reason!(RunSkipped))),
            ServiceStep::StartRun { .. } => Some(("job-begun", reason!(RunStarted))),
            ServiceStep::EndRun { failure: Some(failure), .. } => Some(("job-failed", reason!(RunFailed, failure))),
            ServiceStep::EndRun { .. } => Some(("job-done", reason!(RunCompleted))),
            _ => None,
        });
        let added = plan.steps.iter().filter(|step| matches!(step, ServiceStep::Add { .. })).count();
        let (kind, message) = details.unwrap_or_else(|| match added {
            0 => ("service-machines", reason!(MachinesRemoved)),
            added => ("service-machines", reason!(MachinesAdded, count(added, "machine"))),
        });
        Some(truncate(&ServiceEvent::format(kind, self.reason_text(message)), REASON_BYTES_MAX))
    }
}

/// Records that an update completed or failed. Returns true if that rolls back the spec.
fn finish_update(service: &mut ServiceRecord, failure: Option<&str>, now_ms: u64, level: u32) -> bool {
    let mut rolls_back = false;
    let state = match (service.rollout.state, failure) {
        (RolloutState::Running, None) => RolloutState::Done,
        (RolloutState::RollingBack, None) => RolloutState::RolledBack,
        (RolloutState::Running, Some(_)) => {
            let last_good = if level >= crate::limits::RELEASE_LEVEL {
                service.fallback_template()
            } else {
                service.last_good_template
            };
            let last_good = last_good.filter(|_| service.spec.update.on_failure == OnFailure::RollBack);
            rolls_back = last_good.is_some_and(|template| service.roll_back_to(template, now_ms));
            if rolls_back { RolloutState::RollingBack } else { RolloutState::Paused }
        }
        (RolloutState::RollingBack, Some(_)) => RolloutState::Paused,
        _ => return false,
    };
    if failure.is_none() {
        service.last_good_template = Some(service.template);
        service.readmit_restarting();
        service.options.restarting.clear();
    }
    let reason = failure.map(|failure| truncate(failure, REASON_BYTES_MAX)).or_else(|| service.rollout.reason.take());
    (service.rollout.state, service.rollout.since_ms, service.rollout.reason) = (state, now_ms, reason);
    rolls_back
}

/// Starts the run for a scheduled time. A duplicate request for the same time is ignored.
fn start_run(service: &mut ServiceRecord, due_ms: u64, skipped: bool, now_ms: u64, level: u32) {
    if service.runs.last().is_some_and(|last| due_ms <= last.due_ms) {
        return;
    }
    let failure = skipped.then(|| reason!(RunOverlapped).text_at(level));
    let ended_ms = skipped.then_some(now_ms);
    service.add_run(JobRun { due_ms, started_ms: now_ms, ended_ms, failure, ..JobRun::default() });
}
