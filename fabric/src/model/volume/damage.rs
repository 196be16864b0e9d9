//! Damage to the primary content of a volume.

use serde::{Deserialize, Serialize};

/// From this feature level on, the ledger records damage and copies can be asked to check their checksums.
pub const VOLUME_DAMAGE_LEVEL: u32 = 5;

/// Damage that a volume's primary has reported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDamage {
    /// The epoch of the damaged content. The report expires with it.
    pub epoch: u64,
    /// A description for users.
    pub reason: String,
    /// Only some blocks are corrupt, so the damage can be accepted.
    pub is_mountable: bool,
    /// The repair that a user has requested.
    pub repair: Option<VolumeRepair>,
}

/// How a damaged volume returns to service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeRepair {
    /// The placement group resumes from its copies.
    FromCopy,
    /// The damaged content stays, and replaces the copies.
    AcceptDamage,
}
