//! The deterministic simulator: the real node code on simulated time, network, disks, clocks and entropy.
//!
//! A seed determines a run bit for bit: `world` steps the hosts, and `ambient` isolates them from the operating system.
//! Each run is a separate process (`smartnode-sim run --seed N`), because process-global state would leak from one run
//! into the next.

pub mod actor;
pub mod ambient;
#[cfg(test)]
mod block_engine;
pub mod clock;
pub mod coverage;
pub mod disk;
pub mod entropy;
pub mod faults;
pub mod host;
pub mod ids;
pub mod invariants;
pub mod kernel;
pub mod layers;
pub mod limits;
pub mod membership;
pub mod net;
pub mod ports;
pub mod power;
pub mod random;
pub mod report;
mod routers;
pub mod scenario;
pub mod site;
pub mod software;
pub mod switches;
#[cfg(test)]
mod sync_volumes;
pub mod timeline;
pub mod trace;
mod trace_events;
pub mod volumes;
pub mod world;
