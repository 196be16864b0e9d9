//! Pulls an image: the manifest for the platform, the configuration, and several layers at a time.
//!
//! Layers are converted to chunks while they are received; the packed layers are never stored. If an image with the same
//! manifest is here already, under any name, nothing is fetched. Layers that images on this node have are not fetched
//! either. Both hold only for images that the caller may use: a registry can name any layer, and knowing the digest of
//! another tenant's private one must not be enough to get it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fabric::ids::Digest;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::client::Registry;
use super::patience::Patience;
use super::reach::Reach;
use super::{Credentials, Platform, Reference, RegistryError};
use crate::images::image::{Image, OriginV1, SourceLayerV1};
use crate::images::limits::{CONFIG_BYTES_MAX, LAYERS_MAX};
use crate::images::{Progress, Session, Store, StoreError};
use crate::oci::document::{self, Document};
use crate::oci::feed::feed;
use crate::oci::layer::{self, LayerReadError, ReadLayer};
use crate::oci::limits::*;
use crate::oci::packed::Budget;
use crate::oci::sum::{Sum, is_sum_of, sha256};
use crate::oci::take::{TakeError, assemble, config_for};
use crate::stream::blocking;

/// A callback for progress; called often, so it must be quick.
pub type Tell = Arc<dyn Fn(Progress) + Send + Sync>;

/// The image to pull.
#[derive(Debug, Clone)]
pub struct Pull {
    /// The name of the image.
    pub reference: Reference,
    /// The credentials for its registry; used only for this pull.
    pub credentials: Credentials,
    /// The platform; none means that of this node.
    pub platform: Option<Platform>,
    /// The registries that may be asked.
    pub reach: Reach,
    /// Images whose layers need not be fetched again if they are here; none for all images.
    pub own: Option<BTreeSet<Digest>>,
}

/// The manifest to which a reference led.
struct FoundManifest {
    /// The digest to which the reference itself refers, which may be that of an index.
    named: String,
    digest: String,
    manifest: Box<crate::oci::manifest::ImageManifest>,
}

async fn find(registry: &Registry, reference: &Reference, platform: &Platform) -> Result<FoundManifest, TakeError> {
    let mut version = reference.version().to_owned();
    let (mut size, mut named): (Option<u64>, Option<String>) = (None, None);
    for _ in 0..INDEX_DEPTH_MAX {
        let json = registry.manifest(&version, DOCUMENT_BYTES_MAX).await?;
        // Only digests contain a colon, tags do not.
        let digest = if version.contains(':') { version } else { sha256(&json) };
        if !is_sum_of(&digest, &json) || size.is_some_and(|size| size != json.len() as u64) {
            return Err(TakeError::Forged { what: "the manifest", digest });
        }
        let named = named.get_or_insert_with(|| digest.clone()).clone();
        let index = match Document::read(&json)? {
            Document::Image(manifest) => return Ok(FoundManifest { named, digest, manifest }),
            Document::Index(index) => index,
        };
        let chosen = platform.choose(&index.manifests);
        let chosen = chosen.map_err(|there| TakeError::Platform { wanted: platform.clone(), there })?;
        (version, size) = (chosen.digest.clone(), Some(chosen.size));
    }
    Err(TakeError::Document(format!("its indexes name each other more than {INDEX_DEPTH_MAX} times")))
}

/// The digest to which a reference refers now. If it differs from an image's [`OriginV1::named`], there is a newer image.
///
/// # Errors
/// See [`TakeError`].
pub async fn newest(ask: &Pull) -> Result<String, TakeError> {
    let registry = Registry::new(&ask.reference, &ask.credentials, Patience::default(), ask.reach.clone())?;
    match registry.digest().await? {
        Some(digest) => Ok(digest),
        None => Ok(sha256(&registry.manifest(ask.reference.version(), DOCUMENT_BYTES_MAX).await?)),
    }
}

/// Checks that a registry accepts these credentials; `registry` as in [`Reference::registry`], with `http://` for one
/// without TLS.
///
/// # Errors
/// See [`TakeError`]; in particular [`RegistryError::Login`].
pub async fn sign_in(registry: &str, credentials: &Credentials) -> Result<(), TakeError> {
    let reference: Reference =
        format!("{registry}/any").parse().map_err(|_| RegistryError::Address(registry.to_owned()))?;
    Ok(Registry::new(&reference, credentials, Patience::default(), Reach::Any)?.greet().await?)
}

/// Pulls an image into the store; fails if it stalls.
///
/// # Errors
/// See [`TakeError`].
pub async fn pull(store: &Store, ask: &Pull, patience: Patience, tell: Tell) -> Result<(Digest, Image), TakeError> {
    let (far, news) = watch::channel(Progress { bytes_done: 0, bytes_total: 0 });
    let tell: Tell = Arc::new(move |now| {
        far.send_replace(now);
        tell(now);
    });
    tokio::select! {
        biased;
        taken = take(store, ask, patience, tell) => taken,
        () = stalled(news, patience.stall) => Err(RegistryError::Slow { within: patience.stall }.into()),
    }
}

/// Returns once a pull has stalled. After everything was received, assembling the image may take any time.
async fn stalled(news: watch::Receiver<Progress>, within: Duration) {
    let mut before = 0;
    loop {
        tokio::time::sleep(within).await;
        let Progress { bytes_done, bytes_total } = *news.borrow();
        let is_here = bytes_total > 0 && bytes_done >= bytes_total;
        if !is_here && bytes_done < before + STALL_BYTES {
            return;
        }
        before = bytes_done;
    }
}

async fn take(store: &Store, ask: &Pull, patience: Patience, tell: Tell) -> Result<(Digest, Image), TakeError> {
    let registry = Arc::new(Registry::new(&ask.reference, &ask.credentials, patience, ask.reach.clone())?);
    let platform = ask.platform.clone().unwrap_or_else(Platform::here);
    let found = find(&registry, &ask.reference, &platform).await?;
    let layers = document::layers(&found.manifest);
    if layers.len() > LAYERS_MAX {
        return Err(TakeError::Document(format!("it has {} layers, at most {LAYERS_MAX} are taken", layers.len())));
    }
    let source = &found.manifest.config;
    let mut origin = OriginV1 {
        reference: ask.reference.to_string(),
        named: found.named,
        manifest: found.digest,
        config: source.digest.clone(),
        layers,
        left_out: 0,
    };
    let (here, wanted, known, own) = (store.clone(), platform.clone(), origin.clone(), ask.own.clone());
    if let Some(image) = blocking(move || renamed((&here, own.as_ref()), &wanted, known)).await?? {
        return Ok(image);
    }
    let config = registry.blob(&origin.config, CONFIG_BYTES_MAX).await?;
    if !is_sum_of(&origin.config, &config) || config.len() as u64 != source.size {
        return Err(TakeError::Forged { what: "the configuration", digest: origin.config });
    }
    config_for(&platform, &config)?;
    let (mut taken, sessions) = read_layers(&registry, (store, ask.own.clone()), &origin.layers, tell).await?;
    let store = store.clone();
    // The sessions keep their chunks from being removed until the image refers to them.
    blocking(move || {
        for (source, layer) in origin.layers.iter_mut().zip(&mut taken) {
            source.known = layer.known.take();
        }
        let image = assemble(&store, taken, &config, origin);
        drop(sessions);
        image
    })
    .await?
}

/// An image on this node that was made from the same manifest, stored under the new name.
fn renamed(
    (store, own): (&Store, Option<&BTreeSet<Digest>>),
    platform: &Platform,
    origin: OriginV1,
) -> Result<Option<(Digest, Image)>, TakeError> {
    for digest in store.held_of(own)? {
        // A damaged image is skipped; it is fetched anew elsewhere.
        let Ok(Image::V2(mut image)) = store.image(&digest) else { continue };
        let Some(known) = image.origin.as_mut().filter(|known| known.manifest == origin.manifest) else { continue };
        (known.reference, known.named) = (origin.reference.clone(), origin.named.clone());
        let Ok(config) = store.content(&image.config) else { continue };
        config_for(platform, &config)?;
        let image = Image::V2(image);
        match store.session().keep(&image) {
            Ok(digest) => return Ok(Some((digest, image))),
            Err(StoreError::Missing(_) | StoreError::Damaged(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

/// Size of layers in their registry.
fn bytes_of<'a>(layers: impl Iterator<Item = &'a SourceLayerV1>) -> u64 {
    layers.fold(0, |sum, layer| sum.saturating_add(layer.size))
}

/// Reads all layers into chunks, which are kept as long as the sessions live.
async fn read_layers(
    registry: &Arc<Registry>,
    (store, own): (&Store, Option<BTreeSet<Digest>>),
    layers: &[SourceLayerV1],
    tell: Tell,
) -> Result<(Vec<ReadLayer>, Vec<Session>), TakeError> {
    let (here, wanted) = (store.clone(), layers.to_vec());
    let layers = blocking(move || here.recall(wanted, own.as_ref())).await??;
    store.has_room(bytes_of(layers.iter().filter(|layer| layer.known.is_none())))?;
    let bytes_total = bytes_of(layers.iter());
    let done = AtomicU64::new(0);
    let tell: Arc<dyn Fn(u64) + Send + Sync> = Arc::new(move |bytes| {
        let bytes_done = done.fetch_add(bytes, Ordering::Relaxed) + bytes;
        tell(Progress { bytes_done, bytes_total });
    });
    let (budget, slots) = (Arc::new(Budget::default()), Arc::new(Semaphore::new(LAYERS_AT_ONCE)));
    let mut reading = JoinSet::new();
    for (place, layer) in layers.into_iter().enumerate() {
        let (registry, store, tell) = (registry.clone(), store.clone(), tell.clone());
        let (budget, slots) = (budget.clone(), slots.clone());
        reading.spawn(async move {
            let _slot = slots.acquire().await.expect("the semaphore is never closed");
            (place, read_layer(&registry, &store, layer, budget, &*tell).await)
        });
    }
    let mut taken = BTreeMap::new();
    while let Some(done) = reading.join_next().await {
        let (place, layer) = done.map_err(io::Error::other)?;
        taken.insert(place, layer?);
    }
    Ok(taken.into_values().unzip())
}

async fn read_layer(
    registry: &Registry,
    store: &Store,
    layer: SourceLayerV1,
    budget: Arc<Budget>,
    tell: &(dyn Fn(u64) + Send + Sync),
) -> Result<(ReadLayer, Session), TakeError> {
    let (digest, size) = (layer.digest.clone(), layer.size);
    let (session, shared) = (store.session(), budget.clone());
    if let Some(known) = blocking(move || layer::known(layer, session, &shared)).await? {
        tell(size);
        return Ok(known);
    }
    let sum =
        Sum::like(&digest).ok_or_else(|| TakeError::Document(format!("{digest} is no digest that is known here")))?;
    let ((feeder, feed), mut session) = (feed(), store.session());
    let reading = tokio::spawn(blocking(move || {
        let mut taken = layer::read(feed, sum, false, &mut session, &budget)?;
        taken.keep(&mut session)?;
        session.commit()?;
        Ok::<_, LayerReadError>((taken, session))
    }));
    let streamed = registry.stream(&digest, size, &feeder, tell).await;
    match &streamed {
        Ok(()) => feeder.end().await,
        Err(_) => drop(feeder),
    }
    let read = reading.await.map_err(io::Error::other)??;
    match streamed {
        // The reader has stopped early and returns the reason itself.
        Ok(()) | Err(RegistryError::Unread) => {}
        Err(error) => return Err(error.into()),
    }
    let (taken, session) = read?;
    match taken.digest == digest {
        true => Ok((taken, session)),
        false => Err(TakeError::Forged { what: "a layer", digest }),
    }
}

#[cfg(test)]
mod tests;
