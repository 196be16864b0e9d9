//! Storage for machines on a node's disk, and its transfer between nodes and out of the cluster: images, volumes, and the
//! writable layers that move with machines.
//!
//! What is absent: deciding who needs or owns what (the ledger's records tell that), and running anything. A layer is a
//! directory that the caller names.

pub mod images;
pub mod logs;
mod oci;
pub mod registry;
pub mod repository;
pub mod space;
pub mod stream;
pub mod transfer;
pub mod tree;
pub mod uploads;
pub mod volumes;
mod zeros;

pub use oci::disk::{TOO_LARGE, TOO_LARGE_HINT, format as disk_format, is_too_large};
pub use oci::document::Document;
pub use oci::members::TarReader;
