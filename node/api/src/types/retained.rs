//! Contents of volumes that nodes keep aside for a while, and requests about them.

use serde::{Deserialize, Serialize};

/// A content of a volume that a node keeps aside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = KeptVolume))]
pub struct RetainedVolume {
    /// Names it in requests.
    pub id: String,
    /// Name of the volume; its id when nothing tells the name any more.
    pub volume: String,
    /// Id of the volume.
    pub volume_id: String,
    /// The volume exists still.
    pub exists: bool,
    /// Its tenant; absent when nothing tells it any more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Name of the node that has it.
    pub node: String,
    /// Why it is kept: `deleted` (the volume was), `left-behind` (the volume went on on another node, with a copy), `replaced` (the volume
    /// was given another content), `adopted` (from the data directory of a former node), `restored` (from a backup).
    pub reason: String,
    /// When it was last written to.
    pub as_of_ms: u64,
    /// Bytes of its file system.
    pub size_bytes: u64,
    /// Bytes that it takes on the node's disk.
    pub used_bytes: u64,
    /// Since when it is kept.
    pub since_ms: u64,
    /// Until when it is kept, unless the node runs short of disk space.
    pub until_ms: u64,
}

impl RetainedVolume {
    /// Its place in lists: by tenant, volume and time.
    pub fn key(&self) -> String {
        let tenant = self.tenant.as_deref().unwrap_or_default();
        format!("{tenant}/{}/{:013}/{}", self.volume, self.since_ms, self.id)
    }
}

/// A kept content to be given back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(as = RestoreKeptVolume))]
pub struct RestoreRetainedVolume {
    /// Name of a volume to be made of it; absent means the volume whose it was, and that one's present content is kept instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}

/// The volumes of a former node are to be kept by this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AdoptVolumes {
    /// The former node's data directory, on the host of the node that is asked.
    pub directory: String,
}

/// How many came.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct AdoptedVolumes {
    /// Contents that are kept from now on.
    pub volumes: u32,
}

/// A volume that no machine uses is to be carried to another node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MoveVolume {
    /// Name or id of the destination; absent means the best node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}
