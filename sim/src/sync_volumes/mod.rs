//! Runs the real store and replication protocol of synchronous volumes on file systems that tear and reorder writes.
//!
//! `world` has three nodes with a placement group of two volumes, and delays messages, proposals and ledger updates at
//! random. `machine` writes and flushes, `faults` injects the faults, and `history` checks invariant I55. There are no
//! leases: a deposed primary and its machine keep running for any length of time.

mod faults;
mod history;
mod machine;
mod node;
mod tests;
mod world;
