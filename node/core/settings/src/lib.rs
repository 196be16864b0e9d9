//! Parses and validates user input: node options, configuration files, sizes, durations and schedules. Also defines the
//! error type and output functions of commands, and the files in which a node saves its options.
//!
//! This package neither runs a node nor sends requests to one.

pub mod admin_tls;
pub mod clock;
pub mod cluster_file;
pub mod config;
pub mod cron;
pub mod error;
pub mod escape;
pub mod ingress;
pub mod limits;
pub mod stdio;
pub mod traffic;
pub mod units;

/// The smartnode version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The machine label that lists additional DNS names, separated by commas.
pub const ALIASES_LABEL: &str = "aliases";
