//! The merge store: replicated data that needs no quorum, such as bills, delivery queues and alert state.
//!
//! Every Raft voter and standby has a replica, and each accepts writes alone. Writers choose the versions by which
//! entries merge, so no clock decides a conflict. Only keys are in memory, and none of the data is in Raft's log or
//! snapshots, so its size does not affect failover.
//!
//! `entry` has the merge rule, `log` the file, `replica` the local operations, and `replication` the protocol.

mod entry;
mod log;
mod node;
mod replica;
mod replication;
#[cfg(any(test, feature = "fixtures"))]
mod testing;
#[cfg(test)]
mod tests;

pub use self::entry::{STORE_VALUE_BYTES_MAX, StoreEntry, StoreKey};
pub use self::log::STORE_FILE;
pub(crate) use self::node::NodeEnv;
pub use self::replica::{MergeStore, StoreRestore};
pub(crate) use self::replication::MERGE_STORE_RPC;
pub use self::replication::{StoreMessageV1, StoreReader};
#[cfg(any(test, feature = "fixtures"))]
pub use self::testing::{MemoryDisk, StoreNetwork};
