//! Converts OCI and Docker layers, manifests and archives to the store's format and back.
//!
//! This module does no networking. Layers are merged when an image is added (`flatten.rs`), so the code that runs
//! images never sees layers or whiteouts.

pub mod archive;
pub mod assemble;
pub mod compression;
pub mod digest;
pub mod disk;
pub mod document;
pub mod export;
pub mod feed;
pub mod flatten;
pub mod layer;
pub mod limits;
pub mod manifest;
pub mod members;
pub mod pax;
pub mod sparse;
mod xz;

#[cfg(test)]
pub mod fixtures;
