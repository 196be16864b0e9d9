//! How machines are reached, and what they reach: overlay networks, published ports, front doors, sockets of key-value stores.
//!
//! All modules work with the parts in [`context`]. Other packages handle frames (`netvirt`) and HTTP
//! (`smartnode_door`).

pub mod context;
pub mod ingress;
pub mod kv;
pub mod overlay;
pub mod publish;
pub mod vpn;
