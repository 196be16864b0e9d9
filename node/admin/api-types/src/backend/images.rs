//! Images and their archives.

use fabric::model::{ImageRecord, Name};
use tokio::io::AsyncRead;

/// An image, and the nodes that have it.
#[derive(Debug, Clone)]
pub struct ImageView {
    pub record: ImageRecord,
    /// Names of the nodes that have a copy.
    pub nodes: Vec<String>,
    pub architectures: Option<crate::types::ImageArchitectures>,
}

/// Options for the import of an archive.
#[derive(Debug, Clone, Default)]
pub struct ImportImage {
    /// The name of the new image. Defaults to a name derived from the archive.
    pub name: Option<Name>,
    /// Selects an image by name from an archive that contains several.
    pub image: Option<String>,
    /// `None` means the node's platform.
    pub platform: Option<String>,
}

/// An archive that a client sends.
pub type Archive = Box<dyn AsyncRead + Send + Unpin>;
