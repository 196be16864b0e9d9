//! Retained volumes and related requests.

use serde::{Deserialize, Serialize};

use super::NodeName;

/// Volume data that a node retains for a limited time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = KeptVolume))]
pub struct RetainedVolume {
    /// Id of the retained data.
    pub id: String,
    /// Volume name, or the volume id if the name is no longer known.
    pub volume: String,
    /// Id of the volume.
    pub volume_id: String,
    /// Whether the volume still exists.
    pub exists: bool,
    /// The tenant, if still known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Name of the node that stores the data.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub node: NodeName,
    /// Why the data is retained: `deleted` (the volume was deleted), `left-behind` (it failed over to a copy on another
    /// node), `replaced` (its content was replaced), `adopted` (from a former node's data directory), `restored` (from
    /// a backup), `standby` (a standby that was ahead of its primary), `promoted` (a standby's checkpoints before its
    /// promotion).
    pub reason: String,
    /// When the data was last written.
    pub as_of_ms: u64,
    /// File system size.
    pub size_bytes: u64,
    /// Disk usage on the node.
    pub used_bytes: u64,
    /// When retention started.
    pub since_ms: u64,
    /// When retention ends, unless the node runs short of disk space earlier.
    pub until_ms: u64,
}

impl RetainedVolume {
    /// Sort key: tenant, volume, then time.
    pub fn sort_key(&self) -> String {
        let tenant = self.tenant.as_deref().unwrap_or_default();
        format!("{tenant}/{}/{:013}/{}", self.volume, self.since_ms, self.id)
    }
}

/// A request to restore a retained volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(as = RestoreKeptVolume))]
pub struct RestoreRetainedVolume {
    /// Name of a new volume to restore into. If absent, the data replaces the original volume's content, and the
    /// replaced content is retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}

/// A request to adopt a former node's volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AdoptVolumes {
    /// The former node's data directory, on the responding node's host.
    pub directory: String,
}

/// The result of adopting volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AdoptedVolumes {
    /// Number of newly retained volumes.
    pub volumes: u32,
}

/// A request to move an unused volume to another node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MoveVolume {
    /// Name or id of the destination node. If absent, the scheduler chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}
