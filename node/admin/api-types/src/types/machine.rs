//! Machines.

mod process;

use std::collections::BTreeMap;
use std::fmt;

use fabric::human;
use fabric::model::{self, PortKind};
use serde::{Deserialize, Serialize};

use super::{Attachment, Interface, LeftDisk, NodeName, OnLoss, PastMove, format_rules, parse_name, parse_rules};
use crate::backend::views::{MachineView, NewMachine};
use crate::failure::Failure;

pub use process::*;

/// The restart policy of a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Restart {
    /// Restart regardless of the exit code.
    #[default]
    Always,
    /// Restart only after a failure.
    OnFailure,
    /// Never restart.
    Never,
}

/// The protocol of a published port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
    /// TCP with a PROXY protocol version 1 header that carries the client's address.
    Proxy,
}

impl Protocol {
    fn is_default(&self) -> bool {
        *self == Protocol::default()
    }
}

/// A host port on every node that forwards to a machine port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Publish {
    /// Host address to listen on. Defaults to all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip: Option<String>,
    /// Port of the host.
    pub host_port: u16,
    /// Port of the machine.
    pub machine_port: u16,
    /// Protocol. Default: TCP.
    #[serde(default, skip_serializing_if = "Protocol::is_default")]
    pub protocol: Protocol,
    /// Always forward through the node's proxy, and never with the kernel's DNAT.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_dnat: bool,
}

impl Publish {
    /// A TCP port published on all host addresses.
    pub fn new(host_port: u16, machine_port: u16) -> Self {
        Publish { ip: None, host_port, machine_port, protocol: Protocol::Tcp, no_dnat: false }
    }
}

impl fmt::Display for Publish {
    /// The CLI syntax: `8080:80`, `[::1]:53:53/udp`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.ip {
            Some(ip) if ip.contains(':') => write!(f, "[{ip}]:")?,
            Some(ip) => write!(f, "{ip}:")?,
            None => {}
        }
        let protocol = match self.protocol {
            Protocol::Tcp => "",
            Protocol::Udp => "/udp",
            Protocol::Proxy => "/proxy",
        };
        let option = match self.protocol {
            _ if !self.no_dnat => "",
            Protocol::Tcp => "/no-dnat",
            _ => ",no-dnat",
        };
        write!(f, "{}:{}{protocol}{option}", self.host_port, self.machine_port)
    }
}

/// The desired state of a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Desired {
    /// Running.
    #[default]
    Running,
    /// Stopped, with its disk kept.
    Stopped,
    /// Deleted.
    Deleted,
}

/// The observed state of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum MachineState {
    /// Not scheduled yet.
    Pending,
    /// Fetching the image or preparing the disk.
    Preparing,
    /// The process is running.
    Running,
    /// Paused by the cluster because a lease expired or a move is in progress.
    Frozen,
    /// Exited, and will restart after a back-off.
    Restarting,
    /// Not running, as desired.
    Stopped,
    /// Exited, and the restart policy does not restart it.
    Exited,
    /// Cannot run; see `reason`.
    Failed,
    /// The machine's node does not respond.
    Unknown,
}

/// The specification of a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MachineSpec {
    /// Name of an image of the tenant.
    pub image: String,
    /// Command and arguments. Empty uses the image's default.
    #[serde(default)]
    pub command: Vec<String>,
    /// Environment.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Guaranteed CPU, in thousandths of a core.
    #[serde(default = "cpu_millis")]
    pub cpu_millis: u32,
    /// Guaranteed bytes of memory.
    #[serde(default = "memory_bytes")]
    pub memory_bytes: u64,
    /// CPU cap in thousandths of a core. Defaults to the node's capacity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub burst_cpu_millis: Option<u32>,
    /// Memory cap in bytes. Defaults to the node's capacity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub burst_memory_bytes: Option<u64>,
    /// Maximum number of processes and threads.
    #[serde(default = "pids_max")]
    pub pids_max: u32,
    /// Published ports.
    #[serde(default)]
    pub publish: Vec<Publish>,
    /// Labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Ensures that at most one instance runs, even in a network partition. The machine runs only while its node holds
    /// a lease.
    #[serde(default)]
    pub exclusive: bool,
    /// Restart policy.
    #[serde(default)]
    pub restart: Restart,
    /// Name or id of the node to which the machine is pinned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub node: Option<NodeName>,
    /// Attached networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<Attachment>,
    /// Firewall rules, evaluated before the network's rules, such as `allow in tcp 80 from 10.0.0.0/24`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub firewall: Vec<String>,
    /// Working directory. Empty uses the image's default.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub workdir: String,
    /// Behaviour when the machine's node fails. If a request omits it, a standalone machine without volumes gets `wait`,
    /// and any other machine restarts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_loss: Option<OnLoss>,
    /// Required of the node, such as `zone==home` or `labels.disk!=hdd`. At most 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<String>,
    /// Constraints that the node should meet if possible. At most 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preferences: Vec<String>,
    /// Overrides the image's entry point. An empty list clears it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    /// `USER` or `USER:GROUP`, as names or numeric ids. Empty uses the image's default.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Which process is pid 1.
    #[serde(default, skip_serializing_if = "Init::is_default")]
    pub init: Init,
    /// Signal that stops the process, such as `SIGQUIT`. Empty uses the image's default, or SIGTERM.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    /// Grace period before the process is killed. Default: 10 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_timeout_ms: Option<u64>,
    /// Health check.
    #[serde(default, skip_serializing_if = "HealthCheck::is_default")]
    pub health: HealthCheck,
    /// Bytes of `/dev/shm`; absent means 64 MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shm_bytes: Option<u64>,
    /// Soft and hard process limits, such as `nofile=1024:2048`. They never exceed the host's limits.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ulimits: Vec<String>,
    /// Kernel settings of the machine's network and IPC namespaces, such as `net.core.somaxconn`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// Extra host name entries, such as `db:10.0.0.5`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// Makes the machine's disk read-only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Directories in memory, such as `/run:size=64m,mode=1777`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<String>,
    /// In-memory files, as a map from path to content. A path may have options: `/etc/app.conf`, or
    /// `/run/secrets/key:ro,mode=400,uid=1000,gid=1000`. With the `hex` option, the content is hex-encoded. At most 160
    /// KiB in total.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, String>,
    /// Tenant secrets to mount as in-memory files, as a map from path to secret name. A path may have options:
    /// `/run/secrets/db`, or `/etc/key:mode=400,uid=1000`. A plain `NAME` is stored as `NAME@VERSION` with the secret's
    /// current version. Set the entry again to pick up a newer version.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, String>,
    /// Capabilities to add to the default set, such as `NET_ADMIN`. Operators only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cap_add: Vec<String>,
    /// Default capabilities to drop, or `ALL`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cap_drop: Vec<String>,
    /// Host devices, such as `/dev/fuse`. Operators only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
    /// Prevents processes from gaining privileges through setuid files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_new_privileges: bool,
    /// Uses the sandbox profile for image builders, which may mount file systems. The tenant needs `allow_builds`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub builder: bool,
    /// Allocates a terminal for the main process; see `console`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    /// Keeps standard input open for consoles to write to. Implied by `tty`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stdin: bool,
    /// Volume mounts, such as `data:/var/lib/data` or `data:/srv:ro`. Missing volumes are created. `data:/` uses the
    /// volume as the root disk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Read-only mounts of the tenant's images, as `DIGEST:/PATH:ro[:subpath=DIR]`. Projects use them for read-only
    /// directories.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<String>,
    /// Ingress routes to the machine: `HOST[/PATH][=PORT]`, such as `shop.example.org/api=8080`. Options follow,
    /// separated by spaces: `protocol=http|https|h2c|h2`, `timeout=5m`, `sticky`, `redirect=HOST`, `strip-prefix`,
    /// `header="NAME: VALUE"`, `compress`, `slash-redirect=off`, `allow=CIDR`, `rate=10/s`, `burst=N`,
    /// `basic-auth=USER:BCRYPT-HASH`, `forward-auth=URL`, `auth-header=NAME`, `request-header="NAME: VALUE"`,
    /// `keep-header=NAME`, `max-body=10M`, `buffer`, `keep-alive=off|30s`, `allow-http`, `verify[=NAME]`,
    /// `verify-ca=PEM`, `verify-pin=SHA256`, `access-log=off`, `source=network|loopback`, and behind a login `bearer`,
    /// `open=/PATH` and `preflight`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub domains: Vec<String>,
    /// The tenant's key-value store to expose at `/run/smartnode/kv.sock`. An app's store is named after the app.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kv: String,
    /// Redirects KV bindings to other stores of the tenant, as a map from binding name to `APP/BINDING`. Requires `kv`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kv_links: BTreeMap<String, String>,
    /// Exposes this API at the network gateway, restricted to reading and scaling the machine's own service. The
    /// address is in `SMARTNODE_SERVICE` and the token in `/run/secrets/smartnode-token`. Only for service machines.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub api: bool,
    /// Host name, such as `mail.example.org`. Empty uses the machine's name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    /// Environment variables of the image to remove.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unset_env: Vec<String>,
    /// Uses the node's `smartnode` binary as the entry point, as JavaScript apps do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub engine: bool,
    /// Container or virtual machine. A virtual machine needs a disk image and a volume at `/`.
    #[serde(default, skip_serializing_if = "MachineKind::is_default")]
    pub kind: MachineKind,
    /// Boots a virtual machine with UEFI instead of BIOS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uefi: bool,
    /// Exposes all host CPU features to a virtual machine. Live migration then requires identical CPUs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_cpu: bool,
    /// CPU model of a virtual machine: `x86-64-v2` (the default) or `x86-64-v3`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cpu_model: String,
    /// The guest is Windows, and gets Hyper-V enlightenments under KVM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub windows: bool,
    /// Gives a virtual machine SATA disks and Intel NICs, for guests without virtio drivers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_virtio: bool,
    /// SSH public keys that cloud-init authorizes in a virtual machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ssh_keys: Vec<String>,
    /// User data for cloud-init in a virtual machine, at most 32 KiB. Every role that can see the machine can read it, except auditors.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cloud_init: String,
}

/// Normalizes a domain. Invalid input is returned unchanged, and the ledger's checks reject it.
pub(super) fn normalize_domain(input: String) -> String {
    model::normalize_route(&input).map_or(input, |domain| domain.to_string())
}

fn cpu_millis() -> u32 {
    model::Resources::default().cpu_millis
}
fn memory_bytes() -> u64 {
    model::Resources::default().memory_bytes
}
fn pids_max() -> u32 {
    model::Resources::default().pids_max
}

/// Converts the listed fields to and from the fields of the same name in `model::MachineOptions`.
macro_rules! options {
    ($($name:ident)*) => {
        impl MachineSpec {
            /// A spec with this image and these options, and defaults for everything else.
            fn with_options(image: String, options: model::MachineOptions) -> Self {
                MachineSpec {
                    image,
                    command: vec![],
                    env: BTreeMap::new(),
                    cpu_millis: cpu_millis(),
                    memory_bytes: memory_bytes(),
                    burst_cpu_millis: None,
                    burst_memory_bytes: None,
                    pids_max: pids_max(),
                    publish: vec![],
                    labels: BTreeMap::new(),
                    exclusive: false,
                    restart: Restart::default(),
                    node: None,
                    networks: vec![],
                    firewall: vec![],
                    on_loss: options.stated_on_loss().map(Into::into),
                    $($name: options.$name.into(),)*
                }
            }

            /// Moves the options out of the spec into the model type.
            fn take_options(&mut self) -> model::MachineOptions {
                let mut options = model::MachineOptions {
                    $($name: std::mem::take(&mut self.$name).into(),)*
                    ..model::MachineOptions::default()
                };
                options.set_on_loss(self.on_loss.map(Into::into));
                options
            }
        }
    };
}

options! {
    api cap_add cap_drop devices domains entrypoint files health hosts init kv no_new_privileges read_only secrets
    shm_bytes stdin stop_signal stop_timeout_ms sysctls tmpfs tty ulimits user volumes workdir
    hostname unset_env engine kind uefi host_cpu cpu_model windows no_virtio ssh_keys cloud_init constraints preferences
    folders kv_links builder
}

impl MachineSpec {
    /// A default spec that uses `image`.
    pub fn with_image(image: impl Into<String>) -> Self {
        Self::with_options(image.into(), model::MachineOptions::default())
    }
}

/// A request to create a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateMachine {
    /// Machine name: 1 to 63 characters from a-z, 0-9 and -, unique within the tenant.
    pub name: String,
    /// The specification.
    pub spec: MachineSpec,
    /// Initial desired state.
    #[serde(default)]
    pub desired: Desired,
}

impl CreateMachine {
    /// Validates the request and converts it to the model type. `pinned` is the resolved `spec.node`.
    pub fn into_model(self, pinned: Option<fabric::NodeId>) -> Result<NewMachine, Failure> {
        let mut spec = self.spec;
        let ports = |protocol: Protocol| {
            let ports = spec.publish.iter().filter(|port| port.protocol == protocol);
            ports.cloned().map(TryInto::try_into).collect::<Result<Vec<model::Publish>, Failure>>()
        };
        let (tcp, udp, proxy) = (ports(Protocol::Tcp)?, ports(Protocol::Udp)?, ports(Protocol::Proxy)?);
        let mut options = spec.take_options();
        options.domains = options.domains.into_iter().map(normalize_domain).collect();
        (options.publish_udp, options.publish_proxy) = (udp, proxy);
        for port in spec.publish.iter().filter(|port| port.no_dnat) {
            let list = if port.protocol == Protocol::Udp { &mut options.no_dnat_udp } else { &mut options.no_dnat_tcp };
            list.push(port.clone().try_into()?);
        }
        // Responses group the ports by protocol. Sending one back must not change the spec.
        options.no_dnat_tcp.sort_by_key(|port| (port.host_port, port.ip));
        let spec = model::MachineSpec {
            image: parse_name("image", &spec.image)?,
            command: spec.command,
            env: spec.env.into_iter().collect(),
            resources: model::Resources {
                cpu_millis: spec.cpu_millis,
                memory_bytes: spec.memory_bytes,
                burst_cpu_millis: spec.burst_cpu_millis,
                burst_memory_bytes: spec.burst_memory_bytes,
                pids_max: spec.pids_max,
            },
            publish: tcp,
            labels: spec.labels,
            exclusive: spec.exclusive,
            restart: spec.restart.into(),
            pinned,
            networks: spec.networks.into_iter().map(TryInto::try_into).collect::<Result<_, Failure>>()?,
            firewall: parse_rules(spec.firewall)?,
            options,
        };
        check_caps(&spec.resources)?;
        fabric::model::check_spec(&spec)?;
        if spec.options.api && spec.networks.is_empty() {
            return Err(Failure::invalid(
                "api",
                true,
                "a machine with a network, since the API is served at the network's gateway",
            ));
        }
        let desired = match self.desired {
            Desired::Running => model::Desired::Running,
            Desired::Stopped => model::Desired::Stopped,
            Desired::Deleted => return Err(Failure::invalid("desired", "deleted", "running or stopped")),
        };
        Ok(NewMachine { name: parse_name("name", &self.name)?, spec, desired })
    }
}

/// Rejects a cap below its guarantee. Unlike the ledger's check, the error includes both values.
fn check_caps(resources: &model::Resources) -> Result<(), Failure> {
    let check = |field, cap: Option<u64>, guarantee: u64, display: fn(u64) -> String| match cap {
        Some(cap) if cap < guarantee => {
            let rule = format!("at least the guaranteed {}", display(guarantee));
            Err(Failure::invalid(field, display(cap), rule)
                .hint("raise the limit (--burst-cpu, --burst-memory), or lower the guaranteed amount"))
        }
        _ => Ok(()),
    };
    check("burst_cpu_millis", resources.burst_cpu_millis.map(Into::into), resources.cpu_millis.into(), human::cpu)?;
    check("burst_memory_bytes", resources.burst_memory_bytes, resources.memory_bytes, human::bytes)
}

/// Which node owns a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Placement {
    /// Name of the owning node, or its id if the name is not known here.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub node: NodeName,
    /// Id of the owner.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub node_id: NodeName,
    /// Increases with every change of owner.
    pub epoch: u64,
    /// When this placement started.
    pub since_ms: u64,
    /// Whether the owner has confirmed that the machine runs in this epoch.
    pub confirmed: bool,
    /// Whether the machine started with a new disk because its previous disk was on a dead node.
    pub fresh: bool,
    /// Name or id of the destination of a move in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub moving_to: Option<NodeName>,
}

/// A machine's status, as reported by its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MachineStatus {
    /// Observed state.
    pub state: MachineState,
    /// Process id on the owner's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pid: Option<u32>,
    /// Start time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ms: Option<u64>,
    /// Number of restarts by the restart policy.
    pub restarts: u32,
    /// Last exit code, or 128 + signal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// Why the process last exited, such as for lack of memory. Remains after an automatic restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_exit: Option<String>,
    /// Why it is in this state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// CPU time used, microseconds.
    pub cpu_micros: u64,
    /// CPU usage over the last ten seconds, in thousandths of a core. Absent until measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u64>,
    /// Memory in use.
    pub memory_bytes: u64,
    /// Whether the memory guarantee is enforced: `guaranteed`, or `best-effort` if the host cannot enforce it.
    pub memory_floor: String,
    /// Whether the machine is ready: it passes its health check or, without one, has been running for a short time.
    /// Absent if its node does not report this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    /// Health check result. Absent without a health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// Recent runs, newest last. Omitted in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past_runs: Vec<PastRun>,
    /// The requested ulimits that exceed the node's own, each as `NAME=LIMIT` with the limit in force.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub capped_ulimits: Vec<String>,
    /// The smartnode version that started the machine. Absent if it is older than 0.6, or the node is older than 0.7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub supervisor_version: Option<String>,
}

impl MachineStatus {
    /// A warning if the machine has lower ulimits than it requested.
    pub fn ulimit_warning(&self, machine: &str) -> Option<String> {
        (!self.capped_ulimits.is_empty()).then(|| {
            format!(
                "warning: {machine} has lower ulimits than requested ({}); an operator can raise the node's limits \
                 with `systemctl edit smartnode`",
                self.capped_ulimits.join(", ")
            )
        })
    }
}

/// A machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Machine {
    /// Machine id.
    pub id: String,
    /// Tenant name.
    pub tenant: String,
    /// Machine name.
    pub name: String,
    /// The specification.
    pub spec: MachineSpec,
    /// Digest of its image.
    pub image_digest: String,
    /// Registry reference of the image, if it was pulled or imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_reference: Option<String>,
    /// Network interfaces, `eth0` first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub interfaces: Vec<Interface>,
    /// Desired state.
    pub desired: Desired,
    /// The owning node. Absent while unscheduled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
    /// Observed status.
    pub status: MachineStatus,
    /// The disk that the machine left on a dead node, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_disk: Option<LeftDisk>,
    /// Recent moves, newest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<PastMove>,
    /// The machine is exclusive, but runs without a lease. It cannot fail over while this is set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lease_waived: bool,
    /// Why the machine is not scheduled or did not start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
    /// Creation time.
    pub created_ms: u64,
    /// Revision, as in the ETag.
    pub revision: u64,
}

impl TryFrom<Publish> for model::Publish {
    type Error = Failure;
    fn try_from(port: Publish) -> Result<Self, Failure> {
        let ip = port.ip.map(|ip| ip.parse().map_err(|_| Failure::invalid("publish.ip", &ip, "an IP address")));
        Ok(model::Publish { ip: ip.transpose()?, host_port: port.host_port, machine_port: port.machine_port })
    }
}

impl From<(PortKind, model::Publish)> for Publish {
    fn from((kind, port): (PortKind, model::Publish)) -> Self {
        let protocol = match kind {
            PortKind::Tcp => Protocol::Tcp,
            PortKind::Udp => Protocol::Udp,
            PortKind::Proxy => Protocol::Proxy,
        };
        let ip = port.ip.map(|ip| ip.to_string());
        Publish { ip, host_port: port.host_port, machine_port: port.machine_port, protocol, no_dnat: false }
    }
}

convert_variants!(Restart => model::Restart, and back: Always, OnFailure, Never);

convert_variants!(model::Desired => Desired: Running, Stopped, Deleted);

convert_variants!(
    model::MachineState => MachineState: Pending, Preparing, Running, Frozen, Restarting, Stopped, Exited, Failed
);

pub(super) fn spec_from_model(spec: model::MachineSpec, pinned: Option<String>) -> MachineSpec {
    let convert = |(kind, port)| Publish { no_dnat: spec.is_dnat_off(kind, port), ..Publish::from((kind, port)) };
    let publish = spec.ports().map(convert).collect();
    MachineSpec {
        command: spec.command,
        env: spec.env.into_iter().collect(),
        cpu_millis: spec.resources.cpu_millis,
        memory_bytes: spec.resources.memory_bytes,
        burst_cpu_millis: spec.resources.burst_cpu_millis,
        burst_memory_bytes: spec.resources.burst_memory_bytes,
        pids_max: spec.resources.pids_max,
        publish,
        labels: spec.labels,
        exclusive: spec.exclusive,
        restart: spec.restart.into(),
        node: spec.pinned.map(|id| pinned.unwrap_or_else(|| id.to_string()).into()),
        networks: spec.networks.into_iter().map(Into::into).collect(),
        firewall: format_rules(&spec.firewall),
        ..MachineSpec::with_options(spec.image.to_string(), spec.options)
    }
}

fn status_from_model(status: Option<model::MachineStatus>, placed: bool) -> MachineStatus {
    match status {
        Some(status) => MachineStatus {
            state: status.state.into(),
            pid: status.pid,
            started_ms: status.started_ms,
            restarts: status.restarts,
            exit_code: status.exit_code,
            last_exit: status.details.last_exit,
            reason: status.reason.as_deref().map(fabric::render_reason),
            cpu_micros: status.cpu_micros,
            cpu_millis: status.details.cpu_millis,
            memory_bytes: status.memory_bytes,
            memory_floor: status.memory_floor,
            ready: status.details.ready,
            capped_ulimits: status.details.capped_ulimits,
            supervisor_version: status.details.supervisor_version,
            health: status.details.health.map(Into::into),
            past_runs: status.details.past_runs.into_iter().map(Into::into).collect(),
        },
        None => MachineStatus {
            state: if placed { MachineState::Unknown } else { MachineState::Pending },
            pid: None,
            started_ms: None,
            restarts: 0,
            exit_code: None,
            last_exit: None,
            reason: None,
            cpu_micros: 0,
            cpu_millis: None,
            memory_bytes: 0,
            memory_floor: String::new(),
            ready: None,
            health: None,
            past_runs: vec![],
            capped_ulimits: vec![],
            supervisor_version: None,
        },
    }
}

impl From<MachineView> for Machine {
    fn from(view: MachineView) -> Self {
        let record = view.record;
        let moving_to = view.moving_to.map(|name| name.to_string());
        let owner = view.node.map(|name| name.to_string());
        let placed = record.placement.is_some();
        let placement = record.placement.map(|placement| Placement {
            node: owner.unwrap_or_else(|| placement.node.to_string()).into(),
            node_id: placement.node.to_string().into(),
            epoch: placement.epoch,
            since_ms: placement.since_ms,
            confirmed: placement.confirmed,
            fresh: placement.needs_new_disk,
            moving_to: placement.active_move.map(|moving| moving_to.unwrap_or_else(|| moving.to.to_string()).into()),
        });
        // Report an abandoned disk only once the machine has advanced to a later epoch.
        let left = record.spec.options.history.left_disk.clone().filter(|left| left.epoch < record.epoch);
        let left_disk = left.map(Into::into);
        let lease_waived = record.spec.options.history.lease_waiver.is_some();
        let moves = record.spec.options.history.moves.iter().cloned().map(Into::into).collect();
        let leased = |vni: u32| {
            let leases = &view.status.as_ref()?.details.dhcp_addresses;
            leases.iter().find(|(it, _)| *it == vni).map(|(_, address)| address.to_string())
        };
        let attached = record.interfaces.iter().zip(&record.spec.networks);
        let interfaces = attached.map(|(interface, attachment)| Interface {
            network: attachment.network.to_string(),
            mac: interface.mac(record.id).to_string(),
            addresses: interface.addresses.iter().map(ToString::to_string).chain(leased(interface.vni.get())).collect(),
            dhcp: interface.addresses.is_empty(),
        });
        Machine {
            interfaces: interfaces.collect(),
            id: record.id.to_string(),
            tenant: record.tenant.to_string(),
            name: record.name.to_string(),
            spec: spec_from_model(record.spec, view.pinned_node.map(|name| name.to_string())),
            image_digest: record.image.to_string(),
            image_reference: view.image_reference,
            desired: record.desired.into(),
            placement,
            left_disk,
            moves,
            lease_waived,
            status: status_from_model(view.status, placed),
            waiting: record.wait_reason.as_deref().map(fabric::render_reason),
            created_ms: record.created_ms,
            revision: record.revision,
        }
    }
}

#[cfg(test)]
mod tests;
