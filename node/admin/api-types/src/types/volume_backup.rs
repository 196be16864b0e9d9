//! The backups in the target of a volume's backup schedule.

use serde::{Deserialize, Serialize};

use super::BackupTarget;
use super::stream::check_machine_path;
use crate::failure::Failure;

/// Unset retention counts are omitted, since nodes before version 0.6 reject the fields.
pub(super) fn is_unset(count: &u32) -> bool {
    *count == 0
}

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
    /// `original`, or the id of the restored cluster that wrote the backup. Absent before version 0.6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<String>,
}

/// Changes to the backup schedule of a volume or the cluster. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateBackupSchedule {
    /// The backup target; setting it also resumes the schedule. Within the same bucket, an omitted endpoint, region or
    /// access key is unchanged, and an empty endpoint or region is removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<BackupTarget>,
    /// Time between two backups, milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
    /// Number of backups to keep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<u32>,
    /// Also keep the newest backup of each of the last N UTC hours that have one; 0 removes the rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_hourly: Option<u32>,
    /// Also keep the newest backup of each of the last N UTC days that have one; 0 removes the rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_daily: Option<u32>,
    /// Also keep the newest backup of each of the last N ISO weeks that have one; 0 removes the rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_weekly: Option<u32>,
    /// Back up the whole placement group. Only for volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<bool>,
    /// The command to run before each backup; empty removes it. Only for volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Vec<String>>,
    /// The command to run after each backup; empty removes it. Only for volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<Vec<String>>,
    /// Include the content of all images, or only of those that no registry has. Only for the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub images: Option<bool>,
    /// Include no image content. Only for the cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_images: bool,
    /// Resume a paused schedule.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resume: bool,
}

/// Identifies the backups of a cluster. A restored cluster keeps its id and starts a new lineage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupLineage {
    /// Cluster id.
    pub cluster: String,
    /// `original`, then one id for each restore. New backups get the last one.
    pub lineages: Vec<String>,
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

/// Files to copy out of a snapshot or backup, as a tar archive.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CopyVolumeFiles {
    /// Absolute path from the root of the volume.
    pub path: String,
    /// Follow a symlink at `path`.
    #[serde(default)]
    pub follow: bool,
    /// Content of the backup key file, to read a backup of the volume. The responding node keeps it in memory until the
    /// copy ends. Absent for a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Backup id; requires `key`. Absent selects the newest backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
}

impl CopyVolumeFiles {
    pub fn validate(self) -> Result<Self, Failure> {
        check_machine_path("path", &self.path)?;
        if self.backup.is_some() && self.key.is_none() {
            return Err(Failure::invalid("key", "absent", "the backup key"));
        }
        Ok(self)
    }
}

impl std::fmt::Debug for CopyVolumeFiles {
    /// Omits the key, so that it cannot appear in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CopyVolumeFiles").field("path", &self.path).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for RestoreBackup {
    /// Omits the key, so that it cannot appear in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RestoreBackup").field("backup", &self.backup).finish_non_exhaustive()
    }
}
