//! The results of a unit's backups and drills. They are in the merge store, since no safety decision depends on them.

use std::time::Duration;

use raft_store::policies::units::Unit;
use serde::{Deserialize, Serialize};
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

    /// The default if there has been no attempt.
    pub(crate) async fn outcome(&self, unit: &Unit, activity: Activity) -> Outcome {
        self.stored_outcome(&key(unit, activity)).await.unwrap_or_default().1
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
