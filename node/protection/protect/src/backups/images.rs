//! The images in a unit backup. Those that a registry has are only named, and pulled again.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, Digest};
use raft_store::policies::units::UnitKind;
use raft_store::state::State;
use raft_store::state::registry::FOLLOW_TAG_LABEL;
use smartnode_api_types::backend::{Caller, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{OperationState, PullImage, parse_name};
use smartnode_cluster::Progress;
use smartnode_storage::images::Pipe;
use smartnode_storage::repository::{RecordWriter, RepoError};

use super::catalog::OpenBackup;
use super::create::repository_failure;
use super::definition::{Blocks, Definition, ImageDefinition, RegistrySource, app_version, stem};
use super::{step_of, write_as};
use crate::handle::Protect;

const PIPE_BYTES: usize = 2 << 20;
const PULL_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Leaves space for the suffix of an alias.
const ALIAS_STEM_BYTES_MAX: usize = 44;

/// With `-from-` in its name, an image does not take over its registry reference.
fn alias_of(image: &ImageDefinition) -> String {
    let start = image.name[..image.name.len().min(ALIAS_STEM_BYTES_MAX)].trim_end_matches('-');
    format!("{start}-from-{}", image.digest.short())
}

/// The name under which a rollback will find an earlier image. `None` if it finds the image already.
fn earlier_image_name(
    image: &ImageDefinition,
    existing: &BTreeMap<String, Digest>,
    templates: &[Digest],
) -> Option<String> {
    if !existing.contains_key(&image.name) {
        return Some(image.name.clone());
    }
    let is_stored = existing.values().chain(templates).any(|digest| *digest == image.digest);
    (!is_stored).then(|| alias_of(image))
}

/// Chooses a name for each image, and returns those that the tenant lacks. `existing` has the tenant's images.
///
/// A name that refers to other content is repointed only if it is the unit's own, and `may_replace` is set.
pub(super) fn choose_image_names(
    definition: &mut Definition,
    existing: &BTreeMap<String, Digest>,
    may_replace: bool,
) -> Vec<(String, Digest)> {
    let (kind, unit) = (definition.unit.kind, definition.unit.name.clone());
    let mut chosen: BTreeMap<String, Digest> = BTreeMap::new();
    let mut renamed: BTreeMap<(String, Digest), String> = BTreeMap::new();
    for image in &mut definition.images {
        let is_own = match kind {
            UnitKind::App => app_version(&unit, &image.name).is_some(),
            _ => image.registry.is_none() && image.name.starts_with(&format!("{}-", stem(&unit))),
        };
        let is_free = existing.get(&image.name).is_none_or(|it| *it == image.digest) || (is_own && may_replace);
        if !is_free || chosen.contains_key(&image.name) {
            let alias = alias_of(image);
            renamed.insert((std::mem::replace(&mut image.name, alias.clone()), image.digest), alias);
        }
        chosen.insert(image.name.clone(), image.digest);
    }
    for (spec, digest) in definition.specs_mut() {
        if let Some(alias) = renamed.get(&(spec.image.clone(), digest)) {
            if let Some(followed) = spec.labels.get_mut(FOLLOW_TAG_LABEL).filter(|value| *value == "true") {
                followed.clone_from(&spec.image);
            }
            spec.image.clone_from(alias);
        }
    }
    chosen.into_iter().filter(|(name, digest)| existing.get(name) != Some(digest)).collect()
}

pub(super) fn tenant_images(state: &State, tenant: &Name) -> BTreeMap<String, Digest> {
    state.images_of(tenant).map(|image| (image.name.to_string(), image.digest)).collect()
}

/// The reference that pulls the same content even if the tag has moved.
fn pinned_reference(RegistrySource { reference, digest }: &RegistrySource) -> String {
    if digest.is_empty() || reference.contains('@') { reference.clone() } else { format!("{reference}@{digest}") }
}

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

    /// Whether a node has the files of an image, which a restored cluster may know only by name.
    pub(super) async fn has_image_files(&self, digest: Digest) -> bool {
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
        let (tenant, images, write) = (&backup.definition.unit.tenant, &self.parts.images, &write_as(caller));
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
            return self.pull_again(caller, (tenant, name), source, progress).await;
        }
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let send = async move { images.store().send_to_site(digest, &mut Pipe::split(near)).await };
        tokio::join!(send, receive(Pipe::split(far))).1
    }

    /// Prefers the tag, which `up` would otherwise pull again. A tag that the tenant uses must keep its image.
    async fn pull_again(
        &self,
        caller: &Caller,
        (tenant, name): (&Name, &Name),
        source: &RegistrySource,
        progress: &Progress,
    ) -> Result<()> {
        let is_in_use = self.read(|state| state.images_of(tenant).any(|it| it.source.reference == source.reference));
        if !is_in_use && self.pull(caller, (tenant, name), source.reference.clone(), progress).await.is_ok() {
            self.cluster.ledger().linearizable().await?;
            let key = (tenant.clone(), name.clone());
            if self.read(|state| state.images.get(&key).is_some_and(|it| it.source.named == source.digest)) {
                return Ok(());
            }
        }
        self.pull(caller, (tenant, name), pinned_reference(source), progress).await
    }

    async fn pull(
        &self,
        caller: &Caller,
        (tenant, name): (&Name, &Name),
        reference: String,
        progress: &Progress,
    ) -> Result<()> {
        progress.set_phase(&format!("pulling image {reference}"), 0);
        let request = PullImage { reference: Some(reference.clone()), platform: None, login: Default::default() };
        let mut operation =
            self.call(caller, ops::PullImage::at(tenant.as_str(), name.as_str()).body(&request)).await?;
        while operation.state == OperationState::Running {
            tokio::time::sleep(PULL_POLL_INTERVAL).await;
            operation = self.call(caller, ops::GetOperation::at(&operation.id)).await?;
        }
        operation.error.map_or(Ok(()), |problem| {
            let mut failure = Failure::from(problem);
            failure.refusal.message = format!("failed to pull image {reference}: {}", failure.refusal.message);
            Err(failure.hint("make the registry reachable, or store its login with `smartnode image login`"))
        })
    }

    /// Provides the `missing` images, and those whose files no node has.
    pub(super) async fn restore_images(
        &self,
        caller: &Caller,
        backup: &OpenBackup,
        (definition, missing): (&Definition, &[(String, Digest)]),
        progress: &Progress,
    ) -> Result<()> {
        for (index, image) in definition.images.iter().enumerate() {
            if missing.iter().any(|(name, _)| *name == image.name) || !self.has_image_files(image.digest).await {
                let step = step_of(progress, index, definition.images.len());
                self.provide_image(caller, backup, image.digest, &parse_name("image", &image.name)?, &step).await?;
                let is_tagged = |tag: &&String| {
                    self.read(|state| state.images_of(&definition.unit.tenant).any(|it| it.source.reference == **tag))
                };
                if let Some(tag) = image.tag.as_ref().filter(|tag| !is_tagged(tag)) {
                    progress.add_note(format!("warning: {tag} runs again, but cannot be pulled until its next push"));
                }
            }
        }
        Ok(())
    }

    /// Provides the images of a project's earlier versions. A failure is a warning, since the unit runs without them.
    pub(super) async fn restore_earlier_images(
        &self,
        caller: &Caller,
        (backup, definition): (&OpenBackup, &Definition),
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
            let Some(name) = name.or_else(|| (!has_files).then(|| alias_of(image))) else { continue };
            let name = parse_name("image", &name)?;
            let step = step_of(progress, index, definition.earlier_images.len());
            if let Err(failure) = self.provide_image(caller, backup, image.digest, &name, &step).await {
                let (name, cause) = (&image.name, &failure.refusal.message);
                progress.add_note(format!("warning: failed to restore an earlier version of image {name}: {cause}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::definition::fixtures;
    use super::*;

    /// The image name in the spec, and the number of missing images.
    fn chosen(image: &str, existing: Option<u8>, may_replace: bool) -> (String, usize) {
        let (mut definition, digest) = (fixtures::unit(UnitKind::Project, "shop"), Digest::default());
        definition.services.push(fixtures::service("shop-web", json!({ "machine": { "image": image } })));
        definition.images.push(ImageDefinition { name: image.to_owned(), digest, ..ImageDefinition::default() });
        let existing = existing.map(|byte| (image.to_owned(), Digest([byte; 32]))).into_iter().collect();
        let missing = choose_image_names(&mut definition, &existing, may_replace);
        (definition.services[0].spec.machine.image.clone(), missing.len())
    }

    #[test]
    fn an_earlier_image_never_repoints_a_name() {
        let (old, new) = (Digest([1; 32]), Digest([2; 32]));
        let image = ImageDefinition { name: "web".into(), digest: old, ..ImageDefinition::default() };
        let name = |existing: &[(&str, Digest)], templates: &[Digest]| {
            earlier_image_name(&image, &existing.iter().map(|it| (it.0.to_owned(), it.1)).collect(), templates)
        };
        assert_eq!(name(&[], &[]), Some("web".into()));
        assert_eq!(name(&[("web", new)], &[]), Some(format!("web-from-{}", old.short())));
        assert_eq!(name(&[("web", new)], &[old]), None);
        assert_eq!(name(&[("web", new), ("other", old)], &[]), None);
    }

    #[test]
    fn only_the_own_image_of_a_unit_is_repointed() {
        let alias = |name: &str| format!("{name}-from-{}", Digest::default().short());
        assert_eq!(chosen("tools", None, true), ("tools".into(), 1));
        assert_eq!(chosen("tools", Some(0), true), ("tools".into(), 0));
        assert_eq!(chosen("tools", Some(1), true), (alias("tools"), 1));
        assert_eq!(chosen("shop-web", Some(1), true), ("shop-web".into(), 1));
        assert_eq!(chosen("shop-web", Some(1), false), (alias("shop-web"), 1));
    }
}
