//! The progress of a unit's unfinished restore, with which any voter can resume it. It holds no key.

use std::collections::BTreeMap;

use fabric::model::{EpochOrigin, VolumeRecord};
use fabric::{Code, Digest, OperationId, VolumeId};
use raft_store::policies::units::Unit;
use serde::{Deserialize, Serialize};
use smartnode_api_types::backend::{OperationState, Result};
use smartnode_api_types::failure::Failure;
use smartnode_cluster::{StoreEntry, find_operation};

use crate::handle::Protect;

/// After this time, the remains of a restore count as an ordinary unit.
const TTL_MS: u64 = 7 * 86_400_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Stage {
    /// Nothing that existed has changed.
    #[default]
    Downloading,
    /// The unit may be stopped, and have old and new data.
    Changing,
    /// Only the unit's health is open.
    Installed,
    /// The restore has ended.
    Done,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Journal {
    pub operation: Option<OperationId>,
    /// The unit in the backup, as `KIND/NAME`.
    pub source: String,
    pub backup: String,
    pub stage: Stage,
    /// The volumes that the restore has started to create.
    pub new_volumes: Vec<String>,
    /// The [`content_id`] of the volumes that it has filled or is replacing, by name.
    pub filled: BTreeMap<String, Digest>,
}

/// Changes if the volume is replaced, gets other content, or is used by a machine.
fn content_id(backup: &str, volume: &VolumeRecord) -> Digest {
    content_id_at(backup, volume, volume.primary.map(|primary| (primary.epoch, primary.origin)))
}

fn content_id_at(backup: &str, volume: &VolumeRecord, epoch: Option<(u64, EpochOrigin)>) -> Digest {
    Digest::of(format!("{backup} {} {epoch:?} {}", volume.id, volume.options.uses.count).as_bytes())
}

impl Journal {
    /// Whether the restore has changed something, but not everything.
    pub(super) fn is_partial(&self) -> bool {
        match self.stage {
            Stage::Downloading => !self.new_volumes.is_empty(),
            Stage::Changing => true,
            Stage::Installed | Stage::Done => false,
        }
    }

    pub(super) fn record_filled(&mut self, volume: &VolumeRecord) {
        self.filled.insert(volume.name.to_string(), content_id(&self.backup, volume));
    }

    /// Call this before the `staged` download replaces the volume's content. The record matches only once it has.
    pub(super) fn record_replacement(&mut self, volume: &VolumeRecord, staged: VolumeId) {
        let next = (volume.primary.map_or(0, |primary| primary.epoch) + 1, EpochOrigin::Volume(staged));
        self.filled.insert(volume.name.to_string(), content_id_at(&self.backup, volume, Some(next)));
    }

    /// Whether an earlier attempt has filled the volume from this journal's backup, and nothing has changed it since.
    pub(super) fn has_filled(&self, volume: &VolumeRecord) -> bool {
        matches!(self.stage, Stage::Downloading | Stage::Changing)
            && self.filled.get(volume.name.as_str()) == Some(&content_id(&self.backup, volume))
    }
}

impl Protect {
    fn journal_key(&self, unit: &Unit) -> String {
        let created_ms = self.read(|state| state.tenants.get(&unit.tenant).map_or(0, |tenant| tenant.created_ms));
        // A restored cluster must not resume a restore of the original, whose downloads are lost.
        let lineage = self.read(|state| state.backup_lineage()).unwrap_or_default();
        format!("protect/{}/{unit}/restore/{created_ms}{lineage}", unit.tenant)
    }

    pub(super) fn journal(&self, unit: &Unit) -> Option<Journal> {
        serde_json::from_slice(&self.cluster.merge_store().get(&self.journal_key(unit))?.value).ok()?
    }

    /// `None` ends the restore.
    pub(super) fn save_journal(&self, unit: &Unit, journal: Option<&Journal>) -> Result<()> {
        let (store, key, now_ms) =
            (self.cluster.merge_store(), self.journal_key(unit), self.cluster.ledger().stamp_ms());
        let version = now_ms.max(store.version(&key).unwrap_or(0) + 1);
        let value = serde_json::to_vec(&journal).map_err(|error| Failure::internal(error.to_string()))?;
        Ok(store.put(&[StoreEntry { key, version, expires_ms: now_ms + TTL_MS, value }])?)
    }

    /// Whether a backup of the unit would hold the result of half a restore.
    pub(super) fn is_half_restored(&self, unit: &Unit) -> bool {
        self.journal(unit).is_some_and(|journal| journal.is_partial())
    }

    /// Whether a restore has changed the unit in part, and no node continues it.
    pub(crate) async fn has_interrupted_restore(&self, unit: &Unit) -> bool {
        self.is_half_restored(unit) && self.check_no_restore(unit).await.is_ok()
    }

    /// Fails if any node is restoring the unit.
    pub(super) async fn check_no_restore(&self, unit: &Unit) -> Result<()> {
        let Some(id) = self.journal(unit).and_then(|journal| journal.operation) else { return Ok(()) };
        match find_operation(&self.cluster, self.parts.requests.operations(), id, false).await {
            Ok(view) if view.state == OperationState::Running => {
                Err(Failure::new(Code::InUse, format!("a restore of {unit} is in progress"))
                    .hint("try again after it finishes"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;
    use fabric::model::VolumePrimary;

    use super::*;

    #[test]
    fn a_volume_is_skipped_only_while_it_has_the_content_of_the_chosen_backup() {
        let key = (VolumeId([1; 16]), "acme".parse().unwrap(), "data".parse().unwrap());
        let volume = VolumeRecord::new(key, 1 << 30, (0, 1_000), 0);
        let mut journal = Journal { backup: "a".into(), new_volumes: vec!["data".into()], ..Journal::default() };
        assert!(!journal.has_filled(&volume), "someone else may have created it");
        journal.record_filled(&volume);
        assert!(journal.has_filled(&volume));

        assert!(!Journal { backup: "b".into(), ..journal.clone() }.has_filled(&volume));
        assert!(!Journal { stage: Stage::Installed, ..journal.clone() }.has_filled(&volume));
        assert!(!journal.has_filled(&VolumeRecord { id: VolumeId([2; 16]), ..volume.clone() }));
        let mut used = volume;
        used.options.uses.count += 1;
        assert!(!journal.has_filled(&used));
    }

    #[test]
    fn a_replaced_volume_is_replaced_again_only_if_it_may_have_other_data() {
        let volume = |epoch: u64, origin: EpochOrigin| {
            let key = (VolumeId([1; 16]), "acme".parse().unwrap(), "data".parse().unwrap());
            let node = NodeId::default();
            let primary =
                VolumePrimary { node, epoch, origin, previous_node: None, settled: true, lost: false, since_ms: 0 };
            VolumeRecord { primary: Some(primary), ..VolumeRecord::new(key, 1 << 30, (0, 1_000), 0) }
        };
        let (before, staged) = (volume(3, EpochOrigin::Empty), VolumeId([7; 16]));
        let mut journal = Journal { backup: "a".into(), stage: Stage::Changing, ..Journal::default() };
        journal.record_replacement(&before, staged);
        assert!(!journal.has_filled(&before), "the ledger has not replaced it");
        assert!(!journal.has_filled(&volume(4, EpochOrigin::Epoch(3))), "it has moved instead");

        let mut replaced = volume(4, EpochOrigin::Volume(staged));
        assert!(journal.has_filled(&replaced));
        replaced.options.uses.count += 1;
        assert!(!journal.has_filled(&replaced), "a machine may have written to it");
    }
}
