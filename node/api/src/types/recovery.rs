//! A lost majority, and backups.

use serde::{Deserialize, Serialize};

use super::BackupTarget;

/// The ledger is to go on with this node's copy, since a majority of its voters is gone for good.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RecoverLedger {
    /// Names or ids of the nodes that are gone for good. They are removed from the cluster.
    pub dead: Vec<String>,
}

/// What the ledger goes on with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Recovery {
    /// The cluster's epoch: the one that ends in a dry run, else the one that has begun.
    pub epoch: u64,
    /// Index of the last entry that this node has of the epoch that ends.
    pub last_index: u64,
    /// When the last entry that was applied here was written.
    pub last_ms: u64,
    /// Entries at the end that nobody knows to be committed. They are kept.
    pub unsettled: u64,
    /// How long no leader has been heard here; absent when none was since the daemon's start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_ms: Option<u64>,
    /// Names of the nodes that are given up.
    pub dead: Vec<String>,
    /// Volumes and snapshots without a copy on a remaining node, as `tenant/name`.
    #[serde(default)]
    pub lost_volumes: Vec<String>,
    /// Volumes that fail over to a copy and lose the writes since their last sync.
    #[serde(default)]
    pub reverted_volumes: Vec<String>,
    /// Machines that cannot start because their volume, disk or pinned node is gone.
    #[serde(default)]
    pub blocked_machines: Vec<String>,
    /// Names of other nodes that have a copy of the ledger. They follow by themselves.
    pub survivors: Vec<String>,
}

/// The cluster itself is to be backed up again and again, where volumes are, too: the ledger, and what apps keep in key-value stores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BackUpCluster {
    /// Where to; absent ends it. The ledger keeps this encrypted. A directory is one that all voters have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<BackupTarget>,
    /// Time between two backups, milliseconds.
    #[serde(default = "super::volume::day_ms")]
    pub every_ms: u64,
    /// Keep the last so many.
    #[serde(default = "super::volume::week")]
    pub keep: u32,
    /// With the content of all images.
    #[serde(default)]
    pub images: bool,
}

/// A backup is to be made.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(as = MakeBackup))]
pub struct CreateBackup {
    /// With the content of all images.
    #[serde(default)]
    pub images: bool,
}
