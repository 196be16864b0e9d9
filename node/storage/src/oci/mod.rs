//! Images in the formats of other tools: layers, manifests and archives, converted into the store's format and back.
//!
//! What is absent: the network. Layers are merged when an image is added (`flatten.rs`), so the code that runs images knows
//! neither layers nor whiteouts.

pub mod archive;
pub mod disk;
pub mod document;
pub mod export;
pub mod feed;
pub mod flatten;
pub mod layer;
pub mod limits;
pub mod manifest;
pub mod members;
pub mod packed;
pub mod pax;
pub mod sparse;
pub mod sum;
pub mod take;
mod xz;

#[cfg(test)]
pub mod fixtures;
