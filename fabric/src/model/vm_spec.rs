//! Validation and derived values for virtual machine specs.

use std::net::IpAddr;

use super::check::rule::{Invalid, check_arguments, check_at_most, invalid};
use super::guest::{GuestNic, Hypervisor, MachineKind};
use super::{MachineOptions, MachineSpec, capability_bits};
use crate::human;
use crate::reason;
use crate::reason::Reason;

/// Memory that QEMU may use beyond the guest's: some 40 MiB with KVM, 150 MiB for emulation, and buffers for a move.
const OVERHEAD_BYTES: u64 = 320 << 20;
/// The host's page tables and KVM's each take up to 1/512 of the guest's memory, and both count towards the cgroup's limit.
const PAGE_TABLE_DIVISOR: u64 = 256;
const OVERHEAD_BYTES_PER_CPU: u64 = 8 << 20;
const CPU_V2: &str = "x86-64-v2";
const CPU_V3: &str = "x86-64-v3";
const MEMORY_BYTES_MIN: u64 = 128 << 20;
const CPUS_MAX: u32 = 255;
const DISKS_MAX: usize = 12;
/// The SATA controller has six ports, and one is for a CD.
const SATA_DISKS_MAX: usize = 5;
const SSH_KEYS_MAX: usize = 32;
const CLOUD_INIT_BYTES_MAX: usize = 32 << 10;

impl Hypervisor {
    /// Appended to `processor` on hosts that do not support x86-64-v3. The gossip format is frozen and has no separate
    /// field for this.
    pub const V2_ONLY_SUFFIX: &str = " (x86-64-v2)";
}

impl MachineOptions {
    /// The values of `cpu_model`.
    pub const CPU_MODELS: [&str; 2] = [CPU_V2, CPU_V3];

    /// Whether the guest's CPU model is x86-64-v3.
    pub fn needs_cpu_v3(&self) -> bool {
        self.cpu_model == CPU_V3
    }

    pub fn is_vm(&self) -> bool {
        self.kind == MachineKind::Vm
    }

    /// Whether a VM may use any IP address on a LAN, as a container with `NET_ADMIN` can.
    pub fn is_lan_router(&self) -> bool {
        let is_net_admin = |name: &String| capability_bits(name) == capability_bits("NET_ADMIN");
        self.is_vm() && !self.cap_add.is_empty() && self.cap_add.iter().all(is_net_admin)
    }

    /// Explains why a host cannot run the machine, as a phrase that follows the node name.
    pub fn unmet_requirement(&self, hypervisor: Option<&Hypervisor>) -> Option<Reason> {
        match hypervisor {
            _ if !self.is_vm() => None,
            None => Some(reason!(HasNoQemu)),
            Some(it) if self.uefi && !it.has_uefi => Some(reason!(HasNoUefi)),
            Some(it) if self.host_cpu && !it.has_kvm => Some(reason!(HasNoKvm)),
            Some(it) if self.needs_cpu_v3() && it.has_kvm && it.processor.ends_with(Hypervisor::V2_ONLY_SUFFIX) => {
                Some(reason!(HasOldCpu))
            }
            Some(_) => None,
        }
    }

    /// The address at which the node reaches a running VM.
    pub fn guest_address(&self) -> Option<IpAddr> {
        self.cards.iter().find_map(GuestNic::v4).map(|address| address.ip)
    }
}

impl MachineSpec {
    /// The guest's memory size: the burst limit if set, otherwise the guaranteed memory, rounded down to whole MiB.
    pub fn guest_memory_bytes(&self) -> u64 {
        self.resources.burst_memory_bytes.unwrap_or(self.resources.memory_bytes) >> 20 << 20
    }

    /// The memory limit for the guest plus its QEMU process.
    pub fn vm_memory_limit_bytes(&self) -> u64 {
        let (memory, cpus) = (self.guest_memory_bytes(), u64::from(self.guest_cpus()));
        memory.saturating_add(OVERHEAD_BYTES + memory / PAGE_TABLE_DIVISOR + cpus * OVERHEAD_BYTES_PER_CPU)
    }

    /// The number of vCPUs: the burst limit if set, otherwise the guaranteed CPU, rounded up to whole cores.
    pub fn guest_cpus(&self) -> u32 {
        self.resources.burst_cpu_millis.unwrap_or(self.resources.cpu_millis).div_ceil(1000).clamp(1, CPUS_MAX)
    }
}

/// Rejects container-only fields on a VM and VM-only fields on a container, and validates the VM fields.
pub(crate) fn check_kind(spec: &MachineSpec) -> Result<(), Invalid> {
    let options = &spec.options;
    let first_set = |fields: &[(&'static str, bool)]| fields.iter().find(|(_, is_set)| *is_set).map(|(name, _)| *name);
    if !options.cards.is_empty() {
        return Err(invalid("cards", options.cards.len(), reason!(NodeAssignedField)));
    }
    if !options.is_vm() {
        let cloud_init_fields =
            [("ssh_keys", !options.ssh_keys.is_empty()), ("cloud_init", !options.cloud_init.is_empty())];
        let field =
            first_set(&[("uefi", options.uefi), ("host_cpu", options.host_cpu), ("no_virtio", options.no_virtio)])
                .or(first_set(&cloud_init_fields));
        let field = field.or(first_set(&[("cpu_model", !options.cpu_model.is_empty()), ("windows", options.windows)]));
        return field.map_or(Ok(()), |field| Err(invalid(field, "given", reason!(VmOnly))));
    }
    let container_field = first_set(&[
        ("command", !spec.command.is_empty()),
        ("env", !spec.env.is_empty() || !options.unset_env.is_empty()),
        ("entrypoint", options.entrypoint.is_some() || options.engine),
        ("workdir", !options.workdir.is_empty()),
        ("user", !options.user.is_empty()),
        ("init", !options.init.is_default()),
        ("stop_signal", !options.stop_signal.is_empty()),
        ("shm_bytes", options.shm_bytes.is_some()),
        ("ulimits", !options.ulimits.is_empty()),
        ("sysctls", !options.sysctls.is_empty()),
        ("hosts", !options.hosts.is_empty()),
        ("read_only", options.read_only),
        ("tmpfs", !options.tmpfs.is_empty()),
        ("folders", !options.folders.is_empty()),
        ("cap_add", !options.cap_add.is_empty() && !options.is_lan_router()),
        ("cap_drop", !options.cap_drop.is_empty()),
        ("devices", !options.devices.is_empty()),
        ("builder", options.builder),
        ("files", !options.files.is_empty()),
        ("secrets", !options.secrets.is_empty()),
        ("kv", !options.kv.is_empty()),
        ("api", options.api),
    ]);
    if let Some(field) = container_field {
        return Err(invalid(field, "given", reason!(ContainerOnly)));
    }
    check_hardware(spec)?;
    check_arguments("ssh_keys", &options.ssh_keys, SSH_KEYS_MAX, CLOUD_INIT_BYTES_MAX)?;
    if options.ssh_keys.iter().any(|key| !key.contains(' ') || key.contains(char::is_control) || key.starts_with('-')) {
        return Err(invalid("ssh_keys", "other text", reason!(SshKeySyntax)));
    }
    check_at_most("cloud_init", options.cloud_init.len(), CLOUD_INIT_BYTES_MAX, "bytes")
}

fn check_hardware(spec: &MachineSpec) -> Result<(), Invalid> {
    let options = &spec.options;
    if spec.guest_memory_bytes() < MEMORY_BYTES_MIN {
        let rule = reason!(VmMemoryRange);
        return Err(invalid("memory_bytes", human::bytes(spec.guest_memory_bytes()), rule));
    }
    if !options.cpu_model.is_empty()
        && (options.host_cpu || !MachineOptions::CPU_MODELS.contains(&options.cpu_model.as_str()))
    {
        return Err(invalid("cpu_model", &options.cpu_model, reason!(CpuModelSyntax)));
    }
    if options.has_subpaths() {
        return Err(invalid("volumes", options.volumes.join(", "), reason!(VmSubpath)));
    }
    if options.root_disk().is_none() {
        return Err(invalid("volumes", options.volumes.join(", "), reason!(VmNeedsDisk)));
    }
    if spec.networks.is_empty() && (spec.ports().next().is_some() || !options.domains.is_empty()) {
        return Err(invalid("networks", "none", reason!(VmNeedsNetwork)));
    }
    check_at_most("volumes", options.volumes.len(), if options.no_virtio { SATA_DISKS_MAX } else { DISKS_MAX }, "disks")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm() -> MachineSpec {
        let mut spec = MachineSpec::new("debian".parse().unwrap());
        (spec.options.kind, spec.options.volumes) = (MachineKind::Vm, vec!["disk:/".into()]);
        spec.resources.memory_bytes = 1 << 30;
        spec
    }

    #[test]
    fn each_kind_refuses_the_fields_of_the_other() {
        type Mutation = fn(&mut MachineSpec);
        let cases: [(&str, Mutation); 10] = [
            ("cpu_model", |spec| spec.options.cpu_model = "max,+vmx".into()),
            ("cpu_model", |spec| (spec.options.cpu_model, spec.options.host_cpu) = (CPU_V3.into(), true)),
            ("windows", |spec| (spec.options.kind, spec.options.windows) = (MachineKind::Container, true)),
            ("command", |spec| spec.command = vec!["sh".into()]),
            ("devices", |spec| spec.options.devices = vec!["/dev/kvm".into()]),
            ("memory_bytes", |spec| spec.resources.memory_bytes = 64 << 20),
            ("volumes", |spec| spec.options.volumes.clear()),
            ("ssh_keys", |spec| spec.options.ssh_keys = vec!["-----BEGIN OPENSSH PRIVATE KEY-----".into()]),
            ("cloud_init", |spec| spec.options.cloud_init = "#".repeat(40_000)),
            ("uefi", |spec| (spec.options.kind, spec.options.uefi) = (MachineKind::Container, true)),
        ];
        assert_eq!((check_kind(&vm()), vm().options.needs_level()), (Ok(()), 4));
        for (field, break_it) in cases {
            let mut broken = vm();
            break_it(&mut broken);
            assert_eq!(check_kind(&broken).unwrap_err().field, field);
        }
    }

    #[test]
    fn net_admin_is_the_only_capability_of_a_vm() {
        let mut spec = vm();
        spec.options.cap_add = vec!["cap_net_admin".into()];
        assert_eq!((check_kind(&spec), spec.options.needs_level()), (Ok(()), 6));
        spec.options.cap_add.push("ALL".into());
        assert_eq!(check_kind(&spec).unwrap_err().field, "cap_add");
    }

    #[test]
    fn qemu_allowance_grows_with_memory_and_cpus() {
        for (memory_gib, cpus, allowance_mib) in [(1, 1, 332), (256, 32, 1600)] {
            let mut spec = vm();
            (spec.resources.memory_bytes, spec.resources.cpu_millis) = (memory_gib << 30, cpus * 1000);
            assert_eq!((spec.vm_memory_limit_bytes() - spec.guest_memory_bytes()) >> 20, allowance_mib);
        }
    }

    #[test]
    fn v3_needs_level_5_and_a_capable_host() {
        let options = MachineOptions { cpu_model: CPU_V3.into(), ..vm().options };
        assert_eq!((options.needs_level(), MachineOptions { windows: true, ..vm().options }.needs_level()), (5, 5));
        for (has_kvm, processor, fits) in
            [(true, "Xeon", true), (true, "Xeon (x86-64-v2)", false), (false, "Xeon (x86-64-v2)", true)]
        {
            let host = Hypervisor { has_kvm, processor: processor.into(), ..Hypervisor::default() };
            assert_eq!(options.unmet_requirement(Some(&host)).is_none(), fits);
        }
    }

    #[test]
    fn guest_size_follows_burst_limits() {
        let mut spec = vm();
        assert_eq!((spec.guest_cpus(), spec.guest_memory_bytes()), (1, 1 << 30));
        (spec.resources.burst_cpu_millis, spec.resources.burst_memory_bytes) = (Some(2_500), Some((2 << 30) + 7));
        assert_eq!((spec.guest_cpus(), spec.guest_memory_bytes()), (3, 2 << 30));
    }
}
