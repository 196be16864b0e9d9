//! Caches image layers, so that pulling another image with the same layers need not download them again.
//!
//! A layer's changes (its list of entries) are stored as chunks that the image's record refers to. They are therefore
//! transferred between nodes with the image, and are covered by the image digest in the ledger.

use std::collections::{BTreeMap, BTreeSet};

use fabric::limits::FRAME_BYTES_MAX;
use fabric::{Digest, wire};
use smartnode_data_io::tree::entry::{Layer, LayerEntryV1, LimitCounter, estimated_size};

use super::config::diff_ids;
use super::content::chunks_of;
use super::image::{CachedLayerV1, ContentV1, Image, SourceLayerV1};
use super::session::Session;
use super::store::{Store, StoreError};

impl Session {
    /// Stores a layer's changes. Returns `None` if the layer exceeds the tree limits or an entry does not fit in a
    /// page.
    pub fn put_layer(&mut self, layer: &Layer) -> Result<Option<ContentV1>, StoreError> {
        let mut tally = LimitCounter::default();
        let fits = |entry: &LayerEntryV1| estimated_size(entry) <= FRAME_BYTES_MAX / 4 * 3 && tally.add(entry).is_ok();
        match layer.entries.iter().all(fits) {
            true => self.put_all(layer.pages().map(|page| wire::encode(&page))).map(Some),
            false => Ok(None),
        }
    }

    /// Returns a layer's changes if all its content is stored locally, and pins that content for this session.
    pub fn load_cached_layer(&mut self, cached: &CachedLayerV1) -> Option<Vec<LayerEntryV1>> {
        let (store, mut entries) = (self.store().clone(), Vec::new());
        store.visit_entries(&cached.pages, |page| entries.extend(page)).ok()?;
        let mut has = |(chunk, length)| self.pin_and_check(&chunk, length);
        let is_complete =
            cached.pages.chunks_with_lengths().all(&mut has) && entries.iter().flat_map(chunks_of).all(has);
        is_complete.then_some(entries)
    }
}

impl Store {
    /// The size of the files in each layer of a local image. An imported layer has no file listing, so its size in
    /// the archive is used. If that is a compressed size, the split is unknown and all sizes are zero.
    pub(super) fn layer_sizes(&self, digest: &Digest) -> Result<Vec<u64>, StoreError> {
        let Image::V2(image) = self.read_image(digest)? else { return Ok(Vec::new()) };
        let Some(origin) = &image.origin else { return Ok(Vec::new()) };
        let uncompressed = diff_ids(&self.read_content(&image.config)?).unwrap_or_default();
        let mut sizes = Vec::new();
        for layer in &origin.layers {
            let mut bytes = 0;
            match &layer.cached {
                Some(cached) => {
                    self.visit_entries(&cached.pages, |page| {
                        bytes += page.iter().flat_map(chunks_of).map(|(_, length)| length as u64).sum::<u64>();
                    })?;
                }
                None if uncompressed.contains(&layer.digest) => bytes = layer.size,
                None => return Ok(vec![0; origin.layers.len()]),
            }
            sizes.push(bytes);
        }
        Ok(sizes)
    }

    /// Lists the complete local images, restricted to `only` if given.
    pub fn local_images_among(&self, only: Option<&BTreeSet<Digest>>) -> Result<BTreeSet<Digest>, StoreError> {
        let mut held = self.local_images()?;
        held.retain(|digest| only.is_none_or(|only| only.contains(digest)));
        Ok(held)
    }

    /// Fills in the cached changes of `layers` from local images, restricted to `only` if given.
    pub fn attach_cached_layers(
        &self,
        mut layers: Vec<SourceLayerV1>,
        only: Option<&BTreeSet<Digest>>,
    ) -> Result<Vec<SourceLayerV1>, StoreError> {
        for digest in self.local_images_among(only)? {
            // A damaged image is skipped.
            let Ok(image) = self.read_image(&digest) else { continue };
            let image_layers = image.origin().into_iter().flat_map(|origin| &origin.layers);
            let cached: BTreeMap<&str, &CachedLayerV1> =
                image_layers.filter_map(|layer| Some((layer.digest.as_str(), layer.cached.as_ref()?))).collect();
            for layer in layers.iter_mut().filter(|layer| layer.cached.is_none()) {
                layer.cached = cached.get(layer.digest.as_str()).copied().cloned();
            }
        }
        Ok(layers)
    }
}
