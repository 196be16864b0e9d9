//! An image as a node stores it, in one of two formats.
//!
//! Format 1 is a single record that lists all files ([`ImageManifestV1`]). It is used for small images packed from a
//! host, and every smartnode version can read it.
//!
//! Format 2 is a small record that refers to the image's configuration, its file tree and its layers (`layers.rs`). The
//! tree and layers are encoded as pages of entries and stored in chunks like file content, so an image can have a
//! million entries.
//!
//! In both formats, the record's digest identifies the image throughout the cluster.

use fabric::wire::{self, Record, WireError};
use fabric::{Digest, records};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_data_io::tree::entry::{block_count, block_len};
use smartnode_data_io::tree::limits::TREE_ENTRIES_MAX;
use thiserror::Error;

use super::limits::*;
use super::manifest::{ImageManifestV1, ManifestError};

/// Bytes that are stored as chunks.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ContentV1 {
    pub size: u64,
    /// Digests of the chunks, each of `CHUNK_BYTES` except for a shorter last one.
    pub chunks: Vec<Digest>,
}

/// The cached file listing of one layer: the entries that it adds, changes or deletes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CachedLayerV1 {
    /// Framed pages with the layer's changes, in layer order.
    pub pages: ContentV1,
    /// Number of entries, such as device nodes, that were skipped because images cannot contain them.
    pub skipped: u32,
}

/// A layer of the original image, as its registry or archive has it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceLayerV1 {
    /// Digest in the registry or archive, as `sha256:...`.
    pub digest: String,
    /// Size in the registry or archive, usually compressed.
    pub size: u64,
    /// The layer's changes, cached so that other images need not fetch it again; `None` for a layer of an import.
    pub cached: Option<CachedLayerV1>,
}

/// The origin of an image: a registry or an archive.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct OriginV1 {
    /// Full name, such as `docker.io/library/nginx:1.27`; empty if there was none.
    pub reference: String,
    /// The digest that `reference` resolved to, as `sha256:...`. For a multi-platform image, the index digest.
    pub resolved_digest: String,
    /// Digest of the image's manifest; empty if it had none.
    pub manifest: String,
    /// Digest of the configuration.
    pub config: String,
    /// Lowest layer first.
    pub layers: Vec<SourceLayerV1>,
    /// Number of device nodes and sockets in its layers, which images do not include.
    pub skipped: u32,
}

/// The record of a format 2 image.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageV2 {
    /// Digest of the file tree. Images with the same tree share one unpacked directory.
    pub tree: Digest,
    /// The framed pages of the tree, one after the other.
    pub pages: ContentV1,
    /// The image's configuration: an OCI image configuration, unchanged.
    pub config: ContentV1,
    /// Number of tree entries.
    pub entries: u32,
    /// Bytes of all files.
    pub size_bytes: u64,
    /// `None` for an image packed from a host.
    pub origin: Option<OriginV1>,
}

records!(ImageV2 = (330, 2));

/// An image that a node holds.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::From)]
pub enum Image {
    /// Format 1: the record has everything except the content of files.
    #[from]
    V1(ImageManifestV1),
    #[from(ImageV2)]
    V2(Box<ImageV2>),
}

/// Why an image's record is refused.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum ImageError {
    #[error("failed to decode the image record")]
    Wire(#[from] WireError),
    #[error(transparent)]
    Manifest(#[from] ManifestError),
}

impl Image {
    /// Reads and checks the framed record of an image.
    pub fn decode(frame: &[u8]) -> Result<Self, ImageError> {
        let (header, _) = wire::verify(frame)?;
        let image = match (header.kind, header.version) {
            (ImageManifestV1::TYPE, ImageManifestV1::VERSION) => Image::V1(wire::decode(frame)?),
            // A record of a newer version fails here with a version error.
            _ => Image::V2(Box::new(wire::decode(frame)?)),
        };
        image.check()?;
        Ok(image)
    }

    /// Encodes the record, and returns its digest and frame.
    ///
    /// # Panics
    /// May panic if the image has not passed [`Self::check`], since it might not fit in a frame.
    pub fn encode(&self) -> (Digest, Vec<u8>) {
        match self {
            Image::V1(manifest) => manifest.encode(),
            Image::V2(image) => {
                let frame = wire::encode(&**image);
                (Digest::of(&frame), frame)
            }
        }
    }

    /// Checks the record; callers must do this before they use the image. The tree of format 2 is checked when it is read.
    pub fn check(&self) -> Result<(), ManifestError> {
        match self {
            Image::V1(manifest) => manifest.check(),
            Image::V2(image) => image.check(),
        }
    }

    /// The chunks that the record lists directly: all chunks in format 1, and only those of the configuration and pages
    /// in format 2.
    pub fn referenced_chunks(&self) -> Vec<Digest> {
        match self {
            Image::V1(manifest) => manifest.chunks().into_keys().collect(),
            Image::V2(image) => image.contents().flat_map(|content| &content.chunks).copied().collect(),
        }
    }

    /// Bytes of all files.
    pub fn size_bytes(&self) -> u64 {
        match self {
            Image::V1(manifest) => manifest.size_bytes(),
            Image::V2(image) => image.size_bytes,
        }
    }

    /// Number of files, directories and links.
    pub fn entry_count(&self) -> usize {
        match self {
            Image::V1(manifest) => manifest.entries.len(),
            Image::V2(image) => image.entries as usize,
        }
    }

    /// The name of the image's unpacked directory. `digest` is the image's digest.
    pub fn rootfs_name(&self, digest: &Digest) -> Digest {
        match self {
            Image::V1(_) => *digest,
            Image::V2(image) => image.tree,
        }
    }

    /// `None` for an image packed from a host.
    pub fn origin(&self) -> Option<&OriginV1> {
        match self {
            Image::V1(_) => None,
            Image::V2(image) => image.origin.as_ref(),
        }
    }
}

impl ContentV1 {
    /// The chunks with their lengths.
    pub fn chunks_with_lengths(&self) -> impl Iterator<Item = (Digest, usize)> + '_ {
        self.chunks.iter().enumerate().map(|(index, digest)| (*digest, block_len(self.size, index as u32)))
    }

    fn chunks_match_size(&self) -> bool {
        self.chunks.len() as u64 == block_count(self.size)
    }
}

impl OriginV1 {
    fn text_bytes(&self) -> usize {
        let layers: usize = self.layers.iter().map(|layer| layer.digest.len()).sum();
        layers + self.reference.len() + self.resolved_digest.len() + self.manifest.len() + self.config.len()
    }
}

impl ImageV2 {
    /// The pages of each cached layer.
    pub fn layer_pages(&self) -> impl Iterator<Item = &ContentV1> {
        let layers = self.origin.iter().flat_map(|origin| &origin.layers);
        layers.filter_map(|layer| Some(&layer.cached.as_ref()?.pages))
    }

    /// The content that the record lists directly. File chunks are listed in the pages.
    pub fn contents(&self) -> impl Iterator<Item = &ContentV1> {
        [&self.pages, &self.config].into_iter().chain(self.layer_pages())
    }

    fn check(&self) -> Result<(), ManifestError> {
        let origin = self.origin.as_ref();
        let layer_pages = self.layer_pages().fold(0u64, |sum, pages| sum.saturating_add(pages.size));
        let bounds = [
            ("bytes of file metadata", self.pages.size, PAGES_BYTES_MAX),
            ("bytes of configuration", self.config.size, CONFIG_BYTES_MAX as u64),
            ("entries", u64::from(self.entries), TREE_ENTRIES_MAX as u64),
            ("bytes", self.size_bytes, CONTENT_BYTES_MAX),
            ("layers", origin.map_or(0, |origin| origin.layers.len() as u64), LAYERS_MAX as u64),
            ("bytes of layer metadata", layer_pages, LAYER_PAGES_BYTES_MAX),
            (
                "bytes of origin metadata",
                origin.map_or(0, |origin| origin.text_bytes() as u64),
                ORIGIN_BYTES_MAX as u64,
            ),
        ];
        if let Some((what, _, max)) = bounds.into_iter().find(|(_, have, max)| have > max) {
            return Err(ManifestError::Limit { what, max });
        }
        match self.contents().all(ContentV1::chunks_match_size) {
            true => Ok(()),
            false => Err(ManifestError::Entry {
                path: String::new(),
                what: "the number of chunks does not match the size of the content",
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn largest_image() -> ImageV2 {
        let content = |size: u64| ContentV1 { size, chunks: vec![Digest::default(); block_count(size) as usize] };
        let digest = "x".repeat(ORIGIN_BYTES_MAX / LAYERS_MAX - 1);
        let cached = CachedLayerV1 { pages: content(LAYER_PAGES_BYTES_MAX / LAYERS_MAX as u64), skipped: 1 };
        ImageV2 {
            tree: Digest::default(),
            pages: content(PAGES_BYTES_MAX),
            config: content(CONFIG_BYTES_MAX as u64),
            entries: TREE_ENTRIES_MAX as u32,
            size_bytes: CONTENT_BYTES_MAX,
            origin: Some(OriginV1 {
                layers: vec![SourceLayerV1 { digest, size: 1, cached: Some(cached) }; LAYERS_MAX],
                ..Default::default()
            }),
        }
    }

    #[test]
    fn both_formats_round_trip() {
        for image in [Image::from(ImageManifestV1::default()), Image::from(largest_image())] {
            let (digest, frame) = image.encode();
            assert_eq!(digest, Digest::of(&frame));
            assert_eq!(Image::decode(&frame), Ok(image));
        }
        // A version that only knows format 1 reports the unknown version instead of misreading the record.
        let (_, frame) = Image::from(largest_image()).encode();
        assert!(matches!(wire::decode::<ImageManifestV1>(&frame), Err(WireError::Type { found_version: 2, .. })));
    }

    #[test]
    fn record_beyond_the_limits_is_rejected() {
        assert_eq!(largest_image().check(), Ok(()));
        assert!(ImageV2 { size_bytes: CONTENT_BYTES_MAX + 1, ..largest_image() }.check().is_err());
        assert!(ImageV2 { entries: TREE_ENTRIES_MAX as u32 + 1, ..largest_image() }.check().is_err());
        assert!(ImageV2 { pages: ContentV1 { size: 1, chunks: vec![] }, ..largest_image() }.check().is_err());
        let extra_chunk = ContentV1 { size: 0, chunks: vec![Digest::default()] };
        assert!(ImageV2 { config: extra_chunk.clone(), ..largest_image() }.check().is_err());
        for pages in [extra_chunk, ContentV1 { size: LAYER_PAGES_BYTES_MAX, chunks: vec![] }] {
            let mut image = largest_image();
            image.origin.as_mut().unwrap().layers[0].cached = Some(CachedLayerV1 { pages, skipped: 0 });
            assert!(image.check().is_err());
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(Image::decode(&bytes).is_err());
        }
    }
}
