//! Tests that take minutes, with programs that people run: `make proofs`.

mod cold_start;
mod console;
mod databases;
mod guests;
mod layouts;
mod programs;
mod provider;
mod proxy;
mod rabbitmq;
mod relays;
mod replicated_postgres;
mod runtimes;
mod server;
mod shop;
mod sinks;
