//! Synchronous volumes: a flush returns only when every in-sync copy has the data on disk.
//!
//! | module | subject |
//! |---|---|
//! | `store` | one node's content: an image with block checksums, behind a write-ahead log |
//! | `replication` | the protocol between the primary and its copies |
//! | `server` | the process that serves the primary's content as a FUSE file, for a loop device |
//!
//! `store` and `replication` use no clock, thread or socket, so the simulator runs them. A
//! [`fabric::model::CopySet`] names the copies that are in sync.
//!
//! Nodes share no log positions or history. Every connection starts by comparing checksums and sending the blocks that
//! differ, which covers restarts, failovers and new copies alike. An in-sync copy differs only in unflushed writes, so
//! it holds a state that a power cut could have produced at every step. Any other copy first saves its old blocks.

mod block;
mod change;
mod file;
mod frame;
mod replication;
#[cfg(target_os = "linux")]
pub mod server;
mod store;

pub use block::{BLOCK_BYTES, BlockBuffer, REGION_BLOCKS};
pub use change::{Blocks, Change};
pub use file::BlockFile;
pub use frame::{Frame, InvalidFrame};
pub use replication::{
    CopyReport, FlushTicket, LinkId, Primary, Progress, Proposal, Receiver, Reply, Report, Request, STALL_TIMEOUT,
    next_proposal,
};
pub use store::{Store, StoreError, StoreOptions};
