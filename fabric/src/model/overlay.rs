//! Records of networks in the ledger, and interfaces of machines.

use std::net::IpAddr;

use rkyv::{Archive, Deserialize, Serialize};

use super::firewall::FirewallRule;
use super::{Mac, Name, Subnet, Vni};
use crate::ids::MachineId;
use crate::records;

/// A tenant's default network, which its machines join unless their specs name others. It is created when it is first
/// needed.
pub const DEFAULT_NETWORK: &str = "default";

/// A network of a tenant.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NetworkRecordV1 {
    /// Its number, unique in the cluster.
    pub vni: Vni,
    /// Its tenant.
    pub tenant: Name,
    /// Unique within the tenant.
    pub name: Name,
    /// Its addresses: one subnet of IPv4, one of IPv6, or both.
    pub subnets: Vec<Subnet>,
    /// Largest IP packet in the network, bytes; none lets the nodes choose.
    pub mtu: Option<u16>,
    /// Firewall rules for all its machines, which come after the machines' own rules.
    pub firewall: Vec<FirewallRule>,
    /// The last address that was assigned in each subnet, as the distance from its first address. The search for the
    /// next one begins after it, so that an address is reused as late as possible.
    pub last_assigned: Vec<u64>,
    /// When it was made, Unix milliseconds.
    pub created_ms: u64,
    /// Ledger index of the last change, except for assignments of addresses.
    pub revision: u64,
}
/// Current version of a network's record.
pub type NetworkRecord = NetworkRecordV1;

/// A network that a machine joins, as its spec asks for it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AttachmentV1 {
    /// A network of the machine's tenant.
    pub network: Name,
    /// Requested addresses, at most one for each subnet. In the other subnets an address is assigned.
    pub addresses: Vec<IpAddr>,
}
/// Current version of an attachment.
pub type Attachment = AttachmentV1;

/// A machine's interface in a network. Its addresses stay the same for as long as the machine has a record.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct InterfaceV1 {
    /// The network.
    pub vni: Vni,
    /// One address for each subnet of the network, in the same order.
    pub addresses: Vec<IpAddr>,
}
/// Current version of an interface.
pub type Interface = InterfaceV1;

impl InterfaceV1 {
    /// Its hardware address, if it belongs to `machine`.
    pub fn mac(&self, machine: MachineId) -> Mac {
        Mac::of(machine, self.vni)
    }

    /// All addresses that no other machine in the network may have, including the link-local one that follows from its
    /// hardware address.
    pub fn claims(&self, machine: MachineId) -> impl Iterator<Item = IpAddr> + '_ {
        let link_local = IpAddr::V6(self.mac(machine).link_local());
        self.addresses.iter().copied().chain([link_local])
    }
}

/// Bytes of a packet in a network whose MTU is left to the nodes: with the headers of the tunnel it fits the paths of 1,500
/// bytes that are usual, so that a frame is a datagram.
pub const MTU: u16 = 1_400;

records!(NetworkRecordV1 = (24, 1));
