//! Images: packed from this host, pulled from registries, imported from archives, fetched from peers, stored by content
//! and unpacked for machines.
//!
//! The rest of the node uses [`service`]. Out of scope: names and tenants (the ledger maps `(tenant, name)` to a
//! digest), and other nodes' images (gossip tracks those). Nothing here mounts anything or changes an unpacked image:
//! machines write to their own layers.

mod ca_bundles;
pub mod config;
mod content;
pub mod dependencies;
mod engines;
mod exchange;
pub mod fetch;
mod holders;
mod idle;
pub mod image;
mod keyed_locks;
mod layers;
pub mod limits;
pub mod manifest;
mod node_data_guard;
pub mod pack;
mod serve;
pub mod service;
mod session;
mod staged;
pub mod store;
mod unneeded;
mod unpack;

#[cfg(test)]
mod tests;

pub use ca_bundles::host_ca_bundles;
pub(crate) use content::is_allowed_xattr;
pub use fetch::{Dial, FetchError, Fetcher, Progress};
pub use holders::PeerError;
pub use image::{Image, ImageError};
pub use manifest::{ImageManifest, ManifestError};
pub use pack::{PackError, PackOptions, PackedImage, UploadedFile, from_host};
pub use serve::Server;
pub use session::Session;
pub(crate) use store::FILE_OVERHEAD_BYTES;
pub use store::{Store, StoreError};
