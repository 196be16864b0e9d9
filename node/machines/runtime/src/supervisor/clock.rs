//! The lease clock and wall clock used by a supervisor and its children.
#![expect(clippy::disallowed_methods, reason = "supervisor processes are not simulated")]

use std::time::{Duration, SystemTime};

/// The current `CLOCK_BOOTTIME`, which is the clock used for lease deadlines.
pub(crate) fn boottime() -> Duration {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).expect("Linux has CLOCK_BOOTTIME");
    Duration::from(now)
}

/// Milliseconds since 1970.
pub(crate) fn unix_ms() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}
