//! Delivery state in the merging store: reported alerts, queued usage records, the audit backlog and the position of
//! each sink. Writing it needs no quorum, and its size does not affect the ledger.

pub(crate) mod alerts;
pub(crate) mod backlog;
pub(crate) mod outages;
pub(crate) mod queue;
mod retention;
pub(crate) mod status;
mod store;
pub(crate) mod timers;

pub(crate) use self::store::{Outbox, View};
