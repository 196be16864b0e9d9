//! Limits for images from registries and archives.

use std::time::Duration;

/// Bytes of a tar archive's header; the members' content is padded to a multiple of this.
pub(crate) const BLOCK_BYTES: usize = 512;
/// Bytes of one extended header, which holds a long name or attributes.
pub(crate) const EXTENSION_BYTES_MAX: u64 = 1 << 20;
/// Maximum data ranges in a sparse file.
pub(crate) const SPANS_MAX: usize = 65_536;
/// Maximum members across all layers of an image or archive. Higher than the tree limit, since later members may hide
/// earlier ones.
pub(crate) const MEMBERS_MAX: usize = 1_500_000;
/// Maximum total size of member names and attributes, which stay in memory until the image is complete.
pub(crate) const MEMBERS_TEXT_BYTES_MAX: usize = 256 << 20;
/// Maximum file blocks across all members. Block digests stay in memory, and holes take no space in the archive.
pub(crate) const MEMBERS_BLOCKS_MAX: u64 = 4 << 20;
/// Bytes of all layers of one image or archive, unpacked.
pub(crate) const UNPACKED_BYTES_MAX: u64 = 128 << 30;
/// Maximum decompression ratio. gzip never reaches it.
pub(crate) const RATIO_MAX: u64 = 2_000;
/// Up to this many unpacked bytes, the ratio is not checked.
pub(crate) const RATIO_BYTES_MIN: u64 = 1 << 30;
/// Bytes of one manifest or index.
pub(crate) const DOCUMENT_BYTES_MAX: usize = 4 << 20;
/// Bytes of all JSON documents of one archive.
pub(crate) const DOCUMENTS_BYTES_MAX: usize = 64 << 20;
/// Layers, documents and links of one archive.
pub(crate) const BLOBS_MAX: usize = 10_000;
/// Maximum nesting depth of indexes.
pub(crate) const INDEX_DEPTH_MAX: usize = 4;
/// Maximum stream chunks queued for the reader.
pub(crate) const QUEUED_CHUNKS_MAX: usize = 16;
/// Bytes that are read from a client at once.
pub(crate) const READ_BUFFER_BYTES: usize = 256 << 10;
/// Layers of one image that are fetched at once.
pub(crate) const PARALLEL_LAYERS_MAX: usize = 3;
/// A pull that receives less than this within [`Timeouts::stall`](crate::registry::Timeouts) has stalled.
pub(crate) const STALL_BYTES: u64 = 1 << 20;
/// An import is aborted when the client sends nothing for this long.
pub(crate) const IMPORT_IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
