//! Records each request of a route: a line for the access log, and counters for plots and alerts.
//!
//! A request formats its line without a lock, and copies it into its tenant's bounded buffer. It never waits for the
//! disk: the owner of the [`Recorder`] collects the buffers. Nothing is stored per client.

mod cause;
mod entry;
mod line;
mod recorder;
#[cfg(test)]
mod tests;

pub use cause::Cause;
pub(crate) use entry::Attempt;
pub use entry::Entry;
pub use line::{LINE_BYTES_MAX, RequestInfo};
pub use recorder::{Batch, HostLog, LATENCY_BUCKETS, Recorder, RouteCounts, RouteKey, latency_bound_us};
