//! Limits for layer transfers.

use std::time::Duration;

/// Missing blocks listed in one message.
pub const MISSING_PAGE_MAX: usize = 65_536;
/// Timeout for reading or flushing a layer while its machine runs. It can be long, because a dead peer is detected at
/// the connection level.
pub const BUSY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout for the destination's first response. It may have to fetch the machine's image first.
pub const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a response that follows a flush at the destination.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum passes while the machine runs. After that, the machine is frozen regardless of how much data is left.
pub const PASSES_MAX: u32 = 8;
/// Once a pass sends at most this many bytes, the machine is frozen for the final pass.
pub const SMALL_DELTA_BYTES: u64 = 4 << 20;
