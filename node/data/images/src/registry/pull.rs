//! Serves blobs, manifests and tags.

use std::collections::BTreeSet;

use fabric::{Digest, Refusal};
use futures_util::{StreamExt, stream};
use smartnode_api::handler::StatusCode;
use smartnode_api::registry::{RegistryError, Reply, Repository, Version};
use smartnode_image_store::images::service::{Blob, Bundle};
use smartnode_image_store::{PartKind, PushedManifest};

use super::catalog;
use crate::service::ImageService;

/// Bundles that one lookup may fail to fetch. Each failure costs a request to every node.
const FAILURES_MAX: usize = 3;

/// Finds the parts that a repository may use.
pub(super) struct Lookup<'a> {
    service: &'a ImageService,
    repository: &'a Repository,
    /// The bundles that are known to be complete on this node.
    complete: Vec<Bundle>,
}

impl<'a> Lookup<'a> {
    pub(super) fn new(service: &'a ImageService, repository: &'a Repository) -> Self {
        Lookup { service, repository, complete: Vec::new() }
    }

    /// Returns a local copy of a part. Fails if only bundles that no node provides may have it.
    pub(super) async fn find(&mut self, kind: PartKind, digest: &str) -> Result<Option<Blob>, Refusal> {
        let (service, name) = (self.service, kind.file_name(digest));
        // A blob leaves the uploads only after the ledger has its bundle.
        let uploaded = service.registry.uploads.blob(&service.owner(self.repository), digest);
        if let Some(blob) = uploaded.filter(|_| kind == PartKind::Blob) {
            return Ok(Some(blob));
        }
        let mut candidates =
            service.cluster.ledger().read(|it| catalog::bundles_with(it, self.repository, kind, digest));
        let mut opened = self.complete.iter().filter(|bundle| candidates.contains(&bundle.digest));
        if let Some(blob) = opened.find_map(|bundle| bundle.file(&name)) {
            return Ok(Some(blob));
        }
        let (store, mut failures) = (service.store.on_disk()?, Vec::new());
        candidates.sort_by_cached_key(|digest| !store.has(digest));
        for candidate in candidates {
            match self.find_in(candidate, &name).await {
                Ok(None) => {}
                Ok(found) => return Ok(found),
                Err(refusal) => failures.push(refusal),
            }
            if failures.len() == FAILURES_MAX {
                break;
            }
        }
        failures.pop().map_or(Ok(None), Err)
    }

    async fn find_in(&mut self, digest: Digest, name: &str) -> Result<Option<Blob>, Refusal> {
        let (service, store) = (self.service, self.service.store.on_disk()?);
        if store.open_bundle(digest).await.is_ok_and(|bundle| bundle.file(name).is_none()) {
            return Ok(None);
        }
        // Also replaces the chunks that were found damaged.
        service.store.download(digest, service.cluster.image_sources(digest)).await?;
        let bundle = store.open_bundle(digest).await?;
        let found = bundle.file(name);
        self.complete.push(bundle);
        Ok(found)
    }
}

pub(super) fn unknown_manifest(repository: &Repository, version: &Version) -> RegistryError {
    let (Version::Tag(text) | Version::Digest(text)) = version;
    RegistryError::unknown("MANIFEST_UNKNOWN", format!("manifest unknown: {repository} has no {text:?}"))
}

impl ImageService {
    /// Content that no node provides counts as missing in a `HEAD` request, so that the next push sends it again.
    async fn find_part(
        &self,
        repository: &Repository,
        (kind, digest): (PartKind, &str),
        is_head: bool,
    ) -> Result<Option<Blob>, Refusal> {
        Lookup::new(self, repository)
            .find(kind, digest)
            .await
            .or_else(|refusal| if is_head { Ok(None) } else { Err(refusal) })
    }

    pub(super) async fn get_blob(
        &self,
        repository: &Repository,
        digest: String,
        is_head: bool,
        offset: Option<u64>,
    ) -> Result<Reply, RegistryError> {
        let blob = self.find_part(repository, (PartKind::Blob, &digest), is_head).await?;
        let blob = blob.ok_or_else(|| RegistryError::unknown("BLOB_UNKNOWN", format!("blob {digest} not found")))?;
        let size = blob.size();
        if offset.is_some_and(|offset| offset >= size) {
            let message = format!("the blob has only {size} bytes");
            return Err(RegistryError::new(StatusCode::RANGE_NOT_SATISFIABLE, "SIZE_INVALID", message));
        }
        let content = if is_head { stream::empty().boxed() } else { blob.stream(offset.unwrap_or(0)) };
        Ok(Reply::Content { digest, media_type: "application/octet-stream", size, offset, content })
    }

    pub(super) async fn get_manifest(
        &self,
        repository: &Repository,
        version: &Version,
        is_head: bool,
    ) -> Result<Reply, RegistryError> {
        let digest = self.cluster.ledger().read(|state| catalog::resolve(state, repository, version));
        let digest = digest.ok_or_else(|| unknown_manifest(repository, version))?;
        let blob = self.find_part(repository, (PartKind::Manifest, &digest), is_head).await?;
        let json = blob.ok_or_else(|| unknown_manifest(repository, version))?.read().await?;
        let media_type = parse_manifest(&json)?.media_type;
        let (size, content) = (json.len() as u64, stream::iter([Ok(json)]).boxed());
        Ok(Reply::Content { digest, media_type, size, offset: None, content })
    }

    pub(super) fn list_tags(&self, repository: &Repository, after: &str, limit: usize) -> Result<Reply, RegistryError> {
        let all: BTreeSet<String> = self
            .cluster
            .ledger()
            .read(|state| catalog::tags(state, repository).into_iter().map(|(tag, _)| tag.to_owned()).collect());
        if all.is_empty() {
            return Err(RegistryError::unknown("NAME_UNKNOWN", format!("repository {repository} has no tags")));
        }
        let mut remaining = all.into_iter().filter(|tag| tag.as_str() > after);
        let tags = remaining.by_ref().take(limit).collect();
        Ok(Reply::Tags { tags, has_more: remaining.next().is_some() })
    }
}

pub(super) fn parse_manifest(json: &[u8]) -> Result<PushedManifest, RegistryError> {
    PushedManifest::parse(json).map_err(|error| RegistryError::invalid("MANIFEST_INVALID", error.to_string()))
}
