//! Names that follow the primary.
//!
//! While other machines share a network with a standby, its site runs a proxy like that of an export. The networks see
//! the proxy's machines as replicas of the standby, so they get its names, its service address and its firewall rules.

mod plan;
mod ports;
mod reconcile;

pub(crate) use plan::has_proxies;
