//! Runs the machines of one node: starts, stops and moves them, and manages their disks and volumes.
//!
//! [`reconcile`] runs the machines that the ledger assigns to this node, [`migration`] moves them to other nodes,
//! [`volumes`] stores their data, and [`lease`] decides whether exclusive machines may run. All use [`context`].
//! Decisions are pure functions in each directory's `mod.rs`; the drivers next to them run the effects. Scheduling and
//! connecting clients are in other packages.

pub mod bounds;
pub mod cleanup;
pub mod context;
pub mod crashes;
pub mod data_age;
pub mod disk_space;
pub mod disks;
pub mod engine;
pub mod fencing;
pub mod guests;
pub mod history;
pub mod hosting;
pub mod image_replication;
pub mod images;
pub mod lease;
pub mod lending;
pub mod logs;
pub mod migration;
pub mod observed;
pub mod operations;
pub mod pool;
pub mod ports;
pub mod readings;
pub mod reconcile;
pub mod secrets;
pub mod serving;
pub mod sessions;
pub mod tokens;
pub mod usage;
pub mod volumes;
