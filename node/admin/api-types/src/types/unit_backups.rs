//! Backups and restores of units.

use serde::{Deserialize, Serialize};

/// A backup of a unit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnitBackup {
    /// Backup id. Ids sort chronologically.
    pub id: String,
    /// The unit, as `KIND/NAME`.
    pub unit: String,
    /// Name of the backup target.
    pub target: String,
    /// When the backup started. No data is older.
    pub created_ms: u64,
    /// Names of the services and machines, without jobs.
    pub workloads: Vec<String>,
    /// Names of the volumes that have data.
    pub volumes: Vec<String>,
    /// Total size of those volumes.
    pub size_bytes: u64,
    /// Id of the cluster that wrote the backup.
    pub cluster: String,
    /// `original`, or the id of the restored cluster that wrote the backup.
    pub lineage: String,
}

/// A request to restore a unit.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RestoreUnit {
    /// Content of the backup key file. The responding node keeps it in memory until the restore ends.
    pub key: String,
    /// Backup id. Default: the newest backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// Use the newest backup that started by this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<u64>,
    /// Name of a new unit, which gets no domains or published ports. Absent restores in place, and retains the
    /// replaced data for seven days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Name of the backup target. Default: all targets that the tenant may use and that have this key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The tenant that the unit belonged to, if it was another. Operators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_tenant: Option<String>,
    /// How long to wait for the unit to become healthy, from 1 s to 1 d. Default: 10 min.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_timeout_ms: Option<u64>,
    /// Change nothing if the unit's volumes have data, or if it was restored within the last seven days. An interrupted
    /// restore still resumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_data: bool,
}

impl std::fmt::Debug for RestoreUnit {
    /// Omits the key, so that it cannot appear in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RestoreUnit").field("backup", &self.backup).field("to", &self.to).finish_non_exhaustive()
    }
}
