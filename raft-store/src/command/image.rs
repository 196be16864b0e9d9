//! Commands that record the layers of images and remove unused images.

use fabric::Digest;
use fabric::model::Name;
use rkyv::{Archive, Deserialize, Serialize};

/// The feature level that introduced these commands and stored registry logins.
pub(crate) const IMAGE_RETENTION_LEVEL: u32 = 5;

/// The content of a pulled or imported image.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageContentV1 {
    /// blake3 of the image record.
    pub digest: Digest,
    /// Whether the image came from a registry, so that it can be pulled again.
    pub is_pulled: bool,
    /// The id and size in bytes of each layer, lowest first.
    pub layers: Vec<(Digest, u64)>,
}
pub type ImageContent = ImageContentV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ImageActionV1 {
    /// Creates or replaces an image.
    Register { content: ImageContent, size_bytes: u64, reference: String, resolved_digest: String },
    /// Adds the layers to an image that an earlier version registered without them.
    Index(ImageContent),
    /// Deletes an image that no machine or service version uses.
    Prune {
        /// The ledger index at which the sender found that no project or app needs the image. The ledger cannot read
        /// their versions, so it rejects the command if a deployment has started since.
        checked_at: u64,
    },
}
pub type ImageAction = ImageActionV1;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ImageCommandV1 {
    pub tenant: Name,
    pub name: Name,
    pub action: ImageAction,
}
pub type ImageCommand = ImageCommandV1;

impl ImageCommandV1 {
    /// The command's name in the audit log.
    pub fn verb(&self) -> &'static str {
        match self.action {
            ImageAction::Register { .. } => "put-image",
            ImageAction::Index(_) => "index-image",
            ImageAction::Prune { .. } => "prune-image",
        }
    }
}
