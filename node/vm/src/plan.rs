//! What a node tells the monitor of a virtual machine. Pure.

use std::net::IpAddr;

use fabric::model::GuestNic;
use serde::{Deserialize, Serialize};

/// Where the monitor finds its plan.
pub const PATH: &str = "/etc/guest.json";
/// The directory in which volumes are mounted, each under its number.
pub const VOLUMES: &str = "/disks";
/// The file of a volume that is the guest's disk.
pub(crate) const DISK: &str = "disk.raw";
/// The file of the first volume with the variables of UEFI.
pub(crate) const UEFI_VARS: &str = "uefi.fd";

/// A virtual machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The machine's id: cloud-init sets a guest up once for each.
    pub id: String,
    /// Its host name.
    pub name: String,
    /// The domain in which it looks up short names.
    pub domain: String,
    /// Its name servers.
    pub resolvers: Vec<IpAddr>,
    /// Public keys for cloud-init.
    pub ssh_keys: Vec<String>,
    /// User data for cloud-init.
    pub cloud_init: String,
    /// The format of its image as QEMU names it, or `iso`, and the bytes of the disk in it.
    pub image: (String, u64),
    /// What the guest sees.
    pub hardware: Hardware,
    /// The disks whose volumes are host folders or NFS exports: each disk's number and the volume's name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<(usize, String)>,
    /// The guest does not boot, but comes from another node.
    pub arrival: Option<IncomingMigration>,
}

/// What a guest sees. It must be the same at both ends of a live move: QEMU checks only some of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hardware {
    /// Its memory.
    pub memory_bytes: u64,
    /// Its processors.
    pub cpus: u32,
    /// They are the host's, by KVM, and not emulated.
    pub kvm: bool,
    /// They have all features of the host's.
    pub host_cpu: bool,
    /// The CPU model is x86-64-v3 instead of v2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub x86_64_v3: bool,
    /// CPU features against speculative execution attacks, taken from the host on which the guest booted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mitigations: Vec<String>,
    /// Enables Hyper-V enlightenments under KVM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub windows: bool,
    /// It boots by UEFI.
    pub uefi: bool,
    /// Disks and cards are those of virtio.
    pub virtio: bool,
    /// Its image is a CD.
    pub cd: bool,
    /// One for each volume; it boots from the first.
    pub disks: Vec<Disk>,
    /// Its network cards.
    pub cards: Vec<GuestNic>,
}

/// A disk of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Its serial number, by which the guest finds it.
    pub serial: String,
    /// It can only be read.
    pub read_only: bool,
}

/// A live move that brings a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncomingMigration {
    /// The move's id.
    pub id: String,
    /// See [`Shape::sizes`].
    pub sizes: Vec<u64>,
}

/// What the destination of a live move has to know of a guest that runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestLayout {
    /// What it was started with.
    pub hardware: Hardware,
    /// Bytes of each of its [files](Hardware::files).
    pub sizes: Vec<u64>,
}

impl Hardware {
    /// Drops the mitigation features that a migrating guest did not boot with: its CPU must not change.
    pub fn limit_mitigations_to(&mut self, source: &Hardware) {
        self.mitigations.retain(|feature| source.mitigations.contains(feature));
    }

    /// The files in volumes that QEMU opens, each with whether it can only be read: the disks, then the variables of UEFI.
    pub fn files(&self) -> Vec<(String, bool)> {
        let disks = self.disks.iter().enumerate().map(|(number, disk)| (format!("{number}/{DISK}"), disk.read_only));
        disks.chain(self.uefi.then(|| (format!("0/{UEFI_VARS}"), false))).collect()
    }
}

#[cfg(test)]
pub(crate) fn sample() -> Plan {
    use fabric::model::NicAddress;
    let address =
        |ip: &str, prefix, gateway: &str| NicAddress { ip: ip.parse().unwrap(), prefix, gateway: gateway.parse().ok() };
    let addresses = vec![address("10.1.0.5", 16, "10.1.0.1"), address("fd00::5", 64, "fd00::1")];
    Plan {
        id: "0".repeat(32),
        name: "web".into(),
        domain: "acme.internal".into(),
        resolvers: vec!["10.1.0.1".parse().unwrap()],
        ssh_keys: vec!["ssh-ed25519 AAAA \"anna\": #1".into()],
        cloud_init: String::new(),
        image: ("qcow2".into(), 1 << 30),
        hardware: Hardware {
            memory_bytes: 1 << 30,
            cpus: 2,
            kvm: false,
            host_cpu: false,
            x86_64_v3: false,
            mitigations: Vec::new(),
            windows: false,
            uefi: true,
            virtio: true,
            cd: false,
            disks: vec![Disk { serial: "disk".into(), read_only: false }],
            cards: vec![GuestNic { mac: [2, 0, 0, 0, 0, 5], mtu: 1400, addresses }],
        },
        folders: Vec::new(),
        arrival: None,
    }
}
