//! The options of a standby at another site.

use std::ops::RangeInclusive;

use rkyv::{Archive, Deserialize, Serialize};

pub const STANDBY_CHECKPOINTS_MAX: u32 = 48;
pub const CHECKPOINT_INTERVAL_RANGE_MS: RangeInclusive<u64> = 1_000..=7 * 86_400_000;
const CHECKPOINTS_DEFAULT: u32 = 12;
const CHECKPOINT_INTERVAL_DEFAULT_MS: u64 = 3_600_000;

/// Stored with each volume of a group, at both sites.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize,
)]
#[serde(default)]
pub struct StandbyOptionsV1 {
    /// After a cold start of its site, the primary starts no machine until the other site has confirmed its role.
    pub waits_for_peer: bool,
    pub checkpoints: Option<u32>,
    pub checkpoint_interval_ms: Option<u64>,
}
pub type StandbyOptions = StandbyOptionsV1;

impl StandbyOptionsV1 {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The number of earlier checkpoints that the standby keeps. Limited here, since another site may have chosen it.
    pub fn checkpoint_count(&self) -> u32 {
        self.checkpoints.unwrap_or(CHECKPOINTS_DEFAULT).min(STANDBY_CHECKPOINTS_MAX)
    }

    /// The time between those checkpoints.
    pub fn checkpoint_period_ms(&self) -> u64 {
        let (least, most) = CHECKPOINT_INTERVAL_RANGE_MS.into_inner();
        self.checkpoint_interval_ms.unwrap_or(CHECKPOINT_INTERVAL_DEFAULT_MS).clamp(least, most)
    }
}
