//! The address of a machine, by which connections are opened and pooled.

use fabric::{MachineId, NodeId};

/// A machine port that connections are routed to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MachinePort {
    pub machine: MachineId,
    /// The node that runs the machine.
    pub node: NodeId,
    /// `None` means the port that the image exposes.
    pub port: Option<u16>,
    /// Whether connections come from a non-loopback address.
    pub from_network: bool,
}
