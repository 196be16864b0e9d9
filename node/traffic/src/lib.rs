//! Traffic to and from machines: overlay networks, published ports, ingress and key-value store sockets.
//!
//! All modules use the components in [`context`]. Other packages handle frames (`netvirt`) and HTTP (`smartnode_door`).

pub mod context;
pub mod ingress;
pub mod kv;
pub mod overlay;
pub mod publish;
pub mod vpn;
