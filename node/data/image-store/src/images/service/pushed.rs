//! Stores the content of the cluster's registry.
//!
//! A *bundle* is an image whose files are one pushed manifest and everything that it refers to, byte for byte. It is
//! replicated, backed up and collected like any image. Bundles share the chunks of their common blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::model::Name;
use fabric::{Digest, Refusal};
use futures_util::{StreamExt, TryStreamExt, stream};
use smartnode_data_io::stream::blocking;
use smartnode_data_io::tree::entry::{Layer, LayerEntryV1, LayerKindV1};

use super::{Blob, ImageDetails, ImageStore, Platform, import_error};
use crate::images::Store;
use crate::images::config::ImageConfig;
use crate::images::image::{ContentV1, Image, OriginV1};
use crate::oci::assemble::{ImportError, assemble};
use crate::oci::compression::Budget;
use crate::oci::limits::PARALLEL_LAYERS_MAX;
use crate::oci::pushed::{self, Files, PartKind};
use crate::oci::speculation::UnpackedLayer;

/// A local bundle, which is safe from garbage collection while a clone exists.
#[derive(Clone)]
pub struct Bundle {
    pub digest: Digest,
    store: Store,
    files: Arc<Files>,
    /// The files that were unpacked during their upload.
    unpacked: BTreeMap<String, UnpackedLayer>,
    pin: Arc<()>,
}

impl Bundle {
    pub fn file(&self, name: &str) -> Option<Blob> {
        Some(Blob::stored(self.store.clone(), self.files.get(name)?.clone(), self.pin.clone()))
    }

    /// The name and size of each file.
    pub fn sizes(&self) -> impl Iterator<Item = (&str, u64)> {
        self.files.iter().map(|(name, content)| (name.as_str(), content.size))
    }
}

fn tree_of(files: &Files) -> Layer {
    let entry = LayerEntryV1::root_owned;
    let files = files
        .iter()
        .map(|(name, it)| entry(name, LayerKindV1::File { size: it.size, blocks: it.chunks.clone() }, 0o644));
    Layer { entries: std::iter::once(entry("", LayerKindV1::Dir, 0o755)).chain(files).collect() }
}

fn files_of(tree: Layer) -> Files {
    let file = |entry: LayerEntryV1| match entry.kind {
        LayerKindV1::File { size, blocks } => {
            Some((String::from_utf8(entry.path).ok()?, ContentV1 { size, chunks: blocks }))
        }
        _ => None,
    };
    tree.entries.into_iter().filter_map(file).collect()
}

/// Unpacks several layers at a time, and merges them.
async fn convert(
    bundle: &Bundle,
    (mut origin, config): (OriginV1, Vec<u8>),
    reusable: BTreeSet<Digest>,
) -> Result<(Digest, Image), ImportError> {
    let (store, wanted) = (bundle.store.clone(), origin.layers.clone());
    let layers = blocking(move || store.attach_cached_layers(wanted, Some(&reusable))).await??;
    let (budget, mut reads) = (Arc::new(Budget::default()), Vec::new());
    for mut layer in layers {
        let content = pushed::file(&bundle.files, PartKind::Blob, &layer.digest)?.clone();
        let (store, budget) = (bundle.store.clone(), budget.clone());
        let unpacked = bundle.unpacked.get(&PartKind::Blob.file_name(&layer.digest)).cloned();
        reads.push(async move {
            if let Some(unpacked) = unpacked
                && let Some(unpacked) = unpacked.await
            {
                layer.cached = Some(unpacked.cached.clone());
            }
            blocking(move || pushed::read_layer(&store, layer, &content, &budget)).await?
        });
    }
    let read: Vec<_> = stream::iter(reads).buffered(PARALLEL_LAYERS_MAX).try_collect().await?;
    let store = bundle.store.clone();
    blocking(move || {
        // The sessions protect their chunks until the image references them.
        let (mut parsed, _sessions): (Vec<_>, Vec<_>) = read.into_iter().unzip();
        for (source, layer) in origin.layers.iter_mut().zip(&mut parsed) {
            source.cached = layer.cached.take();
        }
        assemble(store.session(), parsed, &config, origin)
    })
    .await?
}

impl ImageStore {
    /// Protects an image from garbage collection until the token is dropped.
    #[must_use]
    pub fn pin(&self, digest: Digest) -> Arc<()> {
        self.cache().unneeded.pin(digest)
    }

    pub fn has(&self, digest: &Digest) -> bool {
        self.store.has(digest)
    }

    /// Stores a bundle of blobs, by file name. The same blobs always give the same digest.
    pub async fn put_bundle(&self, blobs: &BTreeMap<String, Blob>) -> Result<Bundle, Refusal> {
        let mut files = Files::new();
        for (name, blob) in blobs {
            files.insert(name.clone(), blob.flushed_content().await?.clone());
        }
        let (tree, config) = (tree_of(&files), ImageConfig::default().to_json(&[]));
        let (digest, _) =
            self.with_store_blocking(move |store| store.session().finish_tree(&tree, &config, None)).await?;
        let pin = self.pin(digest);
        self.retain_new(&digest)?;
        let unpacked = blobs.iter().filter_map(|(name, blob)| Some((name.clone(), blob.unpacked.clone()?))).collect();
        Ok(Bundle { digest, store: self.store.clone(), files: Arc::new(files), unpacked, pin })
    }

    /// Reads the file list of a local bundle.
    pub async fn open_bundle(&self, digest: Digest) -> Result<Bundle, Refusal> {
        let pin = self.pin(digest);
        let tree = self.with_store_blocking(move |store| store.read_tree(&store.read_image(&digest)?)).await?;
        Ok(Bundle {
            digest,
            store: self.store.clone(),
            files: Arc::new(files_of(tree)),
            unpacked: BTreeMap::new(),
            pin,
        })
    }

    /// Creates the runnable image that a bundle's `manifest` has for a platform. `None` if it has none. Only the layers
    /// of the `reusable` images are not unpacked again.
    pub async fn import_bundle(
        &self,
        tenant: &Name,
        (bundle, manifest): (&Bundle, &str),
        platform: Platform,
        reusable: BTreeSet<Digest>,
    ) -> Result<Option<ImageDetails>, Refusal> {
        let (store, files, root) = (self.store.clone(), bundle.files.clone(), manifest.to_owned());
        let selected = blocking(move || pushed::select_image(&store, &files, &root, &platform)).await;
        match selected.unwrap_or_else(|error| Err(error.into())).map_err(|error| import_error(&error))? {
            Some(image) => self.run_import(tenant, convert(bundle, image, reusable)).await.map(Some),
            None => Ok(None),
        }
    }
}
