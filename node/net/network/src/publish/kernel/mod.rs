//! Lets the kernel forward published ports to local machines, and opens the cluster's ports to machines.
//!
//! [`machines`] finds the ports on which local machines listen, [`host`] those that must use the proxy, [`plan`] derives
//! the rules, and [`driver`] applies them. No machine waits for any of this: until its rules exist, the proxy serves its
//! clients.

mod cache;
pub(crate) mod driver;
mod host;
mod machines;
pub(crate) mod plan;

pub(crate) use plan::KernelTarget;
