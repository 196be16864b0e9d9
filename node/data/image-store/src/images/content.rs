//! Reads the metadata that format 2 images store as chunks: the configuration, and the file listings of the merged tree
//! and of each layer. A listing is a sequence of pages of entries.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Digest;
use fabric::wire::{self, HEADER_BYTES, WireError};
use smartnode_data_io::tree::entry::{
    Layer, LayerEntryV1, LayerError, LayerKindV1, LayerPageV1, LimitCounter, block_len, check, display_path,
    is_portable_xattr,
};

use super::config::ImageConfig;
use super::image::{ContentV1, Image, ImageV2};
use super::store::{Store, StoreError};

/// Prefix of the extended attributes that overlayfs interprets. An image must not have any, because it is mounted as
/// the lower layer of an overlay.
const OVERLAY_XATTR_PREFIX: &[u8] = b"trusted.";

/// Whether an extended attribute may be part of an image.
pub(crate) fn is_allowed_xattr(name: &[u8]) -> bool {
    is_portable_xattr(name) && !name.starts_with(OVERLAY_XATTR_PREFIX)
}

/// Length of the first frame in `bytes`; `None` while it is incomplete.
fn complete_frame_len(bytes: &[u8]) -> Result<Option<usize>, WireError> {
    let Some(head) = bytes.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let length = wire::frame_bytes(head)?;
    Ok((length <= bytes.len()).then_some(length))
}

/// Rejects entries that are valid in a layer but not in an image's merged tree: whiteouts and overlayfs attributes.
fn check_image_entry(entry: &LayerEntryV1) -> Result<(), LayerError> {
    if entry.kind == LayerKindV1::Whiteout {
        return Err(LayerError::Inconsistent {
            path: display_path(&entry.path),
            what: "whiteouts (file deletion markers) are only allowed in image layers",
        });
    }
    match entry.xattrs.iter().find(|(name, _)| !is_allowed_xattr(name)) {
        Some((name, _)) => Err(LayerError::Xattr { path: display_path(&entry.path), name: display_path(name) }),
        None => Ok(()),
    }
}

/// The chunks of an entry's content with their lengths, without holes.
pub(super) fn chunks_of(entry: &LayerEntryV1) -> impl Iterator<Item = (Digest, usize)> + '_ {
    let (size, blocks) = match &entry.kind {
        LayerKindV1::File { size, blocks } => (*size, &blocks[..]),
        _ => (0, &[][..]),
    };
    let stored = blocks.iter().enumerate().filter(|(_, digest)| **digest != Digest::default());
    stored.map(move |(index, digest)| (*digest, block_len(size, index as u32)))
}

impl Store {
    /// Reads and concatenates the chunks of `content`.
    ///
    /// # Errors
    /// [`StoreError::Missing`] or [`StoreError::Damaged`].
    pub fn read_content(&self, content: &ContentV1) -> Result<Vec<u8>, StoreError> {
        let mut bytes = Vec::new();
        for chunk in &content.chunks {
            bytes.extend(self.read_chunk(chunk)?);
        }
        Ok(bytes)
    }

    pub fn read_config(&self, image: &Image) -> Result<ImageConfig, StoreError> {
        match image {
            Image::V1(manifest) => Ok(ImageConfig::from_manifest(manifest)),
            Image::V2(image) => Ok(ImageConfig::parse(&self.read_content(&image.config)?)?),
        }
    }

    /// Passes the entries of each stored page to `visit`, and returns the digest of all pages. Enforces the layer
    /// limits, but does not otherwise validate the entries.
    pub(super) fn visit_entries(
        &self,
        pages: &ContentV1,
        mut visit: impl FnMut(Vec<LayerEntryV1>),
    ) -> Result<Digest, StoreError> {
        let (mut buffer, mut hasher, mut tally) = (Vec::new(), blake3::Hasher::new(), LimitCounter::default());
        for digest in &pages.chunks {
            let chunk = self.read_chunk(digest)?;
            hasher.update(&chunk);
            buffer.extend(chunk);
            let mut at = 0;
            while let Some(length) = complete_frame_len(&buffer[at..])? {
                let page: LayerPageV1 = wire::decode(&buffer[at..at + length])?;
                page.entries.iter().try_for_each(|entry| tally.add(entry))?;
                visit(page.entries);
                at += length;
            }
            buffer.drain(..at);
        }
        match buffer.is_empty() {
            true => Ok(Digest(*hasher.finalize().as_bytes())),
            false => Err(LayerError::Digest.into()),
        }
    }

    /// Visits the entries of an image's tree and verifies the tree digest.
    fn visit_tree_entries(&self, image: &ImageV2, visit: impl FnMut(Vec<LayerEntryV1>)) -> Result<(), StoreError> {
        match self.visit_entries(&image.pages, visit)? == image.tree {
            true => Ok(()),
            false => Err(LayerError::Digest.into()),
        }
    }

    /// The files, directories and links of an image.
    ///
    /// # Errors
    /// [`StoreError::Missing`] or [`StoreError::Damaged`]; [`StoreError::Tree`] for an entry that no image may have.
    pub fn read_tree(&self, image: &Image) -> Result<Layer, StoreError> {
        let image = match image {
            Image::V1(manifest) => return Ok(manifest.to_tree()),
            Image::V2(image) => image,
        };
        let mut entries = Vec::new();
        self.visit_tree_entries(image, |page| entries.extend(page))?;
        let tree = check(entries)?;
        tree.entries.iter().try_for_each(check_image_entry)?;
        Ok(tree)
    }

    /// All chunks of an image, with their lengths. Includes the chunks of its original layers, which are kept so that
    /// pulling a newer version need not fetch them again.
    pub fn image_chunks(&self, image: &Image) -> Result<BTreeMap<Digest, usize>, StoreError> {
        self.unvisited_chunks(image, &mut BTreeSet::new())
    }

    /// Like [`Store::image_chunks`], but skips the content of layers whose pages are in `visited`: versions of one
    /// image share most layers.
    pub(super) fn unvisited_chunks(
        &self,
        image: &Image,
        visited: &mut BTreeSet<Vec<Digest>>,
    ) -> Result<BTreeMap<Digest, usize>, StoreError> {
        let image = match image {
            Image::V1(manifest) => return Ok(manifest.chunks()),
            Image::V2(image) => image,
        };
        let mut chunks: BTreeMap<Digest, usize> = image.contents().flat_map(ContentV1::chunks_with_lengths).collect();
        let mut visit = |page: Vec<LayerEntryV1>| chunks.extend(page.iter().flat_map(chunks_of));
        self.visit_tree_entries(image, &mut visit)?;
        for pages in image.layer_pages() {
            if visited.insert(pages.chunks.clone()) {
                self.visit_entries(pages, &mut visit)?;
            }
        }
        Ok(chunks)
    }
}
