//! Images: packed from this host, pulled from registries, imported from archives, fetched from peers, stored by content and
//! unpacked for machines.
//!
//! The rest of the node uses [`service`]. What is absent: names and tenants (the ledger maps `(tenant, name)` to a digest),
//! and the images of other nodes (gossip knows these). Nothing here mounts anything or changes an unpacked image: machines
//! write to layers of their own.

pub mod config;
mod content;
pub mod fetch;
mod flights;
mod holders;
pub mod image;
mod keys;
mod layers;
pub mod limits;
pub mod manifest;
pub mod needs;
pub mod pack;
mod serve;
pub mod service;
mod session;
pub mod store;
mod unneeded;
mod unpack;

#[cfg(test)]
mod tests;

pub(crate) use content::is_kept;
pub use fetch::{Dial, FetchError, Fetcher, Pipe, Progress};
pub use holders::PeerError;
pub use image::{Image, ImageError};
pub use manifest::{ImageManifest, ManifestError};
pub use pack::{Given, Pack, PackError, Packed, from_host};
pub use serve::Server;
pub use session::Session;
pub(crate) use store::FILE_BYTES;
pub use store::{Store, StoreError};
