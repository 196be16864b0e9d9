//! The primary's side of a sync: brings the standby's machines and volumes up to date.

use std::convert::Infallible;
use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, Digest, NodeId};
use raft_store::command::{Phase, SiteAction};
use serde_json::json;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Machine, Service};
use tokio::time::Instant;

use super::parts::Offered;
use super::record::Group;
use crate::grant::require_member;
use crate::handle::Sites;
use crate::jobs::Job;
use crate::pipe::{self, Pipe};
use crate::protocol::{GroupRequest, NodeRequest, Report, SendCommand, SendResult};
use crate::remote::{Remote, found, is_transient};

/// A sync gives up after this many passes in a row that leave no less to send.
const STALLED_PASSES_MAX: u32 = 5;
const SPEC_PASSES_MAX: u32 = 3;
const SPEC_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Specs without a new image are sent within this time, and need no sync alongside.
const SPEC_HEAD_START: Duration = Duration::from_secs(10);
/// A standby counts as outdated once its new specs and images have been under way for this long.
const SPEC_TRANSFER_GRACE: Duration = Duration::from_secs(30);

/// The last attempt to update the standby's specs.
pub(super) struct SentSpecs {
    version: Digest,
    at: Instant,
    error: Option<Failure>,
    /// The volumes that the standby has accepted.
    volumes: Vec<Name>,
    /// The standby's [`Report::specs`] afterwards. A report that differs starts another sync.
    pub at_standby: Option<Digest>,
}

impl SentSpecs {
    pub(super) fn is_retry_due(&self) -> bool {
        self.error.is_some() && self.at.elapsed() >= SPEC_RETRY_DELAY
    }
}

/// The leader's stream to the node that sends a group's volumes. Empty if the group is on no node.
pub(super) struct Sender(Option<(NodeId, Pipe)>);

impl Sender {
    pub(super) fn node(&self) -> Option<NodeId> {
        self.0.as_ref().map(|(node, _)| *node)
    }

    pub(super) async fn run(&mut self, command: SendCommand) -> Result<SendResult> {
        let Some((_, pipe)) = &mut self.0 else { return Ok(SendResult::Current(Vec::new())) };
        pipe::send(pipe, &command).await?;
        pipe::receive_result(pipe).await
    }

    /// Syncs until the standby has a new checkpoint, and returns the start of that last pass. Returns `None` if the
    /// machines write faster than the link carries.
    async fn catch_up(&mut self, job: Option<&Job>) -> Result<Option<Instant>> {
        let (mut most, mut least, mut stalled) = (0, u64::MAX, 0);
        while stalled < STALLED_PASSES_MAX {
            let start = Instant::now();
            let SendResult::Behind(bytes) = self.run(SendCommand::Sync).await? else { return Ok(Some(start)) };
            stalled = if bytes < least { 0 } else { stalled + 1 };
            (most, least) = (most.max(bytes), least.min(bytes));
            job.iter().for_each(|job| {
                job.phase("copying volumes", (900 - u128::from(bytes) * 800 / u128::from(most.max(1))) as u32)
            });
        }
        Ok(None)
    }

    /// Takes a checkpoint first and sends it afterwards, and returns its time. `None` if the node cannot spool it.
    pub(super) async fn reach_checkpoint(&mut self) -> Result<Option<Instant>> {
        let start = Instant::now();
        Ok(match self.run(SendCommand::Checkpoint).await? {
            SendResult::Current(_) => Some(start),
            SendResult::Earlier(age_ms) => Some(start + start.elapsed().saturating_sub(Duration::from_millis(age_ms))),
            SendResult::Behind(_) => None,
        })
    }
}

pub(super) fn too_slow(group: &Group) -> Failure {
    Failure::new(
        Code::Conflict,
        format!("{} writes faster than the link to {} can carry", group.key.name, group.site()),
    )
    .hint("raise the link's bandwidth limit: smartnode site list")
}

fn two_primaries(group: &Group, cause: &str) -> Failure {
    Failure::new(Code::TwoPrimaries, format!("{} also has a primary at site {}: {cause}", group.key.name, group.site()))
}

impl Remote<'_> {
    async fn send_standby_machine(&self, name: &Name) -> Result<()> {
        let get = self.at(ops::GetMachine::at, name);
        let Machine { mut spec, image_digest, .. } = self.read_local(get.clone()).await?;
        let image = image_digest.parse().map_err(|_| Failure::internal("invalid image digest"))?;
        let existing = self.find(get).await?;
        self.prepare_spec(&mut spec, image, existing.as_ref()).await?;
        let new = json!({ "name": name, "spec": spec, "desired": "stopped" });
        let (create, update) = (ops::CreateMachine::at(self.tenant.as_str()), self.at(ops::UpdateMachine::at, name));
        self.put(create, update, existing.as_ref(), new, image).await
    }

    /// The other site keeps the service stopped, since its name is in the standby's group.
    async fn send_standby_service(&self, name: &Name) -> Result<()> {
        let get = self.at(ops::GetService::at, name);
        let Service { mut spec, image_digest, .. } = self.read_local(get.clone()).await?;
        let image = image_digest.parse().map_err(|_| Failure::internal("invalid image digest"))?;
        let existing = self.find(get).await?;
        self.prepare_spec(&mut spec.machine, image, existing.as_ref()).await?;
        let (create, update) = (ops::CreateService::at(self.tenant.as_str()), self.at(ops::UpdateService::at, name));
        self.put(create, update, existing.as_ref(), json!({ "name": name, "spec": spec }), image).await
    }
}

impl Sites {
    /// Sends this site's state of a group, and reacts to the other's, which it returns. `synced` has the age of a
    /// completed sync, and why that did not update the specs.
    pub(super) async fn exchange(&self, group: &Group, synced: Option<(Duration, Option<String>)>) -> Result<Report> {
        let (age, spec_error) = synced.unzip();
        let (ownership, age_ms) = (group.record.ownership, age.map(|age| age.as_millis() as u64));
        let request = group.request(GroupRequest::Exchange { ownership, age_ms, spec_error: spec_error.flatten() });
        let report: Report = self.call(group.site(), &request).await?;
        let peer = report.ownership;
        if report.has_lost_volume && (ownership.phase, peer.phase) == (Phase::Primary, Phase::Standby) {
            self.record_lost_copy(group).await;
        }
        let current = self.group(&group.key)?;
        // The response is fresh only for the state that asked for it.
        let is_fresh = current.record.ownership == ownership;
        let next = self.read(|state| state.observed_ownership(&current.record, peer, is_fresh));
        // A response must not do what the grant would deny to a request.
        if current.phase().is_owner() && !next.phase.is_owner() {
            self.read(|state| require_member(state, group.site(), group.tenant())).map_err(|_| {
                two_primaries(group, "that site has no grant for the tenant here, so this one keeps its role")
            })?;
        }
        if next != current.record.ownership {
            self.submit(&group.key, SiteAction::Observe { id: group.reference.id, peer, is_fresh }).await?;
        }
        Ok(report)
    }

    /// Fails if the other site, which has no record of the group, runs one of its machines or services too.
    pub(super) async fn check_single_primary(&self, group: &Group) -> Result<()> {
        let sync = self.sync_status(group).await;
        // A new group's names may belong to unrelated machines there.
        if group.record.ownership.generation == 1 && sync.age.is_none() && !sync.is_lost {
            return Ok(());
        }
        let remote = Remote { sites: self, site: group.site(), tenant: group.tenant() };
        for name in self.read(|state| state.running_workloads(group.tenant(), &group.record)) {
            let runs = match remote.find(remote.at(ops::GetService::at, &name)).await? {
                Some(service) => service["stopped"] != true,
                None => remote
                    .find(remote.at(ops::GetMachine::at, &name))
                    .await?
                    .is_some_and(|it| it["desired"] == "running"),
            };
            if runs {
                return Err(two_primaries(group, "both accept writes, and nothing is synced; stop one of them"));
            }
        }
        Ok(())
    }

    /// Creates or updates the standby's volumes and stopped machines. Returns the version that it sent.
    pub(super) async fn send_specs(&self, group: &Group, may_create: bool) -> Result<Digest> {
        let (version, workloads) = self.send_offer(group, may_create).await?;
        self.fill_new_volumes(group, None).await?;
        tokio::select! {
            biased;
            sent = self.send_workloads(group, &workloads) => sent.map(|()| version),
            never = self.sync_meanwhile(group, None) => match never {},
        }
    }

    /// Creates or updates the standby's group and volumes. Returns the version, and the workloads to send next.
    pub(super) async fn send_offer(&self, group: &Group, may_create: bool) -> Result<(Digest, Vec<Name>)> {
        // The standby keeps its data, so it must keep the matching specs. After a restore, this site's are older.
        self.check_not_lost(group)?;
        let (offer, version) = self.read(|state| (group.offer(state), group.version(state)));
        let remote = Remote { sites: self, site: group.site(), tenant: group.tenant() };
        let machines = offer.machines.clone();
        if machines.is_empty() {
            // Only the volumes are left. The standby keeps the last specs, so that it can still be promoted.
            return Ok((version, machines));
        }
        let removed: Vec<Name> =
            self.call(group.site(), &group.request(GroupRequest::Offer { offer, may_create })).await?;
        for name in removed {
            found(remote.call(remote.at(ops::DeleteService::at, &name)).await)?;
            found(remote.call(remote.at(ops::DeleteMachine::at, &name)).await)?;
        }
        Ok((version, machines))
    }

    /// Repeats the offer if the standby has volumes that this site has deleted. It removes them only once its specs no
    /// longer mount them.
    pub(super) async fn withdraw_volumes(&self, group: &Group, standby: Option<Report>) -> Result<()> {
        if standby.is_some_and(|report| report.volume_count > group.record.volumes.len()) {
            self.send_offer(group, false).await?;
        }
        Ok(())
    }

    /// A refused spec does not hold back the others.
    async fn send_workloads(&self, group: &Group, names: &[Name]) -> Result<()> {
        let remote = Remote { sites: self, site: group.site(), tenant: group.tenant() };
        let mut result = Ok(());
        for name in names {
            let sent = match self.read(|state| state.service(group.tenant(), name).is_some()) {
                true => remote.send_standby_service(name).await,
                false => remote.send_standby_machine(name).await,
            };
            if sent.as_ref().is_err_and(is_transient) {
                return sent;
            }
            result = result.and(sent);
        }
        result
    }

    /// Returns the standby's [`Report::specs`], and why it refused a spec. Only a pass that changes nothing shows that
    /// no edit at that site came in between.
    async fn send_until_unchanged(&self, group: &Group, names: &[Name]) -> Result<(Option<Digest>, Option<Failure>)> {
        let mut before = self.exchange(group, None).await?.specs;
        for _ in 0..SPEC_PASSES_MAX {
            let error = self.send_workloads(group, names).await.err();
            let report = self.exchange(group, None).await?;
            let after = report.specs;
            if error.is_some() || after == before {
                self.withdraw_volumes(group, Some(report)).await?;
                return Ok((after, error));
            }
            before = after;
        }
        Ok((None, None))
    }

    pub(super) async fn open_sender(&self, group: &Group) -> Result<Sender> {
        let (node, local) =
            self.read(|state| (state.site_group_node(group.tenant(), &group.record), group.local(state)));
        let Some(node) = node? else { return Ok(Sender(None)) };
        let (site, generation) = (group.site().to_owned(), group.record.ownership.generation);
        let ((), pipe) = self
            .open_node(node, &NodeRequest::Send { site, group: group.reference.clone(), generation, local })
            .await?;
        Ok(Sender(Some((node, pipe))))
    }

    /// Returns the time of the standby's new checkpoint; `None` if writes outpace the link and cannot be spooled.
    pub(super) async fn sync_volumes(&self, sender: &mut Sender, job: Option<&Job>) -> Result<Option<Instant>> {
        match sender.catch_up(job).await? {
            None => sender.reach_checkpoint().await,
            start => Ok(start),
        }
    }

    /// Tells both sites that the standby had all writes at `start`.
    pub(super) async fn confirm_sync(&self, group: &Group, start: Instant, spec_error: Option<&Failure>) -> Result<()> {
        let spec_error = spec_error.map(|failure| pipe::truncate(&failure.refusal.message));
        self.record_sync(group, start.elapsed(), spec_error.clone());
        self.exchange(group, Some((start.elapsed(), spec_error))).await.map(drop)
    }

    /// One complete sync. If the specs cannot be updated, the volumes are still sent, and only a job fails.
    pub(super) async fn sync_group(
        &self,
        group: &Group,
        sent: &mut Option<SentSpecs>,
        job: Option<&Job>,
    ) -> Result<()> {
        self.check_part_not_from_backup(group)?;
        let (current, mut accepted, mut refusal) = (self.read(|state| group.version(state)), group.clone(), None);
        if job.is_some() || sent.as_ref().is_none_or(|sent| sent.version != current || sent.is_retry_due()) {
            job.iter().for_each(|job| job.phase("sending images and specs", 0));
            let Offered { group: part, version, workloads, refusal: refused } =
                self.offer_parts(group, job.is_some()).await?;
            (*sent, accepted, refusal) = (None, part, refused);
            self.fill_new_volumes(&accepted, job).await?;
            if job.is_some() || !self.read(|state| group.awaits_volumes(state)) {
                let (at_standby, error) = tokio::select! {
                    biased;
                    specs = self.send_until_unchanged(&accepted, &workloads) => specs?,
                    never = self.sync_meanwhile(&accepted, refusal.as_ref()) => match never {},
                };
                let (error, volumes) = (refusal.take().or(error), accepted.record.volumes.clone());
                *sent = Some(SentSpecs { version, at: Instant::now(), error, volumes, at_standby });
            }
        }
        sent.iter().for_each(|sent| accepted.record.volumes.clone_from(&sent.volumes));
        let error = sent.as_ref().map_or(refusal.as_ref(), |sent| sent.error.as_ref());
        if let Some(error) = error.filter(|_| job.is_some())
            && self.standby_age(group).await.is_none()
        {
            // A new standby is of no use without its specs.
            return Err(error.clone());
        }
        job.iter().for_each(|job| job.phase("copying volumes", 100));
        self.sync_data(&accepted, error, job).await
    }

    /// Keeps the data of an established standby current while a large image is sent.
    async fn sync_meanwhile(&self, group: &Group, refusal: Option<&Failure>) -> Infallible {
        let (start, interval) = (Instant::now(), Duration::from_millis(group.record.interval_ms));
        let pending = Failure::new(Code::Conflict, "a new image is still being sent");
        tokio::time::sleep(SPEC_HEAD_START).await;
        while !interval.is_zero() {
            if self.standby_age(group).await.is_none() {
                break;
            }
            if self.group(&group.key).is_ok_and(|now| self.has_joining_volumes(&now)) {
                // The changed record ends this pass, and the next one sends the volumes first.
                let _ = self.submit(&group.key, SiteAction::Extend).await;
            }
            let error = refusal.or((start.elapsed() >= SPEC_TRANSFER_GRACE).then_some(&pending));
            // The sync after the specs reports a lasting failure.
            let _ = self.sync_data(group, error, None).await;
            tokio::time::sleep(interval).await;
        }
        std::future::pending().await
    }

    /// Syncs the volumes and stores. `error` is why the standby's specs are outdated, and fails only a job.
    async fn sync_data(&self, group: &Group, error: Option<&Failure>, job: Option<&Job>) -> Result<()> {
        let mut sender = self.open_sender(group).await?;
        let start = self.sync_volumes(&mut sender, job).await?;
        drop(sender);
        let store_error = self.mirror_group_stores(group).await.err();
        let error = error.or(store_error.as_ref());
        self.confirm_sync(group, start.ok_or_else(|| too_slow(group))?, error).await?;
        error.filter(|_| job.is_some()).cloned().map_or(Ok(()), Err)
    }
}
