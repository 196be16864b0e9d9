//! The cluster DSL: tests with real `smartnode` processes, each host a network namespace.
//!
//! ```no_run
//! let mut cluster = smartnode_tests::Cluster::new(3, "doc");
//! cluster.kill_daemon(0);
//! cluster.wait_alive(1, 2);
//! ```
//!
//! Every wait goes through [`poll::until`]: a condition and a deadline, never a plain sleep.

pub mod browser;
pub mod bucket;
pub mod builds;
mod cluster;
pub mod connectivity;
pub mod external_files;
pub mod git;
pub mod gitea;
pub mod guards;
pub mod guests;
pub mod hosts;
pub mod http;
pub mod imports;
pub mod machines;
pub mod modules;
pub mod poll;
pub mod ports;
pub mod postgres;
pub mod project;
pub mod push;
pub mod registry;
pub mod regression;
pub mod report;
pub mod routers;
pub mod runtimes;
pub mod shared;
pub mod sites;
pub mod slow_link;
pub mod soak;
pub mod tenants;
pub mod volume_loads;
pub mod vpn;
pub mod web;
pub mod wrangler;

pub use cluster::{Cluster, CommandOutput, enable_benchmark_mode, smartnode};
