//! Machine networking on a node: overlay networks, published ports and the VPN gateway.
//!
//! [`Network`] runs a task for each of them and implements their admin API. Start with `overlay/plan.rs`, which derives
//! the required networks from the ledger. `netvirt` forwards the frames. The simulator replaces [`Switches`] and [`Ports`].

mod api;
mod dhcp_leases;
mod error;
mod handle;
mod overlay;
mod publish;
mod vpn;
mod wiring;

pub use api::routes;
pub use error::NetworkError;
pub use handle::{Network, NetworkParts};
pub use overlay::driver::Overlay;
pub use overlay::guests::GuestConnection;
pub use overlay::{HostSwitches, Switch, Switches};
pub use publish::ListenAddr;
pub use publish::ports::Ports;
pub use smartnode_port_proxy::PortTable;
pub use wiring::register;

/// For the simulator, which has no nftables and so calls the planner itself.
#[doc(hidden)]
pub mod kernel_ports {
    pub use crate::publish::kernel::plan::{Backend, Facts, KernelTarget, NodeAddress, plan};
}

#[doc(hidden)]
pub mod messages {
    pub use crate::dhcp_leases::{DhcpLeaseRequestV1, DhcpLeaseResponseV1};
    pub use crate::publish::conflicts::{PortConflictRequestV1, PortConflictResponseV1};
}
