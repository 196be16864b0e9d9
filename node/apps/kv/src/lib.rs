//! Replicated key-value stores with last-writer-wins semantics, ordered by a hybrid logical clock.
//!
//! A read needs one replica, and a write two (`confirmation`). Writes from both sides of a partition are merged key by
//! key (`entry`).
//! Replicas find differences by comparing checksums of key ranges (`digest`). Values above 1 MiB travel in messages of
//! their own (`transfer`), within a memory budget (`budget`).
//!
//! This package does not depend on the ledger or on machines: the caller supplies the nodes that hold replicas.

mod age;
mod backup;
pub mod body;
mod budget;
mod clock;
mod confirmation;
mod digest;
mod entry;
mod history;
pub mod http;
mod import;
pub mod import_format;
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
mod transfer;

pub use age::ReplicaAge;
pub use backup::{KvExport, KvRestore};
pub use budget::{Account, Purpose, Reservation};
pub use messages::{FetchV1, PushV1, ValuePartV1, attach_value, detach_value, is_large_kind, parse_store_id};
pub use mirror::OwnWrites;
pub use replica::{Replica, ReplicaEnv};
pub use snapshot::{KvSnapshot, SnapshotEntry, SnapshotPage};
pub use standalone::standalone;
pub use storage::DB_FILE;
pub use sync::{SiteCall, register, require_voter};
