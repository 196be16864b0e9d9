//! The network of machines: how traffic reaches them from this host and from other nodes.
//!
//! [`proxy`] forwards TCP connections from a host port into a machine, and [`datagrams`] does the same for UDP. For overlay
//! networks, the decisions about a frame are pure ([`frame`], [`directory`], [`forward`], [`answers`], [`superframe`]). A
//! [`switch`] connects the machines of one network on this node with each other and with the outside, [`plane`] carries
//! frames between its [`tap`] and other nodes, and [`names`] resolves names. Always absent: this package never reads Raft.
//! Callers tell it which port leads where, which machines a network has, and how to connect: entering a machine's network
//! namespace is the runtime's work.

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
pub mod proxy;
pub mod replies;
pub mod superframe;
pub mod switch;
pub mod tap;
pub mod udp_proxy;
pub mod vnet;
pub mod vpn;

pub use proxy::{Proxy, ProxyError};
