//! Transfers a machine's volumes when the machine moves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::{MachineRecord, VolumeRecord};
use fabric::{Code, Digest, NodeId, Refusal, VolumeId};
use futures_util::future::join_all;
use smartnode_agent::mounted_volumes;
use smartnode_volume_store::transfer::{LayerSender, PreparedLayer, SendError};
use smartnode_volume_store::{CopyCheck, SetSync, SyncResult, VolumeError};
use tokio::time::Instant;

use crate::lookup::local_primary;
use crate::manager::VolumeManager;
use crate::sets::{self, Member, new_stamp};
use crate::synchronous::transfer::{SyncTransfer, send_error};
use crate::{copier, damage};

/// How many times a broken stream is reopened.
const RETRIES_MAX: u32 = 5;
/// After this many consecutive syncs without progress, the machine is stopped and the rest is sent.
const STALLED_SYNCS_MAX: u32 = 3;

/// Volumes of one set that are being sent to another node. They are committed together, because a failover may use the
/// copies there if this node dies during the move.
struct SetTransfer {
    manager: Arc<VolumeManager>,
    members: Vec<Member>,
    /// The number of leading members that move. The others only have their copies updated.
    moving_count: usize,
    to: NodeId,
    retries_left: u32,
    /// The members that have a stream to the destination.
    connected: BTreeSet<VolumeId>,
    sent_bytes: u64,
    /// Whether the machines of all members are stopped or paused.
    is_idle: bool,
    /// Whether the moving machines are stopped or paused, so that the destination needs all of their writes.
    is_final: bool,
}

/// Creates the transfer of one local volume to another node, with or without a machine.
pub(crate) fn volume_transfer(
    manager: &Arc<VolumeManager>,
    volume: VolumeId,
    epoch: u64,
    to: NodeId,
) -> Box<dyn LayerSender> {
    match manager.cluster.ledger().read(|state| state.volumes.get(&volume)?.current_sync().map(drop)) {
        Some(()) => Box::new(SyncTransfer { manager: manager.clone(), volumes: vec![volume], to }),
        None => set_transfer(manager, vec![Member { volume, epoch, nodes: vec![to] }], to),
    }
}

fn set_transfer(manager: &Arc<VolumeManager>, members: Vec<Member>, to: NodeId) -> Box<dyn LayerSender> {
    let manager = manager.clone();
    Box::new(SetTransfer {
        manager,
        moving_count: members.len(),
        members,
        to,
        retries_left: RETRIES_MAX,
        connected: BTreeSet::new(),
        sent_bytes: 0,
        is_idle: false,
        is_final: false,
    })
}

impl Drop for SetTransfer {
    /// Stops syncing to the destination's copy, whether or not the move succeeded.
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        for volume in std::mem::take(&mut self.connected) {
            let (manager, to) = (self.manager.clone(), self.to);
            runtime.spawn(async move { manager.store.disconnect_copy(volume, to).await });
        }
    }
}

impl SetTransfer {
    /// Adds the set members that stay on this node but have a copy on the destination, so that all copies there stay at
    /// the same instant.
    ///
    /// # Errors
    /// Fails if such a member has file system errors. Sending it would overwrite a good copy, and skipping it would leave
    /// that copy behind the others.
    async fn add_listed_members(&mut self) -> Result<(), SendError> {
        let (cluster, first) = (&self.manager.cluster, self.members[0].volume);
        let set: Vec<VolumeRecord> = cluster
            .ledger()
            .read(|state| sets::members_on_node(state, first, cluster.me()).into_iter().cloned().collect());
        for volume in set {
            let Some(primary) = volume.primary.filter(|primary| primary.settled && !primary.lost) else { continue };
            let stays = volume.options.sync.is_none() && !self.members.iter().any(|member| member.volume == volume.id);
            if !stays || !sets::listed_copies(&self.manager, volume.id).contains(&self.to) {
                continue;
            }
            if let Some(errors) = self.manager.store.fs_error(volume.id).await {
                let (name, node) = (&volume.name, cluster.node_name(self.to));
                let message = format!("cannot update the copy of volume {name} on {node}: {errors}");
                let hint = format!("start a machine that uses volume {name} to check its file system, then retry");
                return Err(send_error(Refusal::new(Code::Damaged, message).hint(hint)));
            }
            self.members.push(Member { volume: volume.id, epoch: primary.epoch, nodes: vec![self.to] });
        }
        Ok(())
    }

    /// Runs one sync to the destination. Returns `None` if the destination reached a consistent checkpoint of all
    /// volumes. Otherwise returns the bytes that it may still lack, and how long writers were paused.
    async fn sync_once(&mut self) -> Result<Option<(u64, Duration)>, SendError> {
        loop {
            for member in &self.members {
                if !self.connected.contains(&member.volume) {
                    copier::open_copy_stream(&self.manager, member.volume, member.epoch, self.to)
                        .await
                        .map_err(send_error)?;
                    self.connected.insert(member.volume);
                }
            }
            let syncs = match sets::sync(
                &self.manager,
                &self.members,
                SetSync { is_idle: self.is_idle, may_spool: !self.is_final, ..SetSync::new(Vec::new()) },
            )
            .await
            {
                // The sync was preempted, because another machine attached a volume or a volume grew. Empty results
                // make all copies reconnect.
                Err(VolumeError::Preempted) => vec![SyncResult::default(); self.members.len()],
                result => result.map_err(|error| send_error(error.into()))?.1,
            };
            self.sent_bytes += syncs.iter().map(|result| result.pause_bytes).sum::<u64>();
            for (member, result) in self.members.iter().zip(&syncs) {
                // The stream broke, or the regular copy task closed it after its own sync.
                if result.copies.is_empty() && result.lagging.is_empty() {
                    self.connected.remove(&member.volume);
                }
            }
            if self.connected.len() == self.members.len() {
                let behind = syncs.iter().filter(|result| !result.advanced.contains_key(&self.to));
                let behind = behind.flat_map(|result| result.lagging.values().copied());
                return Ok(behind.reduce(u64::saturating_add).map(|bytes| (bytes, sets::max_pause(&syncs))));
            }
            let reason = syncs.iter().find_map(|result| result.failed.get(&self.to).cloned());
            if let Some(reason) = reason.clone().filter(|reason| reason.code == Code::DiskFull) {
                return Err(send_error(reason));
            }
            self.retries_left = self.retries_left.checked_sub(1).ok_or_else(|| {
                let message = "the destination cannot keep up with writes to a volume";
                send_error(reason.unwrap_or_else(|| Refusal::new(Code::Volume, message)))
            })?;
        }
    }

    /// Verifies and repairs an existing copy on the destination while the machine still runs. A move sends only changed
    /// blocks, so corruption in that copy would otherwise end up in the new primary. A large volume is verified
    /// after the move instead.
    async fn verify_destination(&mut self, volume: VolumeId) -> Result<(), SendError> {
        if !sets::listed_copies(&self.manager, volume).contains(&self.to)
            || !damage::background::is_verified_before_move(&self.manager, volume).await
        {
            return Ok(());
        }
        let (mut chunk, mut failures) = (0, 0);
        loop {
            let reason = match self.manager.store.check_copy(volume, self.to, chunk).await {
                Ok(CopyCheck::Finished) => return Ok(()),
                Ok(CopyCheck::Intact { next_chunk }) => {
                    (chunk, failures) = (next_chunk, 0);
                    continue;
                }
                Ok(CopyCheck::Corrupt) => "found corrupt blocks".to_owned(),
                Err(error) => error.to_string(),
            };
            let node = self.manager.cluster.node_name(self.to);
            tracing::warn!(volume = %volume.short(), node, reason, "failed to verify a volume copy before a move");
            failures += 1;
            if failures == RETRIES_MAX {
                let message = format!("failed to verify the volume copy on {node}: {reason}");
                return Err(send_error(Refusal::new(Code::Volume, message)));
            }
            self.catch_up().await?;
        }
    }

    /// Syncs while the machine runs, until the destination has a consistent checkpoint or writes outpace the syncs.
    /// Returns the duration of the last sync.
    async fn catch_up(&mut self) -> Result<Duration, SendError> {
        let (mut min_lag, mut stalled) = (u64::MAX, 0);
        loop {
            let start = Instant::now();
            let Some((lag, pause)) = self.sync_once().await? else { return Ok(start.elapsed()) };
            stalled = if lag < min_lag { 0 } else { stalled + 1 };
            min_lag = min_lag.min(lag);
            if stalled == STALLED_SYNCS_MAX {
                return Ok(start.elapsed());
            }
            tokio::time::sleep(pause * sets::RUN_TO_PAUSE_RATIO).await;
        }
    }
}

#[async_trait]
impl LayerSender for SetTransfer {
    async fn sync(&mut self) -> Result<Duration, SendError> {
        self.add_listed_members().await?;
        self.catch_up().await?;
        for index in 0..self.moving_count {
            self.verify_destination(self.members[index].volume).await?;
        }
        self.catch_up().await
    }

    async fn sync_once(&mut self) -> Result<Duration, SendError> {
        self.catch_up().await
    }

    async fn prepare_stop(&mut self) {
        join_all(self.members[..self.moving_count].iter().map(|member| self.manager.store.drop_cache(member.volume)))
            .await;
    }

    async fn unsent_bytes(&mut self) -> Result<u64, SendError> {
        // The machine may be stopped next, and its last sync must not queue behind the previous one.
        join_all(self.members.iter().map(|member| self.manager.store.wait_applied(member.volume, self.to))).await;
        let mut bytes = 0;
        for member in &self.members {
            bytes += self.manager.store.unsent_bytes(member.volume).await.map_err(|error| send_error(error.into()))?;
        }
        Ok(bytes)
    }

    async fn finish(self: Box<Self>) -> Result<PreparedLayer, SendError> {
        for member in &self.members[..self.moving_count] {
            self.manager.store.wait_unmounted(member.volume).await;
        }
        self.finish_paused().await
    }

    async fn finish_paused(mut self: Box<Self>) -> Result<PreparedLayer, SendError> {
        (self.is_idle, self.is_final) = (self.moving_count == self.members.len(), true);
        while self.sync_once().await?.is_some() {}
        // Dropping `self` detaches the copy in the background, so the stopped machine does not wait for that.
        Ok(PreparedLayer { digest: Digest::default(), sent_bytes: self.sent_bytes, passes: Vec::new() })
    }
}

impl VolumeManager {
    /// Creates the transfers for a group of moving machines, covering the volumes whose primary is this node. Volumes whose
    /// data this node has lost are skipped: the ledger only allows destinations that have a copy of them.
    pub async fn create_transfers(
        self: &Arc<Self>,
        machines: &[MachineRecord],
        to: NodeId,
    ) -> Vec<Box<dyn LayerSender>> {
        let used = machines.iter().flat_map(|record| mounted_volumes(&self.cluster, record));
        let mut volumes: Vec<VolumeRecord> = used.map(|(_, volume)| volume).collect();
        damage::retain_sendable(self, &mut volumes, to).await;
        volumes.sort_by_key(|volume| volume.id);
        // A volume that is mounted twice is sent once.
        volumes.dedup_by_key(|volume| volume.id);
        let (cluster, mut by_set) = (&self.cluster, BTreeMap::<_, Vec<Member>>::new());
        let mut synchronous = Vec::new();
        for volume in &volumes {
            let Some(primary) = local_primary(cluster, volume) else { continue };
            if volume.current_sync().is_some() {
                synchronous.push(volume.id);
                continue;
            }
            let set = cluster
                .ledger()
                .read(|state| sets::members_on_node(state, volume.id, cluster.me()).first().map(|first| first.id));
            by_set.entry(set).or_default().push(Member { volume: volume.id, epoch: primary.epoch, nodes: vec![to] });
        }
        let mut transfers = Vec::from_iter(by_set.into_values().map(|members| set_transfer(self, members, to)));
        if !synchronous.is_empty() {
            transfers.push(Box::new(SyncTransfer { manager: self.clone(), volumes: synchronous, to }));
        }
        transfers
    }

    /// A machine's volumes whose primary is this node, with their epochs.
    pub fn local_primaries(&self, record: &MachineRecord) -> Vec<(VolumeId, u64)> {
        let used = mounted_volumes(&self.cluster, record);
        used.iter().filter_map(|(_, volume)| Some((volume.id, local_primary(&self.cluster, volume)?.epoch))).collect()
    }

    /// After a live migration, marks the volumes as copies. The frozen source VM still has them mounted, but the guest
    /// has resumed elsewhere with all their data.
    pub async fn demote_to_copies(&self, volumes: &[(VolumeId, u64)]) {
        for (volume, epoch) in volumes {
            if let Err(error) = self.store.demote_to_copy(*volume, new_stamp(self, *epoch)).await {
                tracing::warn!(volume = %volume.short(), %error, "failed to convert the old primary of a volume into a copy after live migration; the data will be \
                 retained");
            }
        }
    }
}
