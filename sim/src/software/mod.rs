//! The software that simulated hosts run, and its workloads. It ranges from the transport alone to full nodes, and
//! includes self-tests for the simulator.

pub mod admins;
pub mod architectures;
pub mod bills;
pub mod budget;
pub mod calls;
pub mod clocks;
pub mod cluster;
pub mod constraints;
pub mod credits;
pub mod database;
pub mod delivery;
pub mod domains;
pub mod drains;
mod exits;
pub mod external_volumes;
mod fake_host;
pub mod folders;
pub mod fragile;
pub mod fuzzer;
pub mod greedy_tenant;
mod guests;
mod handles;
pub mod held_upgrade;
pub mod history;
pub mod kernel_ports;
pub mod kv;
mod lan;
pub mod ledger;
mod machine_options;
pub mod move_kills;
pub mod node;
pub mod operators;
pub mod ping;
pub mod projects;
pub mod protection;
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

/// Tenants whose machines only their own workload changes.
const SEPARATE_TENANTS: [&str; 3] = [architectures::TENANT, delivery::TENANT, folders::TENANT];
