//! The wall clock of commands and of processes inside machines. A node uses its `fabric::Clock` instead.

use fabric::{Clock, KernelClock};

/// Milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    KernelClock.wall().as_millis() as u64
}
