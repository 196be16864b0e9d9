//! The fabric: node identity, transport, membership (which nodes are alive) and gossip.
//!
//! This package contains no Raft, machine runtime or HTTP code. It does not expose quinn, foca or chitchat types,
//! except for quinn's UDP socket trait, through which a simulated network can be injected.

pub mod binaries;
pub mod codes;
pub mod disk_image;
pub mod events;
pub mod extension;
pub mod gossip;
pub mod human;
pub mod identity;
pub mod ids;
pub mod json;
pub mod limits;
pub mod membership;
pub mod model;
pub mod prices;
pub mod reason;
pub mod removal;
pub mod rpc;
pub mod seams;
pub mod shares;
pub mod testing;
pub mod timer_grid;
pub mod token;
pub mod traffic_threads;
pub mod transport;
pub mod wire;

pub use smartnode_retry as retry;
