//! Backs up and restores the volumes of a unit. The unit's own record is the caller's concern.

use std::collections::BTreeSet;
use std::sync::Arc;

use fabric::model::VolumeRecord;
use fabric::{Code, NodeId, Refusal, VolumeId, random_bytes};
use raft_store::state::State;
use smartnode_api_types::types::{BackUpVolume, BackupTarget};
use smartnode_cluster::Progress;
use smartnode_repository::{Backup, BackupKey, Repository, UnitLink};

use super::sources::UnitRequest;
use super::{group_of, relay, remote, staging};
use crate::manager::VolumeManager;
use crate::volume_move::wait_settled;

/// Splits a unit's volumes by placement group.
pub fn backup_groups<'a>(state: &'a State, volumes: &[&'a VolumeRecord]) -> Vec<Vec<&'a VolumeRecord>> {
    let mut remaining: BTreeSet<VolumeId> = volumes.iter().map(|volume| volume.id).collect();
    let mut groups = Vec::new();
    for volume in volumes.iter().copied() {
        if remaining.contains(&volume.id) {
            groups.push(group_of(state, volume).into_iter().filter(|member| remaining.remove(&member.id)).collect());
        }
    }
    groups
}

impl VolumeManager {
    /// Backs up volumes of one placement group at one instant, as parts of a unit backup. Returns a warning if a step
    /// after the backup failed.
    pub async fn back_up_for_unit(
        &self,
        volumes: Vec<VolumeId>,
        (target, link): (&BackupTarget, &UnitLink),
        progress: &Progress,
    ) -> Result<Option<String>, Refusal> {
        let mut unit = UnitRequest { link: link.clone(), volumes, relay: None };
        let sources = self.cluster.ledger().read(|state| unit.sources(state))?;
        let grant = relay::grant_to_worker(self, &sources, target)?;
        unit.relay = grant.as_ref().map(|grant| grant.relay);
        let request = BackUpVolume {
            group: sources.len() > 1,
            place: if grant.is_some() { relay::keys_only(target) } else { target.clone() },
            keep: None,
            keep_hourly: 0,
            keep_daily: 0,
            keep_weekly: 0,
            before: Vec::new(),
            after: Vec::new(),
        };
        match remote::forward(self, &sources[0], (&request, Some(&unit)), progress).await {
            Ok(()) => Ok(None),
            Err(refusal) if refusal.code == Code::BackupWarning => Ok(Some(refusal.message)),
            Err(refusal) => Err(refusal),
        }
    }

    /// Downloads a backup to `node`, and returns the id under which the node retains it.
    pub async fn stage_backup(
        &self,
        source: (&Repository, &Backup, &Arc<BackupKey>),
        node: NodeId,
        progress: &Progress,
    ) -> Result<VolumeId, Refusal> {
        let id = VolumeId(random_bytes(&*self.cluster.seams().entropy));
        staging::stage(self, source, (node, id), progress).await.map(|()| id)
    }

    /// Removes the result of [`Self::stage_backup`].
    pub async fn discard_staged(&self, node: NodeId, id: VolumeId) {
        staging::discard(self, node, id).await;
    }

    /// Waits until a volume's node has the content that the ledger names.
    pub async fn wait_for_content(&self, volume: &VolumeRecord) -> Result<(), Refusal> {
        wait_settled(&self.cluster, volume).await
    }
}
