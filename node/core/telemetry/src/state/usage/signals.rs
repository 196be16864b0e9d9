//! Connects the sampler and usage reports to the loop that sends checkpoints.

use std::sync::atomic::AtomicBool;

use tokio::sync::{Notify, watch};

#[derive(Default)]
pub(crate) struct CheckpointSignals {
    /// Requests a sample for a report.
    pub wake_sampler: Notify,
    /// Changes after each pass of the sampler.
    pub sampled: watch::Sender<u64>,
    pub wake: Notify,
    /// Whether a report is waiting, so that the next checkpoint is due at once.
    pub is_requested: AtomicBool,
    /// The latest version that a replica has.
    pub stored: watch::Sender<u64>,
}
