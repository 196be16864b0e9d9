//! Machine networking: delivers traffic from this host and from other nodes.
//!
//! [`proxy`] forwards TCP connections from a host port into a machine, and [`udp_proxy`] does the same for UDP. For
//! overlay networks, per-frame decisions are pure ([`frame`], [`directory`], [`forward`], [`replies`], [`superframe`]).
//! A [`switch`] connects a network's local machines to each other and to external networks, [`plane`] carries frames
//! between its [`tap`] and other nodes, and [`dns`] resolves names.
//!
//! This package never reads Raft state. Callers supply port mappings, network endpoints and connect functions; entering
//! a machine's network namespace is the runtime's job.

pub mod budget;
pub mod directory;
pub mod dns;
pub mod drops;
#[cfg(test)]
mod fixtures;
pub mod forward;
pub mod frame;
pub mod limits;
pub mod netns;
pub mod plane;
pub mod replies;
pub mod superframe;
pub mod switch;
pub mod tap;
pub mod udp_proxy;
pub mod vnet;
pub mod vpn;

pub use smartnode_tcp_proxy::{self as proxy, ProxyError};
