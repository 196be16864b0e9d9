//! Gives a tenant the images of a backup.

use fabric::model::Name;
use fabric::{Code, Digest};
use smartnode_api_types::backend::{Caller, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::parse_name;
use smartnode_cluster::Progress;
use smartnode_data_io::stream::Pipe;
use smartnode_repository::RepoError;

use super::catalog::OpenBackup;
use super::create::repository_failure;
use super::definition::Definition;
use super::image_names::{alias_of, earlier_image_name, tenant_images};
use super::{step_of, write_as};
use crate::handle::Protect;

const PIPE_BYTES: usize = 2 << 20;

/// Sends an image from a backup to `receive`, which must drop its pipe when it ends.
async fn transfer<F: Future<Output = Result<()>>>(
    backup: &OpenBackup,
    record: &[Digest],
    receive: impl FnOnce(Pipe) -> F,
) -> Result<()> {
    let (near, far) = tokio::io::duplex(PIPE_BYTES);
    match tokio::join!(backup.reader.send_image(record, Pipe::split(near)), receive(Pipe::split(far))) {
        (Err(error), _) if !matches!(error, RepoError::Stream(_)) => Err(repository_failure(error)),
        (_, received) => received,
    }
}

impl Protect {
    /// Whether a node has the files of an image, which a restored cluster may know only by name.
    async fn has_image_files(&self, digest: Digest) -> bool {
        self.parts.images.store().inspect_local_or_remote(digest, self.cluster.image_sources(digest)).await.is_ok()
    }

    /// Gives an image of the backup this name. Takes its content from the backup, the tenant's images or its registry.
    pub(crate) async fn provide_image(
        &self,
        caller: &Caller,
        backup: &OpenBackup,
        digest: Digest,
        name: &Name,
        progress: &Progress,
    ) -> Result<()> {
        let tenant = &backup.definition.unit.tenant;
        let images = &self.parts.images;
        let write = &write_as(caller);
        let mut stored = backup.definition.images.iter().chain(&backup.definition.earlier_images);
        let image = stored.find(|image| image.digest == digest);
        let image = image.ok_or_else(|| Failure::not_found("image", name))?;
        self.api()?.check_permission(caller, "import", "image")?;
        progress.set_phase(&format!("restoring image {name}"), 0);
        let receive =
            |mut pipe: Pipe| async move { images.receive_from_site(write, (tenant, name), digest, &mut pipe).await };
        let Some(source) = &image.registry else {
            transfer(backup, &image.record, receive).await?;
            for variant in &image.variants {
                let content = (variant.architecture.as_str(), variant.digest);
                let receive = |mut pipe: Pipe| async move {
                    images.receive_variant_from_site(write, (tenant, digest), content, &mut pipe).await
                };
                match transfer(backup, &variant.record, receive).await {
                    Err(failure) if failure.refusal.code == Code::Exists => {}
                    added => added?,
                }
            }
            return Ok(());
        };
        let is_owned = self.read(|state| state.images_of(tenant).any(|it| it.digest == digest));
        if !is_owned || images.store().download(digest, self.cluster.image_sources(digest)).await.is_err() {
            return self.pull_again(caller, tenant, name, source, progress).await;
        }
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let send = async move { images.store().send_to_site(digest, &mut Pipe::split(near)).await };
        let (_, received) = tokio::join!(send, receive(Pipe::split(far)));
        received
    }

    /// Provides the `missing` images, and those whose files no node has.
    pub(super) async fn restore_images(
        &self,
        caller: &Caller,
        backup: &OpenBackup,
        definition: &Definition,
        missing: &[(String, Digest)],
        progress: &Progress,
    ) -> Result<()> {
        let tenant = &definition.unit.tenant;
        for (index, image) in definition.images.iter().enumerate() {
            let is_missing = missing.iter().any(|(name, _)| *name == image.name);
            if !is_missing && self.has_image_files(image.digest).await {
                continue;
            }
            let step = step_of(progress, index, definition.images.len());
            let name = parse_name("image", &image.name)?;
            self.provide_image(caller, backup, image.digest, &name, &step).await?;
            let Some(tag) = &image.tag else { continue };
            let is_tagged = self.read(|state| state.images_of(tenant).any(|it| it.source.reference == *tag));
            if !is_tagged {
                progress.add_note(format!("warning: {tag} runs again, but cannot be pulled until its next push"));
            }
        }
        Ok(())
    }

    /// Provides the images of a project's earlier versions. A failure is a warning, since the unit runs without them.
    pub(super) async fn restore_earlier_images(
        &self,
        caller: &Caller,
        backup: &OpenBackup,
        definition: &Definition,
        progress: &Progress,
    ) -> Result<()> {
        let unit = &definition.unit;
        for (index, image) in definition.earlier_images.iter().enumerate() {
            let has_files = self.has_image_files(image.digest).await;
            let name = self.read(|state| {
                let services = state.unit_members(unit).services;
                let templates: Vec<Digest> = services.iter().flat_map(|it| &it.history).map(|it| it.image).collect();
                earlier_image_name(image, &tenant_images(state, &unit.tenant), &templates)
            });
            let name = match name {
                Some(name) => name,
                None if has_files => continue,
                None => alias_of(image),
            };
            let name = parse_name("image", &name)?;
            let step = step_of(progress, index, definition.earlier_images.len());
            if let Err(failure) = self.provide_image(caller, backup, image.digest, &name, &step).await {
                let name = &image.name;
                let cause = &failure.refusal.message;
                progress.add_note(format!("warning: failed to restore an earlier version of image {name}: {cause}"));
            }
        }
        Ok(())
    }
}
