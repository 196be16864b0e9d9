//! Runs machines on the host kernel.
//!
//! [`traits`] has the interfaces of the reconciler, migrations and the admin port; a [`Runtime`] implements them all.
//! [`container`] is the real implementation (namespaces, cgroups, one supervisor process per machine); the simulator
//! has a fake. This crate does not decide *whether* a machine should run: the reconciler does, from the ledger's
//! records. It is also independent of images and networks: a launch names a directory, and [`MachineNetworks`] provides
//! the interfaces.
//!
//! Each machine is a child of its supervisor, which outlives the daemon; no machine runs without one. A supervisor
//! freezes an exclusive machine when its lease expires.

pub mod absent;
pub mod block_servers;
pub mod cgroup;
mod client_ip;
mod confine;
pub mod container;
pub mod disk_transfer;
pub mod fd_passing;
mod governor;
pub mod kernel_tables;
mod lease;
pub mod limits;
pub mod log;
mod owners;
pub mod preflight;
mod process;
mod protocol;
mod record;
pub mod restart_policy;
pub mod restart_reason;
mod rootfs;
mod secrets;
pub mod session;
pub mod supervisor;
mod sys;
pub mod terminal;
pub mod traits;

use std::fmt::Debug;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use fabric::human::with_causes;
use fabric::model::{GuestNic, ImageConfig, MachineSpec, MachineStatus, Name, Resources, Restart};
use fabric::{Code, Digest, MachineId, Refusal};
use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

pub use cgroup::{BurstLimits, Pool, TenantCpuUsage};
pub use governor::TenantThrottle;
use lease::LEASE_EXPIRED;
pub use process::Process;
pub use secrets::{SecretFiles, SecretFilesV1};
pub use smartnode_file_copy as files;
pub use traits::Runtime;

/// Epoch of a VM that was started to receive a migrating guest. Such a VM has no networks and no volumes.
pub const INCOMING_EPOCH: u64 = 0;

/// Everything that is needed to start a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Launch {
    pub id: MachineId,
    /// The placement's epoch.
    pub epoch: u64,
    /// Number of requested restarts in the machine's ledger record. Reported back in [`ObservedMachine`].
    pub requested_restarts: u64,
    pub tenant: Name,
    /// Also the default host name inside the machine.
    pub name: Name,
    /// The runtime treats a resource cap of `None` as unlimited, so the caller must fill in missing caps from the
    /// node's capacity.
    pub spec: MachineSpec,
    pub image: Digest,
    /// The unpacked image: a directory that does not change while the machine exists. File owners are unshifted (root
    /// is UID 0).
    pub rootfs: PathBuf,
    /// The configuration of the image. The spec takes precedence.
    pub config: ImageConfig,
    /// DNS servers of the machine's networks. If empty, the image's own `resolv.conf` is used.
    pub resolvers: Vec<IpAddr>,
    /// Time until which an exclusive machine may run, on `CLOCK_BOOTTIME`. Set if and only if `spec.exclusive`.
    pub lease_deadline: Option<Duration>,
    /// The secrets referenced by the spec.
    pub secrets: SecretFiles,
}

impl Launch {
    /// The command line, merged from the spec and the image.
    pub fn command(&self) -> Vec<String> {
        self.config.resolve_command(&self.spec)
    }
}

/// Limits that can be changed while a machine runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Guarantees and caps.
    pub resources: Resources,
    /// Restart policy.
    pub restart: Restart,
}

/// The observed state of a machine on this node, running or not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedMachine {
    pub id: MachineId,
    /// `None` if the launch record is damaged.
    pub image: Option<Digest>,
    /// Digest of the engine image (which contains the node binary), if the machine uses one.
    pub engine: Option<Digest>,
    /// Digests of the images that the machine mounts.
    pub folders: Vec<Digest>,
    /// The placement epoch for which the machine was last prepared.
    pub epoch: u64,
    /// Number of requested restarts at launch.
    pub requested_restarts: u64,
    /// Whether the machine may run only while this node holds its lease.
    pub exclusive: bool,
    /// Why it is frozen, if it is.
    pub frozen: FreezeReasons,
    /// The lease deadline enforced by the machine's supervisor, on `CLOCK_BOOTTIME`.
    pub lease_deadline: Option<Duration>,
    /// The supervisor was killed or the host crashed; the process did not exit on its own.
    pub lost: bool,
    /// Current limits. `None` if the launch record is damaged.
    pub limits: Option<Limits>,
    pub status: MachineStatus,
}

impl ObservedMachine {
    /// Whether its supervisor is alive: the machine runs, is frozen, or waits for its next start.
    pub fn is_up(&self) -> bool {
        use fabric::model::MachineState::{Frozen, Preparing, Restarting, Running};
        matches!(self.status.state, Preparing | Running | Frozen | Restarting)
    }
}

/// Resource usage of a machine. All fields but memory are counters that continue until its supervisor exits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Meters {
    /// CPU time, microseconds.
    pub cpu_micros: u64,
    /// Current memory usage.
    pub memory_bytes: u64,
    /// Total bytes read from and written to disks.
    pub disk_bytes: u64,
    /// Total bytes received and sent.
    pub network_bytes: u64,
}

/// A Unix timestamp read from both the host and the ledger clock. Either may be off by years and be corrected at any
/// time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DualTimestamp {
    pub host: Duration,
    pub ledger: Duration,
}

impl DualTimestamp {
    /// Whether more than `duration` has elapsed on both clocks.
    pub fn has_elapsed(self, since: DualTimestamp, duration: Duration) -> bool {
        let elapsed = [self.host.saturating_sub(since.host), self.ledger.saturating_sub(since.ledger)];
        elapsed.iter().all(|elapsed| *elapsed > duration)
    }
}

/// A disk that was quarantined because its machine was deleted or now runs with another disk.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct QuarantinedDiskV1 {
    /// Ten hexadecimal digits derived from the disk's directory name. Distinguishes several disks of the same machine.
    pub id: String,
    pub machine: MachineId,
    /// The machine's epoch when it last used the disk.
    pub epoch: u64,
    /// Tenant, machine name and image name from the last launch. `None` if the launch record is damaged.
    pub launch: Option<(Name, Name, Name)>,
    /// Start of its quarantine, by the ledger's clock, Unix milliseconds.
    pub since_ms: u64,
    /// Disk usage. `None` until measured.
    pub bytes: Option<u64>,
    /// When it was created on this node, by the host's clock, in Unix milliseconds. Not sent to other nodes.
    #[rkyv(with = rkyv::with::Skip)]
    pub created_host_ms: u64,
}
pub type QuarantinedDisk = QuarantinedDiskV1;

/// Why a machine is frozen. Both reasons may apply at once; it runs when neither does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FreezeReasons {
    /// The lease expired. Cleared by [`traits::MachineLeases::renew`] with `thaw`.
    pub by_lease: bool,
    /// Set by [`traits::MachineLeases::freeze`] for a move. Cleared only by [`traits::MachineLeases::thaw`].
    pub by_request: bool,
}

/// Why a request to the runtime failed.
#[derive(Debug, Error)]
pub enum RuntimeError {
    /// This node has no such machine.
    #[error("machine {0:?} not found on this node")]
    NotFound(MachineId),
    /// This node has no such disk in quarantine.
    #[error("quarantined disk {0} not found on this node")]
    NoDisk(String),
    /// The machine's state does not allow the operation.
    #[error("machine {id:?} is {state}; {hint}")]
    State {
        id: MachineId,
        state: String,
        /// Suggested action for the user.
        hint: String,
    },
    /// The machine's process failed to start.
    #[error("failed to start machine {id:?}: {reason}")]
    Start {
        id: MachineId,
        /// User-facing reason.
        reason: String,
    },
    /// This host lacks something that the machine's networks need.
    #[error("{0}")]
    Requirement(fabric::MissingRequirement),
    /// The lease of an exclusive machine expired before it could start.
    #[error("failed to start machine {0:?}: {LEASE_EXPIRED}")]
    LeaseExpired(MachineId),
    /// The supervisor is too old to support the request.
    #[error("machine {id:?} was started before this node was upgraded; restart it to use {what}")]
    Outdated { id: MachineId, what: &'static str },
    /// The supervisor returned an error or an unknown response.
    #[error("supervisor error for machine {id:?}: {reason}")]
    Supervisor { id: MachineId, reason: String },
    /// The request timed out.
    #[error("{what} request for machine {id:?} timed out after {after:?}")]
    Timeout { id: MachineId, what: &'static str, after: Duration },
    /// Nothing listens on that port of the machine, or it cannot be reached.
    #[error("failed to connect to port {port} of machine {id:?}")]
    Connect {
        id: MachineId,
        port: u16,
        #[source]
        source: io::Error,
    },
    /// This host cannot run machines.
    #[error("this host cannot run machines: {0}")]
    Unsupported(String),
    /// A system call or disk operation failed.
    #[error("failed to {what}")]
    Io {
        /// The step that failed, with its path.
        what: String,
        #[source]
        source: io::Error,
    },
}

impl From<RuntimeError> for Refusal {
    fn from(error: RuntimeError) -> Self {
        let text = with_causes(&error);
        match error {
            RuntimeError::NotFound(_) => Refusal::new(Code::NotFound, text),
            RuntimeError::NoDisk(_) => Refusal::new(Code::NotFound, text).hint("smartnode disk list"),
            RuntimeError::State { hint, .. } => Refusal::new(Code::State, text).hint(hint),
            // The machine name is already displayed next to the error.
            RuntimeError::Start { reason, .. } => Refusal::new(Code::Start, reason),
            RuntimeError::Requirement(missing) => Refusal::new(Code::Start, missing.reason()),
            RuntimeError::LeaseExpired(_) => Refusal::new(Code::Start, LEASE_EXPIRED),
            RuntimeError::Outdated { .. } => Refusal::new(Code::Outdated, text).hint("restart the machine"),
            RuntimeError::Timeout { .. } => Refusal::new(Code::Timeout, text),
            RuntimeError::Connect { .. } => Refusal::new(Code::PortClosed, text)
                .hint("check that the machine is listening on that port: smartnode machine logs NAME"),
            RuntimeError::Unsupported(_) => Refusal::new(Code::Unsupported, text),
            RuntimeError::Supervisor { .. } | RuntimeError::Io { .. } => Refusal::internal(text),
        }
    }
}

/// A process started by [`traits::MachineSessions::exec`]. Dropping this kills the process.
#[derive(derive_more::Debug)]
#[debug("ExecStream")]
pub struct ExecStream {
    /// Shut this down to send EOF.
    pub stdin: Box<dyn AsyncWrite + Send + Unpin>,
    pub stdout: Box<dyn AsyncRead + Send + Unpin>,
    pub stderr: Box<dyn AsyncRead + Send + Unpin>,
    /// Exit code, or 128 + signal (137 if the machine stopped first).
    pub exit: oneshot::Receiver<i32>,
}

/// The output to which a line was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogSource {
    Stdout,
    Stderr,
}

/// One captured line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// When it was read, Unix milliseconds.
    pub at_ms: u64,
    pub source: LogSource,
    /// The line without its terminator. Invalid UTF-8 is replaced.
    pub text: String,
}

/// A selection of lines in a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogQuery {
    /// Maximum number of most recent lines. `None` selects all stored lines.
    pub tail: Option<usize>,
    /// Stream new lines until the receiver is dropped or the machine is destroyed.
    pub follow: bool,
}

/// A connection into a machine's network namespace.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A connection to the monitor of a virtual machine.
pub struct Monitor {
    /// Line-based control channel.
    pub control: Box<dyn Duplex>,
    /// The stream that carries the guest's memory during a live migration.
    pub memory: Box<dyn Duplex>,
}

/// The error of a [`MachineNetworks`] implementation.
pub type AttachError = Box<dyn std::error::Error + Send + Sync>;

/// Connects machines to their networks.
#[async_trait]
pub trait MachineNetworks: Send + Sync + Debug {
    /// Adds the interfaces for this epoch to the network namespace of a machine that is about to start.
    ///
    /// # Errors
    /// Returns a user-facing reason. The machine is then not started.
    async fn attach(&self, machine: MachineId, epoch: u64, namespace: OwnedFd) -> Result<(), AttachError>;

    /// Prepares the interfaces of a VM at [`INCOMING_EPOCH`], so that attaching it later is fast.
    async fn prepare_incoming(&self, _machine: MachineId, _namespace: OwnedFd) -> Result<(), AttachError> {
        Ok(())
    }

    /// Creates a VM's NICs in its network namespace before it is attached. `owner` is the host UID of the machine's
    /// root.
    async fn create_nics(&self, _namespace: OwnedFd, _nics: &[GuestNic], _owner: u32) -> Result<(), AttachError> {
        Err("virtual machine networking is not supported on this host".into())
    }
}
