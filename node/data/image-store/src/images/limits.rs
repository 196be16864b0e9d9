//! Image limits.

use std::time::Duration;

/// Maximum entries in a format 1 image. With every limit reached, its record still fits one frame.
pub const IMAGE_ENTRIES_MAX: usize = 16_384;
/// Maximum total file size of a format 1 image.
pub const IMAGE_BYTES_MAX: u64 = 8 << 30;
/// Maximum chunks in a format 1 image.
pub const IMAGE_CHUNKS_MAX: usize = IMAGE_ENTRIES_MAX + (IMAGE_BYTES_MAX / fabric::limits::CHUNK_BYTES as u64) as usize;
/// Maximum total bytes of paths and link targets in a format 1 image.
pub const IMAGE_TEXT_BYTES_MAX: usize = 1 << 20;
/// Maximum total file size of any image.
pub const CONTENT_BYTES_MAX: u64 = 64 << 30;
/// Maximum size of an image's framed tree pages.
pub const PAGES_BYTES_MAX: u64 = 512 << 20;
/// Maximum size of an image's framed layer pages.
pub const LAYER_PAGES_BYTES_MAX: u64 = 1 << 30;
/// Maximum size of an image's configuration.
pub const CONFIG_BYTES_MAX: usize = 4 << 20;
/// Maximum layers per image.
pub const LAYERS_MAX: usize = 1_000;
/// Maximum total size of the names and digests in an image's origin metadata.
pub const ORIGIN_BYTES_MAX: usize = 256 << 10;
/// Maximum depth of a packed directory.
pub const PACK_DEPTH_MAX: usize = 64;
/// Symbolic links followed while resolving a path, as in the kernel.
pub const LINKS_FOLLOWED_MAX: usize = 40;
/// Bytes at the start of a binary or library that are scanned for dependencies. Debug information follows them.
pub const BINARY_BYTES_MAX: u64 = 512 << 20;
/// Maximum libraries that one binary may depend on.
pub const LIBRARIES_MAX: usize = 1_024;
/// Maximum bytes read from the host's `/etc/ld.so.cache`.
pub const LIBRARY_CACHE_BYTES_MAX: u64 = 16 << 20;
/// New chunks are flushed to disk together once they reach this total size.
pub const COMMIT_BYTES: usize = 32 << 20;
/// Maximum chunks requested in one message.
pub const REQUEST_CHUNKS_MAX: usize = 256;
/// Bytes requested in one message; bounded so that several peers share the work.
pub const REQUEST_BYTES_MAX: usize = 16 << 20;
/// More chunks are requested until this many bytes are outstanding, so that small files also fill a long link.
pub const PIPELINE_BYTES: usize = fabric::limits::STREAM_WINDOW_BYTES as usize;
/// The same bound in chunks. Their requests must fit in the stream's window, since the peer reads one at a time.
pub const PIPELINE_CHUNKS: usize = 4_096;
/// Chunks that the sending peer reads from disk ahead of the stream.
pub const READ_AHEAD: usize = 4;
/// Maximum received chunks queued for writing.
pub const RECEIVE_QUEUE_MAX: usize = 16;
/// Maximum concurrent image fetches.
pub const FETCHES_MAX: usize = 4;
/// Maximum peers from which one image is downloaded in parallel.
pub const PARALLEL_PEERS_MAX: usize = 4;
/// Maximum concurrent image transfers to peers. Further requests are rejected as busy and retried by the peer.
pub const SERVED_PEERS_MAX: usize = 16;
/// Maximum peers tried for one image.
pub const PEERS_TRIED_MAX: usize = 8;
/// Delay before each pass over the peers.
pub const RETRY_DELAYS: [Duration; 3] = [Duration::ZERO, Duration::from_millis(300), Duration::from_millis(1500)];
/// Time-out for connecting to a peer.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrent registry pulls and archive imports. One tenant may use at most half of the slots that other
/// tenants leave free.
pub const IMPORTS_MAX: usize = 8;
