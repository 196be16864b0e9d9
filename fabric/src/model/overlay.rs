//! Records of networks in the ledger, and interfaces of machines.

use std::net::IpAddr;

use rkyv::{Archive, Deserialize, Serialize};

use super::firewall::FirewallRule;
use super::{Mac, Name, Subnet, Vni};
use crate::ids::MachineId;
use crate::records;

/// Name of a tenant's default network, which is created on first use. A machine joins it unless its spec lists other
/// networks.
pub const DEFAULT_NETWORK: &str = "default";

/// A network of a tenant.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NetworkRecordV1 {
    /// Unique in the cluster.
    pub vni: Vni,
    pub tenant: Name,
    /// Unique within the tenant.
    pub name: Name,
    /// One IPv4 subnet, one IPv6 subnet, or both.
    pub subnets: Vec<Subnet>,
    /// Largest IP packet in the network, bytes; none lets the nodes choose.
    pub mtu: Option<u16>,
    /// Firewall rules for all machines in the network. They are evaluated after a machine's own rules.
    pub firewall: Vec<FirewallRule>,
    /// Offset of the last address assigned in each subnet. Allocation continues after it, so addresses are reused as
    /// late as possible.
    pub last_assigned: Vec<u64>,
    /// Creation time, Unix milliseconds.
    pub created_ms: u64,
    /// Ledger index of the last change, except for assignments of addresses.
    pub revision: u64,
}
pub type NetworkRecord = NetworkRecordV1;

/// A network attachment requested in a machine spec.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AttachmentV1 {
    /// A network of the machine's tenant.
    pub network: Name,
    /// Static addresses, at most one per subnet. Subnets without one assign an address automatically.
    pub addresses: Vec<IpAddr>,
}
pub type Attachment = AttachmentV1;

/// A machine's interface in a network. Its addresses stay the same for as long as the machine has a record.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct InterfaceV1 {
    pub vni: Vni,
    /// One address for each subnet of the network, in the same order.
    pub addresses: Vec<IpAddr>,
}
pub type Interface = InterfaceV1;

impl InterfaceV1 {
    /// The MAC address of this interface on `machine`.
    pub fn mac(&self, machine: MachineId) -> Mac {
        Mac::for_interface(machine, self.vni)
    }

    /// All addresses reserved by this interface, including the link-local one derived from its MAC.
    pub fn reserved_addresses(&self, machine: MachineId) -> impl Iterator<Item = IpAddr> + '_ {
        let link_local = IpAddr::V6(self.mac(machine).link_local());
        self.addresses.iter().copied().chain([link_local])
    }
}

/// The default network MTU. Between nodes, TCP segments are clamped a little lower, to fit one datagram each.
pub const MTU: u16 = 1_400;

records!(NetworkRecordV1 = (24, 1));
