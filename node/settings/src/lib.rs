//! User input to nodes and commands: options and configuration, sizes and times as they are typed, schedules, and the
//! errors of commands. Also the record that a node keeps of its options in its data directory.
//!
//! This package runs no node, and sends no requests to one.

pub mod admin;
pub mod config;
pub mod cron;
pub mod dir;
pub mod error;
pub mod escape;
pub mod ingress;
pub mod limits;
pub mod units;

/// Version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Label of a machine with further names that it has in its networks, parted by commas.
pub const ALIASES_LABEL: &str = "aliases";
