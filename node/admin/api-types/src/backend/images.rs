//! Backend trait for images.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use fabric::model::{ImageRecord, Name};
use futures_util::stream::BoxStream;
use tokio::io::AsyncRead;

use super::{One, OperationView, Page, Query, Read, Result, Write};
use crate::types::{Image, InspectedImage, PullImage, RegistryLogin};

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

#[async_trait]
pub trait ImageBackend: Send + Sync {
    /// Packs this host's binaries and files, with their libraries, into an image.
    async fn image_from_host(
        &self,
        write: &Write,
        tenant: &Name,
        name: Name,
        paths: Vec<String>,
    ) -> Result<ImageRecord>;
    /// Lists a tenant's images, sorted by name. `reference` filters by local name or registry reference.
    async fn list_images(
        &self,
        read: &Read,
        tenant: &Name,
        query: &Query,
        reference: Option<&str>,
    ) -> Result<Page<ImageView>>;
    /// One image, with its configuration and its origin.
    async fn image(&self, read: &Read, tenant: &Name, name: &Name) -> Result<One<InspectedImage>>;
    /// Pulls an image from its registry and gives it this name.
    async fn pull_image(&self, write: &Write, tenant: &Name, name: &Name, pull: PullImage) -> Result<OperationView>;
    /// Checks whether the image's tag now refers to a different image in its registry.
    async fn check_image(&self, read: &Read, tenant: &Name, name: &Name, login: RegistryLogin) -> Result<Image>;
    /// Creates an image from an archive.
    async fn import_image(
        &self,
        write: &Write,
        tenant: &Name,
        import: ImportImage,
        archive: Archive,
    ) -> Result<ImageRecord>;
    /// Streams an image as an archive. An error aborts the stream.
    async fn export_image(
        &self,
        read: &Read,
        tenant: &Name,
        name: &Name,
    ) -> Result<BoxStream<'static, io::Result<Bytes>>>;
    /// Deletes an image that no machine uses.
    async fn delete_image(&self, write: &Write, tenant: &Name, name: &Name) -> Result<()>;
}
