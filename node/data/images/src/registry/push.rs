//! Stores and deletes manifests and tags. A second node has each image before the ledger names it.

use std::collections::BTreeMap;
use std::sync::Arc;

use fabric::model::{Name, node_architecture};
use fabric::{Code, Digest, Refusal, human};
use raft_store::command::{Actor, Command, ImageAction};
use raft_store::state::State;
use smartnode_api::handler::{Body, StatusCode};
use smartnode_api::registry::{RegistryError, Reply, Repository, Version};
use smartnode_api_types::backend::{Caller, Write};
use smartnode_image_store::images::service::{Blob, Bundle, ImageDetails, Platform, PullRequest, Reference};
use smartnode_image_store::{Part, PartKind};

use super::catalog;
use super::pull::{Lookup, parse_manifest, unknown_manifest};
use super::uploads::BodyReader;
use crate::distribution::COPY_IMAGE_STREAM;
use crate::pruning::image_command;
use crate::replication::{rank, replica_nodes};
use crate::service::ImageService;

const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// Maximum manifests and blobs that an index refers to, directly or not.
const PARTS_MAX: usize = 10_000;
/// Maximum nodes that are asked for the second copy, since a disk may be full.
const COPY_ATTEMPTS_MAX: usize = 3;

/// A manifest with its bundle.
struct Pushed<'a> {
    repository: &'a Repository,
    manifest: String,
    bundle: Bundle,
}

/// A runnable image for one architecture, and its protection from garbage collection.
struct Converted {
    details: ImageDetails,
    _pin: Arc<()>,
}

/// A tag that is yet to be written.
struct Tag {
    name: Name,
    reference: String,
    image: Digest,
    register: Command,
}

/// The files of a bundle for these parts and everything that they refer to.
async fn collect(mut lookup: Lookup<'_>, mut pending: Vec<Part>) -> Result<BTreeMap<String, Blob>, RegistryError> {
    let mut files = BTreeMap::<String, Blob>::new();
    while let Some(Part { kind, digest, size }) = pending.pop() {
        let name = kind.file_name(&digest);
        if !files.contains_key(&name) {
            let missing = || RegistryError::invalid("MANIFEST_BLOB_UNKNOWN", format!("{digest} has not been pushed"));
            let blob = lookup.find(kind, &digest).await?.ok_or_else(missing)?;
            if kind == PartKind::Manifest {
                pending.extend(parse_manifest(&blob.read().await?)?.parts);
            }
            files.insert(name.clone(), blob);
            // Each lookup scans the tenant's images.
            tokio::task::yield_now().await;
        }
        if files[&name].size() != size {
            let message = format!("{digest} has {} bytes, not {size}", files[&name].size());
            return Err(RegistryError::invalid("MANIFEST_INVALID", message));
        }
        if files.len() + pending.len() > PARTS_MAX {
            let message = format!("the index exceeds the limit of {PARTS_MAX} manifests and blobs");
            return Err(RegistryError::invalid("MANIFEST_INVALID", message));
        }
    }
    Ok(files)
}

impl ImageService {
    pub(super) async fn put_manifest(
        &self,
        caller: &Caller,
        repository: &Repository,
        version: &Version,
        body: &mut Body,
    ) -> Result<Reply, RegistryError> {
        let (actor, owner) = (self.requests.actor(caller)?, self.owner(repository));
        let json = BodyReader::new(body, "MANIFEST_INVALID").read(MANIFEST_BYTES_MAX + 1).await?;
        if json.len() > MANIFEST_BYTES_MAX {
            let message = format!("the manifest exceeds the limit of {}", human::bytes(MANIFEST_BYTES_MAX as u64));
            return Err(RegistryError::new(StatusCode::PAYLOAD_TOO_LARGE, "MANIFEST_INVALID", message));
        }
        let (manifest, store) = (parse_manifest(&json)?, self.store.on_disk()?);
        let reference = match version {
            Version::Digest(digest) if *digest == manifest.digest => None,
            Version::Digest(digest) => {
                let message = format!("the manifest has digest {}, not {digest}", manifest.digest);
                return Err(RegistryError::invalid("DIGEST_INVALID", message));
            }
            Version::Tag(tag) => {
                let address =
                    self.registry_address().ok_or_else(|| Refusal::new(Code::Denied, "the registry is disabled"))?;
                let reference = format!("{address}/{repository}:{tag}").parse::<Reference>();
                Some(reference.map_err(|error| RegistryError::invalid("NAME_INVALID", error.to_string()))?)
            }
        };
        self.requests.throttle_write(caller).await?;
        let mut files = collect(Lookup::new(self, repository), manifest.parts).await?;
        let (_, own) = store.blob_writer().append(json).await?.finish().await?;
        files.insert(PartKind::Manifest.file_name(&manifest.digest), own);
        let pushed = Pushed { repository, manifest: manifest.digest, bundle: store.put_bundle(&files).await? };
        // Invalid layers are found before the ledger changes.
        let images = if reference.is_some() { self.convert(&pushed, None).await? } else { Vec::new() };
        self.replicate(pushed.bundle.digest).await?;
        self.cluster.ledger().linearizable().await.map_err(Refusal::from)?;
        if self.owner(repository) != owner {
            return Err(Refusal::new(Code::NotFound, "the tenant was deleted during the push").into());
        }
        let register_bundle = catalog::register_bundle(repository, &pushed.manifest, &pushed.bundle);
        let tag = match reference {
            Some(reference) => Some(self.plan_tag(&pushed, (reference.ledger_name(), &reference), &images).await?),
            None => None,
        };
        // Otherwise a refused tag would leave its bundle, which counts towards the quota.
        tag.iter().try_for_each(|tag| self.check_limits_after(&actor, &register_bundle, &tag.register))?;
        self.register(&actor, register_bundle).await?;
        self.registry.uploads.forget(&owner, |digest| files.contains_key(&PartKind::Blob.file_name(digest)));
        if let Some(tag) = tag {
            self.put_tag(&actor, &pushed, tag, &images).await?;
        }
        Ok(Reply::ManifestStored(pushed.manifest))
    }

    /// Creates the manifest's runnable images for a platform, or else for the cluster's architectures.
    async fn convert(&self, pushed: &Pushed<'_>, platform: Option<Platform>) -> Result<Vec<Converted>, Refusal> {
        let (tenant, store) = (&pushed.repository.tenant, self.store.on_disk()?);
        let of_nodes = self.cluster.ledger().read(State::architectures).into_iter();
        let mut platforms: Vec<Platform> = match platform {
            Some(platform) => vec![platform],
            None => of_nodes.map(|architecture| Platform { architecture, variant: String::new() }).collect(),
        };
        if platforms.is_empty() {
            platforms.push(Platform::host());
        }
        let mut images = Vec::new();
        for platform in platforms {
            let source = (&pushed.bundle, pushed.manifest.as_str());
            let details = store.import_bundle(tenant, source, platform, self.images_used_by(tenant)).await?;
            images.extend(details.map(|details| Converted { _pin: store.pin(details.digest), details }));
        }
        Ok(images)
    }

    /// Copies a local image to a second node, if the cluster has one for replicas.
    async fn replicate(&self, image: Digest) -> Result<(), Refusal> {
        let (mut nodes, alive) = (Vec::from_iter(replica_nodes(&self.cluster)), self.cluster.membership().active());
        nodes.retain(|node| *node != self.cluster.me());
        if nodes.is_empty() {
            return Ok(());
        }
        nodes.retain(|node| alive.contains_key(node));
        nodes.sort_by_key(|node| rank(image, *node));
        let mut cause = "all other voters are down".to_owned();
        for node in nodes.into_iter().take(COPY_ATTEMPTS_MAX) {
            match self.fetch_on(node, image, COPY_IMAGE_STREAM).await {
                Ok(()) => return Ok(()),
                Err(refusal) => cause = refusal.message,
            }
        }
        Err(Refusal::new(Code::Unreachable, format!("failed to copy the image to a second node: {cause}")))
    }

    async fn register(&self, actor: &Actor, command: Command) -> Result<(), Refusal> {
        // The last pass of a handover may have missed the content.
        self.cluster.data_stores().check_unsealed()?;
        self.write_within_limits(actor, command).await?;
        self.cluster.data_stores().check_unsealed()
    }

    /// A tag names the first image. Without an image, it refers to the bundle.
    async fn plan_tag(
        &self,
        pushed: &Pushed<'_>,
        (name, reference): (Name, &Reference),
        images: &[Converted],
    ) -> Result<Tag, Refusal> {
        let (content, size_bytes) = match images.first() {
            Some(Converted { details, .. }) => (self.content_of(details).await?, details.size_bytes),
            None => catalog::bundle_content(&pushed.bundle),
        };
        let (image, reference, resolved_digest) = (content.digest, reference.to_string(), pushed.manifest.clone());
        let action = ImageAction::Register { content, size_bytes, reference: reference.clone(), resolved_digest };
        Ok(Tag { register: image_command(&pushed.repository.tenant, &name, action), name, reference, image })
    }

    /// Writes the tag, and adds the further images as its variants.
    async fn put_tag(
        &self,
        actor: &Actor,
        pushed: &Pushed<'_>,
        Tag { name, reference, image, register }: Tag,
        images: &[Converted],
    ) -> Result<(), Refusal> {
        let Pushed { repository, manifest, bundle } = pushed;
        let tenant = &repository.tenant;
        let existing = self.cluster.ledger().read(|state| state.images.get(&(tenant.clone(), name)).cloned());
        if !images.is_empty() {
            self.replicate(image).await?;
        }
        // Writing an unchanged tag again could undo a concurrent push.
        if existing.is_none_or(|it| it.digest != image || it.source.reference != reference || it.source.pulled) {
            self.register(actor, register).await?;
        }
        // Until now the bundle was untagged, so it may have been pruned.
        if self.cluster.ledger().read(|state| catalog::bundle_of(state, repository, manifest).is_none()) {
            self.register(actor, catalog::register_bundle(repository, manifest, bundle)).await?;
        }
        self.describe(tenant, image, None).await?;
        for Converted { details, .. } in images.iter().skip(1) {
            let architecture = node_architecture(&details.config.architecture);
            if self.variants_of(tenant, image).is_some_and(|it| it.digest_for(architecture).is_none()) {
                let add = async {
                    self.replicate(details.digest).await?;
                    self.add_variant(actor, tenant, image, details.digest).await
                };
                add.await.map_err(|it: Refusal| {
                    let message = format!("stored the tag, but not its {architecture} variant: {}", it.message);
                    Refusal { message, ..it }
                })?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete_manifest(
        &self,
        caller: &Caller,
        repository: &Repository,
        version: &Version,
    ) -> Result<Reply, RegistryError> {
        let images: Vec<(Name, u64)> = self.cluster.ledger().read(|state| {
            let mut tags = catalog::tags(state, repository);
            let bundle = match version {
                Version::Tag(wanted) => {
                    tags.retain(|(tag, _)| tag == wanted);
                    None
                }
                Version::Digest(digest) => {
                    tags.retain(|(_, image)| image.source.named == *digest);
                    catalog::bundle_of(state, repository, digest)
                }
            };
            tags.into_iter().map(|(_, image)| image).chain(bundle).map(|it| (it.name.clone(), it.revision)).collect()
        });
        if images.is_empty() {
            return Err(unknown_manifest(repository, version));
        }
        // A tag that is in use refuses the whole request.
        for dry_run in [true, false] {
            let write = Write { caller: caller.clone(), idempotency: None, if_revision: None, dry_run };
            for (name, revision) in images.iter().cloned() {
                let (tenant, expected_revision) = (repository.tenant.clone(), Some(revision));
                self.requests.write(&write, Command::DeleteImage { tenant, name, expected_revision }).await?;
            }
        }
        Ok(Reply::Deleted)
    }

    /// Whether a reference names one of the tenant's own repositories in the cluster's registry.
    pub(crate) fn is_pushed_reference(&self, tenant: &Name, reference: &Reference) -> bool {
        self.registry_address().is_some_and(|address| address == reference.registry())
            && Repository::parse(reference.repository()).is_some_and(|repository| repository.tenant == *tenant)
    }

    /// The repository of such a reference, and its manifest's digest.
    fn locate_pushed(&self, reference: &Reference) -> Result<(Repository, String), Refusal> {
        let version = match reference.digest() {
            Some(digest) => Version::Digest(digest.to_owned()),
            None => Version::Tag(reference.version().to_owned()),
        };
        let found = Repository::parse(reference.repository()).and_then(|repository| {
            let manifest = self.cluster.ledger().read(|state| catalog::resolve(state, &repository, &version))?;
            Some((repository, manifest))
        });
        found.ok_or_else(|| not_pushed(reference))
    }

    pub(crate) fn resolve_pushed(&self, reference: &Reference) -> Result<String, Refusal> {
        Ok(self.locate_pushed(reference)?.1)
    }

    /// Pulls from the cluster's registry without a connection or credentials.
    pub(crate) async fn pull_pushed(&self, actor: &Actor, name: &Name, request: &PullRequest) -> Result<(), Refusal> {
        let (reference, store) = (&request.reference, self.store.on_disk()?);
        let (repository, manifest) = self.locate_pushed(reference)?;
        let bundle =
            self.cluster.ledger().read(|state| catalog::bundle_of(state, &repository, &manifest).map(|it| it.digest));
        let bundle = bundle.ok_or_else(|| not_pushed(reference))?;
        self.store.download(bundle, self.cluster.image_sources(bundle)).await?;
        let pushed = Pushed { repository: &repository, manifest, bundle: store.open_bundle(bundle).await? };
        let images = self.convert(&pushed, request.platform.clone()).await?;
        if images.is_empty() {
            let message = format!("{reference} has no container image for this cluster's nodes");
            return Err(Refusal::new(Code::Invalid, message).hint("push an image for linux/amd64 or linux/arm64"));
        }
        // Writing the tag's own image must not undo a push.
        self.cluster.ledger().linearizable().await?;
        if self.resolve_pushed(reference)? != pushed.manifest {
            return Err(
                Refusal::new(Code::Revision, format!("{reference} was pushed during the pull")).hint("try again")
            );
        }
        self.put_tag(actor, &pushed, self.plan_tag(&pushed, (name.clone(), reference), &images).await?, &images).await
    }
}

fn not_pushed(reference: &Reference) -> Refusal {
    Refusal::new(Code::NotFound, format!("{reference} not found in the cluster's registry"))
        .hint("push the image first")
}
