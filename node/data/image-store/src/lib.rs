//! The images on a node's disk, and their sources: registries, archives, uploads and peers.
//!
//! Out of scope: image names and which images are needed (the ledger records both), and running anything.

pub mod images;
mod oci;
pub mod registry;
pub mod uploads;

pub use oci::disk::{TOO_LARGE, TOO_LARGE_HINT, detect_format as disk_format, is_too_large};
pub use oci::document::Document;
pub use oci::pushed::{Part, PartKind, PushedManifest};
pub use oci::tar_reader::TarReader;
