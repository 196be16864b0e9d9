//! Runs VMs as containers. Rewrites a VM's launch parameters so that its container runs the monitor, the process that
//! controls QEMU.

use std::task::Poll;
use std::time::Duration;

use fabric::model::{
    DISK_BYTES_LABEL, DISK_FORMAT_LABEL, GuestNic, Hypervisor, IN_VM_FLAG, INTERNAL_DOMAIN, ImageConfig, MTU,
    MachineRecord, MachineSpec, NicAddress, Probe, VolumeMount,
};
use fabric::{Code, Refusal};
use raft_store::state::State;
use smartnode_runtime::Launch;
use smartnode_vm::plan::{self, Disk, Hardware, Plan};

use crate::agent::Agent;

/// Default guest shutdown timeout.
const SHUTDOWN_TIMEOUT_MS: u64 = smartnode_api_types::limits::VM_STOP_TIMEOUT_MS;
/// Default health check start period, which gives the guest time to boot.
const HEALTH_START_PERIOD_MS: u64 = 300_000;
/// Poll interval while the hypervisor probe is pending.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const DISK_SERIAL_BYTES_MAX: usize = 20;

impl Agent {
    /// Waits for the hypervisor probe. Fails if this host cannot run the machine.
    pub async fn hypervisor(&self, record: &MachineRecord) -> Result<Hypervisor, Refusal> {
        loop {
            if let Poll::Ready(probed) = self.host.hypervisor() {
                return match record.spec.options.unmet_requirement(probed.as_ref()) {
                    Some(missing) => Err(Refusal::new(Code::Unsupported, format!("{} {missing}", self.cluster.name()))),
                    None => Ok(probed.unwrap_or_default()),
                };
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// The volume mounts in guest disk order.
fn ordered_mounts(spec: &MachineSpec) -> Vec<VolumeMount> {
    let mut mounts: Vec<VolumeMount> = spec.options.mounts().collect();
    mounts.sort_by_key(|mount| !mount.is_root_disk());
    mounts
}

fn guest_nics(state: &State, record: &MachineRecord) -> Option<Vec<GuestNic>> {
    let nics = record.interfaces.iter().enumerate().map(|(number, interface)| {
        let network = state.networks.get(&interface.vni)?;
        let addresses = interface.addresses.iter().zip(&network.subnets).map(|(ip, subnet)| NicAddress {
            ip: *ip,
            prefix: subnet.prefix(),
            gateway: subnet.gateway().filter(|_| number == 0),
        });
        Some(GuestNic {
            mac: interface.mac(record.id).0,
            mtu: network.mtu.unwrap_or(MTU),
            addresses: addresses.collect(),
        })
    });
    nics.collect()
}

/// Returns the disk index and mount source of each external volume, for [`Plan::folders`].
fn external_folders(state: &State, record: &MachineRecord) -> Vec<(usize, String)> {
    let folder = |(number, mount): (usize, VolumeMount)| {
        let volume = state.volume_by_name(&record.tenant, &mount.volume()?)?;
        volume.options.outside.is_some().then_some((number, mount.source))
    };
    ordered_mounts(&record.spec).into_iter().enumerate().filter_map(folder).collect()
}

impl Agent {
    /// On a LAN, the router and name server need not have the subnet's first address. Uses this host's router instead.
    async fn use_lan_router(&self, record: &MachineRecord, mut plan: Plan) -> Result<Plan, Refusal> {
        let subnets = self.cluster.ledger().read(|state| {
            let network = state.networks.get(&record.interfaces.first()?.vni)?;
            state.lan_of(network).map(|_| network.subnets.clone())
        });
        for subnet in subnets.unwrap_or_default() {
            let Some(router) = self.network()?.default_router(subnet).await else { continue };
            let addresses = plan.hardware.cards.iter_mut().flat_map(|nic| &mut nic.addresses);
            let servers = addresses.filter_map(|it| it.gateway.as_mut()).chain(&mut plan.resolvers);
            servers.filter(|it| subnet.contains(**it)).for_each(|it| *it = router);
        }
        Ok(plan)
    }

    /// Builds the plan for running a VM on this node.
    ///
    /// # Errors
    /// Fails if this host cannot run the VM or its image is not a disk image.
    pub async fn guest_plan(&self, record: &MachineRecord, launch: &Launch) -> Result<Plan, Refusal> {
        let (spec, options, labels) = (&record.spec, &record.spec.options, &launch.config.labels);
        // Reject images with extra files: the monitor could load one as a library, and it has access to devices that
        // tenants must not get.
        let is_bare = self.images.store().inspect(self.images.local_variant(record)).await?.entries <= 2;
        let Some(format) = labels.get(DISK_FORMAT_LABEL).filter(|_| is_bare) else {
            let message =
                format!("image {} is not a virtual machine disk: expected qcow2, raw, VMDK, OVA or ISO", spec.image);
            return Err(Refusal::new(Code::Image, message));
        };
        let disk = |mount: VolumeMount| {
            let name = mount.path.rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("root");
            let serial =
                name.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-').take(DISK_SERIAL_BYTES_MAX).collect();
            Disk { serial, read_only: mount.read_only }
        };
        let nic_list = self.cluster.ledger().read(|state| guest_nics(state, record));
        let kvm = self.hypervisor(record).await?.has_kvm;
        let has_mitigations = kvm && !options.host_cpu;
        let hardware = Hardware {
            memory_bytes: spec.guest_memory_bytes(),
            cpus: spec.guest_cpus(),
            kvm,
            x86_64_v3: options.needs_cpu_v3(),
            mitigations: if has_mitigations { self.host.cpu_mitigations() } else { Vec::new() },
            windows: options.windows,
            host_cpu: options.host_cpu,
            uefi: options.uefi,
            virtio: !options.no_virtio,
            cd: format == "iso",
            disks: ordered_mounts(spec).into_iter().map(disk).collect(),
            cards: nic_list.ok_or_else(|| {
                Refusal::new(Code::NotReady, "this node has not received the machine's network configuration yet")
            })?,
        };
        let plan = Plan {
            id: record.id.to_string(),
            name: if options.hostname.is_empty() { record.name.to_string() } else { options.hostname.clone() },
            domain: format!("{}.{INTERNAL_DOMAIN}", record.tenant),
            resolvers: launch.resolvers.clone(),
            ssh_keys: options.ssh_keys.clone(),
            cloud_init: options.cloud_init.clone(),
            image: (format.clone(), labels.get(DISK_BYTES_LABEL).and_then(|bytes| bytes.parse().ok()).unwrap_or(0)),
            hardware,
            folders: self.cluster.ledger().read(|state| external_folders(state, record)),
            arrival: None,
        };
        self.use_lan_router(record, plan).await
    }
}

/// Rewrites the launch to run the monitor with `plan`. Its entry point must already be the node binary.
pub fn configure_monitor(launch: &mut Launch, record: &MachineRecord, plan: &Plan) {
    let strings = |items: &[&str]| items.iter().map(|item| (*item).to_owned()).collect::<Vec<_>>();
    let (spec, order) = (&mut launch.spec, ordered_mounts(&record.spec));
    // The image must not influence how the monitor runs.
    launch.config = ImageConfig::default();
    spec.command = strings(&[IN_VM_FLAG, "monitor"]);
    let options = &mut spec.options;
    let numbered = order.iter().enumerate().filter_map(|(number, disk)| {
        let mount = options.mounts().find(|mount| mount.path == disk.path)?;
        Some(VolumeMount { path: format!("{}/{number}", plan::VOLUMES), ..mount }.to_string())
    });
    options.volumes = numbered.collect();
    options.files = [(plan::PATH.to_owned(), serde_json::json!(plan).to_string())].into();
    (options.cloud_init, options.ssh_keys) = Default::default();
    options.cards.clone_from(&plan.hardware.cards);
    let devices = [("/dev/net/tun", !options.cards.is_empty()), ("/dev/kvm", plan.hardware.kvm)];
    options.devices = devices.iter().filter(|(_, is_needed)| *is_needed).map(|(path, _)| (*path).to_owned()).collect();
    // `NET_ADMIN` applies to the guest's LAN port, not to QEMU.
    options.cap_add.clear();
    (options.cap_drop, options.tmpfs) = (strings(&["ALL"]), strings(&["/run:size=4m"]));
    (options.tty, options.read_only, options.no_new_privileges) = (true, true, true);
    options.stop_timeout_ms.get_or_insert(SHUTDOWN_TIMEOUT_MS);
    if let Ok(Some(probe)) = options.health.probe() {
        if let (Probe::Exec(argv), Some([binary])) = (probe, options.entrypoint.as_deref()) {
            options.health.test = [strings(&["CMD", binary, IN_VM_FLAG, "exec", "none", "--"]), argv].concat();
        }
        if options.health.start_period_ms == 0 {
            options.health.start_period_ms = HEALTH_START_PERIOD_MS;
        }
    }
}

/// Rewrites the launch to run the monitor if the machine is a VM.
pub(crate) async fn adapt_launch(agent: &Agent, record: &MachineRecord, launch: &mut Launch) -> Result<(), Refusal> {
    if record.spec.options.is_vm() {
        let plan = agent.guest_plan(record, launch).await?;
        configure_monitor(launch, record, &plan);
    }
    Ok(())
}
