//! End-to-end tests with real third-party software, which take minutes: `make proofs`.

mod audit_archive;
mod bills;
mod cold_start;
mod console;
mod databases;
mod departures;
mod guests;
mod layouts;
mod outbox;
mod pipeline;
mod planned_moves;
mod programs;
mod provider;
mod proxy;
mod rabbitmq;
mod relays;
mod replicated_postgres;
mod restored_sites;
mod routes;
mod runtimes;
mod server;
mod shop;
mod sinks;
mod slow_links;
mod standby_hosts;
mod standbys;
