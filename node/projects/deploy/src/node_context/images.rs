//! The chunks and images of a deployment.

use async_trait::async_trait;
use fabric::{Code, Digest};
use raft_store::command::{Command, ImageAction, ImageCommand, ImageContent};
use smartnode_api_types::backend::*;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::limits::{API_BULK_BYTES_MAX, UPLOAD_CHUNK_BYTES_MAX};
use smartnode_api_types::types::parse_name;
use smartnode_image_store::images::manifest::ImageKindV1;
use smartnode_image_store::images::{PackOptions, PackedImage};

use super::NodeDeployContext;
use crate::context::{ActiveEngine, AppImage, BorrowedFile, DeployImages, ImageFile};
use crate::engines::{self, WORKERD_PATH};

impl NodeDeployContext<'_> {
    async fn pack_app(&self, app: &AppImage, engine: Option<Digest>) -> Result<PackedImage> {
        let (uploads, env) = (self.uploaded_files(&app.files).await?, app.env.clone());
        let mut options = PackOptions { uploads, env, ..PackOptions::default() };
        for file in &app.borrowed {
            let image = engine.filter(|_| file.path == WORKERD_PATH).unwrap_or(file.image);
            options.stored.push(self.stored_file(&BorrowedFile { image, path: file.path.clone() }).await?);
        }
        Ok(self.deployer.images.store().pack_files(options).await?)
    }
}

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

    async fn pack_image(&self, image: &str, files: &[ImageFile], env: Vec<(String, String)>) -> Result<()> {
        // The only executable upload is an engine.
        let engine = files.iter().find(|file| file.mode & 0o111 != 0).and_then(|file| file.chunks.first().copied());
        if let Some(chunk) = engine
            && let Some(found) = smartnode_images::elf_architecture(&self.read_chunks(&[chunk]).await?)
        {
            self.deployer.check_engine_architecture(found)?;
        }
        let uploads = self.uploaded_files(files).await?;
        let options = PackOptions { uploads, env, ..PackOptions::default() };
        let packed = self.deployer.images.store().pack_files(options).await?;
        self.register_image(image, &packed).await
    }

    async fn pack_app_image(&self, image: &str, app: &AppImage) -> Result<()> {
        let PackedImage { digest, size_bytes, manifest, .. } = self.pack_app(app, None).await?;
        let content = ImageContent { digest, is_pulled: false, layers: manifest.engine_layers() };
        let action =
            ImageAction::Register { content, size_bytes, reference: String::new(), resolved_digest: String::new() };
        let command = ImageCommand { tenant: self.tenant.clone(), name: parse_name("image", image)?, action };
        self.deployer.copy_image(&self.tenant, digest).await;
        self.deployer.requests.write(&self.write_options(), Command::Image(Box::new(command))).await?;
        self.deployer.images.record_architecture(&self.tenant, digest).await;
        let Some(engine) = app.borrowed.iter().find(|file| file.path == WORKERD_PATH) else { return Ok(()) };
        let others =
            self.deployer.cluster.ledger().read(|state| engines::other_variants(state, &self.tenant, engine.image));
        for other in others {
            // An earlier version may have the same content.
            let known = self.deployer.images.variants_of(&self.tenant, digest);
            if known.is_none_or(|it| it.digest_for(&other.architecture).is_none()) {
                self.add_app_variant(digest, app, Some(other.digest)).await?;
            }
        }
        Ok(())
    }

    async fn pack_folder(&self, image: &str, archive: &[Digest]) -> Result<()> {
        let (name, write) = (parse_name("image", image)?, self.write_options());
        let parts = self.deployer.fetch_chunk_files(&self.tenant, archive.to_vec()).await?;
        let digest = self.deployer.images.import_folder(&write, (&self.tenant, &name), parts).await?;
        self.deployer.copy_image(&self.tenant, digest).await;
        Ok(())
    }

    async fn add_app_variant(&self, image: Digest, app: &AppImage, engine: Option<Digest>) -> Result<()> {
        let variant = self.pack_app(app, engine).await?.digest;
        self.deployer.copy_image(&self.tenant, variant).await;
        let actor = self.deployer.requests.actor(&self.write_options().caller)?;
        Ok(self.deployer.images.add_variant(&actor, &self.tenant, image, variant).await?)
    }

    async fn image_variables(&self, image: &str) -> Result<Option<(Digest, Vec<(String, String)>)>> {
        let (cluster, key) = (&self.deployer.cluster, (self.tenant.clone(), parse_name("image", image)?));
        let Some(record) = cluster.ledger().read(|state| state.images.get(&key).cloned()) else { return Ok(None) };
        match self.deployer.images.store().manifest(record.digest, cluster.image_sources(record.digest)).await {
            Err(_) if record.source.layers.is_empty() => Ok(None),
            manifest => Ok(manifest?.map(|manifest| (record.digest, manifest.env))),
        }
    }

    async fn has_image_file(&self, image: &str, path: &str) -> Result<bool> {
        let key = (self.tenant.clone(), parse_name("image", image)?);
        let digest = self.deployer.cluster.ledger().read(|state| state.images.get(&key).map(|record| record.digest));
        let Some(image) = digest else { return Ok(false) };
        Ok(self.find_stored_file(&BorrowedFile { image, path: path.to_owned() }).await?.is_some())
    }

    async fn read_image_file(&self, file: &BorrowedFile) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        if let ImageKindV1::File { size, chunks } = self.stored_file(file).await?.kind {
            if size > API_BULK_BYTES_MAX as u64 {
                return Err(Failure::new(
                    Code::TooLarge,
                    format!("file {} in the app's image is too large", file.path),
                ));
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

    fn is_registry_reference(&self, reference: &str) -> bool {
        self.deployer.cluster.ledger().read(|state| state.is_registry_reference(reference))
    }

    fn architectures(&self) -> Vec<String> {
        self.deployer.cluster.ledger().read(|state| state.architectures().into_iter().collect())
    }

    fn count_nodes_for(&self, image: &str) -> usize {
        let key = parse_name("image", image).ok().map(|name| (self.tenant.clone(), name));
        self.deployer.cluster.ledger().read(|state| {
            let record = key.as_ref().and_then(|key| state.images.get(key));
            let variants = record.and_then(|it| state.variants_of(&self.tenant, it.digest));
            state.nodes.keys().filter(|node| variants.is_none_or(|it| state.can_run_image(**node, it))).count()
        })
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
