//! The results of a unit's backups and drills. They are in the merge store, since no safety decision depends on them.

use std::time::Duration;

use fabric::model::Name;
use fabric::{Digest, VolumeId};
use raft_store::policies::units::Unit;
use serde::{Deserialize, Serialize};
use smartnode_api_types::types::BackupTarget;
use smartnode_cluster::StoreEntry;

use crate::handle::Protect;

/// Longer than the longest interval of a schedule.
const TTL: Duration = Duration::from_secs(400 * 24 * 3_600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    Backup,
    BackupDrill,
    StandbyDrill,
}

/// A backup or drill that succeeded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Success {
    pub finished_ms: u64,
    pub duration_ms: u64,
    /// The time of the oldest data that was saved or tried.
    pub data_ms: u64,
    /// The name of the backup target or site.
    pub source: String,
    /// The volumes that were saved or tried.
    pub volumes: Vec<String>,
    /// The ids of a backup's volumes.
    pub volume_ids: Vec<VolumeId>,
    /// Where a backup is stored.
    pub place: Option<Place>,
}

/// Identifies the storage behind a target's name, which an operator can point elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    location: Digest,
    /// Covers the server and the backup key. `None` if this node cannot decrypt them.
    access: Option<Digest>,
}

impl Place {
    pub(crate) fn new(location: &str, access: Option<&BackupTarget>) -> Self {
        let access = access.map(|it| Digest::of(format!("{:?} {}", it.endpoint, it.recipient).as_bytes()));
        Place { location: Digest::of(location.as_bytes()), access }
    }

    fn matches(self, other: Place) -> bool {
        self.location == other.location && self.access.zip(other.access).is_none_or(|(own, other)| own == other)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Outcome {
    pub attempted_ms: u64,
    /// Why the last attempt failed.
    pub error: Option<String>,
    pub last_success: Option<Success>,
}

fn key(unit: &Unit, activity: Activity) -> String {
    let activity = match activity {
        Activity::Backup => "backup",
        Activity::BackupDrill => "backup-drill",
        Activity::StandbyDrill => "standby-drill",
    };
    format!("protect/{}/{unit}/{activity}", unit.tenant)
}

impl Protect {
    async fn stored_outcome(&self, key: &str) -> Option<(u64, Outcome)> {
        let store = self.cluster.merge_store();
        let entry = match store.is_replica() {
            true => store.get(key),
            false => store.read(key).await.ok()?.into_iter().find(|entry| entry.key == key),
        }?;
        Some((entry.version, serde_json::from_slice(&entry.value).ok()?))
    }

    /// The part of a backup that still protects the unit. `None` if its target can no longer restore it.
    fn still_valid(&self, unit: &Unit, mut backup: Success) -> Option<Success> {
        let name: Name = backup.source.parse().ok()?;
        let target = self.read(|state| state.named_target(&name))?;
        let place = Place::new(&target.location, self.open_target(&unit.tenant, &name).ok().map(|it| it.1).as_ref());
        // A volume that was deleted and created again has the same name, but other data.
        self.read(|state| {
            let find = |name: &str| state.volume_by_name(&unit.tenant, &name.parse().ok()?);
            backup.volumes.retain(|name| find(name).is_none_or(|volume| backup.volume_ids.contains(&volume.id)));
        });
        backup.place?.matches(place).then_some(backup)
    }

    /// The default if there has been no attempt.
    pub(crate) async fn outcome(&self, unit: &Unit, activity: Activity) -> Outcome {
        let mut outcome = self.stored_outcome(&key(unit, activity)).await.unwrap_or_default().1;
        if activity == Activity::Backup {
            outcome.last_success = outcome.last_success.and_then(|backup| self.still_valid(unit, backup));
        }
        outcome
    }

    /// Records an attempt that has just ended. A failure keeps the last success.
    pub(crate) async fn record_outcome(&self, unit: &Unit, activity: Activity, result: Result<Success, String>) {
        let (key, now_ms) = (key(unit, activity), self.cluster.ledger().stamp_ms());
        let (version, previous) = self.stored_outcome(&key).await.unwrap_or_default();
        let error = result.as_ref().err().cloned();
        let outcome = Outcome { attempted_ms: now_ms, error, last_success: result.ok().or(previous.last_success) };
        let (value, expires_ms) = (serde_json::to_vec(&outcome).unwrap_or_default(), now_ms + TTL.as_millis() as u64);
        let entry = StoreEntry { key, version: now_ms.max(version + 1), expires_ms, value };
        if let Err(refusal) = self.cluster.merge_store().put(&[entry]) {
            tracing::warn!(%unit, %refusal, "failed to record the result of a backup or drill");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_the_same_place_until_its_location_server_or_key_changes() {
        let first = BackupTarget { recipient: "age1".into(), ..BackupTarget::default() };
        let is_same = |location, access| Place::new("s3://a", Some(&first)).matches(Place::new(location, access));
        let new_login = BackupTarget { access_key: Some("new".into()), ..first.clone() };
        let new_key = BackupTarget { recipient: "age2".into(), ..first.clone() };
        let new_server = BackupTarget { endpoint: Some("http://b".into()), ..first.clone() };
        assert!(is_same("s3://a", Some(&new_login)) && is_same("s3://a", None));
        assert!(!is_same("s3://b", Some(&first)) && !is_same("s3://b", None));
        assert!(!is_same("s3://a", Some(&new_key)) && !is_same("s3://a", Some(&new_server)));
    }
}
