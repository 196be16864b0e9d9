//! Published ports in the kernel: DNAT from a host port to a local machine.
//!
//! ```text
//! client ---- host (DNAT) ---- sn-...p... ======== pub0 ---- machine
//! ```
//!
//! Each machine has its own [`link`], because the path through its network's bridge and firewall costs a quarter of
//! the request rate. The proxy keeps listening on every port and receives each connection that the [`rules`] do not
//! translate, so missing or outdated rules cost only speed. Links, rules and flows outlive the daemon.

pub(super) mod flows;
pub(super) mod host_rules;
pub(super) mod link;
mod link_rules;
pub(super) mod reach;
pub(super) mod rules;
mod script;
mod sockets;
pub(super) mod table;
