//! Implements the admin API for machines, their streams and quarantined disks.

mod disks;
pub mod guest_image;
pub mod machines;
pub mod orphans;
mod streams;
pub mod views;
