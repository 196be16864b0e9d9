//! Groups of machines that exist at two sites: standbys, and moves between sites.
//!
//! [`raft_store::ownership`] decides, and both ledgers record, which site may run a group. The code here only drives
//! those decisions, so it may crash or run twice at any step.

mod cold_start;
mod diverged;
mod modes;
mod outage;
pub(crate) mod parts;
mod privileges;
mod reconcile;
pub(crate) mod record;
mod standby;
mod status;
mod storage;
mod sync;
mod transfer;
