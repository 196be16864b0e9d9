//! Machine disks: the node loss policy and quarantined disks.

use fabric::model;
use serde::{Deserialize, Serialize};

use super::NodeName;

/// A machine's behaviour when its node fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum OnLoss {
    /// Restart on another node with a new disk.
    Restart,
    /// Wait for the node that has the disk.
    Wait,
}

convert_variants!(OnLoss => model::OnLoss, and back: Restart, Wait);

/// A disk that a machine left on a dead node when it restarted with a new one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeftDisk {
    /// Name of that node, or its short id if it had already left the cluster.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub node: NodeName,
    /// When the machine got its new disk.
    pub since_ms: u64,
}

impl From<model::AbandonedDisk> for LeftDisk {
    fn from(left: model::AbandonedDisk) -> Self {
        LeftDisk { node: left.node.into(), since_ms: left.since_ms }
    }
}

/// A quarantined disk, whose machine was deleted or restarted without it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Disk {
    /// Disk id.
    pub id: String,
    /// Machine name, or the machine id if the name is no longer known.
    pub machine: String,
    /// Machine id.
    pub machine_id: String,
    /// Whether the machine still exists.
    pub exists: bool,
    /// The tenant. Absent if the machine was deleted and the configuration saved with the disk is damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Name of the base image. Absent if the configuration saved with the disk is damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Name of the node that stores the disk.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub node: NodeName,
    /// Disk usage. Absent until measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// When the disk was quarantined.
    pub since_ms: u64,
    /// When the disk expires.
    pub until_ms: u64,
}

impl Disk {
    /// Sort key: tenant, machine, then time.
    pub fn sort_key(&self) -> String {
        let tenant = self.tenant.as_deref().unwrap_or_default();
        format!("{tenant}/{}/{:013}/{}", self.machine, self.since_ms, self.id)
    }
}

/// A request to restore a quarantined disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RestoreDisk {
    /// The target machine in the same tenant. Defaults to the disk's original machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}
