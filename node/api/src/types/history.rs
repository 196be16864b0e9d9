//! What machines have used over time.

use serde::{Deserialize, Serialize};

/// What machines have used: an average for each step, the oldest first, or null where no node knows it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct History {
    /// When the first step began, Unix milliseconds.
    pub from_ms: u64,
    /// The length of a step: 10 seconds for up to an hour, 5 minutes for up to a day, else an hour.
    pub step_ms: u64,
    /// Thousandths of a core.
    pub cpu_millis: Vec<Option<u64>>,
    /// Memory in use.
    pub memory_bytes: Vec<Option<u64>>,
    /// Read from disks and written to them.
    pub disk_bytes_per_second: Vec<Option<u64>>,
    /// Received and sent.
    pub network_bytes_per_second: Vec<Option<u64>>,
    /// Requests through front doors.
    pub requests_per_second: Vec<Option<f64>>,
    /// Some nodes did not answer: their part is missing.
    pub partial: bool,
    /// Their names, for those who may know them.
    pub unreachable: Vec<String>,
}
