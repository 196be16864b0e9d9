//! Writes a unit's images to its backup. Those that a registry has are only named.

use fabric::Digest;
use smartnode_api_types::backend::Result;
use smartnode_cluster::Progress;
use smartnode_repository::RecordWriter;

use super::create::repository_failure;
use super::definition::{Blocks, Definition, ImageDefinition};
use crate::handle::Protect;

impl Protect {
    async fn back_up_image(&self, digest: Digest, record: &mut RecordWriter) -> Result<Blocks> {
        let store = self.parts.images.store();
        store.download(digest, self.cluster.image_sources(digest)).await?;
        let (listing, chunks) = store.record_and_chunk_digests(digest).await?;
        for chunk in chunks {
            if !record.reuse(&chunk) {
                record.add(&store.read_chunk(chunk).await?).await.map_err(repository_failure)?;
            }
        }
        record.add(&listing).await.map_err(repository_failure)
    }

    async fn back_up_variants(
        &self,
        image: &mut ImageDefinition,
        record: &mut RecordWriter,
        progress: &Progress,
    ) -> Result<()> {
        progress.set_phase(&format!("uploading image {}", image.name), 850);
        image.record = self.back_up_image(image.digest, record).await?;
        if image.size_bytes == 0 {
            // The ledger has the size only of an image with a name.
            image.size_bytes = self.parts.images.store().inspect(image.digest).await?.size_bytes;
        }
        for variant in &mut image.variants {
            variant.record = self.back_up_image(variant.digest, record).await?;
        }
        Ok(())
    }

    pub(super) async fn back_up_images(
        &self,
        definition: &mut Definition,
        record: &mut RecordWriter,
        progress: &Progress,
    ) -> Result<()> {
        for image in definition.images.iter_mut().filter(|image| image.registry.is_none()) {
            self.back_up_variants(image, record, progress).await?;
        }
        for mut image in std::mem::take(&mut definition.earlier_images) {
            // The unit runs without this image, so its loss must not stop the backups.
            match self.download_variants(&image).await {
                Ok(()) => {
                    self.back_up_variants(&mut image, record, progress).await?;
                    definition.earlier_images.push(image);
                }
                Err(_) => progress.add_note(format!(
                    "warning: an earlier version of image {} is skipped, because its files are not available",
                    image.name
                )),
            }
        }
        Ok(())
    }

    async fn download_variants(&self, image: &ImageDefinition) -> Result<()> {
        let digests: Vec<Digest> = image.variants.iter().map(|it| it.digest).chain([image.digest]).collect();
        for digest in digests {
            self.parts.images.store().download(digest, self.cluster.image_sources(digest)).await?;
        }
        Ok(())
    }
}
