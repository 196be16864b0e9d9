//! Bounds of images from registries and archives.

use std::time::Duration;

/// Bytes of a tar archive's header; the members' content is padded to a multiple of this.
pub const BLOCK_BYTES: usize = 512;
/// Bytes of one extended header, which holds a long name or attributes.
pub const EXTENSION_BYTES_MAX: u64 = 1 << 20;
/// Ranges with data in one sparse file.
pub const SPANS_MAX: usize = 65_536;
/// Members of all layers of one image or archive together. It exceeds the bound of a tree, since later members may hide
/// earlier ones.
pub const MEMBERS_MAX: usize = 1_500_000;
/// Bytes of the names and attributes of these members, which stay in memory until the image is complete.
pub const MEMBERS_TEXT_BYTES_MAX: usize = 256 << 20;
/// Blocks of their files. Their digests are in memory, too, and holes take no space in the archive.
pub const MEMBERS_BLOCKS_MAX: u64 = 4 << 20;
/// Bytes of all layers of one image or archive, unpacked.
pub const UNPACKED_BYTES_MAX: u64 = 128 << 30;
/// Unpacked data may be at most this many times larger than packed data. gzip never reaches this ratio.
pub const RATIO_MAX: u64 = 2_000;
/// Up to this many unpacked bytes, the ratio is not checked.
pub const RATIO_BYTES_MIN: u64 = 1 << 30;
/// Bytes of one manifest or index.
pub const DOCUMENT_BYTES_MAX: usize = 4 << 20;
/// Bytes of all JSON documents of one archive.
pub const DOCUMENTS_BYTES_MAX: usize = 64 << 20;
/// Layers, documents and links of one archive.
pub const BLOBS_MAX: usize = 10_000;
/// Levels of indexes within indexes.
pub const INDEX_DEPTH_MAX: usize = 4;
/// Pieces of a stream that may wait for their reader.
pub const QUEUED_CHUNKS_MAX: usize = 16;
/// Bytes that are read from a client at once.
pub const READ_BUFFER_BYTES: usize = 256 << 10;
/// Layers of one image that are fetched at once.
pub const PARALLEL_LAYERS_MAX: usize = 3;
/// A pull that receives less than this in [`Patience::stall`](crate::registry::Patience) has stalled.
pub const STALL_BYTES: u64 = 1 << 20;
/// An import is aborted when the client sends nothing for this long.
pub const IMPORT_IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
