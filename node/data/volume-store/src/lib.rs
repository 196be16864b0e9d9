//! The data that machines write, on a node's disk and on its way to other nodes: volumes, and writable layers
//! (`transfer`).
//!
//! Out of scope: deciding ownership or need (the ledger records that), and running anything. A layer is a directory
//! chosen by the caller.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unreachable_pub, unused_imports, reason = "omits node modules"))]

pub mod ext4;
#[cfg(target_os = "linux")]
pub mod transfer;
#[cfg(target_os = "linux")]
mod volumes;

/// The stream format alone, in which the client sends a backup to a node.
#[cfg(not(target_os = "linux"))]
mod volumes {
    mod blocks;
    mod messages;

    pub use blocks::{BLOCK, CHUNK_BLOCKS};
    pub use messages::{BlockRunV1, CommitV1, Stamp};
}

pub use volumes::*;
