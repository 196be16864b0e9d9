//! A planned move's claim on a service's disruption budget.

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{MachineId, NodeId, OperationId};

/// An eviction expires unless its operation renews it within this time.
pub const EVICTION_TTL_MS: u64 = 60_000;

/// A replica that a drain, a balancing run or a power-off is taking off its node.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize,
)]
pub struct ReplicaEvictionV1 {
    pub machine: MachineId,
    pub operation: OperationId,
    pub from: NodeId,
    /// Number of the replica that takes over. `None` if the machine itself moves.
    pub replacement: Option<u32>,
    /// The machine receives no new requests.
    pub is_withdrawn: bool,
    pub was_ready: bool,
    /// The eviction exceeds the budget.
    pub is_forced: bool,
    /// Start time, Unix milliseconds. Set by the ledger.
    pub since_ms: u64,
    /// Time of the last renewal, Unix milliseconds. Set by the ledger.
    pub renewed_ms: u64,
}
pub type ReplicaEviction = ReplicaEvictionV1;

impl ReplicaEvictionV1 {
    /// Whether the service has one ready replica less because of this eviction.
    pub fn uses_budget(&self) -> bool {
        self.was_ready && self.replacement.is_none()
    }
}
