//! Unpacks a pushed blob while it arrives, so that its manifest need not wait for that.
//!
//! Only the manifest shows whether a blob is a layer, and until then its unpacked files count towards no quota. All
//! speculation of a node therefore shares a few threads and a fixed amount of disk space. If it fails or is not
//! started, the layer is unpacked with its manifest, which also reports the errors.

use std::any::Any;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use smartnode_data_io::stream::blocking;
use tokio::sync::Semaphore;

use super::compression::{Budget, is_compressed};
use super::feed::{FeedReader, FeedWriter, feed_channel};
use super::layer;
use super::limits::{BLOCK_BYTES, PARALLEL_LAYERS_MAX, SPECULATIVE_BLOCKS_MAX};
use super::tar_reader::is_archive;
use crate::images::image::CachedLayerV1;
use crate::images::{Session, Store};

/// The resources for speculation, shared between clones.
#[derive(Debug, Clone)]
pub(crate) struct Speculator {
    threads: Arc<Semaphore>,
    /// One permit for each 4 KiB of disk space.
    space: Arc<Semaphore>,
}

impl Default for Speculator {
    fn default() -> Self {
        let [threads, space] = [PARALLEL_LAYERS_MAX, SPECULATIVE_BLOCKS_MAX].map(Semaphore::new).map(Arc::new);
        Speculator { threads, space }
    }
}

/// A layer's stored changes. Their chunks stay pinned and charged while this exists.
pub(crate) struct PinnedLayer {
    pub cached: CachedLayerV1,
    _session: Session,
    _budget: Budget,
    _guard: Arc<dyn Any + Send + Sync>,
}

/// The result of a speculation, which may still be running.
pub(crate) type UnpackedLayer = Shared<BoxFuture<'static, Option<Arc<PinnedLayer>>>>;

/// Dropping it before [`Speculation::end`] discards the result.
pub(crate) struct Speculation {
    feeder: FeedWriter,
    result: UnpackedLayer,
}

impl Speculator {
    /// Starts to unpack a blob that begins with `head`, if it may be a layer. `guard` is dropped after the layer's
    /// chunks are released.
    pub(crate) fn start(&self, store: &Store, head: &[u8], guard: Arc<dyn Any + Send + Sync>) -> Option<Speculation> {
        if !is_compressed(head) && !head.get(..BLOCK_BYTES).is_some_and(is_archive) {
            return None;
        }
        let thread = self.threads.clone().try_acquire_owned().ok()?;
        let ((feeder, feed), session, budget) = (feed_channel(), store.session(), Budget::within(self.space.clone()));
        let task = tokio::spawn(blocking(move || {
            let _thread = thread;
            unpack(guard, budget, session, feed).map(Arc::new)
        }));
        Some(Speculation { feeder, result: task.map(|joined| joined.ok()?.ok()?).boxed().shared() })
    }
}

/// After a failure, the parameters are dropped from the last to the first.
fn unpack(
    guard: Arc<dyn Any + Send + Sync>,
    budget: Budget,
    mut session: Session,
    feed: FeedReader,
) -> Option<PinnedLayer> {
    let cached = layer::read_verified(feed, &mut session, &budget).ok()?.cached?;
    Some(PinnedLayer { cached, _session: session, _budget: budget, _guard: guard })
}

impl Speculation {
    /// Waits while the unpacking lags behind.
    pub(crate) async fn feed(&self, bytes: Vec<u8>) {
        // After a failure, nothing reads the bytes.
        let _ = self.feeder.send(bytes).await;
    }

    pub(crate) async fn end(self) -> UnpackedLayer {
        self.feeder.end().await;
        self.result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oci::fixtures::{Tar, gzip, read_layer, temp_store};

    fn layer_of(bytes: usize) -> Vec<u8> {
        gzip(&Tar::new().dir("d").file("d/f", &vec![1; bytes]).finish())
    }

    async fn speculate(speculator: &Speculator, store: &Store, blob: &[u8]) -> Option<Arc<PinnedLayer>> {
        let speculation = speculator.start(store, blob, Arc::new(()))?;
        for piece in blob.chunks(100) {
            speculation.feed(piece.to_vec()).await;
        }
        speculation.end().await.await
    }

    #[tokio::test]
    async fn result_equals_that_of_a_later_unpacking_and_is_pinned() {
        let ((_dir, store), blob) = (temp_store(), layer_of(5_000));
        let unpacked = speculate(&Speculator::default(), &store, &blob).await.unwrap();
        assert_eq!(store.collect_garbage().unwrap(), 0);
        let mut later = read_layer(&store, &blob[..]).unwrap();
        later.save_to_cache(&mut store.session()).unwrap();
        assert_eq!(later.cached.as_ref(), Some(&unpacked.cached));
        drop(unpacked);
        assert!(store.collect_garbage().unwrap() > 5_000);
    }

    #[tokio::test]
    async fn other_and_damaged_blobs_have_no_result() {
        let ((_dir, store), blob) = (temp_store(), layer_of(5_000));
        for blob in [b"{}".to_vec(), gzip(&[7; 2_000]), blob[..blob.len() - 1].to_vec()] {
            assert!(speculate(&Speculator::default(), &store, &blob).await.is_none());
        }
    }

    #[tokio::test]
    async fn space_is_shared_until_a_result_is_dropped() {
        let (_dir, store) = temp_store();
        let speculator = Speculator { space: Arc::new(Semaphore::new(100)), ..Speculator::default() };
        let first = speculate(&speculator, &store, &layer_of(300_000)).await;
        assert!(first.is_some() && speculate(&speculator, &store, &layer_of(300_000)).await.is_none());
        drop(first);
        assert_eq!(speculator.space.available_permits(), 100);
    }

    #[tokio::test]
    async fn stalled_uploads_take_only_a_few_threads() {
        let ((_dir, store), speculator, blob) = (temp_store(), Speculator::default(), layer_of(1));
        let stalled = Vec::from_iter(std::iter::from_fn(|| speculator.start(&store, &blob, Arc::new(()))));
        assert_eq!(stalled.len(), PARALLEL_LAYERS_MAX);
        for Speculation { feeder, result } in stalled {
            drop(feeder);
            assert!(result.await.is_none());
        }
        assert!(speculate(&speculator, &store, &blob).await.is_some());
    }
}
