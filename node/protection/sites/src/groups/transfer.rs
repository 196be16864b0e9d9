//! The primary's side of a transfer: copies while the machines run, stops them, and hands over ownership.
//!
//! If this code fails or its node dies before the release is committed, the group's task aborts the transfer. After
//! that, the task completes it.

use std::time::Duration;

use fabric::{Code, Digest};
use raft_store::command::{Phase, SiteAction};
use raft_store::state::{State, Topic};
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_cluster::wait_for_topics;
use tokio::time::{Instant, sleep, timeout};

use super::outage::{CONVERGE_TIMEOUT, Forecast, Pass, Step, overrun_note};
use super::record::{Group, START_POLL_INTERVAL, START_TIMEOUT, is_running};
use super::sync::Sender;
use crate::grant::check_mutual;
use crate::handle::Sites;
use crate::jobs::Job;
use crate::pipe::{self, within};
use crate::protocol::{Event, GroupRequest, SendCommand, SendResult};
use crate::remote::{Remote, is_transient};

/// How long the stopped machines wait for their node to return its lease waivers.
const WAIVER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);

fn cancelled() -> Failure {
    Failure::new(Code::Cancelled, "the move was cancelled")
}

async fn timed_pass(sender: &mut Sender) -> Result<Pass> {
    let start = Instant::now();
    let behind_bytes = match sender.run(SendCommand::Sync).await? {
        SendResult::Behind(bytes) => Some(bytes),
        _ => None,
    };
    Ok(Pass { took: start.elapsed(), behind_bytes })
}

impl Sites {
    /// Returns once little is left to send, with the version of the specs that the standby has.
    async fn pre_copy(&self, group: &Group, job: &Job) -> Result<(Sender, Digest)> {
        job.phase("sending images and specs", 0);
        // The other site may not have learned yet that the last transfer has ended.
        let standby = crate::remote::found(self.exchange(group, None).await)?;
        let version = self.send_specs(group, true).await?;
        self.withdraw_volumes(group, standby).await?;
        let asked = Instant::now();
        self.call::<()>(group.site(), &group.request(GroupRequest::CheckCapacity)).await?;
        let limit = job.kind.max_outage_ms.map(Duration::from_millis);
        let round_trip = asked.elapsed();
        let mut forecast = Forecast::new(limit, round_trip, self.last_restart(group).await)?;
        self.retain_peer_checkpoints(group, job).await?;
        job.phase("copying volumes", 100);
        let mut sender = self.open_sender(group).await?;
        if let Some(start) = self.sync_volumes(&mut sender, Some(job)).await? {
            self.confirm_sync(group, start, None).await?;
            sender.run(SendCommand::Verify).await?;
        }
        self.call::<()>(group.site(), &group.request(GroupRequest::CheckCapacity)).await?;
        sender.run(SendCommand::PrepareStop).await?;
        let converged = timeout(
            limit.map_or(Duration::MAX, |_| CONVERGE_TIMEOUT),
            self.converge((group, job), &mut sender, &mut forecast),
        )
        .await;
        converged.unwrap_or_else(|_| Err(forecast.limit_error()))?;
        forecast.warning().into_iter().for_each(|warning| job.report(Event::Note(warning)));
        self.mirror_group_stores(group).await?;
        // The groups of a unit stop together.
        while !self.gates.may_stop(&group.key, forecast.final_sync()) {
            sleep(crate::gates::PASS_DELAY).await;
            forecast.next_step(timed_pass(&mut sender).await?);
        }
        Ok((sender, version))
    }

    /// Has the standby retain its earlier checkpoints while the machines still run here.
    async fn retain_peer_checkpoints(&self, group: &Group, job: &Job) -> Result<()> {
        if group.record.interval_ms == 0 || group.record.volumes.is_empty() {
            return Ok(());
        }
        let mut stream = match self.open::<()>(group.site(), &group.request(GroupRequest::RetainCheckpoints)).await {
            Ok(((), stream)) => stream,
            Err(failure) if is_transient(&failure) => return Err(failure),
            // The site has no checkpoints to retain.
            Err(_) => return Ok(()),
        };
        job.phase("retaining earlier checkpoints", 50);
        let lost: Vec<String> = pipe::receive_result(&mut stream).await?;
        if !lost.is_empty() {
            let (site, names) = (group.site(), lost.join(", "));
            job.report(Event::Note(format!(
                "warning: site {site} failed to retain the earlier checkpoints of {names}; see smartnode events there"
            )));
        }
        Ok(())
    }

    /// Syncs until the machines may stop.
    async fn converge(&self, (group, job): (&Group, &Job), sender: &mut Sender, forecast: &mut Forecast) -> Result<()> {
        loop {
            let start = Instant::now();
            let synced_at = match forecast.next_step(timed_pass(sender).await?) {
                Step::Stop => return Ok(()),
                Step::Sync => continue,
                Step::Wait => Some(start),
                Step::Measure(bytes) => {
                    let start = Instant::now();
                    sender.reach_checkpoint().await?.inspect(|_| forecast.record_rate(bytes, start.elapsed()))
                }
            };
            job.phase("waiting for fewer writes", 900);
            if let Some(at) = synced_at {
                self.confirm_sync(group, at, None).await?;
            }
            // Each pass pauses the writers briefly.
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the downtime, if any machine was running.
    pub(super) async fn transfer(&self, group: &Group, job: &Job) -> Result<Option<u64>> {
        let (mut sender, version) = tokio::select! {
            biased;
            () = job.events.closed() => return Err(cancelled()),
            copied = self.pre_copy(group, job) => copied?,
        };
        let node_of = |group: &Group| self.read(|state| state.site_group_node(group.tenant(), &group.record));
        let (node, start) = (sender.node(), Instant::now());
        // The grant may have been withdrawn during the copy.
        let check_grant = |group: &Group| self.read(|state| check_mutual(state, group.site(), group.tenant()));
        check_grant(group)?;
        job.report(Event::Stopped);
        job.phase("stopping", 900);
        let index = self.submit(&group.key, SiteAction::Stop).await?;
        let group = self.group(&group.key)?;
        let ownership = group.record.ownership;
        // The ledger allows no change from here on.
        if ownership.phase != Phase::Stopping
            || self.read(|state| group.version(state)) != version
            || node_of(&group)? != node
        {
            return Err(Failure::new(Code::Conflict, format!("{} was changed during the move", group.key.name))
                .hint("retry the move"));
        }
        sender.run(SendCommand::AwaitStop { index }).await?;
        let stop_took = start.elapsed();
        let nonces = loop {
            if let SendResult::Current(nonces) = sender.run(SendCommand::Finish { index }).await? {
                break nonces;
            }
        };
        self.mirror_group_stores(&group).await?;
        let (running, checkpoints) =
            (group.record.running.clone(), group.record.volumes.iter().cloned().zip(nonces).collect());
        self.call::<()>(group.site(), &group.request(GroupRequest::Prepare { ownership, running, checkpoints }))
            .await?;
        let has_no_waiver = |state: &State| state.check_site_waivers(group.tenant(), &group.record).is_ok();
        let topics = Vec::from_iter(node.map(Topic::Node).into_iter().chain([Topic::Policies]));
        // The release is refused if this times out.
        let _ = timeout(WAIVER_TIMEOUT, wait_for_topics(&self.cluster, &topics, has_no_waiver)).await;
        check_grant(&group)?;
        self.submit(&group.key, SiteAction::Release { attempt: ownership.attempt }).await?;
        job.phase("starting", 950);
        let (released, started) = (Instant::now(), self.await_start(&group).await);
        self.record_sync(&group, start.elapsed(), None);
        let started = started?;
        if group.record.running.is_empty() {
            return Ok(None);
        }
        let (outage, restart) = (started - start, stop_took + (started - released));
        self.record_restart(&group, restart);
        let limit = job.kind.max_outage_ms.map(Duration::from_millis);
        overrun_note(limit, outage, restart).into_iter().for_each(|note| job.report(Event::Note(note)));
        Ok(Some(outage.as_millis() as u64))
    }

    /// Tells the other site of the release, and returns when its machines were seen running.
    async fn await_start(&self, released: &Group) -> Result<Instant> {
        let (site, name) = (released.site(), &released.key.name);
        let started = async {
            while self.group(&released.key)?.phase() == Phase::Released {
                if self.exchange(&self.group(&released.key)?, None).await.is_err() {
                    sleep(RETRY_DELAY).await;
                }
            }
            let remote = Remote { sites: self, site, tenant: released.tenant() };
            for machine in &released.record.running {
                let call = self.read(|state| released.running_call(state, machine));
                loop {
                    match remote.call(call.clone()).await {
                        Ok(response) if is_running(&response) => break,
                        Ok(_) => sleep(START_POLL_INTERVAL).await,
                        Err(failure) if is_transient(&failure) => sleep(RETRY_DELAY).await,
                        Err(failure) => return Err(failure),
                    }
                }
            }
            Ok(Instant::now())
        };
        within(START_TIMEOUT, "the machines", started).await.map_err(|failure| match failure.class {
            Class::Timeout => {
                let message = format!("{name} now belongs to site {site}, but is not known to run there yet");
                Failure::new(Code::Timeout, message).hint("smartnode standby list")
            }
            _ => {
                let message =
                    format!("{name} now belongs to site {site}, but failed to start: {}", failure.refusal.message);
                Failure::new(Code::Failed, message).hint(format!("to move it back: smartnode standby promote {name}"))
            }
        })
    }
}
