//! The admin API for nodes, join tokens and CA rotation.

mod ca;
pub mod nodes;
pub mod views;
