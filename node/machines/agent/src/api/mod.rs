//! Implements the admin API for machines, their streams and quarantined disks.

pub(crate) mod defaults;
pub(crate) mod disks;
pub(crate) mod guest_image;
pub(crate) mod machines;
pub(crate) mod orphans;
mod requirements;
mod streams;
pub(crate) mod views;
