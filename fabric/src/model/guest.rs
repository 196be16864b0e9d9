//! Virtual machines: their cards, and what hosts have for them. Pure.

use std::net::{IpAddr, Ipv4Addr};

/// The address from which a node reaches a guest: for DHCP, health checks and published ports.
pub const GUEST_PEER: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 1);
/// First argument of this program in the container of a virtual machine.
pub const GUEST_ROLE: &str = "--in-vm";
/// Name of the abstract socket at which the monitor of a virtual machine listens, in the machine's network namespace.
pub const MONITOR_SOCKET: &[u8] = b"smartnode-monitor";
/// The program that `exec` names to get the screen of a virtual machine: its input and output are those of VNC.
pub const SCREEN_COMMAND: &str = "smartnode-screen";
/// Label of a disk's image: its format as QEMU names it, or `iso`.
pub const DISK_FORMAT_LABEL: &str = "smartnode.disk.format";
/// Label of a disk's image: the bytes that a guest sees of it, 0 if unknown.
pub const DISK_BYTES_LABEL: &str = "smartnode.disk.bytes";
/// The only file of a disk's image.
pub const DISK_FILE: &str = "disk";
/// Bytes of the name of a processor.
pub const PROCESSOR_BYTES_MAX: usize = 80;

/// What a machine is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MachineKind {
    /// Programs on the kernel of their host.
    #[default]
    Container,
    /// A virtual machine, with a kernel of its own.
    Vm,
}

impl MachineKind {
    pub(crate) fn is_default(&self) -> bool {
        *self == MachineKind::default()
    }
}

/// A network card of a virtual machine.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct GuestNic {
    /// Its hardware address.
    pub mac: [u8; 6],
    /// Bytes of the largest packet.
    pub mtu: u16,
    /// Its addresses.
    pub addresses: Vec<NicAddress>,
}

/// An address of a card.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NicAddress {
    /// The address.
    pub ip: IpAddr,
    /// Bits of its subnet.
    pub prefix: u8,
    /// The way to the outside, which only the first card has.
    pub gateway: Option<IpAddr>,
}

impl GuestNic {
    /// Its IPv4 address.
    pub fn v4(&self) -> Option<NicAddress> {
        self.addresses.iter().copied().find(|address| address.ip.is_ipv4())
    }
}

/// How a host runs virtual machines.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Hypervisor {
    /// Major and minor version of QEMU.
    pub version: (u16, u16),
    /// KVM has started a kernel. Otherwise the processor is emulated.
    pub has_kvm: bool,
    /// It has the firmware for UEFI.
    pub has_uefi: bool,
    /// Vendor and model of its processor.
    pub processor: String,
}

impl Hypervisor {
    /// `KVM` or `emulation`.
    pub fn accelerator(&self) -> &'static str {
        if self.has_kvm { "KVM" } else { "emulation" }
    }

    /// Whether its text is one that a node makes.
    pub fn is_valid(&self) -> bool {
        self.processor.len() <= PROCESSOR_BYTES_MAX && self.processor.bytes().all(|byte| matches!(byte, b' '..=b'~'))
    }
}

impl std::fmt::Display for Hypervisor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Hypervisor { version: (major, minor), processor, .. }, accelerator) = (self, self.accelerator());
        write!(f, "{accelerator}, QEMU {major}.{minor}, {}UEFI, {processor}", if self.has_uefi { "" } else { "no " })
    }
}
