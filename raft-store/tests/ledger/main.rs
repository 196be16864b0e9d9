//! Multi-host ledger tests in one process. They share one binary, because each binary that uses openraft takes a minute
//! to compile.

mod cluster;
mod common;
mod deltas;
mod demotion;
mod leases;
mod recovery;
mod relays;
mod spares;
mod time;
mod witnesses;
