//! The state of a primary, as its daemon sees it.

use std::collections::BTreeMap;

use fabric::NodeId;
use fabric::model::StoreId;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    Disconnected,
    /// `remaining_bytes` is an upper bound.
    Copying {
        remaining_bytes: u64,
    },
    /// The copy keeps up, so flushes could wait for it.
    CaughtUp {
        store: StoreId,
    },
    /// Flushes wait for the copy, and it has all earlier ones.
    Current,
    /// Flushes wait for the copy, but it makes no progress.
    Stalled,
    /// Flushes wait for the copy, but its node has lost the files.
    Replaced,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReport {
    pub progress: Progress,
    /// Why the last connection ended.
    pub problem: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The version of the copy set that the report refers to.
    pub version: u64,
    /// Whether the volume may be mounted.
    pub is_serving: bool,
    pub copies: BTreeMap<NodeId, CopyReport>,
    /// Corrupt blocks that were fetched from a copy.
    pub repaired_blocks: u64,
    /// Corrupt blocks that no copy could supply.
    pub lost_blocks: u64,
    /// For how long requests have waited for copies without any progress. The block server sets it.
    pub blocked_ms: u64,
    /// Whether the block server has read all blocks. `None` unless the daemon has asked for that.
    pub is_verified: Option<bool>,
}
