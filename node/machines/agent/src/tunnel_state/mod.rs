//! Decides which nodes may exchange new connections to machines.
//!
//! A stopping daemon notifies the nodes that send it requests, and waits for them (`drain`). Those nodes avoid it until
//! it responds to a probe again, as they do with a node that is cut off (`reachability`).

pub(crate) mod drain;
pub(crate) mod protocol;
pub(crate) mod reachability;
