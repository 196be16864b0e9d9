//! Key-value stores for apps. Every Raft voter and standby has a replica of all stores (`smartnode_kv`).
//!
//! Processes in machines use a socket that their node binds to one store (`sockets`). Users use the admin port. Nodes
//! without a replica send an RPC to a voter; a worker may only access the stores of its own machines.
//!
//! A replica creates its file only when an app first uses a store.
//!
//! The data is not in the ledger, which accepts only small writes and needs a quorum. Replicas merge it key by key, so
//! a write needs only two of them, and a read one. Start reading at [`KvService`].

mod handlers;
mod last_copy;
mod replica;
mod service;
mod sockets;
mod streams;
mod tasks;

pub use handlers::routes;
pub use service::{KvService, register};

#[doc(hidden)]
pub mod messages {
    pub use crate::replica::ReplicaCallV1;
    pub use crate::service::{LargeRequestV1, ReadResponseV1, StoreRequestV1};
}
