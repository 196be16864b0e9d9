//! Receives and reads the blobs of the cluster's registry.

use std::any::Any;
use std::sync::Arc;

use fabric::Refusal;
use fabric::limits::CHUNK_BYTES;
use futures_util::future::{self, BoxFuture, Shared};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use smartnode_data_io::stream::blocking;

use super::{ImageCache, ImageStore, image_error};
use crate::images::image::ContentV1;
use crate::images::{Session, Store, StoreError};
use crate::oci::digest::Digester;
use crate::oci::speculation::{Speculation, Speculator, UnpackedLayer};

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
    /// Dropped after the sessions have released their chunks.
    leftovers: Arc<Leftovers>,
    digester: Digester,
    content: ContentV1,
    /// The bytes after the last whole chunk.
    tail: Vec<u8>,
    speculator: Speculator,
    speculation: Option<Speculation>,
}

impl BlobWriter {
    fn new(store: &Store, cache: &Arc<Mutex<ImageCache>>, speculator: &Speculator) -> Self {
        BlobWriter {
            session: store.session(),
            leftovers: Arc::new(Leftovers(cache.clone())),
            digester: Digester::sha256(),
            content: ContentV1::default(),
            tail: Vec::new(),
            speculator: speculator.clone(),
            speculation: None,
        }
    }

    /// The bytes received so far.
    pub fn size(&self) -> u64 {
        self.content.size
    }

    /// Whole chunks are stored without a copy.
    pub async fn append(mut self, bytes: Vec<u8>) -> Result<Self, Refusal> {
        if self.size() == 0 {
            self.speculation = self.speculator.start(self.session.store(), &bytes, self.leftovers.clone());
        }
        let (writer, bytes) = run_blocking(move || self.store(&bytes).map(|()| (self, bytes))).await?;
        if let Some(speculation) = &writer.speculation {
            speculation.feed(bytes).await;
        }
        Ok(writer)
    }

    fn store(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.session.store().check_space(bytes.len() as u64)?;
        self.digester.update(bytes);
        self.content.size += bytes.len() as u64;
        let (missing, rest) = bytes.split_at(bytes.len().min((CHUNK_BYTES - self.tail.len()) % CHUNK_BYTES));
        self.tail.extend_from_slice(missing);
        if self.tail.len() == CHUNK_BYTES {
            self.content.chunks.push(self.session.put(&self.tail)?);
            self.tail.clear();
        }
        let (chunks, rest) = rest.as_chunks::<CHUNK_BYTES>();
        for chunk in chunks {
            self.content.chunks.push(self.session.put(chunk)?);
        }
        self.tail.extend_from_slice(rest);
        Ok(())
    }

    /// Completes the blob. Also returns its SHA-256 digest.
    ///
    /// Only a manifest makes a blob outlive a restart. A layer is therefore flushed while the client sends the next one.
    pub async fn finish(self) -> Result<(String, Blob), Refusal> {
        let BlobWriter { mut session, leftovers, digester, mut content, tail, speculation, .. } = self;
        let unpacked = match speculation {
            Some(speculation) => Some(speculation.end().await),
            None => None,
        };
        let store = session.store().clone();
        let (mut pin, last) = run_blocking(move || {
            let last = (!tail.is_empty()).then(|| session.put(&tail)).transpose()?;
            Ok(((session, leftovers), last))
        })
        .await?;
        content.chunks.extend(last);
        let task = tokio::spawn(run_blocking(move || pin.0.commit().map(|()| Arc::new(pin) as Pin)));
        let flushed = task.map(|joined| joined.map_err(|error| Refusal::internal(error.to_string()))?).boxed().shared();
        let blob = Blob { store, content, unpacked, flushed };
        if blob.unpacked.is_none() {
            blob.flushed_content().await?;
        }
        Ok((digester.finish(), blob))
    }
}

/// Protects chunks from garbage collection.
type Pin = Arc<dyn Any + Send + Sync>;

/// Stored bytes, which are safe from garbage collection while a clone exists.
#[derive(Clone)]
pub struct Blob {
    store: Store,
    content: ContentV1,
    pub(super) unpacked: Option<UnpackedLayer>,
    flushed: Shared<BoxFuture<'static, Result<Pin, Refusal>>>,
}

impl Blob {
    /// A file of the image that `pin` protects.
    pub(super) fn stored(store: Store, content: ContentV1, pin: Pin) -> Self {
        Blob { store, content, unpacked: None, flushed: future::ok(pin).boxed().shared() }
    }

    pub fn size(&self) -> u64 {
        self.content.size
    }

    /// Waits until the chunks are durable and can be read.
    pub(super) async fn flushed_content(&self) -> Result<&ContentV1, Refusal> {
        self.flushed.clone().await.map(|_| &self.content)
    }

    /// The whole content. The caller has checked its size.
    pub async fn read(&self) -> Result<Vec<u8>, Refusal> {
        let (store, content) = (self.store.clone(), self.flushed_content().await?.clone());
        run_blocking(move || store.read_content(&content)).await
    }

    /// The content from `offset` on, which must not exceed the size.
    pub fn stream(self, offset: u64) -> BoxStream<'static, Result<Vec<u8>, Refusal>> {
        let (first, skipped) = ((offset / CHUNK_BYTES as u64) as usize, (offset % CHUNK_BYTES as u64) as usize);
        let (indexes, blob) = (first..self.content.chunks.len(), Arc::new(self));
        let read = move |index: usize| {
            let blob = blob.clone();
            async move {
                let digest = blob.flushed_content().await?.chunks[index];
                let mut chunk = run_blocking(move || blob.store.read_chunk(&digest)).await?;
                chunk.drain(..if index == first { skipped.min(chunk.len()) } else { 0 });
                Ok(chunk)
            }
        };
        stream::iter(indexes).map(read).buffered(READ_AHEAD).boxed()
    }
}

impl ImageStore {
    pub fn blob_writer(&self) -> BlobWriter {
        BlobWriter::new(&self.store, &self.cache, &self.speculator)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt;

    use super::*;
    use crate::oci::digest::sha256;
    use crate::oci::fixtures::{Tar, gzip, temp_store};

    #[tokio::test]
    async fn blob_is_exact_from_any_offset_and_is_collected_once_dropped() {
        let ((_dir, store), cache) = (temp_store(), Arc::<Mutex<ImageCache>>::default());
        let bytes: Vec<u8> = (0..4 * CHUNK_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let mut writer = BlobWriter::new(&store, &cache, &Speculator::default());
        for range in [0..CHUNK_BYTES + 7, CHUNK_BYTES + 7..CHUNK_BYTES + 9, CHUNK_BYTES + 9..bytes.len()] {
            writer = writer.append(bytes[range].to_vec()).await.unwrap();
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

    #[tokio::test]
    async fn layer_can_be_read_while_its_flush_is_pending() {
        let ((_dir, store), layer) = (temp_store(), gzip(&Tar::new().file("f", b"content").finish()));
        let writer = BlobWriter::new(&store, &Arc::default(), &Speculator::default());
        let (_, blob) = writer.append(layer.clone()).await.unwrap().finish().await.unwrap();
        assert!(blob.unpacked.is_some() && blob.flushed.peek().is_none());
        assert_eq!(blob.clone().stream(0).try_concat().await.unwrap(), layer);
        assert_eq!(blob.read().await.unwrap(), layer);
    }
}
