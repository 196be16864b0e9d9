//! Overlay networks of this node's machines. The ledger says which networks the node needs ([`plan`]), and a task makes
//! the host agree ([`driver`]).

pub mod driver;
pub mod guests;
mod host;
mod lan;
pub mod plan;
mod ready;
pub mod report;
pub mod trace;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use async_trait::async_trait;
use fabric::ids::MachineId;
use fabric::model::{GuestNic, Subnet, Vni};
use netvirt::directory::Network;
use netvirt::dns::DnsZone;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{EgressPolicy, LabelsByAddress, MachineFirewall, Port, Service};
use netvirt::tap::Tap;
use tokio::net::TcpListener;

pub use self::host::HostSwitches;

/// The seam of networks on this host: makes their switches.
#[async_trait]
pub trait Switches: Send + Sync {
    /// Makes the switch of a network, or reuses one that an earlier daemon has left. Ports that are not among `ports`
    /// are unplugged.
    ///
    /// # Errors
    /// In the user's words. Another try goes on with what is there.
    async fn open(&self, network: &Network, ports: &[Port]) -> Result<Arc<dyn Switch>, String>;

    /// Removes the switches that an earlier daemon has left, except those of these networks.
    ///
    /// # Errors
    /// In the user's words; the others were still tried.
    async fn retain(&self, networks: &BTreeSet<Vni>) -> Result<(), String>;

    /// The requirement of networks that this host lacks; none when it has them all.
    fn missing_requirement(&self) -> Option<&'static str> {
        None
    }

    /// Makes the cards of a virtual machine in its namespace. A simulated guest has none.
    ///
    /// # Errors
    /// In the user's words.
    async fn create_nics(&self, _namespace: OwnedFd, _nics: &[GuestNic], _owner: u32) -> Result<(), String> {
        Ok(())
    }

    /// Keeps machines from these addresses of nodes, whatever way they have to the outside.
    ///
    /// # Errors
    /// In the user's words; the addresses of before stay out of reach.
    async fn block_addresses(&self, nodes: &BTreeSet<IpAddr>) -> Result<(), String>;
}

/// One network on this host.
#[async_trait]
pub trait Switch: Bridge {
    /// Plugs a machine in: its namespace gets this interface and, if `is_default`, the gateway as its default route.
    ///
    /// # Errors
    /// In the user's words; another try does the rest.
    async fn attach(&self, port: &Port, namespace: OwnedFd, interface: &str, is_default: bool) -> Result<(), String>;

    /// Does the slow part of [`Switch::attach`] ahead, for a machine that is still on another node.
    ///
    /// # Errors
    /// In the user's words; attaching does the rest.
    async fn prepare_attach(&self, _port: &Port, _namespace: OwnedFd, _interface: &str) -> Result<(), String> {
        Ok(())
    }

    /// Lets the open connections of a machine pass that comes from another node while it runs.
    ///
    /// # Errors
    /// In the user's words.
    async fn adopt_connections(&self, _port: &Port) -> Result<(), String> {
        Ok(())
    }

    /// Unplugs a machine, if it is plugged in.
    ///
    /// # Errors
    /// In the user's words.
    async fn detach(&self, machine: MachineId) -> Result<(), String>;

    /// Those of these machines that are not plugged in, or only in part.
    ///
    /// # Errors
    /// In the user's words: the network has to be opened anew.
    async fn detached_ports(&self, ports: &[Port]) -> Result<Vec<Port>, String>;

    /// Replaces the firewall rules of all machines here.
    ///
    /// # Errors
    /// In the user's words; the rules of before stay in force.
    async fn set_firewall(&self, guarded: &[MachineFirewall], tagged: &LabelsByAddress) -> Result<(), String>;

    /// Leads the addresses of these services to their machines, and no others. Connections go on when that changes, unless
    /// their machine has gone.
    ///
    /// # Errors
    /// In the user's words; another try does the rest.
    async fn set_services(&self, services: &[Service]) -> Result<(), String>;

    /// Passes packets for these subnets of other networks to the plane, and no others.
    ///
    /// # Errors
    /// In the user's words; another try does the rest.
    async fn route(&self, _subnets: &[Subnet]) -> Result<(), String> {
        Ok(())
    }

    /// Makes the port of a VPN client.
    ///
    /// # Errors
    /// In the user's words.
    async fn admit(&self, _port: &Port) -> Result<Tap, String> {
        Err("this network takes no VPN clients".into())
    }

    /// Gives its machines this way to the outside.
    ///
    /// # Errors
    /// In the user's words; its machines reach each other all the same, and another try does the rest.
    async fn set_egress(&self, egress: &EgressPolicy) -> Result<(), String>;

    /// Sets the names that machines can look up in it.
    fn set_names(&self, names: DnsZone);

    /// Listens at its gateways for connections of its machines to this node. A simulated network has no sockets.
    ///
    /// # Errors
    /// In the user's words.
    fn listen(&self, _port: u16) -> Result<Vec<TcpListener>, String> {
        Ok(Vec::new())
    }

    /// Carries frames from the machines here to other nodes, until the switch is gone.
    async fn forward(&self, plane: Plane, vni: Vni);

    /// Counts of frames that were dropped on their way into the network here, or by its rules, by reason.
    async fn dropped(&self) -> Vec<(String, u64)>;

    /// A setting of this host that may keep its machines from the outside, with a remedy.
    async fn egress_obstacle(&self) -> Option<String>;

    /// Ends the network here, with all ports.
    ///
    /// # Errors
    /// In the user's words.
    async fn close(&self) -> Result<(), String>;
}
