//! A standby's earlier checkpoints, and new volumes from its checkpoints.
//!
//! A clone is first retained on the standby's node, and then restored like any retained data.

use std::collections::BTreeMap;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::VolumeSiteRole;
use fabric::{NewEvent, NodeId, Refusal, VolumeId, wire};
use raft_store::command::{Command, RestoreRetained, VolumeCommand};
use smartnode_api_types::backend::{Result, Write};
use smartnode_storage::space::usable_bytes;
use smartnode_storage::volumes::{CheckpointPolicy, RetentionInfo, Stamp, VolumeError};

use crate::manager::VolumeManager;
use crate::retained::{self, REMOVE_RETAINED, RESTORED, RemoveRetainedRequestV1};
use crate::volume_move::wait_settled;

impl VolumeManager {
    /// Keeps a standby's checkpoint before the next sync replaces it, if that is due. A failure must not stop the sync.
    pub async fn keep_standby_checkpoint(&self, id: VolumeId, policy: CheckpointPolicy) {
        let _incoming = self.replication.mark_incoming(id);
        let volume = self.cluster.ledger().read(|state| self.site_volume(state, id, VolumeSiteRole::Receiving));
        if volume.is_ok()
            && crate::handover::standbys::check_not_moving(self, id).is_ok()
            && let Err(error) = self.store.keep_checkpoints(id, policy).await
        {
            tracing::warn!(volume = %id.short(), %error, "failed to keep a standby's checkpoint");
        }
    }

    /// The checkpoints of a standby volume on this node, oldest first.
    pub async fn standby_checkpoints(&self, id: VolumeId) -> Result<Vec<Stamp>> {
        Ok(self.store.list_checkpoints(id).await.map_err(Refusal::from)?)
    }

    /// Retains a duplicate of each standby volume under the id that it maps to, all at one checkpoint, and returns that.
    /// `None` as the nonce selects the latest.
    pub async fn duplicate_standby(&self, volumes: &BTreeMap<VolumeId, VolumeId>, nonce: Option<u64>) -> Result<Stamp> {
        let stored = self.store.list_local().await.map_err(Refusal::from)?;
        let (mut retentions, mut needed_bytes) = (BTreeMap::new(), 0);
        for (&id, &retained_id) in volumes {
            let volume = self.cluster.ledger().read(|state| self.site_volume(state, id, VolumeSiteRole::Receiving))?;
            self.store.save_identity(id, retained::identity_of(&volume)).await.map_err(Refusal::from)?;
            needed_bytes += stored.get(&id).map_or(0, |stored| stored.bytes);
            retentions.insert(id, RetentionInfo { id: retained_id, ..retained::new_retention(self, RESTORED) });
        }
        let mut claim = self.agent.incoming_bytes().claim();
        let free_bytes = self.agent.host().disk().map(|disk| claim.try_reserve(needed_bytes, usable_bytes(disk)));
        let has_space = free_bytes.is_none_or(|bytes| bytes >= needed_bytes);
        let stamps = self.store.duplicate_checkpoints(&retentions, nonce, has_space).await;
        let stamp = stamps.and_then(|stamps| stamps.first().copied().ok_or(VolumeError::NotRetained));
        Ok(stamp.map_err(|error| match error {
            VolumeError::NotRetained => Refusal::new(fabric::codes::NOT_FOUND, "the checkpoint no longer exists"),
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
        let volume = volume.ok_or_else(|| Refusal::new(fabric::codes::NOT_FOUND, "the new volume was deleted"))?;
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
