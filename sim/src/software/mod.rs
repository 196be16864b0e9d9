//! The software that simulated hosts run, and its workloads. It ranges from the transport alone to full nodes, and
//! includes self-tests for the simulator.

pub mod admins;
pub mod bills;
pub mod budget;
pub mod calls;
pub mod clocks;
pub mod cluster;
pub mod constraints;
pub mod database;
pub mod domains;
pub mod drains;
pub mod external_volumes;
mod fake_host;
pub mod fragile;
pub mod fuzzer;
pub mod greedy_tenant;
mod guests;
mod handles;
pub mod history;
pub mod kernel_ports;
pub mod kv;
pub mod ledger;
pub mod move_kills;
pub mod node;
pub mod operators;
pub mod ping;
pub mod projects;
pub mod role_changes;
pub mod roster;
pub mod rotations;
pub mod routes;
pub mod service;
pub mod sharing;
pub mod sinks;
pub mod sites;
pub mod stationary;
pub mod streams;
