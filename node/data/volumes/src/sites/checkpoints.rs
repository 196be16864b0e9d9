//! A standby's earlier checkpoints, and new volumes from its checkpoints.
//!
//! A clone is first retained on the standby's node, and then restored like any retained data.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::{VolumeRecord, VolumeSiteRole};
use fabric::{Code, NewEvent, NodeId, Refusal, VolumeId, wire};
use raft_store::command::{Command, RestoreRetained, VolumeCommand};
use smartnode_api_types::backend::{Result, Write};
use smartnode_data_io::space::usable_bytes;
use smartnode_volume_store::{CheckpointPolicy, RetentionInfo, Stamp, VolumeError};

use crate::manager::VolumeManager;
use crate::retained::{self, PROMOTED, REMOVE_RETAINED, RESTORED, RemoveRetainedRequestV1};
use crate::volume_move::wait_settled;

impl VolumeManager {
    /// Keeps a standby's checkpoint before the next sync replaces it, if that is due. A failure must not stop the sync.
    pub async fn keep_standby_checkpoint(&self, id: VolumeId, policy: CheckpointPolicy) {
        let _incoming = self.replication.mark_incoming(id);
        let volume = self.cluster.ledger().read(|state| self.site_volume(state, id, VolumeSiteRole::Receiving));
        let (Ok(volume), Ok(())) = (volume, crate::handover::standbys::check_not_moving(self, id)) else { return };
        match self.store.keep_checkpoints(id, policy).await {
            Ok(true) => self.report_dropped(&volume, "they outgrew the volume's size or the free disk space"),
            Ok(false) => {}
            Err(error) => tracing::warn!(volume = %id.short(), %error, "failed to keep a standby's checkpoint"),
        }
    }

    fn report_dropped(&self, volume: &VolumeRecord, cause: &str) {
        let subject = format!("{}/{}", volume.tenant, volume.name);
        tracing::warn!(volume = subject, cause, "dropped earlier checkpoints of a standby");
        let message = format!("earlier checkpoints of standby volume {subject} dropped: {cause}");
        self.cluster.events().record(NewEvent { kind: "checkpoints-dropped", subject, message, data: Vec::new() });
    }

    /// Retains the earlier checkpoints of standby volumes that are about to be promoted, copying for at most `timeout`.
    /// A failure must not stop the promotion, so it is only reported. Returns the volumes whose checkpoints will be lost.
    pub async fn retain_before_promotion(&self, volumes: &[VolumeId], timeout: Duration) -> Vec<String> {
        let start = tokio::time::Instant::now();
        let listed = self.store.list_local().await;
        let mut lost = Vec::new();
        for id in volumes.iter().copied() {
            let record = self.cluster.ledger().read(|state| state.volumes.get(&id).cloned());
            let Some(volume) = record.filter(|it| it.options.is_standby()) else { continue };
            let stored = match &listed {
                Ok(stored) => stored.get(&id),
                Err(error) => {
                    self.report_dropped(&volume, &format!("failed to list them for a promotion: {error}"));
                    lost.push(volume.name.to_string());
                    continue;
                }
            };
            let Some(stored) = stored else { continue };
            let mut claim = self.agent.incoming_bytes().claim();
            let free_bytes = self.agent.host().disk().map(|disk| claim.try_reserve(stored.bytes, usable_bytes(disk)));
            let has_space = free_bytes.is_none_or(|bytes| bytes >= stored.bytes);
            let (retention, left) = (retained::new_retention(self, PROMOTED), timeout.saturating_sub(start.elapsed()));
            let retained = async {
                self.store.save_identity(id, retained::identity_of(&volume)).await?;
                self.store.retain_checkpoints(id, retention, has_space, left).await
            };
            if let Err(error) = retained.await {
                let cause = fabric::human::with_causes(&error);
                self.report_dropped(&volume, &format!("failed to retain them for a promotion: {cause}"));
                lost.push(volume.name.to_string());
            }
        }
        lost
    }

    /// The checkpoints of a volume on this node, oldest first: those from before its promotions, and then a standby's
    /// own. An incomplete standby has none.
    pub async fn standby_checkpoints(&self, id: VolumeId) -> Result<Vec<Stamp>> {
        let mut all = self.store.list_retained_checkpoints(id).await.map_err(Refusal::from)?;
        if self.cluster.ledger().read(|state| state.volumes.get(&id).is_some_and(|it| it.options.is_standby())) {
            let own = self.store.list_checkpoints(id).await.map_err(Refusal::from)?;
            all.retain(|stamp| !own.is_empty() && !own.contains(stamp));
            all.extend(own);
        }
        Ok(all)
    }

    /// Retains a duplicate of each standby volume under the id that it maps to, all at one checkpoint, and returns that.
    /// `None` as the nonce selects the latest.
    pub async fn duplicate_standby(&self, volumes: &BTreeMap<VolumeId, VolumeId>, nonce: Option<u64>) -> Result<Stamp> {
        let stored = self.store.list_local().await.map_err(Refusal::from)?;
        let (mut retentions, mut needed_bytes) = (BTreeMap::new(), 0);
        for (&id, &retained_id) in volumes {
            needed_bytes += stored.get(&id).map_or(0, |stored| stored.bytes);
            retentions.insert(id, RetentionInfo { id: retained_id, ..retained::new_retention(self, RESTORED) });
        }
        let mut claim = self.agent.incoming_bytes().claim();
        let free_bytes = self.agent.host().disk().map(|disk| claim.try_reserve(needed_bytes, usable_bytes(disk)));
        let has_space = free_bytes.is_none_or(|bytes| bytes >= needed_bytes);
        if let Some(nonce) = nonce {
            let retained = self.store.duplicate_retained_checkpoint(&retentions, nonce, has_space).await;
            if let Some(stamp) = retained.map_err(Refusal::from)? {
                return Ok(stamp);
            }
        }
        for id in volumes.keys().copied() {
            let volume = self.cluster.ledger().read(|state| self.site_volume(state, id, VolumeSiteRole::Receiving))?;
            self.store.save_identity(id, retained::identity_of(&volume)).await.map_err(Refusal::from)?;
        }
        let stamps = self.store.duplicate_checkpoints(&retentions, nonce, has_space).await;
        let stamp = stamps.and_then(|stamps| stamps.first().copied().ok_or(VolumeError::NotRetained));
        Ok(stamp.map_err(|error| match error {
            VolumeError::NotRetained => Refusal::new(Code::NotFound, "the checkpoint no longer exists"),
            error => Refusal::from(error),
        })?)
    }

    /// Creates a volume from a duplicate, and returns once it is usable.
    pub async fn restore_duplicate(&self, write: &Write, request: RestoreRetained) -> Result<()> {
        let id = request.id;
        let command = Command::Volume(Box::new(VolumeCommand::RestoreRetained(Box::new(request))));
        let index = self.requests.write_with_index(write, command).await?.index;
        if write.dry_run {
            return Ok(());
        }
        self.cluster.wait_for_index(index).await;
        let volume = self.cluster.ledger().read(|state| state.volumes.get(&id).cloned());
        let volume = volume.ok_or_else(|| Refusal::new(Code::NotFound, "the new volume was deleted"))?;
        Ok(wait_settled(&self.cluster, &volume).await?)
    }

    /// Removes a duplicate that was not restored. After a failure it expires like other retained data.
    pub async fn discard_duplicate(&self, node: NodeId, retained: VolumeId) {
        if node == self.cluster.me() {
            let _ = self.store.remove_retained(retained).await;
        } else {
            let request = wire::encode(&RemoveRetainedRequestV1 { retained });
            let _ = self.cluster.call(node, REMOVE_RETAINED, request, CALL_TIMEOUT).await;
        }
    }
}

/// Removes the earlier checkpoints of one standby volume from a nearly full disk. Returns the event to record.
pub(crate) async fn evict(manager: &VolumeManager) -> Option<NewEvent> {
    let standbys: Vec<(VolumeId, String)> = manager.cluster.ledger().read(|state| {
        let standbys = state.volumes_on(manager.cluster.me()).filter(|it| it.options.is_standby());
        standbys.map(|it| (it.id, format!("{}/{}", it.tenant, it.name))).collect()
    });
    for (id, subject) in standbys {
        if manager.store.discard_checkpoints(id).await.unwrap_or(false) {
            let message = format!(
                "earlier checkpoints of standby volume {subject} on {} were deleted because the disk is nearly full",
                manager.cluster.name()
            );
            return Some(NewEvent { kind: "kept-volume-removed", subject, message, data: Vec::new() });
        }
    }
    None
}
