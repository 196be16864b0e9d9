//! Runs the real journal, checkpoint and checksum code of volume copies on a file system that tears and reorders writes.
//!
//! `primary` changes the volumes and sends their blocks, `run` drives the copies and injects the faults, and `oracle`
//! checks invariant I46 after each fault.

mod oracle;
mod primary;
mod run;
mod tests;
