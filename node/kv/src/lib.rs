//! Replicated key-value stores with last-writer-wins semantics, ordered by a hybrid logical clock.
//!
//! A partitioned node keeps serving reads and writes. When the partition heals, writes are merged key by key (`entry`).
//! Replicas find differences by comparing checksums of key ranges (`digest`).
//!
//! This package does not depend on the ledger or on machines: the caller supplies the nodes that hold replicas.

mod age;
mod backup;
mod clock;
mod digest;
mod entry;
mod history;
pub mod http;
pub mod limits;
mod messages;
mod mirror;
pub mod namespace;
mod replica;
pub mod request;
mod sites;
mod snapshot;
mod standalone;
mod storage;
mod sync;
#[cfg(test)]
mod tests;

pub use age::ReplicaAge;
pub use backup::{KvExport, KvRestore};
pub use messages::{PushV1, parse_store_id};
pub use mirror::OwnWrites;
pub use replica::{NOT_READY, Replica, ReplicaEnv};
pub use snapshot::{KvSnapshot, SnapshotEntry, SnapshotPage};
pub use standalone::standalone;
pub use storage::DB_FILE;
pub use sync::{SiteCall, register};
