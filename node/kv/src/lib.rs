//! Key-value stores that nodes replicate among each other: the last writer wins, by a hybrid clock.
//!
//! A node that is cut off goes on reading and writing. After a partition, the writes of both sides are merged key by
//! key (`entry`). Replicas find their differences by checksums of key ranges (`digest`).
//!
//! This package knows no ledger and no machines: its caller tells it which nodes have replicas ([`Surroundings`]).

mod backup;
mod clock;
mod digest;
mod entry;
pub mod http;
pub mod limits;
mod messages;
mod replica;
pub mod request;
mod standalone;
mod storage;
mod sync;
#[cfg(test)]
mod tests;

pub use backup::{KvExport, KvRestore};
pub use messages::{PushV1, parse_store_id};
pub use replica::{NOT_READY, Replica, ReplicaEnv};
pub use standalone::standalone;
pub use storage::FILE;
pub use sync::register;
