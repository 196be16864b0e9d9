//! Keeps reachable copies within a volume's maximum loss.
//!
//! The `meter` measures what each copy lacks and how fast it receives. The `policy` turns that into an early sync or a
//! write rate, which the `brake` enforces by pausing the file system's writers.

use std::time::Duration;

use fabric::{NodeId, VolumeId};

pub(super) mod brake;
pub(super) mod meter;
pub(super) mod policy;

/// The bound on the lag of a volume set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LagLimit {
    /// The complete copies that are expected to respond.
    pub copies: Vec<(VolumeId, NodeId)>,
    /// How long a write may take to reach them.
    pub allowance: Duration,
}

/// A limit on the rate at which a volume is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Throttle {
    /// The node whose copy would fall too far behind.
    pub node: NodeId,
    pub bytes_per_sec: u64,
}
