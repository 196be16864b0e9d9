//! The part of a group's syncs and transfers that runs on the node with its machines and volumes, which may be a worker.

use std::time::Duration;

use fabric::model::StandbyOptions;
use fabric::{Code, VolumeId};
use futures_util::future::try_join_all;
use smartnode_api_types::backend::Result;
use smartnode_api_types::failure::Failure;
use smartnode_volume_store::{CheckpointPolicy, Stamp};
use smartnode_volumes::{Ancestry, SiteSender, SiteSync};

use crate::handle::Sites;
use crate::links::streams::at_site;
use crate::pipe::{self, Pipe, within};
use crate::protocol::{Checkpoint, GroupRef, GroupRequest, LocalGroup, Request, SendCommand, SendResult};

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node without reflinks may copy a standby to retain its checkpoints, while the primary keeps running.
const PLANNED_RETENTION_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The same limit in a forced promotion, where the copy adds to the downtime.
const FORCED_RETENTION_TIMEOUT: Duration = Duration::from_secs(60);

fn volume_ids(local: &LocalGroup) -> Vec<VolumeId> {
    local.volumes.iter().map(|(id, _)| *id).collect()
}

fn checkpoint_of(stamp: Stamp) -> Checkpoint {
    Checkpoint { nonce: stamp.nonce, at_ms: Some(stamp.at_ms) }
}

impl Sites {
    async fn catch_up(&self, index: u64) -> Result<()> {
        let applied = async {
            self.cluster
                .wait_for_index(index)
                .await
                .then_some(())
                .ok_or_else(|| Failure::new(Code::NotReady, "the node is stopping"))
        };
        within(CATCH_UP_TIMEOUT, "the node's copy of the ledger", applied).await
    }

    /// Returns once the machines, which the ledger has stopped at `index`, no longer run here and cannot start again.
    async fn wait_stopped(&self, local: &LocalGroup, index: u64) -> Result<()> {
        self.catch_up(index).await?;
        let agent = &self.parts.agent;
        let (mut changes, mut releases) = (agent.machine_states().watch(), agent.locks().watch_releases());
        loop {
            // A start that was decided earlier holds the machine's lock, and later decisions see the stop.
            let guards: Vec<_> =
                local.machines.iter().filter_map(|machine| agent.locks().lock_for_move(*machine)).collect();
            guards.iter().for_each(|guard| guard.require_index(index));
            let is_locked = guards.len() == local.machines.len();
            drop(guards);
            releases.mark_unchanged();
            if is_locked {
                let observed = agent.machine_states().list().await.map_err(fabric::Refusal::from)?;
                if !observed.iter().any(|machine| local.machines.contains(&machine.id) && machine.is_up()) {
                    return Ok(());
                }
            }
            tokio::select! {
                biased;
                Ok(()) = changes.changed() => {}
                Ok(()) = releases.changed() => {}
                () = tokio::time::sleep(Duration::from_secs(1)) => {}
            }
        }
    }

    async fn connect_volumes(
        &self,
        (site, group, generation): (&str, &GroupRef, u64),
        local: &LocalGroup,
    ) -> Result<SiteSender> {
        self.catch_up(local.index).await?;
        let (mut sender, mut requests) = (self.parts.volumes.site_sender(), Vec::new());
        for (volume, name) in &local.volumes {
            let (name, ancestry) = (name.clone(), Some(sender.announce(*volume).await?));
            requests.push(Request::Group(group.clone(), GroupRequest::Volume { generation, name, ancestry }));
        }
        let mut opening = Vec::new();
        requests.iter().for_each(|request| opening.push(self.open::<()>(site, request)));
        for (((), mut pipe), (volume, _)) in try_join_all(opening).await?.into_iter().zip(&local.volumes) {
            let remote_id = within(CATCH_UP_TIMEOUT, "the standby's node", pipe::receive(&mut pipe)).await?;
            sender.connect(*volume, remote_id, pipe).await?;
        }
        Ok(sender)
    }

    async fn run_command(
        &self,
        site: &str,
        sender: &SiteSender,
        local: &LocalGroup,
        command: SendCommand,
    ) -> Result<SendResult> {
        let synced = match command {
            SendCommand::Sync => sender.sync(false).await,
            SendCommand::Checkpoint => sender.reach_checkpoint().await,
            SendCommand::Verify => sender.verify().await.map(|()| SiteSync::Current(Vec::new())),
            SendCommand::PrepareStop => {
                sender.prepare_stop().await;
                Ok(SiteSync::Current(Vec::new()))
            }
            SendCommand::AwaitStop { index } => {
                self.wait_stopped(local, index).await?;
                Ok(SiteSync::Current(Vec::new()))
            }
            SendCommand::Finish { index } => {
                self.wait_stopped(local, index).await?;
                sender.sync(true).await
            }
        };
        match synced {
            Ok(SiteSync::Current(stamps)) => Ok(SendResult::Current(stamps.iter().map(|stamp| stamp.nonce).collect())),
            Ok(SiteSync::Behind(bytes)) => Ok(SendResult::Behind(bytes)),
            Ok(SiteSync::Earlier(age)) => Ok(SendResult::Earlier(age.as_millis() as u64)),
            Err(refusal) if refusal.code == Code::DiskFull => Err(at_site(site, refusal.into())),
            Err(refusal) => Err(refusal.into()),
        }
    }

    /// Serves [`crate::protocol::NodeRequest::Send`] until the leader closes the stream.
    pub(crate) async fn serve_send(&self, target: (&str, &GroupRef, u64), local: &LocalGroup, mut pipe: Pipe) {
        let served = async {
            let sender = self.connect_volumes(target, local).await?;
            pipe::reply(&mut pipe, Ok(())).await?;
            while let Ok(command) = pipe::receive(&mut pipe).await {
                let result = tokio::select! {
                    biased;
                    result = self.run_command(target.0, &sender, local, command) => result?,
                    // The leader sends nothing while it waits, so this is the end of the stream.
                    _ = pipe::receive::<()>(&mut pipe) => break,
                };
                pipe::reply(&mut pipe, Ok(result)).await?;
            }
            Ok(())
        };
        let result = served.await;
        pipe::finish(pipe, result).await;
    }

    pub(crate) async fn serve_receive(
        &self,
        (index, volume): (u64, VolumeId),
        sender: Option<Ancestry>,
        options: Option<StandbyOptions>,
        mut pipe: Pipe,
    ) {
        let mut prepared = self.catch_up(index).await;
        if let Some(sender) = sender.filter(|_| prepared.is_ok()) {
            prepared = self.parts.volumes.retain_superseded(volume, sender).await.map_err(Failure::from);
        }
        if let Err(failure) = prepared {
            return pipe::finish::<()>(pipe, Err(failure)).await;
        }
        if let Some(options) = options {
            let policy =
                CheckpointPolicy { count: options.checkpoint_count(), interval_ms: options.checkpoint_period_ms() };
            self.parts.volumes.keep_standby_checkpoint(volume, policy).await;
        }
        if pipe::reply(&mut pipe, Ok(())).await.is_ok()
            && pipe::send(&mut pipe, &volume).await.is_ok()
            && let Err(refusal) = self.parts.volumes.receive_from_site(volume, pipe).await
        {
            tracing::info!(volume = %volume.short(), reason = %refusal, "failed to receive a volume from another site");
        }
    }

    pub(crate) async fn local_checkpoints(&self, local: &LocalGroup) -> Result<Vec<Option<Checkpoint>>> {
        let contents = self.parts.volumes.standby_contents(&volume_ids(local)).await?;
        let checkpoint = |(_, stamp): (u64, Option<Stamp>)| Checkpoint {
            nonce: stamp.map_or(0, |stamp| stamp.nonce),
            at_ms: stamp.map(|stamp| stamp.at_ms),
        };
        Ok(contents.into_iter().map(|content| content.map(checkpoint)).collect())
    }

    pub(crate) async fn local_history(&self, local: &LocalGroup) -> Result<Vec<Vec<Checkpoint>>> {
        let mut lists = Vec::new();
        for id in volume_ids(local) {
            lists.push(self.parts.volumes.standby_checkpoints(id).await?.into_iter().map(checkpoint_of).collect());
        }
        Ok(lists)
    }

    pub(crate) async fn duplicate_locally(
        &self,
        volumes: Vec<(VolumeId, VolumeId)>,
        nonce: Option<u64>,
    ) -> Result<Checkpoint> {
        self.parts.volumes.duplicate_standby(&volumes.into_iter().collect(), nonce).await.map(checkpoint_of)
    }

    /// Serves [`crate::protocol::NodeRequest::RetainCheckpoints`].
    pub(crate) async fn serve_retain_checkpoints(&self, local: &LocalGroup, mut pipe: Pipe) {
        if pipe::reply(&mut pipe, Ok(())).await.is_ok() {
            let lost = self.parts.volumes.retain_before_promotion(&volume_ids(local), PLANNED_RETENTION_TIMEOUT).await;
            pipe::finish(pipe, Ok(lost)).await;
        }
    }

    pub(crate) async fn activate_locally(&self, local: &LocalGroup, should_verify: bool) -> Result<Vec<u64>> {
        self.wait_stopped(local, local.index).await?;
        // Only a forced promotion verifies. A planned one has also retained the checkpoints already.
        if should_verify {
            self.parts.volumes.retain_before_promotion(&volume_ids(local), FORCED_RETENTION_TIMEOUT).await;
        }
        Ok(self.parts.volumes.activate_standby(&volume_ids(local), should_verify).await?)
    }

    pub(crate) async fn retain_locally(&self, local: &LocalGroup) -> Result<()> {
        self.wait_stopped(local, local.index).await?;
        Ok(self.parts.volumes.retain_diverged(&volume_ids(local)).await?)
    }
}
