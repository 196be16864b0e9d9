//! The storage side of a standby at another site: sends and receives checkpoints, and turns the last one into a primary.
//!
//! A standby's content keeps the epochs of the site that sent it. Its record gets a matching epoch only on promotion.

use std::sync::Arc;
use std::time::Duration;

use fabric::codes;
use fabric::ids::{NodeId, VolumeId};
use fabric::model::{EpochOrigin, VolumeRecord, VolumeSiteRole};
use fabric::rpc::Refusal;
use fabric::seams::random_bytes;
use futures_util::future::{join_all, try_join_all};
use raft_store::state::{State, Topic};
use smartnode_cluster::wait_for_topics;
use smartnode_storage::images::Pipe;
use smartnode_storage::space::usable_bytes;
use smartnode_storage::stream::{IDLE_TIMEOUT, read_frame, write_frame};
use smartnode_storage::volumes::{CopyCheck, SetMember, SetSync, Stamp, remote_node_id};
use tokio::io::AsyncReadExt;

use crate::lookup::local_primary;
use crate::manager::VolumeManager;
use crate::{damage, retained, sets};

/// A large transfer reports its progress this often.
const PASS_TIME_LIMIT: Duration = Duration::from_secs(2);
const VERIFY_ATTEMPTS_MAX: u32 = 5;
const RECEIVER_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The result of one sync to another site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SiteSync {
    /// The standby equals the volumes. After a final sync, it is at these checkpoints.
    Current(Vec<Stamp>),
    /// The standby may still lack this many bytes.
    Behind(u64),
}

/// Sends a group's volumes to its standby. Dropping it closes the streams.
pub struct SiteSender {
    manager: Arc<VolumeManager>,
    /// Unique, so that an abandoned sender cannot use this one's streams.
    copy: NodeId,
    volumes: Vec<VolumeId>,
    /// The id of each volume at the other site.
    remote_ids: Vec<VolumeId>,
}

impl Drop for SiteSender {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        for volume in std::mem::take(&mut self.volumes) {
            let (manager, copy) = (self.manager.clone(), self.copy);
            runtime.spawn(fabric::task::boxed(async move { manager.store.disconnect_copy(volume, copy).await }));
        }
    }
}

impl SiteSender {
    /// Adds a volume. The pipe connects to the other site's [`VolumeManager::receive_from_site`].
    pub async fn connect(&mut self, volume: VolumeId, remote_id: VolumeId, mut pipe: Pipe) -> Result<(), Refusal> {
        self.manager.sendable_epoch(volume).await?;
        // Wait for the first message here, because the store locks the volume while it reads that.
        let mut hello = Vec::new();
        let read = async {
            let frame = read_frame(&mut pipe.reader, IDLE_TIMEOUT).await?;
            write_frame(&mut hello, &frame.unwrap_or_default()).await
        };
        read.await.map_err(smartnode_storage::volumes::VolumeError::from)?;
        let pipe = Pipe { reader: Box::new(std::io::Cursor::new(hello).chain(pipe.reader)), writer: pipe.writer };
        self.volumes.push(volume);
        self.remote_ids.push(remote_id);
        Ok(self.manager.store.connect_copy(volume, self.copy, pipe).await?)
    }

    /// Runs one sync. A final one requires that the machines have stopped.
    pub async fn sync(&self, is_final: bool) -> Result<SiteSync, Refusal> {
        let (manager, mut members) = (&self.manager, Vec::new());
        let now = sets::new_stamp(manager, 0);
        for volume in self.volumes.iter().copied() {
            if is_final {
                manager.store.wait_unmounted(volume).await;
            }
            let stamp = Stamp { epoch: manager.sendable_epoch(volume).await?, ..now };
            members.push(SetMember { volume, stamp, copies: vec![self.copy], required: vec![self.copy] });
        }
        let (stamps, pass_time_limit) = (members.iter().map(|member| member.stamp).collect(), Some(PASS_TIME_LIMIT));
        let set = SetSync { members, atomic: true, pass_time_limit, is_idle: is_final, is_current: &|| true };
        let results = manager.store.sync_remote(&set, &self.remote_ids).await?;
        if results.iter().all(|result| result.copies.contains(&self.copy)) {
            return Ok(SiteSync::Current(stamps));
        }
        if !results.iter().all(|result| result.lagging.contains_key(&self.copy)) {
            let reason = results.iter().find_map(|result| result.failed.get(&self.copy).cloned());
            return Err(reason.unwrap_or_else(|| Refusal::new("volume", "the sync was interrupted")));
        }
        if !is_final {
            tokio::time::sleep(sets::max_pause(&results) * sets::RUN_TO_PAUSE_RATIO).await;
        }
        Ok(SiteSync::Behind(results.iter().flat_map(|result| result.lagging.values()).sum()))
    }

    /// Checks the standby against its checksums and repairs it, since a move sends only changed blocks.
    pub async fn verify(&self) -> Result<(), Refusal> {
        for volume in self.volumes.iter().copied() {
            let (mut chunk, mut attempts) = (0, 0);
            loop {
                match self.manager.store.check_copy(volume, self.copy, chunk).await? {
                    CopyCheck::Finished => break,
                    CopyCheck::Intact { next_chunk } => (chunk, attempts) = (next_chunk, 0),
                    CopyCheck::Corrupt if attempts == VERIFY_ATTEMPTS_MAX => {
                        return Err(Refusal::new("volume", "the standby's disk keeps corrupting the volume"));
                    }
                    CopyCheck::Corrupt => {
                        attempts += 1;
                        self.sync(false).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Makes the coming unmounts quick.
    pub async fn prepare_stop(&self) {
        join_all(self.volumes.iter().map(|volume| self.manager.store.drop_cache(*volume))).await;
    }
}

impl VolumeManager {
    pub fn site_sender(&self) -> SiteSender {
        let copy = remote_node_id(random_bytes(&*self.cluster.seams().entropy));
        SiteSender { manager: self.shared(), copy, volumes: Vec::new(), remote_ids: Vec::new() }
    }

    /// The volume's record, if this node stores it in one of these roles.
    fn site_volume(&self, state: &State, id: VolumeId, role: VolumeSiteRole) -> Result<VolumeRecord, Refusal> {
        let volume = state.volumes.get(&id).filter(|volume| {
            let is_here = volume.primary.is_some_and(|primary| primary.node == self.cluster.me());
            is_here && !volume.deleted && volume.options.site.as_ref().is_some_and(|site| site.role == role)
        });
        volume.cloned().ok_or_else(|| Refusal::new(codes::STALE_EPOCH, "the volume's site or node has changed"))
    }

    async fn sendable_epoch(&self, id: VolumeId) -> Result<u64, Refusal> {
        let volume = self.cluster.ledger().read(|state| self.site_volume(state, id, VolumeSiteRole::Source))?;
        let primary = local_primary(&self.cluster, &volume).filter(|primary| primary.settled && !primary.lost);
        match (primary, damage::sync_block_reason(self, id).await) {
            (Some(primary), None) => Ok(primary.epoch),
            (_, reason) => {
                let reason = reason.unwrap_or_else(|| "not ready yet".to_owned());
                Err(Refusal::new("volume", format!("volume {} cannot be sent: {reason}", volume.name)))
            }
        }
    }

    /// Updates a standby volume until the sender closes the stream, or the standby is promoted.
    pub async fn receive_from_site(&self, id: VolumeId, pipe: Pipe) -> Result<(), Refusal> {
        let _incoming = self.replication.mark_incoming(id);
        let check = |state: &State| self.site_volume(state, id, VolumeSiteRole::Receiving);
        let volume = self.cluster.ledger().read(check)?;
        // A site that was restored from a backup may not know that it has written to the volume.
        retained::retain_unique(self, id).await?;
        let mut claim = self.agent.incoming_bytes().claim();
        let mut reserve = |needed| self.agent.host().disk().map(|disk| claim.try_reserve(needed, usable_bytes(disk)));
        let received = async {
            let stored_bytes = async || self.store.list_local().await.ok()?.get(&id).map(|stored| stored.bytes);
            // The peer's block numbers are not bounded by the size that its quota was charged for.
            let oversized = async {
                while stored_bytes().await.is_none_or(|bytes| bytes / 3 <= volume.size_bytes) {
                    tokio::time::sleep(PASS_TIME_LIMIT).await;
                }
            };
            tokio::select! {
                biased;
                received = self.store.receive(id, pipe, &mut reserve) => Ok(received?),
                () = oversized => Err(Refusal::new(codes::QUOTA, format!("received more data than volume {} holds", volume.name))),
            }
        };
        let topics = [Topic::Node(self.cluster.me())];
        tokio::select! {
            biased;
            () = wait_for_topics(&self.cluster, &topics, |state| check(state).is_err()) => Ok(()),
            received = received => received,
        }
    }

    /// The complete content of each volume on this node: its epoch, and its checkpoint unless it was written since.
    pub async fn standby_contents(&self, volumes: &[VolumeId]) -> Result<Vec<Option<(u64, Option<Stamp>)>>, Refusal> {
        let stored = self.store.list_local().await?;
        let content = |id| stored.get(id).filter(|stored| stored.epoch > 0).map(|stored| (stored.epoch, stored.stamp));
        Ok(volumes.iter().map(content).collect())
    }

    async fn held_volume(&self, id: VolumeId) -> Result<VolumeRecord, Refusal> {
        let volume = self.cluster.ledger().read(|state| self.site_volume(state, id, VolumeSiteRole::Held))?;
        while self.replication.incoming().contains(&id) {
            tokio::time::sleep(RECEIVER_POLL_INTERVAL).await;
        }
        Ok(volume)
    }

    /// Starts a new epoch from the last checkpoint of each volume, and returns the epochs.
    pub async fn activate_standby(&self, volumes: &[VolumeId], should_verify: bool) -> Result<Vec<u64>, Refusal> {
        let activate = async |id: VolumeId| {
            let volume = self.held_volume(id).await?;
            self.store.complete_copy(id).await?;
            let Some(Some((stored, _))) = self.standby_contents(&[id]).await?.pop() else {
                return Err(Refusal::new(
                    "volume",
                    format!("volume {} has no complete copy at this site", volume.name),
                ));
            };
            let epoch = volume.primary.map_or(0, |primary| primary.epoch).max(stored).saturating_add(1);
            if should_verify {
                self.store.verify(id, epoch).await?;
            }
            self.store.begin_epoch(id, epoch, EpochOrigin::Epoch(stored), volume.size_bytes).await?;
            Ok(epoch)
        };
        let mut activations = Vec::new();
        volumes.iter().for_each(|id| activations.push(activate(*id)));
        try_join_all(activations).await
    }

    /// Retains the content of volumes that kept changing after another site took over. Their machines must be stopped.
    pub async fn retain_diverged(&self, volumes: &[VolumeId]) -> Result<(), Refusal> {
        for (id, content) in volumes.iter().copied().zip(self.standby_contents(volumes).await?) {
            let Some((epoch, _)) = content else { continue };
            self.held_volume(id).await?;
            self.store.wait_unmounted(id).await;
            // Clears the checkpoint, with which the content would count as replicated.
            self.store.promote_clone(id, epoch).await?;
            retained::retain_unique(self, id).await?;
        }
        Ok(())
    }
}
