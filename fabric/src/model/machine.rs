//! Machine types: the desired state (spec), the assigned node (placement) and the observed state (status). The node
//! that a machine is placed on is called its owner.

use std::collections::BTreeMap;
use std::net::IpAddr;

use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize};

use super::firewall::FirewallRule;
use super::{Attachment, Interface, Labels, MachineOptions, Name, StatusDetails};
use crate::ids::{Digest, MachineId, MoveId, NodeId};
use crate::reason::ReasonCode;
use crate::records;

/// Guaranteed resources of a machine, and the caps up to which it may burst.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ResourcesV1 {
    /// Guaranteed thousandths of a core.
    pub cpu_millis: u32,
    /// Guaranteed bytes of memory.
    pub memory_bytes: u64,
    /// Cap in thousandths of a core; none means the node's capacity.
    pub burst_cpu_millis: Option<u32>,
    /// Cap in bytes; none means the node's capacity.
    pub burst_memory_bytes: Option<u64>,
    /// Maximum number of processes and threads.
    pub pids_max: u32,
}
pub type Resources = ResourcesV1;

impl Default for ResourcesV1 {
    fn default() -> Self {
        ResourcesV1 {
            cpu_millis: 100,
            memory_bytes: 64 << 20,
            burst_cpu_millis: None,
            burst_memory_bytes: None,
            pids_max: 1024,
        }
    }
}

/// A host port, open on every node, that forwards to a machine port wherever the machine runs.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishV1 {
    /// Host address to bind; `None` means all.
    pub ip: Option<IpAddr>,
    pub host_port: u16,
    pub machine_port: u16,
}
pub type Publish = PublishV1;

/// Traffic that a published port accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortKind {
    #[default]
    Tcp,
    Udp,
    /// TCP with a PROXY protocol v1 header that carries the client address.
    Proxy,
}

impl PortKind {
    /// The protocol used to detect host port conflicts. `Proxy` counts as TCP.
    pub fn host_protocol(self) -> Self {
        if self == PortKind::Proxy { PortKind::Tcp } else { self }
    }

    /// Formats a port as `80` or `53/udp`.
    pub fn format_port(self, port: u16) -> String {
        match self {
            PortKind::Tcp | PortKind::Proxy => port.to_string(),
            PortKind::Udp => format!("{port}/udp"),
        }
    }
}

/// When to restart a machine that has exited.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Restart {
    /// Always, whatever its exit code.
    #[default]
    Always,
    /// Only when it has failed.
    OnFailure,
    Never,
}

/// The desired configuration of a machine.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MachineSpecV1 {
    /// Name of an image of the tenant.
    pub image: Name,
    /// Command and arguments; empty uses the image's default.
    pub command: Vec<String>,
    /// Environment, `(name, value)`.
    pub env: Vec<(String, String)>,
    pub resources: Resources,
    /// Published plain TCP ports. Other kinds are in `options`: see [`MachineSpecV1::ports`].
    pub publish: Vec<Publish>,
    pub labels: Labels,
    /// The machine runs only while its node holds a lease, so two instances never run at once, even in a partition.
    pub exclusive: bool,
    pub restart: Restart,
    /// Runs on this node only.
    pub pinned: Option<NodeId>,
    pub networks: Vec<Attachment>,
    /// The machine's own firewall rules, which come before those of its networks.
    pub firewall: Vec<FirewallRule>,
    /// Extension fields.
    #[rkyv(with = Skip)]
    pub options: MachineOptions,
}
pub type MachineSpec = MachineSpecV1;

/// Machines of a tenant with the same value of this label form a service: they are spread over nodes, and share ports
/// and a name.
pub const SERVICE_LABEL: &str = "service";
/// Has the value `true` on the machines of a compose service that runs to completion, such as a migration.
pub const ONE_SHOT_LABEL: &str = "one-shot";
/// With the value `true`, a service never returns to an earlier image by itself.
pub const NO_DOWNGRADE_LABEL: &str = "no-downgrade";

impl MachineSpecV1 {
    /// A spec with this image and defaults for everything else.
    pub fn new(image: Name) -> Self {
        MachineSpecV1 {
            image,
            command: Vec::new(),
            env: Vec::new(),
            resources: Resources::default(),
            publish: Vec::new(),
            labels: Labels::new(),
            exclusive: false,
            restart: Restart::default(),
            pinned: None,
            networks: Vec::new(),
            firewall: Vec::new(),
            options: MachineOptions::default(),
        }
    }

    /// Name of the service that the machine belongs to.
    pub fn service(&self) -> Option<&str> {
        self.labels.get(SERVICE_LABEL).map(String::as_str)
    }

    /// All published ports.
    pub fn ports(&self) -> impl Iterator<Item = (PortKind, Publish)> {
        let with_kind = |kind| move |port: &Publish| (kind, *port);
        let udp = self.options.publish_udp.iter().map(with_kind(PortKind::Udp));
        let proxy = self.options.publish_proxy.iter().map(with_kind(PortKind::Proxy));
        self.publish.iter().map(with_kind(PortKind::Tcp)).chain(udp).chain(proxy)
    }

    /// Whether one of [`Self::ports`] has the `no-dnat` option, which selects the proxy.
    pub fn is_dnat_off(&self, kind: PortKind, port: Publish) -> bool {
        match kind {
            PortKind::Tcp | PortKind::Proxy => self.options.no_dnat_tcp.contains(&port),
            PortKind::Udp => self.options.no_dnat_udp.contains(&port),
        }
    }
}

/// The desired state of a machine.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Desired {
    Running,
    /// Stopped, with its disk preserved.
    Stopped,
    /// The record is removed from the ledger once the owner has destroyed the machine.
    Deleted,
}

/// The node that previously owned a machine. Recorded until the new owner reports that the machine is running.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreviousOwnerV1 {
    pub node: NodeId,
    /// The placement epoch in which that node owned the machine.
    pub epoch: u64,
}

/// A move that has started but is not yet committed or aborted.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct MoveV1 {
    pub id: MoveId,
    pub to: NodeId,
    /// When the move started, Unix milliseconds.
    pub since_ms: u64,
}

/// Which node owns a machine.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacementV1 {
    pub node: NodeId,
    /// Incremented on every change of owner.
    pub epoch: u64,
    /// When this ownership began, Unix milliseconds.
    pub since_ms: u64,
    /// Whether the owner has reported that the machine runs in this epoch.
    pub confirmed: bool,
    /// Whether the machine starts with a new disk created from its image, because its old disk was lost with the
    /// previous node.
    pub needs_new_disk: bool,
    /// The former owner, until `confirmed`.
    pub previous: Option<PreviousOwnerV1>,
    /// The move in progress.
    pub active_move: Option<MoveV1>,
}
pub type Placement = PlacementV1;

/// A machine's record in the ledger.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MachineRecordV1 {
    pub id: MachineId,
    pub tenant: Name,
    /// Unique within the tenant.
    pub name: Name,
    pub spec: MachineSpec,
    /// Digest of the image, resolved when the machine was created.
    pub image: Digest,
    /// One interface per network in the spec, in the same order. Addresses are assigned when the machine is created.
    pub interfaces: Vec<Interface>,
    pub desired: Desired,
    /// Incremented on every requested restart.
    pub restarts: u64,
    /// The last placement epoch. Kept while the machine is unplaced, so that epochs never repeat.
    pub epoch: u64,
    /// The owner; none while the machine waits for a node.
    pub placement: Option<Placement>,
    /// Placements that failed in a row, for back-off.
    pub failures: u32,
    /// Earliest time for the next placement or start attempt, Unix milliseconds.
    pub not_before_ms: u64,
    /// Why the machine is unplaced or failed to start. May hold an encoded reason, so use [`Self::wait_message`] to
    /// display it.
    pub wait_reason: Option<String>,
    /// Exit code (or 128 + signal) of a process that exited by itself and will not be restarted; the desired state is
    /// then `Stopped`. Not set if the process was killed with its supervisor or by lease expiry.
    pub exit_code: Option<i32>,
    /// When it was created, Unix milliseconds.
    pub created_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
}
pub type MachineRecord = MachineRecordV1;

impl MachineRecordV1 {
    /// Creates an unplaced machine with desired state `Running`. The ledger assigns the revision.
    pub fn new((id, tenant, name): (MachineId, Name, Name), spec: MachineSpec, image: Digest, created_ms: u64) -> Self {
        MachineRecordV1 {
            id,
            tenant,
            name,
            spec,
            image,
            interfaces: Vec::new(),
            desired: Desired::Running,
            restarts: 0,
            epoch: 0,
            placement: None,
            failures: 0,
            not_before_ms: 0,
            wait_reason: None,
            exit_code: None,
            created_ms,
            revision: 0,
        }
    }

    /// Why the machine is waiting, as text for users.
    pub fn wait_message(&self) -> Option<String> {
        self.wait_reason.as_deref().map(crate::reason::render_reason)
    }
}

crate::extensible!(MachineRecordV1, spec.options: MachineOptions);

/// State of a machine as the owning node observes it.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MachineState {
    /// No owner yet.
    Pending,
    /// The node fetches the image or prepares the disk.
    Preparing,
    Running,
    /// Paused because the node's lease has expired or the machine is being moved.
    Frozen,
    /// Exited, and will restart after a backoff.
    Restarting,
    /// Not running, as desired.
    Stopped,
    /// Exited, and not restarted because of the restart policy.
    Exited,
    /// Cannot run; see the status reason.
    Failed,
}

/// A machine's status as its owner reports it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MachineStatusV1 {
    pub id: MachineId,
    /// The epoch that this status is about.
    pub epoch: u64,
    pub state: MachineState,
    /// Process id on the owner's host.
    pub pid: Option<u32>,
    /// Start of the current run, Unix milliseconds.
    pub started_ms: Option<u64>,
    /// Number of restarts by the restart policy.
    pub restarts: u32,
    /// The value of [`MachineRecordV1::restarts`] when the machine last started.
    pub requested_restarts: u64,
    /// Exit code of the last run, or 128 + signal.
    pub exit_code: Option<i32>,
    /// User-facing reason for the state.
    pub reason: Option<String>,
    /// CPU time used, microseconds.
    pub cpu_micros: u64,
    /// Memory in use, bytes.
    pub memory_bytes: u64,
    /// How well the machine's reserved memory is protected: `guaranteed`, or `best-effort` on cgroup v1, which cannot
    /// enforce a minimum.
    pub memory_floor: String,
    /// Extension fields.
    #[rkyv(with = Skip)]
    pub details: StatusDetails,
}
pub type MachineStatus = MachineStatusV1;

/// Whether the status reason is a host shutdown or a killed supervisor. The exit code then does not indicate a workload
/// failure.
pub fn is_host_interruption(reason: &str) -> bool {
    [ReasonCode::HostShutDown, ReasonCode::SupervisorKilled]
        .iter()
        .any(|code| code.matches(crate::reason::restart_cause(reason)))
}

impl MachineStatusV1 {
    /// Creates a status with the given state and defaults for all other fields.
    pub fn new(id: MachineId, epoch: u64, state: MachineState) -> Self {
        MachineStatusV1 {
            id,
            epoch,
            state,
            pid: None,
            started_ms: None,
            restarts: 0,
            requested_restarts: 0,
            exit_code: None,
            reason: None,
            cpu_micros: 0,
            memory_bytes: 0,
            memory_floor: String::new(),
            details: StatusDetails::default(),
        }
    }
}

/// The registry origin of an image. Empty for an image that was built from a host's files.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct ImageSource {
    /// The full registry reference, such as `docker.io/library/nginx:1.27`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reference: String,
    /// The digest that the reference resolved to, such as `sha256:...`. Used to detect that the tag has moved.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub named: String,
    /// Whether the image came from a registry. An imported archive may have a reference too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pulled: bool,
    /// The id and size in bytes of each layer, lowest first. Empty before feature level 5.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<(Digest, u64)>,
    /// Fields written by newer versions.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// A tenant's named image in the ledger.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ImageRecordV1 {
    pub tenant: Name,
    /// Unique within the tenant.
    pub name: Name,
    /// blake3 of its manifest.
    pub digest: Digest,
    /// Bytes of all its chunks.
    pub size_bytes: u64,
    /// Creation time, Unix milliseconds.
    pub created_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
    #[rkyv(with = Skip)]
    pub source: ImageSource,
}
pub type ImageRecord = ImageRecordV1;

crate::extensible!(ImageRecordV1, source: ImageSource);

/// Extension fields of a quota. Older versions drop unknown fields here, so each new field needs a new feature level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct QuotaExtension {
    /// Total size of volumes and snapshots, including their copies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_bytes: Option<u64>,
}

/// Limits on the total resources guaranteed to a tenant's machines; `None` means unlimited.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize,
)]
#[serde(deny_unknown_fields)]
pub struct QuotaV1 {
    /// Thousandths of a core.
    pub cpu_millis: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub machines: Option<u32>,
    /// Extension fields.
    #[rkyv(with = Skip)]
    #[serde(default)]
    pub later: QuotaExtension,
}
pub type Quota = QuotaV1;

/// An update to one quota limit; `None` removes the limit.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitV1 {
    /// Thousandths of a core.
    CpuMillis(Option<u64>),
    MemoryBytes(Option<u64>),
    Machines(Option<u32>),
    /// Bytes of volumes and snapshots, with their copies.
    VolumeBytes(Option<u64>),
}
pub type Limit = LimitV1;

impl QuotaV1 {
    pub fn set(&mut self, limit: Limit) {
        match limit {
            LimitV1::CpuMillis(max) => self.cpu_millis = max,
            LimitV1::MemoryBytes(max) => self.memory_bytes = max,
            LimitV1::Machines(max) => self.machines = max,
            LimitV1::VolumeBytes(max) => self.later.volume_bytes = max,
        }
    }
}

/// An owner of machines and images.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct TenantRecordV1 {
    /// Unique in the cluster.
    pub name: Name,
    /// Tenants form a tree.
    pub parent: Option<Name>,
    pub quota: Quota,
    /// Creation time, Unix milliseconds.
    pub created_ms: u64,
    /// Ledger index of the last change.
    pub revision: u64,
}
pub type TenantRecord = TenantRecordV1;

crate::extensible!(TenantRecordV1, quota.later: QuotaExtension);

records!(MachineRecordV1 = (20, 1), MachineStatusV1 = (21, 1), ImageRecordV1 = (22, 1), TenantRecordV1 = (23, 1));
