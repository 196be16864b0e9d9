//! Deletion and undeletion of volumes.
//!
//! The primary of a deleted volume retains the content for a later undelete. Other nodes keep their copies until the
//! primary has confirmed this and is removed from the record. If the primary cannot retain the content, a node with a
//! copy becomes the primary and retains that instead.

use fabric::model::{EpochOrigin, Name, VolumePrimary, VolumeRecord, check_backup, check_volume};
use fabric::{Code, NodeId, Refusal, VolumeId, reason};

use super::super::State;
use super::{holder_nodes, total_bytes, volume_error, without_node};
use crate::command::{Outcome, UNDELETE_LEVEL, Undelete};

/// Whether a node managed to retain a deleted volume's content for undeletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Retention {
    Done,
    Failed,
}

impl State {
    pub(super) fn delete_volume(
        &mut self,
        tenant: &Name,
        name: &Name,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let volume = self.require_volume(tenant, name, expected)?;
        if let Some(user) = self.users_of(volume).first() {
            return Err(
                volume_error(Code::InUse, name, reason!(VolumeInUse, user.name, name)).hint(self.delete_hint(user))
            );
        }
        self.check_not_clone_source(volume)?;
        let volume = volume.clone();
        self.mark_deleted(volume);
        Ok(Outcome::Removed)
    }

    pub(super) fn mark_deleted(&mut self, volume: VolumeRecord) {
        let mut deleted = VolumeRecord { deleted: true, primary: self.retaining_primary(&volume), ..volume };
        let lost: Vec<NodeId> = holder_nodes(&deleted).filter(|node| !self.nodes.contains_key(node)).collect();
        lost.into_iter().for_each(|node| deleted = without_node(deleted.clone(), node));
        self.put_or_drop_volume(deleted);
    }

    /// Records that a node has finished deleting a volume. `retention` is whether it retained the content.
    pub(super) fn release_deleted_volume(
        &mut self,
        node: NodeId,
        id: VolumeId,
        retention: Retention,
    ) -> Result<Outcome, Refusal> {
        let Some(volume) = self.volumes.get(&id) else { return Ok(Outcome::Removed) };
        if !volume.deleted {
            return Err(volume_error(Code::InUse, &volume.name, reason!(VolumeNotDeleted, volume.name)));
        }
        let remaining = self.without_holder(volume, node, retention);
        if remaining != *volume {
            self.put_or_drop_volume(remaining);
        }
        Ok(Outcome::Removed)
    }

    /// Removes a node from a volume's record, and picks the next node to retain a deleted volume if one is needed.
    pub(super) fn without_holder(&self, volume: &VolumeRecord, node: NodeId, retention: Retention) -> VolumeRecord {
        let mut remaining = without_node(volume.clone(), node);
        if let (Some(primary), None) = (volume.primary, remaining.primary)
            && self.settings.feature_level >= UNDELETE_LEVEL
        {
            // A former primary may have newer writes than any copy, so it always retains its content.
            let former = primary.previous_node.filter(|former| *former != node);
            let copy = remaining.copies.first().filter(|_| retention == Retention::Failed).map(|copy| copy.node);
            remaining.primary =
                former.or(copy).map(|node| VolumePrimary { node, previous_node: None, lost: false, ..primary });
        }
        remaining
    }

    /// Recreates a deleted volume under its old id, which its snapshots, backups and encrypted credentials still refer
    /// to.
    pub(super) fn undelete_volume(&mut self, request: &Undelete) -> Result<Outcome, Refusal> {
        let Undelete { content, snapshot_of, backup, .. } = request;
        let (tenant, name, size_bytes) = (&content.tenant, &content.name, content.size_bytes);
        self.node_of(content.node)?;
        // The deleted record still exists while one of its nodes is down.
        let is_taken = self.volumes.get(&content.id).is_some_and(|old| !old.deleted || old.tenant != *tenant);
        self.check_volume_name_free((tenant, name), is_taken)?;
        check_volume(size_bytes, content.copies, content.sync_interval_ms)?;
        backup.as_deref().map(check_backup).transpose()?;
        fabric::model::check_constraints(&request.constraints, &request.preferences)?;
        self.check_volume_quota(tenant, 0, size_bytes)?;
        // Reduce the copy count to what fits, so that a smaller quota or cluster cannot block the undelete.
        let fits = |copies: &u32| {
            self.check_copy_count(*copies).is_ok()
                && self.check_volume_quota(tenant, 0, total_bytes(size_bytes, *copies)).is_ok()
        };
        let copies = (1..=content.copies).rev().find(fits).unwrap_or(0);
        let primary = VolumePrimary {
            node: content.node,
            // Use the log index as the epoch. Epochs grow by at most one per entry, so this exceeds the epoch of any
            // leftover copy.
            epoch: self.revision(),
            origin: EpochOrigin::Volume(content.retained_id),
            previous_node: None,
            settled: false,
            lost: false,
            since_ms: self.now_ms(),
        };
        let key = (content.id, tenant.clone(), name.clone());
        let mut volume = VolumeRecord::new(key, size_bytes, (copies, content.sync_interval_ms), request.created_ms);
        volume.options.backup_group = request.backup_group;
        volume.options.constraints.clone_from(&request.constraints);
        volume.options.preferences.clone_from(&request.preferences);
        volume.options.snapshot_group.clone_from(&request.snapshot_group);
        let volume = self.with_backup_schedule(volume, backup.clone());
        self.put_volume(VolumeRecord { primary: Some(primary), snapshot_of: *snapshot_of, ..volume });
        Ok(Outcome::Done { revision: self.revision() })
    }
}
