//! The storage side of a standby at another site: sends and receives checkpoints, and turns the last one into a primary.
//!
//! A standby's content keeps the epochs of the site that sent it. Its record gets a matching epoch only on promotion.

pub(crate) mod checkpoints;
pub(crate) mod start_gate;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{EpochOrigin, VolumeLineage, VolumeRecord, VolumeSiteRole};
use fabric::{Code, Digest, NewEvent, NodeId, Refusal, VolumeId, random_bytes};
use futures_util::future::{join_all, try_join_all};
use raft_store::state::{State, Topic};
use smartnode_cluster::wait_for_topics;
use smartnode_data_io::space::usable_bytes;
use smartnode_data_io::stream::{IDLE_TIMEOUT, Pipe, read_frame, write_frame};
use smartnode_volume_store::{CopyCheck, RetentionInfo, SetMember, SetSync, Stamp, remote_node_id};
use tokio::io::AsyncReadExt;

use crate::handover::standbys;
use crate::lookup::local_primary;
use crate::manager::VolumeManager;
use crate::server_checks;
use crate::{damage, retained, sets};

/// A large transfer reports its progress this often.
const PASS_TIME_LIMIT: Duration = Duration::from_secs(2);
const VERIFY_ATTEMPTS_MAX: u32 = 5;
/// A transfer fails once this many checks in a row find a volume's writes blocked.
const BLOCKED_CHECKS_MAX: u32 = 5;
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RECEIVER_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Retention reason: a standby's checkpoint, whose writes its primary may have lost.
const SUPERSEDED_STANDBY: &str = "standby";

/// The checkpoints that a primary's content descends from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Ancestry {
    lineage: VolumeLineage,
    /// The current epoch.
    epoch: u64,
}

impl Ancestry {
    fn includes(&self, stamp: Stamp) -> bool {
        (self.lineage.first_epoch..=self.epoch).contains(&stamp.epoch) && stamp.at_ms >= self.lineage.since_stamp_ms
    }
}

/// The result of one sync to another site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SiteSync {
    /// The standby equals the volumes. After a final sync, it is at these checkpoints.
    Current(Vec<Stamp>),
    /// The standby may still lack this many bytes.
    Behind(u64),
    /// The standby has reached a checkpoint of this age, but lacks later writes.
    Earlier(Duration),
}

/// Sends a group's volumes to its standby. Dropping it closes the streams.
pub struct SiteSender {
    manager: Arc<VolumeManager>,
    /// Unique, so that an abandoned sender cannot use this one's streams.
    copy: NodeId,
    volumes: Vec<VolumeId>,
    /// The id of each volume at the other site.
    remote_ids: Vec<VolumeId>,
    /// As reported to the standby.
    ancestries: BTreeMap<VolumeId, Ancestry>,
}

impl Drop for SiteSender {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        for volume in std::mem::take(&mut self.volumes) {
            let (manager, copy) = (self.manager.clone(), self.copy);
            runtime.spawn(async move { manager.store.disconnect_copy(volume, copy).await });
        }
    }
}

impl SiteSender {
    /// Returns what the standby needs before [`SiteSender::connect`]. Syncs fail once that is outdated.
    pub async fn announce(&mut self, volume: VolumeId) -> Result<Ancestry, Refusal> {
        let ancestry = self.unless_blocked(&[volume], self.manager.sendable_ancestry(volume)).await??;
        self.ancestries.insert(volume, ancestry);
        Ok(ancestry)
    }

    /// Runs `work`, which may wait for a flush, but fails with the reason if one of `volumes` stays blocked.
    async fn unless_blocked<T>(&self, volumes: &[VolumeId], work: impl Future<Output = T>) -> Result<T, Refusal> {
        let blocked = async {
            let mut count = 0;
            loop {
                tokio::time::sleep(BLOCKED_CHECK_INTERVAL).await;
                match volumes.iter().try_for_each(|volume| server_checks::check_unblocked(&self.manager, *volume)) {
                    Ok(()) => count = 0,
                    Err(refusal) if count + 1 == BLOCKED_CHECKS_MAX => return refusal,
                    Err(_) => count += 1,
                }
            }
        };
        tokio::select! {
            biased;
            result = work => Ok(result),
            refusal = blocked => Err(refusal),
        }
    }

    async fn announced(&self, volume: VolumeId) -> Result<Ancestry, Refusal> {
        let current = self.manager.sendable_ancestry(volume).await?;
        let announced = self.ancestries.get(&volume).copied().filter(|announced| *announced == current);
        announced.ok_or_else(|| Refusal::new(Code::StaleEpoch, "the volume was replaced during the sync"))
    }

    /// Adds a volume. The pipe connects to the other site's [`VolumeManager::receive_from_site`].
    pub async fn connect(&mut self, volume: VolumeId, remote_id: VolumeId, mut pipe: Pipe) -> Result<(), Refusal> {
        self.announced(volume).await?;
        // Wait for the first message here, because the store locks the volume while it reads that.
        let mut hello = Vec::new();
        let read = async {
            let frame = read_frame(&mut pipe.reader, IDLE_TIMEOUT).await?;
            write_frame(&mut hello, &frame.unwrap_or_default()).await
        };
        read.await.map_err(smartnode_volume_store::VolumeError::from)?;
        let pipe = Pipe { reader: Box::new(std::io::Cursor::new(hello).chain(pipe.reader)), writer: pipe.writer };
        self.volumes.push(volume);
        self.remote_ids.push(remote_id);
        Ok(self.unless_blocked(&[volume], self.manager.store.connect_copy(volume, self.copy, pipe)).await??)
    }

    /// Runs one sync. A final one requires that the machines have stopped.
    pub async fn sync(&self, is_final: bool) -> Result<SiteSync, Refusal> {
        Ok(self.sync_once(is_final, false).await?.0)
    }

    /// Syncs until the standby has a new checkpoint, however fast the machines write. It stays behind only if this
    /// node cannot spool one.
    pub async fn reach_checkpoint(&self) -> Result<SiteSync, Refusal> {
        loop {
            match self.sync_once(false, true).await? {
                (SiteSync::Behind(_), false) => {}
                (result, _) => return Ok(result),
            }
        }
    }

    /// Also returns whether writes outpace the sync for good.
    async fn sync_once(&self, is_final: bool, may_spool: bool) -> Result<(SiteSync, bool), Refusal> {
        let (manager, mut members) = (&self.manager, Vec::new());
        let now = sets::new_stamp(manager, 0);
        for volume in self.volumes.iter().copied() {
            if is_final {
                manager.store.wait_unmounted(volume).await;
            }
            let Ancestry { lineage, epoch } = self.announced(volume).await?;
            let stamp = Stamp { epoch, at_ms: now.at_ms.max(lineage.since_stamp_ms), ..now };
            members.push(SetMember { volume, stamp, copies: vec![self.copy], required: vec![self.copy] });
        }
        let (stamps, pass_time_limit) = (members.iter().map(|member| member.stamp).collect(), Some(PASS_TIME_LIMIT));
        let set = SetSync { pass_time_limit, is_idle: is_final, may_spool, ..SetSync::new(members) };
        set.members.iter().try_for_each(|member| server_checks::check_unblocked(manager, member.volume))?;
        let results = self.unless_blocked(&self.volumes, manager.store.sync_remote(&set, &self.remote_ids)).await??;
        if results.iter().all(|result| result.copies.contains(&self.copy)) {
            return Ok((SiteSync::Current(stamps), false));
        }
        if let Some(stamp) = results.first().and_then(|result| result.advanced.get(&self.copy)) {
            let age_ms = manager.cluster.ledger().stamp_ms().saturating_sub(stamp.at_ms);
            return Ok((SiteSync::Earlier(Duration::from_millis(age_ms)), false));
        }
        if !results.iter().all(|result| result.lagging.contains_key(&self.copy)) {
            let reason = results.iter().find_map(|result| result.failed.get(&self.copy).cloned());
            return Err(reason.unwrap_or_else(|| Refusal::new(Code::Volume, "the sync was interrupted")));
        }
        if !is_final {
            tokio::time::sleep(sets::max_pause(&results) * sets::RUN_TO_PAUSE_RATIO).await;
        }
        let bytes = results.iter().flat_map(|result| result.lagging.values()).sum();
        Ok((SiteSync::Behind(bytes), results.iter().any(|result| !result.outpaced.is_empty())))
    }

    /// Checks the standby against its checksums and repairs it, since a move sends only changed blocks. The other site may
    /// run a release that cannot verify it afterwards.
    pub async fn verify(&self) -> Result<(), Refusal> {
        for volume in self.volumes.iter().copied() {
            let (mut chunk, mut attempts) = (0, 0);
            loop {
                match self.manager.store.check_copy(volume, self.copy, chunk).await? {
                    CopyCheck::Finished => break,
                    CopyCheck::Intact { next_chunk } => (chunk, attempts) = (next_chunk, 0),
                    CopyCheck::Corrupt if attempts == VERIFY_ATTEMPTS_MAX => {
                        return Err(Refusal::new(Code::Volume, "the standby's disk keeps corrupting the volume"));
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
        SiteSender {
            manager: self.shared(),
            copy,
            volumes: Vec::new(),
            remote_ids: Vec::new(),
            ancestries: BTreeMap::new(),
        }
    }

    /// The volume's record, if this node stores it in one of these roles.
    fn site_volume(&self, state: &State, id: VolumeId, role: VolumeSiteRole) -> Result<VolumeRecord, Refusal> {
        let volume = state.volumes.get(&id).filter(|volume| {
            let is_here = volume.primary.is_some_and(|primary| primary.node == self.cluster.me());
            is_here && !volume.deleted && volume.options.site.as_ref().is_some_and(|site| site.role == role)
        });
        volume.cloned().ok_or_else(|| Refusal::new(Code::StaleEpoch, "the volume's site or node has changed"))
    }

    async fn sendable_ancestry(&self, id: VolumeId) -> Result<Ancestry, Refusal> {
        let volume = self.cluster.ledger().read(|state| self.site_volume(state, id, VolumeSiteRole::Source))?;
        let primary = local_primary(&self.cluster, &volume).filter(|primary| primary.settled && !primary.lost);
        match (primary.zip(volume.options.site.as_ref()), damage::sync_block_reason(self, id).await) {
            (Some((primary, site)), None) => {
                Ok(Ancestry { lineage: site.lineage_at(primary.epoch), epoch: primary.epoch })
            }
            (_, reason) => {
                let reason = reason.unwrap_or_else(|| "not ready yet".to_owned());
                Err(Refusal::new(Code::Volume, format!("volume {} cannot be sent: {reason}", volume.name)))
            }
        }
    }

    /// Retains a standby's checkpoint unless the sender descends from it. After an error, the sync must not start.
    pub async fn retain_superseded(&self, id: VolumeId, sender: Ancestry) -> Result<(), Refusal> {
        let _incoming = self.replication.mark_incoming(id);
        standbys::check_not_moving(self, id)?;
        let volume = self.cluster.ledger().read(|state| self.site_volume(state, id, VolumeSiteRole::Receiving))?;
        if !self.store.list_local().await?.contains_key(&id) {
            return Ok(());
        }
        // An earlier sender must not commit another checkpoint.
        self.store.complete_copy(id).await?;
        let stored = self.store.list_local().await?.remove(&id).unwrap_or_default();
        let Some(stamp) = stored.stamp.filter(|stamp| !sender.includes(*stamp)) else { return Ok(()) };
        // Derived, so that an interrupted sync retains the checkpoint only once.
        let mut retained_id = VolumeId::default();
        retained_id.0.copy_from_slice(&Digest::of(format!("{id}/{}", stamp.nonce).as_bytes()).0[..16]);
        let retention = RetentionInfo { id: retained_id, ..retained::new_retention(self, SUPERSEDED_STANDBY) };
        let mut claim = self.agent.incoming_bytes().claim();
        let free_bytes = self.agent.host().disk().map(|disk| claim.try_reserve(stored.bytes, usable_bytes(disk)));
        let has_space = free_bytes.is_none_or(|bytes| bytes >= stored.bytes);
        self.store.save_identity(id, retained::identity_of(&volume)).await?;
        let is_new = self.store.retain_checkpoint(id, retention, has_space).await.map_err(|error| {
            let cause = Refusal::from(error);
            let message = format!("failed to retain the newer data of volume {}: {}", volume.name, cause.message);
            Refusal { message, ..cause }
        })?;
        if is_new {
            let subject = format!("{}/{}", volume.tenant, volume.name);
            let message = format!(
                "standby of volume {subject} retained as {}, because its primary was restored or failed over",
                retained_id.short()
            );
            tracing::warn!(
                volume = subject,
                "retained a standby's checkpoint because its primary may lack those writes"
            );
            self.cluster.events().record(NewEvent { kind: "standby-retained", subject, message, data: Vec::new() });
        }
        Ok(())
    }

    /// The id and the retention time of the latest retained checkpoint of each standby volume on `nodes`, also after
    /// its promotion.
    pub async fn superseded_on(&self, nodes: BTreeSet<NodeId>) -> BTreeMap<VolumeId, (VolumeId, u64)> {
        let holders: BTreeSet<NodeId> = self.cluster.ledger().read(|state| {
            let groups = state.site_groups();
            let volumes = groups.filter_map(|it| Some(state.site_volumes(it.key.tenant.as_ref()?, it.value)));
            volumes.flatten().filter_map(|it| it.primary).map(|it| it.node).collect()
        });
        let query = |node: NodeId| async move {
            if node == self.cluster.me() {
                // Unlike a query, this never waits for a quorum.
                return self.store.list_retained().await.ok();
            }
            self.query_retained(node).await
        };
        let lists = join_all((&holders & &nodes).into_iter().map(query)).await;
        let mut latest = BTreeMap::<VolumeId, (VolumeId, u64)>::new();
        for content in lists.into_iter().flatten().flatten() {
            let RetentionInfo { id, reason, since_ms, .. } = content.retention;
            if reason == SUPERSEDED_STANDBY && latest.get(&content.volume).is_none_or(|known| known.1 < since_ms) {
                latest.insert(content.volume, (id, since_ms));
            }
        }
        latest
    }

    /// Updates a standby volume until the sender closes the stream, or the standby is promoted or moved.
    pub async fn receive_from_site(&self, id: VolumeId, pipe: Pipe) -> Result<(), Refusal> {
        let _incoming = self.replication.mark_incoming(id);
        let check = |state: &State| self.site_volume(state, id, VolumeSiteRole::Receiving);
        standbys::check_not_moving(self, id)?;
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
                () = oversized => Err(Refusal::new(Code::Quota, format!("received more data than volume {} holds", volume.name))),
            }
        };
        let topics = [Topic::Node(self.cluster.me())];
        tokio::select! {
            biased;
            () = wait_for_topics(&self.cluster, &topics, |state| check(state).is_err()) => Ok(()),
            refusal = standbys::wait_moving(self, id) => Err(refusal),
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
                    Code::Volume,
                    format!("volume {} has no complete copy at this site", volume.name),
                ));
            };
            let epoch = volume.primary.map_or(0, |primary| primary.epoch).max(stored).saturating_add(1);
            let first = damage::background::first_part(self, &volume, !should_verify).await;
            self.store.verify(id, epoch, first).await?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_of_other_or_reused_epochs_are_not_ancestors() {
        let ancestry = Ancestry { lineage: VolumeLineage { first_epoch: 2, since_stamp_ms: 100 }, epoch: 3 };
        let includes = |epoch, at_ms| ancestry.includes(Stamp { epoch, at_ms, nonce: 1 });
        assert!(includes(2, 100) && includes(3, 200));
        assert!(!includes(1, 200) && !includes(4, 200) && !includes(2, 99));
    }
}
