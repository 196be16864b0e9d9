//! The admin API for nodes, join tokens and CA rotation.

pub(crate) mod ca;
pub(crate) mod nodes;
pub(crate) mod views;
