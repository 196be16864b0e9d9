//! Disaster recovery: cluster backups, restoring a cluster from one, and continuing after a permanent loss of quorum.
//!
//! Start with `backup`, which streams the ledger, key-value stores and images. [`restore()`] runs without a daemon.

mod api;
mod backup;
mod quorum_loss;
mod restore;

pub use api::routes;
pub use backup::ClusterBackups;
pub use restore::{OpenBackup, host_capacity, restore};
