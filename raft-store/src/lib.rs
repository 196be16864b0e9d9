//! The ledger: the state on which all nodes must agree, replicated by Raft. openraft's types stay inside this package.
//!
//! Pure (no clock, RNG, IO): [`command`], [`state`], [`snapshot`], [`lease`], [`voters`].

mod codec;
pub mod command;
pub mod feed;
pub mod lease;
pub mod ledger;
pub mod limits;
mod network;
mod pace;
pub mod snapshot;
pub mod state;
mod store;
mod time;
mod tuning;
mod types;
pub mod voters;
mod witness;

pub use fabric::codes;
