//! Pulls an image: the manifest for the platform, the configuration, and several layers at a time.
//!
//! Layers are converted to chunks as they arrive; the compressed layers are never stored. A local image with the same
//! manifest is reused, and so are the layers of local images. Reuse is limited to images that the caller may access: a
//! registry can name any layer, and knowing the digest of another tenant's private layer must not be enough to get it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fabric::Digest;
use smartnode_data_io::stream::blocking;
use smartnode_http_client::Timeouts;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::client::RegistryClient;
use super::policy::RegistryPolicy;
use super::{Credentials, Platform, Reference, RegistryError};
use crate::images::image::{Image, OriginV1, SourceLayerV1};
use crate::images::limits::{CONFIG_BYTES_MAX, LAYERS_MAX};
use crate::images::{Progress, Session, Store, StoreError};
use crate::oci::assemble::{ImportError, assemble, parse_config_for};
use crate::oci::compression::Budget;
use crate::oci::digest::{Digester, matches_digest, sha256};
use crate::oci::document::{self, Document};
use crate::oci::feed::feed_channel;
use crate::oci::layer::{self, LayerReadError, ParsedLayer};
use crate::oci::limits::*;

/// A callback for progress; called often, so it must be quick.
pub type ProgressFn = Arc<dyn Fn(Progress) + Send + Sync>;

#[derive(Debug, Clone)]
pub struct PullRequest {
    pub reference: Reference,
    /// Replaces `reference` in requests, for a mirror or a pinned digest. The image keeps its name.
    pub location: Option<Reference>,
    /// Credentials for the contacted registry, used only for this pull.
    pub credentials: Credentials,
    /// `None` selects this node's platform.
    pub platform: Option<Platform>,
    /// The registries that may be contacted.
    pub policy: RegistryPolicy,
    /// Local images whose layers may be reused; `None` means all.
    pub reusable: Option<BTreeSet<Digest>>,
    /// The caller has another source, so failed requests are not retried.
    pub has_fallback: bool,
}

impl PullRequest {
    fn client(&self, timeouts: Timeouts) -> Result<RegistryClient, ImportError> {
        let timeouts = if self.has_fallback { Timeouts { max_backoff: Duration::ZERO, ..timeouts } } else { timeouts };
        Ok(RegistryClient::new(self.location(), &self.credentials, timeouts, self.policy.clone())?)
    }

    pub fn location(&self) -> &Reference {
        self.location.as_ref().unwrap_or(&self.reference)
    }
}

/// The manifest that a reference resolved to.
struct ResolvedManifest {
    /// The digest to which the reference itself refers, which may be that of an index.
    resolved: String,
    digest: String,
    manifest: Box<crate::oci::manifest::ImageManifest>,
}

async fn find_manifest(
    registry: &RegistryClient,
    reference: &Reference,
    platform: &Platform,
) -> Result<ResolvedManifest, ImportError> {
    let mut version = reference.version().to_owned();
    let (mut size, mut resolved): (Option<u64>, Option<String>) = (None, None);
    for _ in 0..INDEX_DEPTH_MAX {
        let json = registry.fetch_manifest(&version, DOCUMENT_BYTES_MAX).await?;
        // Only digests contain a colon, tags do not.
        let digest = if version.contains(':') { version } else { sha256(&json) };
        if !matches_digest(&digest, &json) || size.is_some_and(|size| size != json.len() as u64) {
            return Err(ImportError::DigestMismatch { what: "the manifest", digest });
        }
        let resolved = resolved.get_or_insert_with(|| digest.clone()).clone();
        let index = match Document::parse(&json)? {
            Document::Image(manifest) => return Ok(ResolvedManifest { resolved, digest, manifest }),
            Document::Index(index) => index,
        };
        let chosen = platform.choose(&index.manifests);
        let chosen = chosen.map_err(|available| ImportError::Platform { wanted: platform.clone(), available })?;
        (version, size) = (chosen.digest.clone(), Some(chosen.size));
    }
    Err(ImportError::Document(format!("image index nesting exceeds the limit of {INDEX_DEPTH_MAX} levels")))
}

/// Resolves a reference to its current digest. If that differs from an image's [`OriginV1::resolved_digest`], there is
/// a newer image.
pub async fn resolve_digest(request: &PullRequest) -> Result<String, ImportError> {
    let registry = request.client(Timeouts::default())?;
    if let Some(digest) = registry.fetch_digest().await? {
        return Ok(digest);
    }
    let body = registry.fetch_manifest(request.location().version(), DOCUMENT_BYTES_MAX).await?;
    // A proxy's error page would otherwise count as a new version.
    match serde_json::from_slice::<serde_json::Value>(&body) {
        Ok(json) if json["layers"].is_array() || json["manifests"].is_array() => Ok(sha256(&body)),
        _ => Err(ImportError::Document("the registry's response is not an image manifest".to_owned())),
    }
}

/// Checks that a registry accepts these credentials. `registry` has the form returned by [`Reference::registry`],
/// prefixed with `http://` if it does not use TLS.
///
/// # Errors
/// [`RegistryError::Login`] if the credentials are rejected.
pub async fn verify_login(registry: &str, credentials: &Credentials) -> Result<(), ImportError> {
    let reference: Reference =
        format!("{registry}/any").parse().map_err(|_| RegistryError::Address(registry.to_owned()))?;
    Ok(RegistryClient::new(&reference, credentials, Timeouts::default(), RegistryPolicy::Any)?.check_login().await?)
}

/// Pulls an image into the store; fails if it stalls.
pub async fn pull(
    store: &Store,
    request: &PullRequest,
    timeouts: Timeouts,
    on_progress: ProgressFn,
) -> Result<(Digest, Image), ImportError> {
    let (sender, updates) = watch::channel(Progress { bytes_done: 0, bytes_total: 0 });
    let on_progress: ProgressFn = Arc::new(move |progress| {
        sender.send_replace(progress);
        on_progress(progress);
    });
    tokio::select! {
        biased;
        result = download(store, request, timeouts, on_progress) => result,
        () = wait_for_stall(updates, timeouts.stall) => Err(RegistryError::Stalled { within: timeouts.stall }.into()),
    }
}

/// Returns when less than `STALL_BYTES` arrives in one `within` period. Never returns once the download is complete,
/// since assembling the image has no time limit.
async fn wait_for_stall(updates: watch::Receiver<Progress>, within: Duration) {
    let mut before = 0;
    loop {
        tokio::time::sleep(within).await;
        let Progress { bytes_done, bytes_total } = *updates.borrow();
        let is_complete = bytes_total > 0 && bytes_done >= bytes_total;
        if !is_complete && bytes_done < before + STALL_BYTES {
            return;
        }
        before = bytes_done;
    }
}

async fn download(
    store: &Store,
    request: &PullRequest,
    timeouts: Timeouts,
    on_progress: ProgressFn,
) -> Result<(Digest, Image), ImportError> {
    let registry = Arc::new(request.client(timeouts)?);
    let platform = request.platform.clone().unwrap_or_else(Platform::host);
    let found = find_manifest(&registry, request.location(), &platform).await?;
    let layers = document::source_layers(&found.manifest);
    if layers.len() > LAYERS_MAX {
        return Err(ImportError::Document(format!("the image has {} layers; the limit is {LAYERS_MAX}", layers.len())));
    }
    let source = &found.manifest.config;
    let mut origin = OriginV1 {
        reference: request.reference.to_string(),
        resolved_digest: found.resolved,
        manifest: found.digest,
        config: source.digest.clone(),
        layers,
        skipped: 0,
    };
    let (local, wanted, new_origin, reusable) =
        (store.clone(), platform.clone(), origin.clone(), request.reusable.clone());
    if let Some(image) = blocking(move || reuse_local((&local, reusable.as_ref()), &wanted, new_origin)).await?? {
        return Ok(image);
    }
    let config = registry.fetch_blob(&origin.config, CONFIG_BYTES_MAX).await?;
    if !matches_digest(&origin.config, &config) || config.len() as u64 != source.size {
        return Err(ImportError::DigestMismatch { what: "the configuration", digest: origin.config });
    }
    parse_config_for(&platform, &config)?;
    let (mut loaded, sessions) =
        read_layers(&registry, (store, request.reusable.clone()), &origin.layers, on_progress).await?;
    let store = store.clone();
    // The sessions protect their chunks from garbage collection until the image references them.
    blocking(move || {
        for (source, layer) in origin.layers.iter_mut().zip(&mut loaded) {
            source.cached = layer.cached.take();
        }
        let image = assemble(store.session(), loaded, &config, origin);
        drop(sessions);
        image
    })
    .await?
}

/// Finds a local image with the same manifest, and stores it under the new name.
fn reuse_local(
    (store, reusable): (&Store, Option<&BTreeSet<Digest>>),
    platform: &Platform,
    origin: OriginV1,
) -> Result<Option<(Digest, Image)>, ImportError> {
    for digest in store.local_images_among(reusable)? {
        // Skip damaged images; they are fetched again elsewhere.
        let Ok(Image::V2(mut image)) = store.read_image(&digest) else { continue };
        let Some(existing) = image.origin.as_mut().filter(|existing| existing.manifest == origin.manifest) else {
            continue;
        };
        (existing.reference, existing.resolved_digest) = (origin.reference.clone(), origin.resolved_digest.clone());
        let Ok(config) = store.read_content(&image.config) else { continue };
        parse_config_for(platform, &config)?;
        let image = Image::V2(image);
        match store.session().finish(&image) {
            Ok(digest) => return Ok(Some((digest, image))),
            Err(StoreError::Missing(_) | StoreError::Damaged(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

/// Total download size of the layers.
fn total_size<'a>(layers: impl Iterator<Item = &'a SourceLayerV1>) -> u64 {
    layers.fold(0, |sum, layer| sum.saturating_add(layer.size))
}

/// Reads all layers into chunks, which are kept as long as the sessions live.
async fn read_layers(
    registry: &Arc<RegistryClient>,
    (store, reusable): (&Store, Option<BTreeSet<Digest>>),
    layers: &[SourceLayerV1],
    on_progress: ProgressFn,
) -> Result<(Vec<ParsedLayer>, Vec<Session>), ImportError> {
    let (local, wanted) = (store.clone(), layers.to_vec());
    let layers = blocking(move || local.attach_cached_layers(wanted, reusable.as_ref())).await??;
    store.check_space(total_size(layers.iter().filter(|layer| layer.cached.is_none())))?;
    let bytes_total = total_size(layers.iter());
    let done = AtomicU64::new(0);
    let on_progress: Arc<dyn Fn(u64) + Send + Sync> = Arc::new(move |bytes| {
        let bytes_done = done.fetch_add(bytes, Ordering::Relaxed) + bytes;
        on_progress(Progress { bytes_done, bytes_total });
    });
    let (budget, slots) = (Arc::new(Budget::default()), Arc::new(Semaphore::new(PARALLEL_LAYERS_MAX)));
    let mut tasks = JoinSet::new();
    for (index, layer) in layers.into_iter().enumerate() {
        let (registry, store, on_progress) = (registry.clone(), store.clone(), on_progress.clone());
        let (budget, slots) = (budget.clone(), slots.clone());
        tasks.spawn(async move {
            let _slot = slots.acquire().await.expect("the semaphore is never closed");
            (index, read_layer(&registry, &store, layer, budget, &*on_progress).await)
        });
    }
    let mut loaded = BTreeMap::new();
    while let Some(done) = tasks.join_next().await {
        let (index, layer) = done.map_err(io::Error::other)?;
        loaded.insert(index, layer?);
    }
    Ok(loaded.into_values().unzip())
}

async fn read_layer(
    registry: &RegistryClient,
    store: &Store,
    layer: SourceLayerV1,
    budget: Arc<Budget>,
    on_progress: &(dyn Fn(u64) + Send + Sync),
) -> Result<(ParsedLayer, Session), ImportError> {
    let (digest, size) = (layer.digest.clone(), layer.size);
    let (session, shared) = (store.session(), budget.clone());
    if let Some(cached) = blocking(move || layer::load_cached(layer, session, &shared)).await? {
        on_progress(size);
        return Ok(cached);
    }
    let digester =
        Digester::for_digest(&digest).ok_or_else(|| ImportError::Document(format!("unsupported digest {digest}")))?;
    let ((feeder, feed), mut session) = (feed_channel(), store.session());
    let reader = tokio::spawn(blocking(move || {
        let mut loaded = layer::read(feed, digester, false, &mut session, &budget)?;
        loaded.save_to_cache(&mut session)?;
        session.commit()?;
        Ok::<_, LayerReadError>((loaded, session))
    }));
    let streamed = registry.stream_blob(&digest, size, &feeder, on_progress).await;
    match &streamed {
        Ok(()) => feeder.end().await,
        Err(_) => drop(feeder),
    }
    let read = reader.await.map_err(io::Error::other)??;
    match streamed {
        // On `ReaderGone`, the layer reader stopped early; its error is returned from `read` below.
        Ok(()) | Err(RegistryError::ReaderGone) => {}
        Err(error) => return Err(error.into()),
    }
    let (loaded, session) = read?;
    match loaded.digest == digest {
        true => Ok((loaded, session)),
        false => Err(ImportError::DigestMismatch { what: "a layer", digest }),
    }
}

#[cfg(test)]
mod tests;
