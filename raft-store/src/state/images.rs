//! Images: tenant-scoped names for content stored on the nodes.

use std::collections::BTreeSet;

use fabric::human::count;
use fabric::limits::{IMAGES_MAX, SHARED_LAYERS_MAX};
use fabric::model::{ImageRecord, ImageSource, Name, ServiceRecord};
use fabric::{Code, Digest, Refusal, reason};

use super::{State, check_name, check_revision};
use crate::command::{ImageAction, ImageCommand, ImageContent, Outcome, PulledImage};

/// Maximum length of an image reference and of its resolved digest.
const SOURCE_BYTES_MAX: usize = 1_024;
/// From this feature level on, storing an image again ends the start backoff of its machines.
const RETRY_LEVEL: u32 = 6;

impl State {
    /// A tenant's images, sorted by name.
    pub fn images_of(&self, tenant: &Name) -> impl Iterator<Item = &ImageRecord> + '_ {
        super::entries_after(&self.images, tenant, "")
    }

    pub(super) fn put_image(
        &mut self,
        tenant: &Name,
        name: &Name,
        (digest, size_bytes): (Digest, u64),
        source: ImageSource,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        check_name("name", name)?;
        self.tenant_of(tenant)?;
        let (created_ms, revision) = (self.now_ms(), self.revision());
        let key = (tenant.clone(), name.clone());
        if let Some(replaced) = self.images.get(&key).filter(|image| image.digest != digest) {
            self.check_not_mounted(replaced)?;
        }
        let full = self.images.len() >= IMAGES_MAX;
        match self.images.get_mut(&key) {
            Some(image) => {
                check_revision(expected, image.revision)?;
                if (image.digest, image.size_bytes, &image.source) != (digest, size_bytes, &source) {
                    (image.digest, image.size_bytes, image.revision) = (digest, size_bytes, revision);
                    image.source = source;
                }
                let revision = image.revision;
                self.retry_machines_of_image(tenant, digest);
                Ok(Outcome::Done { revision })
            }
            None if expected.is_some() => Err(image_not_found(tenant, name)),
            None if full => Err(Refusal::new(Code::Limit, reason!(ImageLimit, IMAGES_MAX)).hint(reason!(DeleteImages))),
            None => {
                let (tenant, name) = key.clone();
                let record = ImageRecord { tenant, name, digest, size_bytes, created_ms, revision, source };
                self.retry_machines_of_image(&key.0, digest);
                self.images.insert(key, record);
                Ok(Outcome::Done { revision })
            }
        }
    }

    /// Ends the start backoff of an image's machines, which may have failed because no node had its files.
    fn retry_machines_of_image(&mut self, tenant: &Name, digest: Digest) {
        if self.settings.feature_level < RETRY_LEVEL {
            return;
        }
        let users = self
            .machines_of(tenant)
            .filter(|it| it.image == digest || it.spec.options.folder_images().any(|folder| folder == digest));
        let delayed = users.filter(|it| it.not_before_ms > self.now_ms());
        for id in delayed.map(|machine| machine.id).collect::<Vec<_>>() {
            self.change_machine(id, |machine| machine.not_before_ms = 0);
        }
    }

    pub(super) fn put_pulled_image(
        &mut self,
        tenant: &Name,
        name: &Name,
        image: &PulledImage,
    ) -> Result<Outcome, Refusal> {
        let PulledImage { digest, size_bytes, reference, resolved_digest } = image;
        self.put_image(tenant, name, (*digest, *size_bytes), new_source(reference, resolved_digest)?, None)
    }

    pub(super) fn apply_image(
        &mut self,
        ImageCommand { tenant, name, action }: &ImageCommand,
    ) -> Result<Outcome, Refusal> {
        match action {
            ImageAction::Register { content, size_bytes, reference, resolved_digest } => {
                let source = with_content(new_source(reference, resolved_digest)?, content);
                let outcome = self.put_image(tenant, name, (content.digest, *size_bytes), source, None)?;
                self.request_releases(tenant, name);
                Ok(outcome)
            }
            ImageAction::Index(content) => {
                let image = self.image_of(tenant, name)?.clone();
                if image.digest != content.digest {
                    return Err(image_changed(name));
                }
                // The revision stays, since the image is the same.
                let revision = image.revision;
                if image.source.layers.is_empty() {
                    let indexed = ImageRecord { source: with_content(image.source, content), ..image };
                    self.images.insert((tenant.clone(), name.clone()), indexed);
                }
                Ok(Outcome::Done { revision })
            }
            ImageAction::Prune { checked_at } => {
                let is_replaced = self.image_of(tenant, name)?.revision > *checked_at;
                let is_tagged = self.tagged_manifests(tenant).iter().any(|manifest| manifest.name == *name);
                if is_replaced || is_tagged || self.deployments_of(tenant).any(|it| it.revision > *checked_at) {
                    return Err(image_changed(name));
                }
                let has_version = |service: &&ServiceRecord| service.history.iter().any(|it| it.machine.image == *name);
                if let Some(service) = self.services_of(tenant).find(has_version) {
                    return Err(Refusal::new(Code::InUse, reason!(ImageUsedByService, name, service.name)));
                }
                self.delete_image(tenant, name, None)
            }
        }
    }

    /// The images of a tenant's machines, whether or not they run, and of all versions of its services. Includes the
    /// manifests of its tags in the cluster's registry.
    pub fn images_in_use(&self, tenant: &Name) -> BTreeSet<Name> {
        let (mut names, folders) = (BTreeSet::new(), self.folder_images_of(tenant));
        for image in self.images_of(tenant).filter(|it| self.is_image_of_machine(it) || folders.contains(&it.digest)) {
            names.insert(image.name.clone());
        }
        for service in self.services_of(tenant) {
            for spec in service.history.iter().map(|earlier| &earlier.machine).chain([&service.spec.machine]) {
                names.insert(spec.image.clone());
            }
        }
        names.extend(self.tagged_manifests(tenant).into_iter().map(|manifest| manifest.name.clone()));
        names
    }

    pub fn is_image_of_machine(&self, image: &ImageRecord) -> bool {
        self.index.image_users.contains_key(&(image.tenant.clone(), image.name.clone()))
    }

    pub(super) fn delete_image(
        &mut self,
        tenant: &Name,
        name: &Name,
        expected: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let key = (tenant.clone(), name.clone());
        let image = self.image_of(tenant, name)?;
        check_revision(expected, image.revision)?;
        if let Some(users) = self.index.image_users.get(&key) {
            return Err(Refusal::new(Code::InUse, reason!(ImageInUse, name, count(*users as usize, "machine")))
                .field("image", name)
                .hint(reason!(DeleteMachinesFirst)));
        }
        if let Some(service) = self.services_of(tenant).find(|service| service.spec.machine.image == *name) {
            return Err(Refusal::new(Code::InUse, reason!(ImageUsedByService, name, service.name))
                .field("image", name)
                .hint(reason!(DeleteServiceFirst)));
        }
        self.check_not_mounted(image)?;
        self.images.remove(&key);
        Ok(Outcome::Removed)
    }

    pub(super) fn image_of(&self, tenant: &Name, name: &Name) -> Result<&ImageRecord, Refusal> {
        check_name("image", name)?;
        self.images.get(&(tenant.clone(), name.clone())).ok_or_else(|| image_not_found(tenant, name))
    }
}

fn image_not_found(tenant: &Name, name: &Name) -> Refusal {
    Refusal::new(Code::NotFound, reason!(ImageNotFound, tenant, name)).field("image", name).hint(reason!(ListImages))
}

fn image_changed(name: &Name) -> Refusal {
    Refusal::new(Code::Revision, reason!(ImageChanged, name)).hint(reason!(TryAgain))
}

fn new_source(reference: &str, resolved_digest: &str) -> Result<ImageSource, Refusal> {
    if let Some(long) = [reference, resolved_digest].into_iter().find(|text| text.len() > SOURCE_BYTES_MAX) {
        let message = reason!(ImageReferenceLength, SOURCE_BYTES_MAX);
        return Err(Refusal::new(Code::Invalid, message).field("reference", long));
    }
    Ok(ImageSource { reference: reference.to_owned(), named: resolved_digest.to_owned(), ..ImageSource::default() })
}

fn with_content(source: ImageSource, content: &ImageContent) -> ImageSource {
    let layers = content.layers.iter().copied().take(SHARED_LAYERS_MAX).collect();
    ImageSource { pulled: content.is_pulled, layers, ..source }
}
