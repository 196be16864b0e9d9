//! Bounds of transfers of layers.

use std::time::Duration;

/// Missing blocks listed in one message.
pub const MISSING_PAGE_MAX: usize = 65_536;
/// Time that either side may take to read or flush a layer while its machine runs. That a peer is gone shows by its
/// connection.
pub const BUSY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time-out for the destination's first answer: it may have to fetch the machine's image before.
pub const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Time-out for an answer after the destination flushed its files.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
/// Passes while the machine runs; after these it is frozen, however much is left.
pub const PASSES_MAX: u32 = 8;
/// When at most this much is left, it is sent while the machine is frozen.
pub const SMALL_DELTA_BYTES: u64 = 4 << 20;
