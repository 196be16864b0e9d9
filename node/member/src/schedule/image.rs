//! Estimates whether the image of a machine fits on a node, by what ledger and gossip tell. Pure.
//!
//! A node that lacks an image needs space for it twice: for the chunks that it gives to other nodes, and for the files
//! that it unpacks for its machines. This is an upper bound: the node may have some of the chunks from other images,
//! which no other node knows, and sparse files take less than their size. So a node that has space for one copy, but
//! not for two, is tried after the others.

use fabric::human;
use fabric::model::Name;

/// Whether a node's disk has space for an image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ImageFit {
    /// The image is there or fits, or it is not known whether it does.
    #[default]
    Enough,
    /// It fits only if some of it is there already.
    Scarce,
    /// Its files take more than is left.
    TooLarge {
        /// Bytes of its files.
        needed: u64,
    },
}

impl ImageFit {
    /// The space for an image of `image_bytes` that the node lacks, with `spare_bytes` free on its disk.
    pub fn of(image_bytes: u64, spare_bytes: u64) -> Self {
        match spare_bytes {
            spare if spare < image_bytes => ImageFit::TooLarge { needed: image_bytes },
            spare if spare < image_bytes.saturating_mul(2) => ImageFit::Scarce,
            _ => ImageFit::Enough,
        }
    }

    /// Whether other nodes are better.
    pub fn is_scarce(self) -> bool {
        self != ImageFit::Enough
    }
}

/// Why an image does not fit on a node. The free space there is left out, since it changes all the time.
pub fn too_large(node: &Name, needed: u64) -> String {
    format!("the disk of {node} has no room for its image, which takes {}", human::bytes(needed))
}
