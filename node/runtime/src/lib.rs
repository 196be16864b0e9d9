//! Runs machines on the host kernel.
//!
//! [`Runtime`] is the interface used by the reconciler, migrations and the admin port. [`container`] is the real
//! implementation (namespaces, cgroups, one supervisor process per machine); the simulator has a fake. This crate does
//! not decide *whether* a machine should run: the reconciler does, from the ledger's records. It is also independent of
//! images and networks: a launch names a directory, and [`MachineNetworks`] provides the interfaces.
//!
//! Each machine is a child of its supervisor, which outlives the daemon; no machine runs without one. A supervisor
//! freezes an exclusive machine when its lease expires.

pub mod absent;
pub mod cgroup;
mod client_ip;
mod confine;
pub mod container;
pub mod fd_passing;
pub mod files;
mod governor;
mod kernel_tables;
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

use std::fmt::{self, Debug};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use fabric::codes;
use fabric::human::with_causes;
use fabric::ids::{Digest, MachineId};
use fabric::model::{GuestNic, ImageConfig, MachineSpec, MachineStatus, Name, PastRun, PortKind, Resources, Restart};
use fabric::rpc::Refusal;
use rkyv::{Archive, Deserialize, Serialize};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot, watch};

pub use cgroup::{BurstLimits, Pool, TenantCpuUsage};
pub use governor::TenantThrottle;
use lease::LEASE_EXPIRED;
pub use process::Process;
pub use secrets::{SecretFiles, SecretFilesV1};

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
    /// Digest of the image.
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

/// Resource usage of a machine. All fields but memory are counters that reset when the machine restarts.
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
    /// The lease expired. Cleared by [`Runtime::renew`] with `thaw`.
    pub by_lease: bool,
    /// Set by [`Runtime::freeze`] for a move. Cleared only by [`Runtime::thaw`].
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
            RuntimeError::NotFound(_) => Refusal::new("not-found", text),
            RuntimeError::NoDisk(_) => Refusal::new("not-found", text).hint("smartnode disk list"),
            RuntimeError::State { hint, .. } => Refusal::new("state", text).hint(hint),
            // The machine name is already displayed next to the error.
            RuntimeError::Start { reason, .. } => Refusal::new("start", reason),
            RuntimeError::LeaseExpired(_) => Refusal::new("start", LEASE_EXPIRED),
            RuntimeError::Outdated { .. } => Refusal::new(codes::OUTDATED, text).hint("restart the machine"),
            RuntimeError::Timeout { .. } => Refusal::new("timeout", text),
            RuntimeError::Connect { .. } => Refusal::new("port-closed", text)
                .hint("check that the machine is listening on that port: smartnode machine logs NAME"),
            RuntimeError::Unsupported(_) => Refusal::new("unsupported", text),
            RuntimeError::Supervisor { .. } | RuntimeError::Io { .. } => Refusal::internal(text),
        }
    }
}

/// A process started by [`Runtime::exec`]. Dropping this kills the process.
pub struct ExecStream {
    /// Shut this down to send EOF.
    pub stdin: Box<dyn AsyncWrite + Send + Unpin>,
    pub stdout: Box<dyn AsyncRead + Send + Unpin>,
    pub stderr: Box<dyn AsyncRead + Send + Unpin>,
    /// Exit code, or 128 + signal (137 if the machine stopped first).
    pub exit: oneshot::Receiver<i32>,
}

impl Debug for ExecStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExecStream")
    }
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

/// Runs machines. All methods are idempotent.
#[async_trait]
pub trait Runtime: Send + Sync + Debug {
    /// All machines that have a disk on this node, also those that an earlier daemon left running.
    ///
    /// # Errors
    /// When the data directory cannot be read. A single damaged machine is listed as failed.
    async fn list(&self) -> Result<Vec<ObservedMachine>, RuntimeError>;

    /// Creates the machine's directories and records the launch. An existing writable layer is preserved.
    ///
    /// # Errors
    /// Fails on disk errors or if the machine is up.
    async fn prepare(&self, launch: &Launch) -> Result<(), RuntimeError>;

    /// Prepares and starts the machine. Returns once its process runs, or earlier if a new volume is slow to populate.
    ///
    /// # Errors
    /// [`RuntimeError::Start`] if the process fails to start, [`RuntimeError::State`] if the machine is already up at
    /// another epoch.
    async fn start(&self, launch: &Launch) -> Result<(), RuntimeError>;

    /// Sends a memory transfer command to the monitor of a running VM.
    async fn monitor(&self, _: MachineId, _command: &str) -> Result<Monitor, RuntimeError> {
        Err(RuntimeError::Unsupported("the runtime does not support virtual machines".to_owned()))
    }

    /// Resumes a VM under a new launch. The VM is either a live migration target (at [`INCOMING_EPOCH`]), or a frozen
    /// source whose move was rolled back. If `command` is given, it is sent to the VM monitor together with the volume
    /// mounts, and the returned stream carries the response.
    ///
    /// # Errors
    /// Fails if the VM is not up or its volumes or networks cannot be attached.
    async fn resume(&self, _: &Launch, _command: Option<&str>) -> Result<Option<Box<dyn Duplex>>, RuntimeError> {
        Err(RuntimeError::Unsupported("the runtime does not support virtual machines".to_owned()))
    }

    /// Prepares as much as possible for a machine that is about to move to this node.
    async fn prepare_incoming(&self, id: MachineId) {
        let _ = id;
    }

    /// Syncs a machine's directory and received layer so that they survive a power failure. Only then may other nodes
    /// delete their data for the machine.
    async fn persist(&self, id: MachineId) -> Result<(), RuntimeError> {
        let _ = id;
        Ok(())
    }

    /// Sends the machine's stop signal, then SIGKILL after `grace` or the machine's own grace period. Sends SIGKILL
    /// immediately if the machine is frozen or `grace` is zero. Returns once all processes have exited. An unresponsive
    /// supervisor is killed along with its machine.
    ///
    /// # Errors
    /// Fails if any process remains.
    async fn stop(&self, id: MachineId, grace: Duration) -> Result<(), RuntimeError>;

    /// Kills the machine and removes all its data. Can be retried after an error.
    async fn destroy(&self, id: MachineId) -> Result<(), RuntimeError>;

    /// Kills the machine and quarantines its disk as of `now`, so that users can restore it. The machine disappears
    /// from [`Runtime::list`]. If the machine never started, its empty disk is destroyed instead.
    async fn quarantine(&self, id: MachineId, now: DualTimestamp) -> Result<(), RuntimeError>;

    /// Lists up to 1000 quarantined disks, sorted by machine.
    async fn quarantined_disks(&self) -> Result<Vec<QuarantinedDisk>, RuntimeError>;

    /// Swaps a quarantined disk with the machine's current disk, which is quarantined as of `now`. The machine must be
    /// down, and ends up in the same state as after [`Runtime::prepare`]. An interruption leaves each disk in one of
    /// the two locations.
    ///
    /// # Errors
    /// [`RuntimeError::NoDisk`]; also fails on disk errors or if the machine is up.
    async fn restore_disk(&self, disk: &str, launch: &Launch, now: DualTimestamp) -> Result<(), RuntimeError>;

    /// Deletes a quarantined disk.
    async fn delete_disk(&self, disk: &str) -> Result<(), RuntimeError>;

    /// Changes the limits of a machine without restarting it. If it exceeds its new memory cap, the kernel reclaims
    /// memory and kills no process.
    ///
    /// # Errors
    /// [`RuntimeError::State`] if the machine is not up, or if not enough memory can be reclaimed. In the latter case
    /// it keeps the old memory cap and the other limits are applied.
    async fn resize(&self, id: MachineId, limits: Limits) -> Result<(), RuntimeError>;

    /// Caps the total memory and process count of all machines and returns their usage. `None` while no machine runs.
    fn limit_pool(&self, _memory_bytes: u64) -> Option<Pool> {
        None
    }

    /// Limits the resources that restricted tenants use beyond their guarantees. The CPU limit is reset whenever an
    /// unrestricted machine starts or exits.
    fn set_burst_limits(&self, _limits: &BurstLimits) {}

    /// The disk traffic and current restrictions of the restricted tenants that have machines here.
    fn tenant_throttles(&self) -> Vec<TenantThrottle> {
        Vec::new()
    }

    /// Measures which tenants' machines are active. `None` if the runtime cannot tell.
    fn load_source(&self) -> Option<fabric::shares::LoadSource> {
        None
    }

    /// Number of processes and threads in a machine.
    fn process_count(&self, _id: MachineId) -> u64 {
        0
    }

    /// Sets a machine's `oom_score_adj` (0 to 1000). The OOM killer picks the largest process, after adding `score`
    /// thousandths of total memory to each process of this machine.
    async fn set_oom_score(&self, id: MachineId, score: u32) -> Result<(), RuntimeError> {
        let _ = (id, score);
        Ok(())
    }

    /// Freezes the machine. Returns when none of its processes runs.
    ///
    /// # Errors
    /// When it is not up, or the kernel does not confirm in time.
    async fn freeze(&self, id: MachineId) -> Result<(), RuntimeError>;

    /// Undoes [`Runtime::freeze`]. A machine whose lease ran out stays frozen.
    ///
    /// # Errors
    /// When it is not up.
    async fn thaw(&self, id: MachineId) -> Result<(), RuntimeError>;

    /// Gives the supervisor a later lease deadline (an earlier one is ignored). With `thaw`, also ends the freeze that
    /// an expired lease caused. Never undoes [`Runtime::freeze`].
    ///
    /// # Errors
    /// When it is not up or not exclusive.
    async fn renew(&self, id: MachineId, deadline: Duration, thaw: bool) -> Result<(), RuntimeError>;

    /// Shortens the supervisor's lease deadline to `deadline`; a later value is ignored. Used at the end of planned
    /// node downtime, during which the deadline was extended beyond the normal lease.
    ///
    /// # Errors
    /// Fails, leaving the deadline unchanged, if the machine is down or not exclusive, or its supervisor is too old.
    async fn shorten_lease(&self, id: MachineId, deadline: Duration) -> Result<(), RuntimeError>;

    /// Kills the machine and its supervisor directly, unless the kernel confirms that the machine is frozen, or it was
    /// thawed on a lease that is still valid. Does not wait for the exit. Returns whether the machine was killed.
    async fn fence(&self, id: MachineId) -> Result<bool, RuntimeError>;

    /// Returns the machine's status with its current CPU and memory usage.
    async fn status(&self, id: MachineId) -> Result<MachineStatus, RuntimeError>;

    /// The meters of all machines that are up.
    async fn meters(&self) -> Vec<(MachineId, Meters)> {
        Vec::new()
    }

    /// The most recent finished runs, oldest first.
    async fn past_runs(&self, _: MachineId) -> Vec<PastRun> {
        Vec::new()
    }

    /// Runs a command in a running machine, as the machine's user. A command that does not exist exits with code 127.
    async fn exec(&self, id: MachineId, argv: &[String]) -> Result<ExecStream, RuntimeError> {
        let program = session::ExecSpec { argv: argv.to_vec(), stdin: true, ..session::ExecSpec::default() };
        Ok(self.open_session(id, &session::Request::Exec(program)).await?.process)
    }

    /// Opens a session: a command with or without a terminal, the machine's console, or a file copy. A command that
    /// does not exist exits with code 127.
    ///
    /// # Errors
    /// Fails if the machine is not running, except for file copies.
    async fn open_session(&self, _: MachineId, _: &session::Request) -> Result<session::Session, RuntimeError> {
        Err(RuntimeError::Unsupported("the runtime does not support exec, console or file copy sessions".to_owned()))
    }

    /// Streams the selected log lines, oldest first.
    async fn read_log(&self, _: MachineId, _: log::Selection) -> Result<mpsc::Receiver<log::LogChunk>, RuntimeError> {
        Err(RuntimeError::Unsupported("the runtime does not support logs".to_owned()))
    }

    /// The position up to which rotation has discarded the machine's log.
    fn log_discarded_to(&self, _: MachineId) -> Option<log::Position> {
        None
    }

    /// Imports the machine's log from node `from` as the older part of its local log.
    async fn import_log(
        &self,
        _: MachineId,
        _from: &str,
        _: mpsc::Receiver<log::LogChunk>,
    ) -> Result<(), RuntimeError> {
        Ok(())
    }

    /// Captured output, oldest first.
    ///
    /// # Errors
    /// [`RuntimeError::NotFound`], or when the file cannot be read.
    async fn logs(&self, id: MachineId, query: LogQuery) -> Result<mpsc::Receiver<LogLine>, RuntimeError>;

    /// Connects to a TCP port of the machine, trying its loopback address and then its network addresses.
    ///
    /// # Errors
    /// [`RuntimeError::Connect`] if nothing listens on the port.
    async fn connect(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError>;

    /// Connects to a UDP port of the machine. Each datagram on the stream has a two-byte big-endian length prefix. The
    /// stream closes when the process exits.
    ///
    /// # Errors
    /// [`RuntimeError::Connect`] if nothing listens on the port.
    async fn connect_udp(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        Err(RuntimeError::Connect { id, port, source: io::ErrorKind::ConnectionRefused.into() })
    }

    /// Connects a client to a published port through [`Runtime::connect`] or [`Runtime::connect_udp`], depending on
    /// `kind`. Preserves the client's source address where possible.
    ///
    /// # Errors
    /// [`RuntimeError::Connect`] if nothing listens on the port.
    async fn connect_client(
        &self,
        id: MachineId,
        kind: PortKind,
        port: u16,
        _client: Option<SocketAddr>,
    ) -> Result<Box<dyn Duplex>, RuntimeError> {
        match kind {
            PortKind::Tcp | PortKind::Proxy => self.connect(id, port).await,
            PortKind::Udp => self.connect_udp(id, port).await,
        }
    }

    /// Whether clients have connections to the machine open. None when that is unknown.
    async fn is_in_use(&self, _: MachineId) -> Option<bool> {
        None
    }

    /// The directory of the machine's writable layer, used for moves. Its content is consistent only while the machine
    /// is frozen or down.
    fn writable_layer(&self, id: MachineId) -> PathBuf;

    /// The host directory that is mounted in the machine at [`NODE_SOCKETS_DIR`](fabric::model::NODE_SOCKETS), if it
    /// exists.
    fn socket_dir(&self, _: MachineId) -> Option<PathBuf> {
        None
    }

    /// Bytes that the machine's writable layer takes on the host's disk.
    async fn layer_bytes(&self, id: MachineId) -> Result<u64, RuntimeError> {
        let _ = id;
        Ok(0)
    }

    /// Notifies on every machine change. Call [`Runtime::list`] for the new state.
    fn watch(&self) -> watch::Receiver<u64>;

    /// Removes leftovers: orphaned cgroups with their processes (and thus their namespaces and mounts), directories of
    /// destroyed machines, and disks quarantined for longer than `keep`. Each call removes a bounded number of each,
    /// and only touches objects with this node's prefix.
    ///
    /// # Errors
    /// Returns the first error after attempting all removals.
    async fn sweep(&self, now: DualTimestamp, keep: Duration) -> Result<(), RuntimeError>;

    /// The network namespace of a running machine, used to reattach its networks. `None` if the machine is down or has
    /// no namespace.
    async fn network_namespace(&self, _: MachineId) -> Option<OwnedFd> {
        None
    }

    /// Why no machine can run on this node, and what to do about it. None if machines can run.
    fn unsupported_reason(&self) -> Option<&str> {
        None
    }
}
