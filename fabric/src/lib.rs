//! The fabric: identity of nodes, transport between them, membership (which nodes are alive), and gossip.
//!
//! This package knows no Raft, no processes of machines and no HTTP. The types of quinn, foca and chitchat stay inside
//! it (the one exception is quinn's UDP socket trait, which is the packet seam).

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
pub mod removal;
pub mod rpc;
pub mod seams;
mod send_sync;
pub mod shares;
pub mod testing;
pub mod token;
pub mod transport;
pub mod wire;
