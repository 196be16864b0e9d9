//! Tests of ledgers on several hosts in one process. They are a single program, because each program with openraft
//! takes a minute to compile.

mod cluster;
mod common;
mod leases;
mod recovery;
mod relays;
mod spares;
mod time;
mod witnesses;
