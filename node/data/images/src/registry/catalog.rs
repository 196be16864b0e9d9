//! Finds a repository's tags and bundles among the ledger's images. Does no I/O.

use fabric::Digest;
use fabric::limits::SHARED_LAYERS_MAX;
use fabric::model::{ImageRecord, Name};
use raft_store::command::{Command, ImageAction, ImageContent};
use raft_store::state::State;
use raft_store::state::registry::{MANIFEST_SCHEME, manifest_repository};
use smartnode_api::registry::{Repository, Version};
use smartnode_image_store::PartKind;
use smartnode_image_store::images::service::{Bundle, Reference};

use crate::pruning::image_command;

/// The image name of a manifest's bundle.
pub(super) fn bundle_name(repository: &Repository, manifest: &str) -> Name {
    let hash = Digest::of(format!("{repository}@{manifest}").as_bytes()).to_string();
    format!("manifest-{}", &hash[..24]).parse().expect("letters, digits and a dash form a valid name")
}

pub(super) fn bundle_of<'a>(state: &'a State, repository: &Repository, manifest: &str) -> Option<&'a ImageRecord> {
    let image = state.images.get(&(repository.tenant.clone(), bundle_name(repository, manifest)))?;
    manifest_repository(image).map(|_| image)
}

/// The id under which the ledger counts a bundle's file once per tenant.
fn file_id(name: &str) -> Digest {
    Digest::of(name.as_bytes())
}

/// A bundle's content and size. The ledger lists only the largest files.
pub(super) fn bundle_content(bundle: &Bundle) -> (ImageContent, u64) {
    let mut layers: Vec<(Digest, u64)> = bundle.sizes().map(|(name, size)| (file_id(name), size)).collect();
    let size_bytes = layers.iter().map(|(_, size)| size).sum();
    layers.sort_by_key(|(_, size)| std::cmp::Reverse(*size));
    layers.truncate(SHARED_LAYERS_MAX);
    (ImageContent { digest: bundle.digest, is_pulled: false, layers }, size_bytes)
}

pub(super) fn register_bundle(repository: &Repository, manifest: &str, bundle: &Bundle) -> Command {
    let (content, size_bytes) = bundle_content(bundle);
    let (reference, resolved_digest) = (format!("{MANIFEST_SCHEME}{repository}@{manifest}"), manifest.to_owned());
    let action = ImageAction::Register { content, size_bytes, reference, resolved_digest };
    image_command(&repository.tenant, &bundle_name(repository, manifest), action)
}

/// The bundles that may contain a part, the certain ones first. A blob can come from any repository of the tenant.
pub(super) fn bundles_with(state: &State, repository: &Repository, kind: PartKind, digest: &str) -> Vec<Digest> {
    let (id, path) = (file_id(&kind.file_name(digest)), repository.to_string());
    let (mut certain, mut possible) = (Vec::new(), Vec::new());
    for image in state.images_of(&repository.tenant) {
        let Some(is_same) = manifest_repository(image).map(|other| other == path) else { continue };
        let is_listed = image.source.layers.iter().any(|(other, _)| *other == id);
        if (is_listed && (is_same || kind == PartKind::Blob)) || (is_same && image.source.named == digest) {
            certain.push(image.digest);
        } else if is_same && image.source.layers.len() >= SHARED_LAYERS_MAX {
            possible.push(image.digest);
        }
    }
    [certain, possible].concat()
}

/// A repository's tags, oldest first. After a change of the registry's address, a tag can have several images.
pub(super) fn tags<'a>(state: &'a State, repository: &Repository) -> Vec<(&'a str, &'a ImageRecord)> {
    let prefix = format!("{repository}:");
    let tag_of = |image: &'a ImageRecord| {
        let tag = image.source.reference.split_once('/')?.1.strip_prefix(&prefix).filter(|tag| !tag.contains('@'))?;
        let is_pushed = !image.source.pulled
            && bundle_of(state, repository, &image.source.named).is_some()
            && image.source.reference.parse::<Reference>().is_ok_and(|it| it.ledger_name() == image.name);
        is_pushed.then_some((tag, image))
    };
    let mut tags: Vec<_> = state.images_of(&repository.tenant).filter_map(tag_of).collect();
    tags.sort_by_key(|(_, image)| image.revision);
    tags
}

/// The digest of a manifest. `None` for an unknown tag.
pub(super) fn resolve(state: &State, repository: &Repository, version: &Version) -> Option<String> {
    match version {
        Version::Digest(digest) => Some(digest.clone()),
        Version::Tag(wanted) => {
            tags(state, repository).into_iter().rfind(|(tag, _)| tag == wanted).map(|(_, it)| it.source.named.clone())
        }
    }
}
