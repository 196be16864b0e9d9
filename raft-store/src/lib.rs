//! The ledger: the state on which all nodes must agree, replicated by Raft. openraft's types stay inside this package.
//!
//! These modules are pure (no clock, RNG or IO): [`command`], [`state`], [`policies`], [`snapshot`], [`lease`],
//! [`voters`].
//!
//! The state is one Rust value in memory, so applying an entry is a pure function on maps and reads need no
//! transaction. redb stores the log, the vote and snapshots, from which the state is rebuilt at startup.
//!
//! A node that cannot reach the leader relays its writes and lease renewals through another member. The leader trusts a
//! relaying voter to name the true sender, since a voter could become leader and write any entry anyway.
//!
//! The leader refuses to remove a voter until another node has replaced it. Removal disconnects a node immediately, so
//! removing several voters in a row could otherwise break the quorum.
//!
//! A node's feature level is derived from its release version, which every node gossips. The leader can therefore take
//! old nodes into account before it raises the cluster's level, even if they predate feature levels.

mod adaptive_timeouts;
mod append_pacing;
pub mod audit_text;
mod codec;
pub mod command;
mod epochs;
pub mod feed;
mod heartbeat_pacing;
pub mod lease;
pub mod ledger;
pub mod limits;
mod network;
pub mod ownership;
pub mod policies;
pub mod snapshot;
pub mod state;
mod store;
mod time;
mod tuning;
mod types;
mod upgrade;
pub mod voters;
mod witness;
