//! Runs one drill at this site: builds the clone, checks it, and removes it.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, human};
use raft_store::policies::drills::{self, Drill};
use raft_store::policies::units::Unit;
use smartnode_api_types::backend::{Caller, Result, Write};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{CreateNetwork, CreateService, DrillResult, Service, internal_firewall};
use smartnode_cluster::Progress;
use tokio::time::Instant;

use super::plan::{ClonedService, Plan};
use super::source::Source;
use crate::handle::Protect;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A machine that has exited this often is not merely waiting for another service.
const RESTARTS_MAX: u32 = 6;
const SUBNET_ATTEMPTS_MAX: u32 = 5;

/// A drill that has passed all checks.
pub(super) struct Trial {
    pub unit: Unit,
    pub source: Source,
    pub plan: Plan,
    /// Creates and enters the clone.
    pub caller: Caller,
    /// The service of the clone that runs the command, and the command.
    pub command: Option<(Name, Vec<String>)>,
    pub timeout: Duration,
}

pub(super) fn cancelled() -> Failure {
    Failure::new(Code::Cancelled, "the drill was cancelled")
}

/// Why a service is not healthy, and its machine.
fn describe_wait(original: &str, service: &Service) -> (String, Option<String>) {
    let machine = service.machines.iter().find(|machine| !machine.ready);
    let cause = machine.and_then(|it| it.reason.as_deref().or(it.last_exit.as_deref())).or(service.waiting.as_deref());
    (format!("{original} is not healthy: {}", cause.unwrap_or("starting")), machine.map(|it| it.name.clone()))
}

impl Protect {
    /// `write` is the user's, so that the audit log names who started the drill.
    pub(super) async fn run_trial(&self, write: &Write, trial: &Trial, progress: &Progress) -> Result<()> {
        let (id, tenant) = (&trial.plan.id, &trial.unit.tenant);
        let (operation, node) = (progress.id(), self.cluster.me());
        let record = Drill { unit: trial.unit.clone(), operation, node, resources: trial.plan.resources() };
        let write = Write { idempotency: None, if_revision: None, ..write.clone() };
        self.parts.requests.set_policy(&write, drills::set(tenant, id, Some(&record))).await?;
        // Of two concurrent drills, the one with the later record sees the other.
        self.check_no_drill(&trial.unit, Some(id.as_str())).await?;
        trial.plan.notes.iter().for_each(|note| progress.add_note(note.clone()));

        let (started, mut unhealthy) = (Instant::now(), None);
        let ended = tokio::select! {
            biased;
            () = progress.cancelled.cancelled() => None,
            ended = tokio::time::timeout(trial.timeout, self.try_clone(trial, progress, &mut unhealthy)) => Some(ended),
        };
        let was_interrupted = !matches!(ended, Some(Ok(_)));
        let result = match ended {
            None => Err(cancelled()),
            Some(Ok(result)) => result,
            Some(Err(_)) => {
                let (limit, phase) = (human::duration(trial.timeout), progress.view().phase);
                Err(Failure::new(Code::Timeout, format!("timed out after {limit}: {phase}"))
                    .hint("if the clone only needs more time, raise --timeout"))
            }
        };
        if !progress.cancelled.is_cancelled() {
            if let Some(machine) = unhealthy {
                self.note_log(trial, &machine, progress).await;
            }
            self.publish_result(trial, self.summarize(trial, &result, started.elapsed()), progress).await;
        }
        let last = progress.view();
        self.remove_clone(id, &record, was_interrupted, progress).await;
        if result.is_err() {
            // The error is reported with the phase in which it happened.
            progress.set_phase(&last.phase, last.progress_permille);
        }
        result.map(drop)
    }

    fn summarize(&self, trial: &Trial, result: &Result<u64>, elapsed: Duration) -> DrillResult {
        match result {
            Err(failure) => DrillResult { problem: Some(failure.to_string()), ..DrillResult::default() },
            Ok(data_ms) => DrillResult {
                problem: None,
                duration_ms: elapsed.as_millis() as u64,
                age_ms: self.cluster.ledger().now_ms().saturating_sub(*data_ms),
                volumes: trial.plan.volumes.keys().cloned().collect(),
            },
        }
    }

    /// Returns the time of the oldest data. `unhealthy` is the machine that the drill is waiting for.
    async fn try_clone(&self, trial: &Trial, progress: &Progress, unhealthy: &mut Option<String>) -> Result<u64> {
        let Trial { unit, source, plan, caller, .. } = trial;
        let (started, started_ms) = (Instant::now(), self.cluster.ledger().now_ms());
        progress.set_phase("copying data", 100);
        if let Some(network) = &plan.network {
            self.create_private_network(trial, network).await?;
        }
        for (reference, name) in &plan.secrets {
            let secret =
                source.definition().secret(reference).ok_or_else(|| Failure::not_found("secret", reference))?;
            self.send(caller, ops::SetSecret::at(unit.tenant.as_str(), name.as_str()).body(&secret.value)).await?;
        }
        let data_ms = self.copy_data((caller, &unit.tenant), source, plan, progress).await?;
        progress.set_phase("starting", 500);
        self.start_services(trial, progress, unhealthy).await?;
        let age = human::duration(Duration::from_millis(started_ms.saturating_sub(data_ms)));
        progress.add_note(format!(
            "the clone of {unit} was healthy after {}; its data was {age} old",
            human::duration(started.elapsed())
        ));
        if let Some((service, command)) = &trial.command {
            self.run_command(trial, service, command, progress).await?;
        }
        Ok(data_ms)
    }

    /// The firewall must exist from the start and names the subnets, so a dry run chooses those first.
    async fn create_private_network(&self, trial: &Trial, name: &Name) -> Result<()> {
        let create = || ops::CreateNetwork::at(trial.unit.tenant.as_str());
        let (name, ipv6) = (name.to_string(), trial.plan.has_ipv6);
        let request = CreateNetwork { name, subnets: Vec::new(), ipv6, mtu: None, firewall: Vec::new(), attach: None };
        let mut attempts = 1;
        loop {
            let subnets = self.call(&trial.caller, create().dry_run(true).body(&request)).await?.subnets;
            let private = CreateNetwork { firewall: internal_firewall(&subnets), subnets, ..request.clone() };
            match self.send(&trial.caller, create().body(&private)).await {
                Err(failure) if failure.refusal.code == Code::Overlap && attempts < SUBNET_ATTEMPTS_MAX => {
                    attempts += 1
                }
                result => return result.map(drop),
            }
        }
    }

    pub(super) async fn cloned_service(&self, trial: &Trial, name: &Name) -> Result<Service> {
        let get = ops::GetService::at(trial.unit.tenant.as_str(), name.as_str()).linearizable();
        Ok(self.call(&trial.caller, get).await?.item)
    }

    /// Creates each service once its dependencies are healthy, and waits until all are healthy at the same time.
    async fn start_services(&self, trial: &Trial, progress: &Progress, unhealthy: &mut Option<String>) -> Result<()> {
        let mut pending: Vec<&ClonedService> = trial.plan.services.iter().collect();
        let mut created: Vec<&ClonedService> = Vec::new();
        loop {
            let (mut waiting, mut first) = (BTreeSet::new(), None);
            for clone in &created {
                let service = self.cloned_service(trial, &clone.name).await?;
                if service.ready > 0 {
                    continue;
                }
                let (reason, machine) = describe_wait(&clone.original, &service);
                if service.machines.iter().any(|it| it.restarts.unwrap_or(0) >= RESTARTS_MAX) {
                    *unhealthy = machine;
                    return Err(Failure::new(Code::Failed, reason).hint("the notes of the drill have its log"));
                }
                waiting.insert(clone.original.as_str());
                first = first.or(Some((reason, machine)));
            }
            *unhealthy = first.as_ref().and_then(|(_, machine)| machine.clone());
            match &first {
                Some((reason, _)) => progress.set_phase(reason, 600),
                None if pending.is_empty() => return Ok(()),
                None => {}
            }
            waiting.extend(pending.iter().map(|it| it.original.as_str()));
            let (mut due, mut later): (Vec<&ClonedService>, Vec<&ClonedService>) =
                pending.into_iter().partition(|it| it.after.iter().all(|name| !waiting.contains(name.as_str())));
            if due.is_empty() && first.is_none() {
                // The remaining services depend on each other.
                due.append(&mut later);
            }
            for clone in due {
                let request = CreateService { name: clone.name.to_string(), spec: clone.spec.clone() };
                self.send(&trial.caller, ops::CreateService::at(trial.unit.tenant.as_str()).body(&request)).await?;
                created.push(clone);
            }
            pending = later;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
