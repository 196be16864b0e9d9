//! The chunks and images of a deployment.

use async_trait::async_trait;
use fabric::Digest;
use raft_store::command::{Command, ImageAction, ImageCommand, ImageContent};
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::limits::{API_BULK_BYTES_MAX, UPLOAD_CHUNK_BYTES_MAX};
use smartnode_api_types::types::parse_name;
use smartnode_storage::images::manifest::ImageKindV1;
use smartnode_storage::images::{PackOptions, PackedImage};

use super::NodeDeployContext;
use crate::context::{ActiveEngine, AppImage, BorrowedFile, DeployImages, ImageFile};

#[async_trait]
impl DeployImages for NodeDeployContext<'_> {
    fn pulled_image_name(&self, reference: &str) -> Result<String> {
        Ok(smartnode_images::parse_reference(reference)?.ledger_name().to_string())
    }

    async fn store_chunks(&self, content: Vec<u8>) -> Result<Vec<Digest>> {
        let mut chunks = Vec::new();
        for chunk in content.chunks(UPLOAD_CHUNK_BYTES_MAX) {
            chunks.push(self.deployer.replicate_chunk(&self.tenant, chunk.to_vec()).await?);
        }
        Ok(chunks)
    }

    async fn read_chunks(&self, chunks: &[Digest]) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        for digest in chunks {
            content.extend(self.deployer.read_or_fetch_chunk(&self.tenant, *digest).await?);
        }
        Ok(content)
    }

    async fn pack_image(&self, image: &str, files: &[ImageFile], with_binary: bool) -> Result<Option<String>> {
        let inputs = self.uploaded_files(files).await?;
        let packed = self.deployer.images.store().pack_uploads(inputs, with_binary).await?;
        self.register_image(image, &packed).await?;
        Ok(packed.manifest.command.into_iter().next())
    }

    async fn pack_app_image(&self, image: &str, content: &AppImage) -> Result<()> {
        let (uploads, env) = (self.uploaded_files(&content.files).await?, content.env.clone());
        let mut options = PackOptions { uploads, env, ..PackOptions::default() };
        for file in &content.borrowed {
            options.stored.push(self.stored_file(file).await?);
        }
        let PackedImage { digest, size_bytes, manifest, .. } = self.deployer.images.store().pack_files(options).await?;
        let content = ImageContent { digest, is_pulled: false, layers: manifest.engine_layers() };
        let action =
            ImageAction::Register { content, size_bytes, reference: String::new(), resolved_digest: String::new() };
        let command = ImageCommand { tenant: self.tenant.clone(), name: parse_name("image", image)?, action };
        self.deployer.copy_image(&self.tenant, digest).await;
        self.deployer.requests.write(&self.write_options(), Command::Image(Box::new(command))).await.map(drop)
    }

    async fn image_variables(&self, image: &str) -> Result<Option<(Digest, Vec<(String, String)>)>> {
        let (cluster, key) = (&self.deployer.cluster, (self.tenant.clone(), parse_name("image", image)?));
        let Some(record) = cluster.ledger().read(|state| state.images.get(&key).cloned()) else { return Ok(None) };
        match self.deployer.images.store().manifest(record.digest, cluster.image_sources(record.digest)).await {
            Err(_) if record.source.layers.is_empty() => Ok(None),
            manifest => Ok(manifest?.map(|manifest| (record.digest, manifest.env))),
        }
    }

    async fn read_image_file(&self, file: &BorrowedFile) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        if let ImageKindV1::File { size, chunks } = self.stored_file(file).await?.kind {
            if size > API_BULK_BYTES_MAX as u64 {
                return Err(Failure::new("too-large", format!("file {} in the app's image is too large", file.path)));
            }
            for chunk in chunks {
                content.extend(self.deployer.images.store().read_chunk(chunk).await?);
            }
        }
        Ok(content)
    }

    fn active_engine(&self) -> Option<ActiveEngine> {
        self.deployer.cluster.ledger().read(|state| crate::engines::active(state, &self.tenant))
    }

    async fn pack_sleep_image(&self, image: &str) -> Result<()> {
        self.register_image(image, &self.deployer.images.store().pack(vec!["/bin/sleep".to_owned()], false).await?)
            .await
    }

    async fn delete_image(&self, image: &str) -> Result<()> {
        match self.deployer.images.delete_image(&self.write_options(), &self.tenant, &parse_name("image", image)?).await
        {
            Err(failure) if failure.class != Class::NotFound => Err(failure),
            _ => Ok(()),
        }
    }
}
