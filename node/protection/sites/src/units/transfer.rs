//! The primary's side of a planned promotion.
//!
//! All parts copy while the unit runs. Once each is ready, the ungrouped services stop, the parts move, and the unit's
//! record follows. If this code fails or its node dies, the unit's task completes the promotion if a part has moved,
//! and otherwise restarts the ungrouped services.

use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, Digest};
use futures_util::future::join_all;
use raft_store::command::{Ownership, Phase, SiteAction};
use raft_store::policies::units::Unit;
use raft_store::state::{State, Topic};
use smartnode_api_types::backend::{Caller, Result, Rights, Write};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops;
use smartnode_cluster::wait_for_topics;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::cold_start::unconfirmed;
use super::definition::{Definition, is_deploying};
use super::outage::Forecast;
use super::plan::is_split;
use super::record::{SharedUnit, conflict};
use crate::gates::Gate;
use crate::grant::check_mutual;
use crate::groups::record::Group;
use crate::handle::Sites;
use crate::jobs::{Job, JobKind};
use crate::pipe::{self, Pipe, within};
use crate::protocol::Event;
use crate::protocol::units::{SyncReport, UnitRequest};

/// How long a promotion waits for a deployment, or for an earlier transfer of a part.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a promotion with a limit waits for the services to write less.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(300);
const STOP_TIMEOUT: Duration = Duration::from_secs(600);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Returns the downtime that a job reports at its end. Dropping the future cancels the job.
pub(super) async fn wait_for_job(mut events: Pipe, on_event: &(dyn Fn(Event) + Sync)) -> Result<Option<u64>> {
    loop {
        match pipe::receive_result(&mut events).await? {
            Event::Done { outage_ms } => return Ok(outage_ms),
            event => on_event(event),
        }
    }
}

fn cancelled() -> Failure {
    Failure::new(Code::Cancelled, "the promotion was cancelled")
}

impl Sites {
    pub(super) async fn run_unit_job(&self, unit: &Unit, job: &Job) -> Result<Event> {
        let prepared = tokio::select! {
            biased;
            () = job.events.closed() => return Err(cancelled()),
            prepared = self.prepare_transfer(unit, job) => prepared?,
        };
        let shared = self.shared_unit(unit)?;
        if !job.kind.is_transfer {
            return Ok(Event::Done { outage_ms: None });
        }
        let Some(digest) = prepared else {
            self.confirm_release(&shared).await?;
            return Ok(Event::Done { outage_ms: None });
        };
        let result = self.transfer_unit(&shared, digest, job).await;
        let now = self.shared_unit(unit)?;
        let parts = self.read(|state| now.part_phases(state));
        // Restart the services before the client learns of the failure.
        if now.phase() == Phase::Stopping && !is_split(now.phase(), &parts) {
            let _ = self.abort_unit_transfer(&now).await;
        }
        Ok(Event::Done { outage_ms: Some(result?.as_millis() as u64) })
    }

    /// Brings the standby up to date and checks it. Returns the digest of the definition that it has, or `None` if this
    /// site has released the unit already.
    async fn prepare_transfer(&self, unit: &Unit, job: &Job) -> Result<Option<Digest>> {
        let is_settled = |state: &State| {
            let parts = SharedUnit::read(state, unit).map(|shared| shared.part_phases(state)).unwrap_or_default();
            !is_deploying(state, unit) && !parts.iter().any(|part| part.is_transferring())
        };
        if !self.read(is_settled) {
            job.phase("waiting for a deployment or move", 0);
            let topics = [Topic::Policies, Topic::Deployments];
            let settled = timeout(SETTLE_TIMEOUT, wait_for_topics(&self.cluster, &topics, is_settled)).await;
            settled.map_err(|_| conflict(format!("{unit} is still being deployed or moved")))?;
        }
        crate::remote::found(self.exchange_unit(&self.shared_unit(unit)?, None).await)?;
        let shared = self.shared_unit(unit)?;
        if !shared.phase().is_owner() {
            return Ok(None);
        }
        if shared.phase() == Phase::Unconfirmed {
            return Err(unconfirmed(&shared));
        }
        self.read(|state| shared.check_not_from_backup(state))?;
        job.phase("sending images and specs", 0);
        let (rule, mut definition) = self.read(|state| (shared.rule(state), Definition::read(state, &shared)));
        let rule = rule.ok_or_else(|| conflict(format!("{unit} is no longer declared to have a standby")))?;
        if definition.is_empty() {
            return Err(conflict(format!("{unit} has no services")).hint("deploy it first"));
        }
        self.read(|state| check_mutual(state, shared.site(), shared.tenant()))?;
        // A new group adds its volumes' claims to the definition.
        for is_last in [false, true] {
            let (refusal, _) = self.send_definition((&self.shared_unit(unit)?, &rule), &definition).await?;
            refusal.map_or(Ok(()), Err)?;
            let now = self.read(|state| Definition::read(state, &shared));
            if is_last || now.digest == definition.digest {
                break;
            }
            definition = now;
        }
        let shared = self.shared_unit(unit)?;
        self.mirror_unit_stores(&shared).await?;
        self.call::<()>(shared.site(), &shared.request(UnitRequest::CheckCapacity { others: Vec::new() })).await?;
        let has_mounting_job = |state: &State| {
            state.ungrouped_services(unit).iter().any(|service| !service.spec.machine.options.volumes.is_empty())
        };
        // A job's machine would fail this check, but is deleted before the parts stop.
        if !self.read(has_mounting_job) {
            self.check_parts_can_stop(&shared).await?;
        }
        Ok(Some(definition.digest))
    }

    fn remaining_parts(&self, shared: &SharedUnit) -> Vec<Group> {
        self.read(|state| shared.parts(state)).into_iter().filter(|part| part.phase() != Phase::Standby).collect()
    }

    async fn check_parts_can_stop(&self, shared: &SharedUnit) -> Result<()> {
        let caller = Caller::new("sites", Rights::Tenant(shared.tenant().clone()));
        let rehearsal = Write { caller, idempotency: None, if_revision: None, dry_run: true };
        for part in self.remaining_parts(shared) {
            self.write(&rehearsal, &part.key, SiteAction::Stop).await?;
        }
        Ok(())
    }

    /// Reports a failure to `failed` too, so that the other parts need not wait.
    async fn move_part(&self, part: &Group, job: &Job, failed: &mpsc::UnboundedSender<Failure>) -> Result<()> {
        let moved = async {
            // Another leader would not hold the part at the gate.
            if self.cluster.ledger().status().leader != Some(self.cluster.me()) {
                return Err(Failure::unreachable("the leader has changed"));
            }
            let events = self.start_job(part, JobKind::transfer(job.kind.max_outage_ms)).await?;
            wait_for_job(events, &|event| job.report(event)).await
        };
        moved.await.map(drop).inspect_err(|failure| _ = failed.send(failure.clone()))
    }

    /// Moves the parts that an interrupted promotion has left. The unit is down already, so no limit applies.
    pub(super) async fn move_remaining_parts(&self, shared: &SharedUnit) -> Result<()> {
        self.wait_for_writers(shared).await?;
        let parts = self.remaining_parts(shared);
        let moves = parts.iter().map(|part| async move {
            wait_for_job(self.start_job(part, JobKind::transfer(None)).await?, &|_| {}).await.map(drop)
        });
        join_all(moves).await.into_iter().collect()
    }

    async fn forecast(&self, shared: &SharedUnit, parts: Vec<Option<Duration>>) -> Result<Forecast> {
        let start = Instant::now();
        self.exchange_unit(shared, None).await?;
        let round_trip = start.elapsed();
        self.mirror_unit_stores(shared).await?;
        let (stores, mut restart) = (start.elapsed().saturating_sub(round_trip), Duration::ZERO);
        for part in self.remaining_parts(shared) {
            restart = restart.max(self.last_restart(&part).await.unwrap_or_default());
        }
        Ok(Forecast { round_trip, stores, restart, parts })
    }

    /// Returns once all parts have little left to send, and the whole unit would stay within the job's limit.
    async fn wait_until_stoppable(&self, shared: &SharedUnit, gate: &Gate<'_>, job: &Job) -> Result<()> {
        while gate.final_syncs().is_none() {
            sleep(POLL_INTERVAL).await;
        }
        let Some(limit) = job.kind.max_outage_ms.map(Duration::from_millis) else { return Ok(()) };
        let deadline = Instant::now() + CONVERGE_TIMEOUT;
        loop {
            let measured = self.forecast(shared, Vec::new()).await?;
            let forecast = Forecast { parts: gate.final_syncs().unwrap_or_default(), ..measured };
            match forecast.check(&shared.unit.to_string(), limit) {
                Err(_) if Instant::now() < deadline => job.phase("waiting for fewer writes", 900),
                checked => return checked,
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the time from the first stop until the other site has taken over.
    async fn transfer_unit(&self, shared: &SharedUnit, digest: Digest, job: &Job) -> Result<Duration> {
        let parts = self.remaining_parts(shared);
        if let Some(limit) = job.kind.max_outage_ms.map(Duration::from_millis) {
            let idle = self.forecast(shared, vec![Some(Duration::ZERO); parts.len()]).await?;
            idle.check(&shared.unit.to_string(), limit)?;
        }
        let gate = self.gates.close(parts.iter().map(|part| part.key.clone()).collect());
        let (failed, mut failures) = mpsc::unbounded_channel();
        let mut moves = Box::pin(join_all(parts.iter().map(|part| self.move_part(part, job, &failed))));
        let stop = async {
            tokio::select! {
                biased;
                () = job.events.closed() => return Err(cancelled()),
                ready = self.wait_until_stoppable(shared, &gate, job) => ready?,
            }
            self.stop_services(shared, digest, job).await
        };
        let stopped = tokio::select! {
            biased;
            Some(failure) = failures.recv() => Err(failure),
            stopped = stop => stopped,
            // Only a failure ends a held transfer.
            results = &mut moves, if !parts.is_empty() => Err(results.into_iter().find_map(Result::err).unwrap_or_else(cancelled)),
        };
        let start = match stopped {
            Ok(start) => start,
            Err(failure) => {
                drop(moves);
                gate.cancel().await;
                return Err(failure);
            }
        };
        drop(gate);
        let failure = moves.await.into_iter().find_map(Result::err);
        if !self.remaining_parts(shared).is_empty() {
            let failure = failure.unwrap_or_else(|| conflict(format!("a part of {} has returned", shared.unit)));
            return Err(failure.hint("if a part has moved, the rest follows by itself; otherwise, repeat the command"));
        }
        self.release_unit(&self.shared_unit(&shared.unit)?).await?;
        self.confirm_release(shared).await?;
        failure.map_or(Ok(start.elapsed()), Err)
    }

    /// Stops the ungrouped services, and returns when it did.
    async fn stop_services(&self, shared: &SharedUnit, digest: Digest, job: &Job) -> Result<Instant> {
        let changed =
            |state: &State| is_deploying(state, &shared.unit) || Definition::read(state, shared).digest != digest;
        if self.read(changed) {
            return Err(
                conflict(format!("{} was changed during the promotion", shared.unit)).hint("repeat the command")
            );
        }
        job.report(Event::Stopped);
        job.phase("stopping", 900);
        let start = Instant::now();
        self.set_unit_ownership(shared, shared.record.ownership.with_phase(Phase::Stopping)).await?;
        self.wait_for_writers(shared).await?;
        self.check_parts_can_stop(shared).await.map(|()| start)
    }

    /// Waits until the ungrouped services that can write to a store or volume have exited.
    async fn wait_for_writers(&self, shared: &SharedUnit) -> Result<()> {
        let (tenant, caller) = (shared.tenant(), Caller::new("sites", Rights::Operator));
        let writers: Vec<(Name, bool)> = self.read(|state| {
            let services = state.ungrouped_services(&shared.unit).into_iter();
            let writers = services.filter(|it| {
                let options = &it.spec.machine.options;
                !options.kv.is_empty() || !options.volumes.is_empty()
            });
            writers.map(|service| (service.name.clone(), service.spec.job.is_some())).collect()
        });
        let exited = async {
            for (name, is_job) in &writers {
                while *is_job && self.read(|state| state.service(tenant, name).is_some_and(|it| !it.members.is_empty()))
                {
                    sleep(POLL_INTERVAL).await;
                }
                let wait = ops::GetService::at(tenant.as_str(), name.as_str()).wait("stopped");
                let wait = wait.with(ops::WaitOptions::TIMEOUT_MS, 20_000);
                while let Some(failure) = self.call_api(&caller, wait.clone()).await.err().filter(|_| !*is_job) {
                    if failure.class != Class::Timeout {
                        return Err(failure);
                    }
                }
            }
            Ok(())
        };
        within(STOP_TIMEOUT, "the services to stop", exited).await
    }

    pub(super) async fn abort_unit_transfer(&self, shared: &SharedUnit) -> Result<()> {
        self.set_unit_ownership(shared, shared.record.ownership.with_phase(Phase::Primary)).await.map(drop)
    }

    /// Stops the ungrouped services, sends their last writes, and commits the release.
    pub(super) async fn release_unit(&self, shared: &SharedUnit) -> Result<()> {
        self.read(|state| check_mutual(state, shared.site(), shared.tenant()))?;
        let shared = match shared.phase() {
            Phase::Primary => {
                self.set_unit_ownership(shared, shared.record.ownership.with_phase(Phase::Stopping)).await?
            }
            Phase::Stopping => shared.clone(),
            _ => return Ok(()),
        };
        self.wait_for_writers(&shared).await?;
        if !self.read(|state| shared.is_from_backup(state)) {
            self.mirror_unit_stores(&shared).await?;
            let synced = SyncReport { age_ms: Some(0), problem: None };
            self.record_unit_sync(&shared, &synced).await;
            self.exchange_unit(&shared, Some(synced)).await?;
        }
        let released = Ownership { generation: shared.generation() + 1, phase: Phase::Released, attempt: 0 };
        self.set_unit_ownership(&shared, released).await.map(drop)
    }

    /// Tells the other site of the release, and returns once that is the primary.
    async fn confirm_release(&self, shared: &SharedUnit) -> Result<()> {
        let (unit, deadline) = (&shared.unit, Instant::now() + CONFIRM_TIMEOUT);
        loop {
            let report = self.exchange_unit(&self.shared_unit(unit)?, None).await;
            match (report, self.shared_unit(unit)?.phase()) {
                (Ok(report), Phase::Standby) if report.ownership.phase.is_owner() => return Ok(()),
                (Ok(_), Phase::Standby) => return Err(conflict(format!("{unit} has no primary"))),
                _ if Instant::now() < deadline => sleep(RETRY_DELAY).await,
                _ => {
                    let message = format!("{unit} now belongs to site {}, which has not confirmed it", shared.site());
                    return Err(Failure::new(Code::Timeout, message).hint("it starts there once the sites reconnect"));
                }
            }
        }
    }
}
