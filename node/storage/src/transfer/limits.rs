//! Limits for layer transfers.

use std::time::Duration;

/// Missing blocks listed in one message.
pub const MISSING_PAGE_MAX: usize = 65_536;
/// Time that either side may take to read or flush a layer while its machine runs. A dead peer is detected through the
/// connection instead.
pub const BUSY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout for the destination's first response. It may have to fetch the machine's image first.
pub const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a response that follows a flush at the destination.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
/// Passes while the machine runs; after these it is frozen, however much is left.
pub const PASSES_MAX: u32 = 8;
/// When at most this much is left, it is sent while the machine is frozen.
pub const SMALL_DELTA_BYTES: u64 = 4 << 20;
