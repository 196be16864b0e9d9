//! Estimates from ledger and gossip whether a machine's image fits on a node. No IO.
//!
//! A node stores an image twice: as chunks that it serves to peers, and as unpacked files. Twice the image size is only
//! an upper bound, since images may share chunks and files may be sparse. A node with free space between one and two
//! times the image size is therefore still eligible, but is tried after the others.

use fabric::model::Name;
use fabric::{Reason, human, reason};

/// Whether a node's disk has space for an image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ImageFit {
    /// The image is present or fits, or this is unknown.
    #[default]
    Enough,
    /// The image fits only if part of it is already present.
    Scarce,
    /// The image's files exceed the free space.
    TooLarge {
        /// Size of the image's files in bytes.
        needed: u64,
    },
}

impl ImageFit {
    /// Estimates whether a missing image of `image_bytes` fits into `spare_bytes` of free disk space.
    pub fn estimate(image_bytes: u64, spare_bytes: u64) -> Self {
        match spare_bytes {
            spare if spare < image_bytes => ImageFit::TooLarge { needed: image_bytes },
            spare if spare < image_bytes.saturating_mul(2) => ImageFit::Scarce,
            _ => ImageFit::Enough,
        }
    }

    /// Whether other nodes should be preferred.
    pub fn is_scarce(self) -> bool {
        self != ImageFit::Enough
    }
}

/// Why an image does not fit on a node. The free space there is left out, since it changes all the time.
pub(crate) fn too_large_message(node: &Name, needed: u64) -> Reason {
    reason!(NoSpaceForImage, node, human::bytes(needed))
}
