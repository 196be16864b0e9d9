//! Moves of machines and volumes: requests, plans and results.

use std::time::Duration;

use fabric::model;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;

/// Longest outage that a client may name as its limit.
pub const MAX_OUTAGE_MS: u64 = 3_600_000;

/// A move to be begun.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MoveMachine {
    /// Name or id of the destination; absent means the best node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The machine is stopped only once it is expected to be down for less than this. Until then the move goes on syncing; it
    /// gives up after five minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_outage_ms: Option<u64>,
}

impl MoveMachine {
    /// For how long the machine may be down.
    ///
    /// # Errors
    /// `invalid` for a time outside the allowed range.
    pub fn max_outage(&self) -> Result<Option<Duration>, Failure> {
        match self.max_outage_ms {
            Some(ms) if !(1..=MAX_OUTAGE_MS).contains(&ms) => {
                Err(Failure::invalid("max_outage_ms", ms, "1 ms to one hour"))
            }
            limit => Ok(limit.map(Duration::from_millis)),
        }
    }
}

/// One thing that was looked at before a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct MoveCheck {
    /// Which: `pinned`, `node`, `version`, `disk`, `room`, `image`, `path`, `volumes`.
    pub name: String,
    /// It does not stand in the way.
    pub passed: bool,
    /// How it is, for people.
    pub reason: String,
}

/// The move of one machine: planned, under way or made.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct MachineMove {
    /// Tenant of the machine.
    pub tenant: String,
    /// Its name.
    pub machine: String,
    /// Name of the node that it leaves.
    pub from: String,
    /// Name of the node that it goes to; absent where none can take it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Bytes that are expected to cross the network: its disk and volumes, and its image where that is missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer_bytes: Option<u64>,
    /// For how long it is expected to be down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predicted_outage_ms: Option<u64>,
    /// For how long it was down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_ms: Option<u64>,
    /// Why it does not move, or has not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// What was looked at, of a dry run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<MoveCheck>,
}

/// The move of a volume that no machine uses: planned or made.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct VolumeMove {
    /// Tenant of the volume.
    pub tenant: String,
    /// Its name.
    pub volume: String,
    /// Name of the node that it leaves.
    pub from: String,
    /// Name of the node that it goes to; absent where it stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Why it stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A move that a machine has made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PastMove {
    /// Name of the node that it has left.
    pub from: String,
    /// Name of the node that it has come to.
    pub to: String,
    /// When.
    pub at_ms: u64,
    /// For how long it was down, from its stop to its start; absent when it did not run, or nobody could measure it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_ms: Option<u64>,
}

impl From<model::PastMove> for PastMove {
    fn from(past: model::PastMove) -> Self {
        PastMove { from: past.from, to: past.to, at_ms: past.at_ms, outage_ms: past.outage_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_outage_must_be_in_range() {
        let limit = |max_outage_ms| MoveMachine { to: None, max_outage_ms }.max_outage();
        assert_eq!(limit(None), Ok(None));
        assert_eq!(limit(Some(500)), Ok(Some(Duration::from_millis(500))));
        for wrong in [0, MAX_OUTAGE_MS + 1] {
            assert_eq!(limit(Some(wrong)).unwrap_err().refusal.field.as_deref(), Some("max_outage_ms"));
        }
    }
}
