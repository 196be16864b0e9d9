//! Limits for trees, both of machine disks and of images.

use std::time::Duration;

use fabric::limits::CHUNK_BYTES;

/// Longest path inside a tree, in bytes.
pub const PATH_BYTES_MAX: usize = 4096;
/// Longest component of a path, in bytes: the limit of Linux file systems.
pub const COMPONENT_BYTES_MAX: usize = 255;
/// Maximum entries per tree.
pub const TREE_ENTRIES_MAX: usize = 1_000_000;
/// Largest apparent size of one file, so that its block list fits a frame.
pub const TREE_FILE_BYTES_MAX: u64 = 64 << 30;
/// Maximum blocks per tree: one partial block per file, plus 256 GiB of full ones.
pub const TREE_BLOCKS_MAX: usize = TREE_ENTRIES_MAX + (256 << 30) / CHUNK_BYTES;
/// Maximum total size of paths, link targets and attributes per tree. All of them are held in memory.
pub const TREE_TEXT_BYTES_MAX: usize = 256 << 20;
/// Maximum extended attributes per entry.
pub const XATTRS_MAX: usize = 64;
/// Maximum total size of extended attributes per entry. Linux allows 64 KiB per value.
pub const XATTR_BYTES_MAX: usize = 128 * 1024;
/// Target size of one manifest page.
pub const PAGE_BYTES: usize = 512 * 1024;
/// The scanner flushes the file system before reading files. It caches a file's digests only if the file last changed
/// at least this long before that flush.
pub const SETTLE_TIME: Duration = Duration::from_secs(30);
/// Smaller trees are read completely in every scan, which costs less than the flush that the scan cache requires.
pub const SCAN_CACHE_BYTES_MIN: u64 = 256 << 20;
/// Up to this many files are flushed individually. For more, the whole file system is flushed, which on a busy host
/// also waits for other processes' data.
pub const FLUSH_EACH_MAX: usize = 64;
