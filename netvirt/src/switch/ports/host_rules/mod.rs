//! Finds the host rules under which DNAT would not behave like the proxy.
//!
//! Translated packets skip the host's input and output chains, pass its forward chains instead, and are routed with a
//! port link's address. In doubt, a port uses the proxy.

mod filter;
mod iptables;
mod nft;
mod read;
mod rules;

pub use self::read::{dnat_obstacles, routing_obstacle};
pub use self::rules::{DnatObstacle, HostRules};

#[cfg(test)]
mod tests;
