//! Stores the content of the cluster's registry.
//!
//! A *bundle* is an image whose files are one pushed manifest and everything that it refers to, byte for byte. It is
//! replicated, backed up and collected like any image. Bundles share the chunks of their common blobs.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fabric::limits::CHUNK_BYTES;
use fabric::model::Name;
use fabric::{Digest, Refusal};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use parking_lot::Mutex;

use super::{ImageCache, ImageDetails, ImageStore, Platform, image_error, import_error};
use crate::images::config::ImageConfig;
use crate::images::image::{ContentV1, Image, OriginV1};
use crate::images::{Session, Store, StoreError};
use crate::oci::assemble::{ImportError, assemble};
use crate::oci::compression::Budget;
use crate::oci::digest::Digester;
use crate::oci::limits::PARALLEL_LAYERS_MAX;
use crate::oci::pushed::{self, Files, PartKind};
use crate::stream::blocking;
use crate::tree::entry::{Layer, LayerEntryV1, LayerKindV1};

/// Chunks of a blob that are read ahead of the client.
const READ_AHEAD: usize = 2;

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Refusal> {
    blocking(work).await.map_err(|error| Refusal::internal(error.to_string()))?.map_err(|error| image_error(&error))
}

/// Requests a garbage collection when it is dropped.
struct Leftovers(Arc<Mutex<ImageCache>>);

impl Drop for Leftovers {
    fn drop(&mut self) {
        self.0.lock().leftovers_removed = false;
    }
}

/// A blob that is being received. Dropping it discards the data.
pub struct BlobWriter {
    session: Session,
    /// Dropped after the session has released its chunks.
    leftovers: Leftovers,
    digester: Digester,
    content: ContentV1,
    /// The bytes after the last whole chunk.
    tail: Vec<u8>,
}

impl BlobWriter {
    /// The bytes received so far.
    pub fn size(&self) -> u64 {
        self.content.size
    }

    pub async fn append(mut self, bytes: Vec<u8>) -> Result<Self, Refusal> {
        run_blocking(move || {
            self.session.store().check_space(bytes.len() as u64)?;
            self.digester.update(&bytes);
            self.content.size += bytes.len() as u64;
            let mut rest = &bytes[..];
            while self.tail.len() + rest.len() >= CHUNK_BYTES {
                let (first, second) = rest.split_at(CHUNK_BYTES - self.tail.len());
                self.tail.extend_from_slice(first);
                self.content.chunks.push(self.session.put(&self.tail)?);
                self.tail.clear();
                rest = second;
            }
            self.tail.extend_from_slice(rest);
            Ok(self)
        })
        .await
    }

    /// Flushes the blob to disk. Also returns its SHA-256 digest.
    pub async fn finish(self) -> Result<(String, Blob), Refusal> {
        let BlobWriter { mut session, leftovers, digester, mut content, tail } = self;
        run_blocking(move || {
            if !tail.is_empty() {
                content.chunks.push(session.put(&tail)?);
            }
            session.commit()?;
            let store = session.store().clone();
            Ok((digester.finish(), Blob { store, content, _pin: Arc::new((session, leftovers)) }))
        })
        .await
    }
}

/// Stored bytes, which are safe from garbage collection while a clone exists.
#[derive(Clone)]
pub struct Blob {
    store: Store,
    content: ContentV1,
    _pin: Arc<dyn Any + Send + Sync>,
}

impl Blob {
    pub fn size(&self) -> u64 {
        self.content.size
    }

    /// The whole content. The caller has checked its size.
    pub async fn read(&self) -> Result<Vec<u8>, Refusal> {
        let (store, content) = (self.store.clone(), self.content.clone());
        run_blocking(move || store.read_content(&content)).await
    }

    /// The content from `offset` on, which must not exceed the size.
    pub fn stream(self, offset: u64) -> BoxStream<'static, Result<Vec<u8>, Refusal>> {
        let (first, skipped) = ((offset / CHUNK_BYTES as u64) as usize, (offset % CHUNK_BYTES as u64) as usize);
        let (indexes, blob) = (first..self.content.chunks.len(), Arc::new(self));
        let read = move |index: usize| {
            let blob = blob.clone();
            run_blocking(move || {
                let mut chunk = blob.store.read_chunk(&blob.content.chunks[index])?;
                chunk.drain(..if index == first { skipped.min(chunk.len()) } else { 0 });
                Ok(chunk)
            })
        };
        stream::iter(indexes).map(read).buffered(READ_AHEAD).boxed()
    }
}

/// A local bundle, which is safe from garbage collection while a clone exists.
#[derive(Clone)]
pub struct Bundle {
    pub digest: Digest,
    store: Store,
    files: Arc<Files>,
    pin: Arc<()>,
}

impl Bundle {
    pub fn file(&self, name: &str) -> Option<Blob> {
        Some(Blob { store: self.store.clone(), content: self.files.get(name)?.clone(), _pin: self.pin.clone() })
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
    for layer in layers {
        let content = pushed::file(&bundle.files, PartKind::Blob, &layer.digest)?.clone();
        let (store, budget) = (bundle.store.clone(), budget.clone());
        reads.push(async move { blocking(move || pushed::read_layer(&store, layer, &content, &budget)).await? });
    }
    let read: Vec<_> = stream::iter(reads).buffered(PARALLEL_LAYERS_MAX).try_collect().await?;
    let store = bundle.store.clone();
    blocking(move || {
        // The sessions protect their chunks until the image references them.
        let (mut parsed, _sessions): (Vec<_>, Vec<_>) = read.into_iter().unzip();
        for (source, layer) in origin.layers.iter_mut().zip(&mut parsed) {
            source.cached = layer.cached.take();
        }
        assemble(&store, parsed, &config, origin)
    })
    .await?
}

impl ImageStore {
    pub fn blob_writer(&self) -> BlobWriter {
        let (session, leftovers) = (self.store.session(), Leftovers(self.cache.clone()));
        BlobWriter { session, leftovers, digester: Digester::sha256(), content: ContentV1::default(), tail: Vec::new() }
    }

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
        let files: Files = blobs.iter().map(|(name, blob)| (name.clone(), blob.content.clone())).collect();
        let (tree, config) = (tree_of(&files), ImageConfig::default().to_json(&[]));
        let (digest, _) =
            self.with_store_blocking(move |store| store.session().finish_tree(&tree, &config, None)).await?;
        let pin = self.pin(digest);
        self.retain_new(&digest)?;
        Ok(Bundle { digest, store: self.store.clone(), files: Arc::new(files), pin })
    }

    /// Reads the file list of a local bundle.
    pub async fn open_bundle(&self, digest: Digest) -> Result<Bundle, Refusal> {
        let pin = self.pin(digest);
        let tree = self.with_store_blocking(move |store| store.read_tree(&store.read_image(&digest)?)).await?;
        Ok(Bundle { digest, store: self.store.clone(), files: Arc::new(files_of(tree)), pin })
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oci::digest::sha256;

    #[tokio::test]
    async fn blob_is_exact_from_any_offset_and_is_collected_once_dropped() {
        let root = tempfile::tempdir().unwrap();
        let (store, cache) = (Store::open(root.path()).unwrap(), Arc::<Mutex<ImageCache>>::default());
        let bytes: Vec<u8> = (0..2 * CHUNK_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let (session, leftovers, digester) = (store.session(), Leftovers(cache.clone()), Digester::sha256());
        let mut writer = BlobWriter { session, leftovers, digester, content: ContentV1::default(), tail: Vec::new() };
        for piece in [&bytes[..7], &bytes[7..2 * CHUNK_BYTES], &bytes[2 * CHUNK_BYTES..]] {
            writer = writer.append(piece.to_vec()).await.unwrap();
        }
        let (digest, blob) = writer.finish().await.unwrap();
        assert_eq!((digest, store.collect_garbage().unwrap()), (sha256(&bytes), 0));
        for offset in [0, 1, CHUNK_BYTES, bytes.len() - 1, bytes.len()] {
            let read: Vec<u8> = blob.clone().stream(offset as u64).try_concat().await.unwrap();
            assert!(read == bytes[offset..], "{offset}");
        }
        cache.lock().leftovers_removed = true;
        drop(blob);
        assert!(!cache.lock().leftovers_removed);
        assert_eq!(store.collect_garbage().unwrap(), bytes.len() as u64);
    }
}
