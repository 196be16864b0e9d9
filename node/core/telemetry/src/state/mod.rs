//! The telemetry data that a node holds in memory. No IO.

pub(crate) mod denials;
pub(crate) mod history;
pub(crate) mod log_catalog;
pub(crate) mod logs;
pub(crate) mod peer_events;
pub(crate) mod route_history;
pub(crate) mod usage;
pub(crate) mod watchlist;
