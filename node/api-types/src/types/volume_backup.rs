//! The backups in the target of a volume's backup schedule.

use serde::{Deserialize, Serialize};

/// A backup of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VolumeBackup {
    /// Backup id. Ids sort chronologically.
    pub id: String,
    /// Time of the content.
    pub created_ms: u64,
    /// Size of the volume.
    pub size_bytes: u64,
    /// Number of volumes that were backed up at the same instant, including this one.
    pub volumes: u32,
}

/// A request to restore a backup. A group backup restores all of its volumes.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RestoreBackup {
    /// Backup id.
    pub backup: String,
    /// Content of the backup key file. The responding node keeps it in memory until the restore ends.
    pub key: String,
    /// Name of a new volume; other volumes of a group become `TO-VOLUME`. Absent restores in place, and retains the
    /// replaced data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}

impl std::fmt::Debug for RestoreBackup {
    /// Omits the key, so that it cannot appear in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RestoreBackup").field("backup", &self.backup).finish_non_exhaustive()
    }
}
