//! Virtual machine types: guest NICs and host hypervisor capabilities.

use std::net::{IpAddr, Ipv4Addr};

/// The node's address as a guest sees it. It is the source of DHCP replies, health checks and published-port
/// connections.
pub const GUEST_FACING_IP: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 1);
/// The first argument passed to this binary inside a VM's container.
pub const IN_VM_FLAG: &str = "--in-vm";
/// The abstract socket of a VM's monitor, in the machine's network namespace.
pub const MONITOR_SOCKET: &[u8] = b"smartnode-monitor";
/// The `exec` command that connects stdin and stdout to a VM's VNC display.
pub const SCREEN_COMMAND: &str = "smartnode-screen";
/// The `exec` command that makes a guest discard the unused blocks of its file systems.
pub const TRIM_COMMAND: &str = "smartnode-trim";
/// Disk image label: the QEMU format name, or `iso`.
pub const DISK_FORMAT_LABEL: &str = "smartnode.disk.format";
/// Disk image label: the virtual size in bytes, or 0 if unknown.
pub const DISK_BYTES_LABEL: &str = "smartnode.disk.bytes";
/// Name of the single file in a disk image.
pub const DISK_FILE: &str = "disk";
/// Maximum length of a CPU model name.
pub const PROCESSOR_BYTES_MAX: usize = 80;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MachineKind {
    /// Processes that share the host kernel.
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

/// How a node decides whether its virtual machines use KVM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KvmMode {
    /// Use KVM if it passes a test.
    #[default]
    Auto,
    /// Use KVM if QEMU can initialize it, without booting a kernel first.
    SkipTest,
    /// Always emulate.
    Off,
}

impl std::str::FromStr for KvmMode {
    type Err = serde::de::value::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "auto" => Ok(KvmMode::Auto),
            "skip-test" => Ok(KvmMode::SkipTest),
            "off" => Ok(KvmMode::Off),
            _ => Err(serde::de::Error::custom("expected auto, skip-test or off")),
        }
    }
}

/// A virtual machine's network interface.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct GuestNic {
    pub mac: [u8; 6],
    pub mtu: u16,
    pub addresses: Vec<NicAddress>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NicAddress {
    pub ip: IpAddr,
    /// Subnet prefix length.
    pub prefix: u8,
    /// The default gateway. Only set on the first NIC.
    pub gateway: Option<IpAddr>,
}

impl GuestNic {
    pub fn v4(&self) -> Option<NicAddress> {
        self.addresses.iter().copied().find(|address| address.ip.is_ipv4())
    }
}

/// A host's virtualization capabilities.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Hypervisor {
    /// Major and minor version of QEMU.
    pub version: (u16, u16),
    /// Whether KVM has successfully booted a kernel. Otherwise the CPU is emulated.
    pub has_kvm: bool,
    pub has_uefi: bool,
    /// CPU vendor and model.
    pub processor: String,
}

impl Hypervisor {
    /// Prefix of the `Display` output when KVM is available. It must not change: the API reports only that text, and
    /// [`Self::describes_kvm`] parses it.
    const KVM: &str = "KVM";

    /// Recovers `has_kvm` from the `Display` form.
    pub fn describes_kvm(description: &str) -> bool {
        description.starts_with(Self::KVM)
    }

    /// `KVM` or `emulation`.
    pub fn accelerator(&self) -> &'static str {
        if self.has_kvm { Self::KVM } else { "emulation" }
    }

    /// Whether `processor` is printable ASCII within the length limit.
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
