//! The VM description that a node passes to the monitor. No IO.

use std::net::IpAddr;

use fabric::model::GuestNic;
use serde::{Deserialize, Serialize};

pub const PATH: &str = "/etc/guest.json";
/// The directory in which volumes are mounted, each under its number.
pub const VOLUMES: &str = "/disks";
/// Name of the guest's disk file in a volume.
pub(crate) const DISK: &str = "disk.raw";
/// Name of the UEFI variables file in the first volume.
pub(crate) const UEFI_VARS: &str = "uefi.fd";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The machine ID. cloud-init runs its setup once per ID.
    pub id: String,
    /// Host name.
    pub name: String,
    /// DNS search domain.
    pub domain: String,
    pub resolvers: Vec<IpAddr>,
    /// Public keys for cloud-init.
    pub ssh_keys: Vec<String>,
    /// User data for cloud-init.
    pub cloud_init: String,
    /// Image format (QEMU's name, or `iso`) and virtual disk size in bytes.
    pub image: (String, u64),
    pub hardware: Hardware,
    /// The disks whose volumes are host folders or NFS exports: each disk's number and the volume's name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<(usize, String)>,
    /// Set if the guest migrates from another node instead of booting.
    pub arrival: Option<IncomingMigration>,
}

/// A guest's virtual hardware. Must be identical on both sides of a live migration, which QEMU only partly checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hardware {
    pub memory_bytes: u64,
    pub cpus: u32,
    /// Use KVM instead of emulation.
    pub kvm: bool,
    /// Pass all host CPU features through.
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
    pub uefi: bool,
    /// Use virtio for disks and NICs.
    pub virtio: bool,
    /// The image is a CD.
    pub cd: bool,
    /// One per volume. The guest boots from the first.
    pub disks: Vec<Disk>,
    pub cards: Vec<GuestNic>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Serial number, which identifies the disk in the guest.
    pub serial: String,
    pub read_only: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncomingMigration {
    pub id: String,
    /// See [`GuestLayout::sizes`].
    pub sizes: Vec<u64>,
}

/// The description of a running guest that a migration's destination needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestLayout {
    /// The hardware that the guest was started with.
    pub hardware: Hardware,
    /// Size in bytes of each of the [files](Hardware::files).
    pub sizes: Vec<u64>,
}

impl Hardware {
    /// Keeps only the mitigation features that `source` has, because a guest's CPU must not change during a migration.
    pub fn limit_mitigations_to(&mut self, source: &Hardware) {
        self.mitigations.retain(|feature| source.mitigations.contains(feature));
    }

    /// The volume files that QEMU opens, each with its read-only flag: the disks, then the UEFI variables.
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
