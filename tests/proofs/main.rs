//! Tests that take minutes, with programs that people run: `make proofs`.

mod databases;
mod layouts;
mod pair;
mod programs;
mod proxy;
mod runtimes;
mod shop;
