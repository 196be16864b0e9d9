//! Bounds of images.

use std::time::Duration;

/// Most entries of one image of format 1. With all of its bounds at their maximum its record still fits one frame.
pub const IMAGE_ENTRIES_MAX: usize = 16_384;
/// Bytes of all files of one image of format 1.
pub const IMAGE_BYTES_MAX: u64 = 8 << 30;
/// Most chunks of one image of format 1.
pub const IMAGE_CHUNKS_MAX: usize = IMAGE_ENTRIES_MAX + (IMAGE_BYTES_MAX / fabric::limits::CHUNK_BYTES as u64) as usize;
/// Bytes of all paths and targets of one image of format 1.
pub const IMAGE_TEXT_BYTES_MAX: usize = 1 << 20;
/// Bytes of all files of any image.
pub const CONTENT_BYTES_MAX: u64 = 64 << 30;
/// Bytes of the framed pages of an image's tree.
pub const PAGES_BYTES_MAX: u64 = 512 << 20;
/// Bytes of the framed pages with the changes of an image's layers.
pub const LAYER_PAGES_BYTES_MAX: u64 = 1 << 30;
/// Bytes of an image's configuration.
pub const CONFIG_BYTES_MAX: usize = 4 << 20;
/// Most layers of one image.
pub const LAYERS_MAX: usize = 1_000;
/// Bytes of all names and digests in the description of an image's origin.
pub const ORIGIN_BYTES_MAX: usize = 256 << 10;
/// Most levels of directories in a packed directory.
pub const PACK_DEPTH_MAX: usize = 64;
/// Symbolic links followed while resolving a path, as in the kernel.
pub const LINKS_FOLLOWED_MAX: usize = 40;
/// Largest program or library that is searched for the libraries it needs.
pub const BINARY_BYTES_MAX: u64 = 512 << 20;
/// Libraries that one program may name.
pub const LIBRARIES_MAX: usize = 1_024;
/// Largest library cache of the host.
pub const LIBRARY_CACHE_BYTES_MAX: u64 = 16 << 20;
/// Bytes of new chunks that are written before one common flush.
pub const COMMIT_BYTES: usize = 32 << 20;
/// Refusal code of a node that already serves the most images allowed.
pub const BUSY: &str = "busy";
/// Chunks requested in one message.
pub const REQUEST_CHUNKS_MAX: usize = 256;
/// Bytes requested in one message; bounded so that several peers share the work.
pub const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Chunks that the sending peer reads from disk ahead of the stream.
pub const READ_AHEAD: usize = 4;
/// Received chunks that wait to be written.
pub const RECEIVE_QUEUE_MAX: usize = 16;
/// Images fetched at once.
pub const FETCHES_MAX: usize = 4;
/// Peers that send parts of one image at the same time.
pub const PARALLEL_PEERS_MAX: usize = 4;
/// Peers served at once; further ones are refused and try again later.
pub const SERVED_MAX: usize = 16;
/// Peers tried for one image.
pub const PEERS_TRIED_MAX: usize = 8;
/// Pauses before each round of trying peers.
pub const RETRY_DELAYS: [Duration; 3] = [Duration::ZERO, Duration::from_millis(300), Duration::from_millis(1500)];
/// Time-out for connecting to a peer.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Images pulled from registries or imported from archives at once. A tenant gets half of the places that others leave
/// free.
pub const IMPORTS_MAX: usize = 8;
