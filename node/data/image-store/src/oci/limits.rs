//! Limits for images from registries and archives.

use std::time::Duration;

/// Size of a tar block. A header fills one block, and member content is padded to whole blocks.
pub(crate) const BLOCK_BYTES: usize = 512;
/// Maximum size of one extended tar header, which holds a long name or attributes.
pub(crate) const EXTENSION_BYTES_MAX: u64 = 1 << 20;
/// Maximum data ranges in a sparse file.
pub(crate) const SPANS_MAX: usize = 65_536;
/// Maximum members across all layers of an image or archive. Higher than the tree limit, since later members may hide
/// earlier ones.
pub(crate) const MEMBERS_MAX: usize = 1_500_000;
/// Maximum total size of member names and attributes, which stay in memory until the image is complete.
pub(crate) const MEMBERS_TEXT_BYTES_MAX: usize = 256 << 20;
/// Maximum file blocks across all members. Each block's digest stays in memory, and a sparse file can declare many
/// blocks while taking no space in the archive.
pub(crate) const MEMBERS_BLOCKS_MAX: u64 = 4 << 20;
/// Maximum total uncompressed size of the layers of one image or archive.
pub(crate) const UNPACKED_BYTES_MAX: u64 = 128 << 30;
/// Maximum decompression ratio. gzip never reaches it.
pub(crate) const RATIO_MAX: u64 = 2_000;
/// Up to this many unpacked bytes, the ratio is not checked.
pub(crate) const RATIO_BYTES_MIN: u64 = 1 << 30;
/// Maximum size of one manifest or index.
pub(crate) const DOCUMENT_BYTES_MAX: usize = 4 << 20;
/// Maximum total size of the JSON documents in one archive.
pub(crate) const DOCUMENTS_BYTES_MAX: usize = 64 << 20;
/// Maximum number of layers, documents and links in one archive.
pub(crate) const BLOBS_MAX: usize = 10_000;
/// Maximum nesting depth of indexes.
pub(crate) const INDEX_DEPTH_MAX: usize = 4;
/// Maximum stream chunks queued for the reader.
pub(crate) const QUEUED_CHUNKS_MAX: usize = 16;
/// Buffer size for reading from a client.
pub(crate) const READ_BUFFER_BYTES: usize = 256 << 10;
/// Maximum concurrent layer downloads per image.
pub(crate) const PARALLEL_LAYERS_MAX: usize = 3;
/// Disk space, in blocks of 4 KiB, for layers that are unpacked before their manifests arrive: 4 GiB per node.
pub(crate) const SPECULATIVE_BLOCKS_MAX: usize = 1 << 20;
/// A pull that receives less than this within [`Timeouts::stall`](smartnode_http_client::Timeouts) has stalled.
pub(crate) const STALL_BYTES: u64 = 1 << 20;
/// An import is aborted when the client sends nothing for this long.
pub(crate) const IMPORT_IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
