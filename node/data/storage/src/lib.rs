//! On-disk storage for machines, and its transfer between nodes and out of the cluster: images, volumes, and the
//! writable layers that move with machines.
//!
//! Out of scope: deciding ownership or need (the ledger records that), and running anything. A layer is a directory
//! chosen by the caller.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unreachable_pub, unused_imports, reason = "omits node modules"))]

pub mod ext4;
pub mod images;
pub mod logs;
mod oci;
mod os;
pub mod registry;
pub mod repository;
pub mod space;
pub mod stream;
#[cfg(target_os = "linux")]
pub mod transfer;
pub mod tree;
pub mod uploads;
#[cfg(target_os = "linux")]
pub mod volumes;
mod zeros;

/// The stream format alone, in which the client sends a backup to a node.
#[cfg(not(target_os = "linux"))]
mod volumes {
    mod blocks;
    mod messages;

    pub(crate) use blocks::{BLOCK, CHUNK_BLOCKS};
    pub(crate) use messages::{BlockRunV1, CommitV1, Stamp};
}

pub use oci::disk::{TOO_LARGE, TOO_LARGE_HINT, detect_format as disk_format, is_too_large};
pub use oci::document::Document;
pub use oci::pushed::{Part, PartKind, PushedManifest};
pub use oci::tar_reader::TarReader;
