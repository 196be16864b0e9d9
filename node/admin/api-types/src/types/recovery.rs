//! Recovery from quorum loss, and cluster backups.

use serde::{Deserialize, Serialize};

use super::BackupTarget;

/// A request to recover from this node's copy of the ledger after a majority of voters is permanently lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RecoverLedger {
    /// Names or ids of the permanently lost nodes. They are removed from the cluster.
    pub dead: Vec<String>,
}

/// The result of a recovery.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Recovery {
    /// The cluster epoch: the old one in a dry run, otherwise the new one.
    pub epoch: u64,
    /// Index of this node's last entry in the old epoch.
    pub last_index: u64,
    /// Timestamp of the last entry applied on this node.
    pub last_ms: u64,
    /// Number of entries at the end of the log that may not have been committed. Recovery keeps them.
    pub unsettled: u64,
    /// Time since the last contact with a leader. Absent if there was none since the daemon started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_ms: Option<u64>,
    /// Names of the removed nodes.
    pub dead: Vec<String>,
    /// Volumes and snapshots without a copy on a remaining node, as `tenant/name`.
    #[serde(default)]
    pub lost_volumes: Vec<String>,
    /// Volumes that fail over to a copy and lose the writes since their last sync.
    #[serde(default)]
    pub reverted_volumes: Vec<String>,
    /// The data of other stores that is lost with the removed nodes.
    #[serde(default)]
    pub other_data: super::DataLoss,
    /// Machines that cannot start because their volume, disk or pinned node is gone.
    #[serde(default)]
    pub blocked_machines: Vec<String>,
    /// Exclusive machines on the removed nodes that need no lease. They are still running if their host is up.
    #[serde(default)]
    pub unleased_machines: Vec<String>,
    /// Names of other nodes that have a copy of the ledger. They rejoin automatically.
    pub survivors: Vec<String>,
}

/// A request to schedule cluster backups, which contain the ledger and apps' key-value stores. Supports the same
/// targets as volume backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BackUpCluster {
    /// The backup target, which is stored encrypted in the ledger. Omit it to remove the schedule. If the target is a
    /// directory, it must exist on all voters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<BackupTarget>,
    /// Time between two backups, milliseconds.
    #[serde(default = "super::volume::day_ms")]
    pub every_ms: u64,
    /// Number of backups to keep.
    #[serde(default = "super::volume::week")]
    pub keep: u32,
    /// Also keep the newest backup of each of the last N UTC hours that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_hourly: u32,
    /// Also keep the newest backup of each of the last N UTC days that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_daily: u32,
    /// Also keep the newest backup of each of the last N ISO weeks that have one.
    #[serde(default, skip_serializing_if = "super::volume_backup::is_unset")]
    pub keep_weekly: u32,
    /// Include the content of all images.
    #[serde(default)]
    pub images: bool,
    /// Include no image content. By default, backups include the images that no registry has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_images: bool,
}

/// A request to create a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(as = MakeBackup))]
pub struct CreateBackup {
    /// Include the content of all images.
    #[serde(default)]
    pub images: bool,
    /// Include no image content. By default, backups include the images that no registry has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_images: bool,
}
