//! Converts OCI and Docker layers, manifests and archives to the store's format and back.
//!
//! This module does no networking. Layers are merged when an image is added (`flatten.rs`), so the code that runs
//! images never sees layers or whiteouts.

pub(crate) mod archive;
pub(crate) mod assemble;
pub(crate) mod compression;
pub(crate) mod digest;
pub(crate) mod disk;
pub(crate) mod document;
pub(crate) mod export;
pub(crate) mod feed;
pub(crate) mod flatten;
pub(crate) mod folder;
mod gzip;
pub(crate) mod layer;
pub(crate) mod limits;
pub(crate) mod manifest;
pub(crate) mod pax;
pub(crate) mod pushed;
pub(crate) mod sparse;
pub(crate) mod speculation;
pub(crate) mod tar_reader;
mod xz;

#[cfg(test)]
pub(crate) mod fixtures;
