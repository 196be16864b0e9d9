//! Logs that outlive machines and nodes: each node ships its machines' new lines to two voters.
//!
//! The first voter appends them to a segment and copies the new bytes to the second (`copies`). Each node publishes an
//! `inventory` of its segments in the merge store. From these, `repair` replaces lost copies and decides which node
//! forwards a segment to sinks, and a search learns of gaps.
//!
//! Workers store no shipped logs, since a worker's root user could then read the logs of all tenants.

pub(crate) mod api;
pub(crate) mod copies;
pub(crate) mod inventory;
pub(crate) mod repair;
pub(crate) mod retention;
pub(crate) mod ship;
