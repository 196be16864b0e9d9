//! Overlay networks for this node's machines. [`plan`] derives the required networks from the ledger, and [`driver`]
//! applies them to the host.

pub(crate) mod driver;
pub(crate) mod guests;
mod host;
mod lan;
mod members;
mod names;
pub(crate) mod plan;
mod readiness;
pub(crate) mod trace;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use async_trait::async_trait;
use fabric::MachineId;
use fabric::model::{GuestNic, Subnet, Vni};
use netvirt::directory::Network;
use netvirt::dns::DnsZone;
use netvirt::plane::{Bridge, Plane};
use netvirt::switch::{
    DhcpLease, EgressPolicy, HostFirewall, LabelsByAddress, MachineFirewall, Port, PortTable, Service,
};
use netvirt::tap::Tap;
use smartnode_port_proxy::dns::SnapshotSource;
use tokio::net::TcpListener;
use tokio::sync::watch;

pub use self::host::HostSwitches;
use crate::error::NetworkError;

/// Creates this host's network switches.
#[async_trait]
pub trait Switches: Send + Sync {
    /// Creates a network's switch, or reuses one left by an earlier daemon. Ports not in `ports` are detached. After an
    /// error, a retry continues from the partial state.
    async fn open(&self, network: &Network, ports: &[Port]) -> Result<Arc<dyn Switch>, NetworkError>;

    /// Removes switches left by an earlier daemon, except those of `networks`. One failure does not stop the other
    /// removals.
    async fn retain(&self, networks: &BTreeSet<Vni>) -> Result<(), NetworkError>;

    /// A networking requirement that this host does not meet, if any.
    fn missing_requirement(&self) -> Option<&'static str> {
        None
    }

    /// This host's default router in `subnet`.
    async fn default_router(&self, _subnet: Subnet) -> Option<IpAddr> {
        None
    }

    /// Creates a VM's NICs in its namespace. Simulated guests have none.
    async fn create_nics(&self, _namespace: OwnedFd, _nics: &[GuestNic], _owner: u32) -> Result<(), NetworkError> {
        Ok(())
    }

    /// Blocks machines from reaching these node addresses, regardless of egress mode. On error, the previous addresses
    /// stay blocked.
    async fn block_addresses(&self, nodes: &BTreeSet<IpAddr>) -> Result<(), NetworkError>;

    /// Restores this node's rules as soon as other software changes the host's ruleset. Returns if the kernel does not
    /// report changes, which leaves the periodic [`Switches::block_addresses`].
    async fn guard_rules(&self) {}

    /// Updates the names that resolve in `networks` while no daemon runs.
    fn update_dns_standby(&self, _networks: &[Vni], _source: SnapshotSource) {}

    /// The host's firewall, or `None` while the node has no network. Marked as changed whenever other software has
    /// changed the ruleset, once this node has restored its own rules.
    fn firewall(&self) -> watch::Receiver<Option<HostFirewall>> {
        watch::channel(None).1
    }

    /// Sets the kernel's rules for published ports. They are in effect while the node has a network.
    async fn set_ports(&self, _ports: PortTable) -> Result<(), NetworkError> {
        Ok(())
    }
}

/// One network on this host.
#[async_trait]
pub trait Switch: Bridge {
    /// Creates `interface` in the machine's namespace and, if `is_default`, a default route via the gateway. Safe to
    /// retry.
    async fn attach(
        &self,
        port: &Port,
        namespace: OwnedFd,
        interface: &str,
        is_default: bool,
    ) -> Result<(), NetworkError>;

    /// Does the slow part of [`Switch::attach`] in advance, for a machine that is still on another node. After an
    /// error, `attach` does the rest.
    async fn prepare_attach(&self, _port: &Port, _namespace: OwnedFd, _interface: &str) -> Result<(), NetworkError> {
        Ok(())
    }

    /// Allows the established connections of a machine that arrives by live migration.
    async fn adopt_connections(&self, _port: &Port) -> Result<(), NetworkError> {
        Ok(())
    }

    /// Fails if this host cannot attach machines to the LAN.
    async fn check_lan(&self) -> Result<(), NetworkError> {
        Ok(())
    }

    /// A guest's lease from the DHCP server of an attached LAN.
    fn dhcp_lease(&self, _machine: MachineId) -> Option<DhcpLease> {
        None
    }

    /// Sets the lease of a guest that arrives by live migration.
    fn set_dhcp_lease(&self, _machine: MachineId, _lease: Option<DhcpLease>) -> Result<(), NetworkError> {
        Ok(())
    }

    /// Detaches a machine if it is attached.
    async fn detach(&self, machine: MachineId) -> Result<(), NetworkError>;

    /// The ports that are not fully attached. After an error, the network must be reopened.
    async fn detached_ports(&self, ports: &[Port]) -> Result<Vec<Port>, NetworkError>;

    /// Replaces the firewall rules of all local machines. On error, the previous rules stay in force.
    async fn set_firewall(&self, firewalls: &[MachineFirewall], labels: &LabelsByAddress) -> Result<(), NetworkError>;

    /// Replaces the set of service addresses that are routed to machines. Existing connections survive unless their
    /// machine is gone. Safe to retry.
    async fn set_services(&self, services: &[Service]) -> Result<(), NetworkError>;

    /// Replaces only the services `old`, which must be in effect. After an error, all services must be set again.
    async fn change_services(&self, old: &[Service], new: &[Service]) -> Result<(), NetworkError>;

    /// Replaces the set of other networks' subnets that are routed to the data plane. Safe to retry.
    async fn set_routes(&self, _subnets: &[Subnet]) -> Result<(), NetworkError> {
        Ok(())
    }

    async fn add_vpn_port(&self, _port: &Port) -> Result<Tap, NetworkError> {
        Err(NetworkError::VpnUnsupported)
    }

    /// Configures egress for the network. On error, its machines can still reach each other. Safe to retry.
    async fn set_egress(&self, egress: &EgressPolicy) -> Result<(), NetworkError>;

    /// Sets the DNS names that machines can resolve.
    fn set_dns_zone(&self, names: DnsZone);

    /// Listens on the gateway addresses for connections from machines to this node. Simulated networks have no sockets.
    fn listen(&self, _port: u16) -> Result<Vec<TcpListener>, NetworkError> {
        Ok(Vec::new())
    }

    /// Forwards frames from local machines to other nodes until the switch is removed.
    async fn forward(&self, plane: Plane, vni: Vni);

    /// Counts of frames dropped on entry or by firewall rules, by reason.
    async fn drop_counts(&self) -> Vec<(String, u64)>;

    /// Describes a host setting that may block egress, and how to fix it.
    async fn diagnose_egress(&self) -> Option<String>;

    /// Removes the network and all its ports from this host.
    async fn close(&self) -> Result<(), NetworkError>;
}
