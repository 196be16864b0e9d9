//! Gives a builder the base images that its tenant has, so that a private image needs no credentials there.

use futures_util::TryStreamExt;
use smartnode_api_types::backend::{Read, Result};
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::types::{CopyFiles, Image, RegistryLogin, parse_name};

use super::{Build, plan};
use crate::project::images;

impl Build<'_> {
    /// The tenant's image for a base. The builder has no name for a digest, and needs its own architecture's variant.
    async fn find_base(&self, reference: &str) -> Result<Option<Image>> {
        if reference.contains('@') || self.deployer.cluster.ledger().read(|state| state.architectures().len() > 1) {
            return Ok(None);
        }
        match images::find(&self.job(), reference).await {
            Ok(Some(image)) if self.plan.pulls && image.reference.as_ref().is_some_and(|it| !is_local(it)) => {
                images::pull(&self.job(), reference, Some(image), RegistryLogin::default()).await.map(Some)
            }
            // buildah reports an invalid reference with its line.
            Err(failure) if failure.class == Class::Invalid => Ok(None),
            found => found,
        }
    }

    async fn load_base(&self, reference: &str, image: &Image) -> Result<()> {
        let cached = self.start("buildah tag", plan::name_base_command(reference, &image.digest)).await?;
        if cached.wait().await.is_ok() {
            return Ok(());
        }
        self.progress.set_phase(&format!("loading base image {reference}"), 0);
        let read = Read { caller: self.caller.clone(), linearizable: false };
        let archive = self.deployer.images.export_image(&read, self.tenant, &parse_name("image", &image.name)?).await?;
        let archive = archive.map_ok(Vec::from).map_err(|error| Failure::unreachable(error.to_string()));
        let files = CopyFiles { path: plan::BASE_DIR.to_owned(), into: true, unpack: true, ..CopyFiles::default() };
        self.context.copy_stream(self.plan.builder.as_str(), files, archive).await?;
        self.start("buildah pull", plan::load_base_command(reference, &image.digest)).await?.wait().await
    }

    /// Returns whether buildah must still pull all base images again.
    pub(super) async fn provide_bases(&self) -> Result<bool> {
        let mut others = Vec::new();
        for reference in &self.plan.bases {
            match self.find_base(reference).await? {
                Some(image) => self.load_base(reference, &image).await?,
                None => others.push(reference),
            }
        }
        if !self.plan.pulls || others.len() == self.plan.bases.len() {
            return Ok(self.plan.pulls);
        }
        for reference in others {
            self.start("buildah pull", plan::pull_base_command(reference)).await?.wait().await?;
        }
        Ok(false)
    }
}

/// Whether an image was built, and so has no registry.
fn is_local(reference: &str) -> bool {
    reference.starts_with("localhost/")
}
