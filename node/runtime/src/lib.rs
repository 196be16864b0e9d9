//! The kernel's seam: running machines.
//!
//! [`Runtime`] is the interface for the reconciler, moves and the admin port. [`container`] is the real one
//! (namespaces, cgroups, a supervisor process per machine); the simulator has a fake one. Nothing here decides
//! *whether* a machine should run: that is `reconcile`, from the ledger's records. Nothing here knows images or
//! networks: a launch names a directory, and [`Plugs`] gives a machine its interfaces.

pub mod absent;
pub mod cgroup;
mod clients;
mod confine;
pub mod container;
mod fd_passing;
pub mod files;
mod lease;
pub mod limits;
pub mod log;
pub mod policy;
pub mod preflight;
mod process;
mod protocol;
mod record;
mod rootfs;
mod secrets;
pub mod session;
pub mod supervisor;
mod sys;
mod tables;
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

pub use cgroup::{BurstLimits, CpuUse, Pool};
use lease::LEASE_OVER;
pub use secrets::{SecretFiles, SecretFilesV1};

/// The epoch of a virtual machine that is started to receive a guest from another node. It is in no network, and has no volumes.
pub const INCOMING_EPOCH: u64 = 0;

/// Everything that is needed to start a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Launch {
    /// The machine.
    pub id: MachineId,
    /// The placement's epoch.
    pub epoch: u64,
    /// The record's count of requested restarts, given back by [`Observed`].
    pub requested_restarts: u64,
    /// Its tenant.
    pub tenant: Name,
    /// Its name: the host name inside.
    pub name: Name,
    /// The machine's spec. A cap that is none means no cap: the caller, who knows the node's capacity, fills it in.
    pub spec: MachineSpec,
    /// Digest of the image.
    pub image: Digest,
    /// The unpacked image: a directory that does not change while the machine exists. Owners are as inside (root = 0).
    pub rootfs: PathBuf,
    /// The configuration of the image. The spec takes precedence.
    pub config: ImageConfig,
    /// Name servers of its networks. If there are none, the image's own resolvers stay.
    pub resolvers: Vec<IpAddr>,
    /// Until when an exclusive machine may run, on `CLOCK_BOOTTIME`. Needed exactly when `spec.exclusive`.
    pub lease_deadline: Option<Duration>,
    /// The secrets that its spec names.
    pub secrets: SecretFiles,
}

impl Launch {
    /// Program and arguments, of the spec and its image.
    pub fn command(&self) -> Vec<String> {
        self.config.resolve_command(&self.spec)
    }
}

/// Limits that can be changed while a machine runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Guarantees and caps.
    pub resources: Resources,
    /// When it is started again after its program has ended.
    pub restart: Restart,
}

/// A machine that this node has, running or not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observed {
    /// The machine.
    pub id: MachineId,
    /// Digest of its image; none when its record is damaged.
    pub image: Option<Digest>,
    /// Digest of the image with the node's program, if it uses one.
    pub engine: Option<Digest>,
    /// The epoch it was last prepared for.
    pub epoch: u64,
    /// Its launch's count of requested restarts.
    pub requested_restarts: u64,
    /// Whether it is bound to the lease.
    pub exclusive: bool,
    /// Why it is frozen, if it is.
    pub frozen: Frozen,
    /// The lease deadline that its supervisor holds, on `CLOCK_BOOTTIME`.
    pub lease_deadline: Option<Duration>,
    /// Its supervisor was killed, or the whole host: its program did not end by itself.
    pub lost: bool,
    /// Its present limits; none when its record is damaged.
    pub limits: Option<Limits>,
    /// Its status.
    pub status: MachineStatus,
}

impl Observed {
    /// Whether its supervisor is alive: the machine runs, is frozen, or waits for its next start.
    pub fn is_up(&self) -> bool {
        use fabric::model::MachineState::{Frozen, Preparing, Restarting, Running};
        matches!(self.status.state, Preparing | Running | Frozen | Restarting)
    }
}

/// What a machine has used. All but its memory are counters, which begin anew when it does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Meters {
    /// CPU time, microseconds.
    pub cpu_micros: u64,
    /// Memory now.
    pub memory_bytes: u64,
    /// Read from disks and written to them.
    pub disk_bytes: u64,
    /// Received and sent.
    pub network_bytes: u64,
}

/// A moment by two clocks, Unix time. Either may be wrong by years, and be set right at any time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DualTimestamp {
    /// The host's.
    pub host: Duration,
    /// The ledger's.
    pub ledger: Duration,
}

impl DualTimestamp {
    /// Whether both clocks have counted more than `length` since then.
    pub fn has_elapsed(self, since: DualTimestamp, duration: Duration) -> bool {
        let elapsed = [self.host.saturating_sub(since.host), self.ledger.saturating_sub(since.ledger)];
        elapsed.iter().all(|elapsed| *elapsed > duration)
    }
}

/// A quarantined disk: its machine went on without it, or is gone.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct QuarantinedDiskV1 {
    /// Ten hexadecimal digits, derived from its directory's name, so that each disk of a machine has its own.
    pub id: String,
    /// The machine that had it.
    pub machine: MachineId,
    /// The machine's epoch then.
    pub epoch: u64,
    /// Tenant and name of the machine, and name of its image, as its last launch had them; none when that record is damaged.
    pub launch: Option<(Name, Name, Name)>,
    /// Start of its quarantine, by the ledger's clock, Unix milliseconds.
    pub since_ms: u64,
    /// Bytes that it takes; none until it has been measured.
    pub bytes: Option<u64>,
    /// When it was created on this node, by the host's clock, in Unix milliseconds. Not sent to other nodes.
    #[rkyv(with = rkyv::with::Skip)]
    pub created_host_ms: u64,
}
/// Current version of a quarantined disk.
pub type QuarantinedDisk = QuarantinedDiskV1;

/// Why a machine is frozen. Both reasons may apply at once; it runs when neither does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Frozen {
    /// Its lease ran out: undone by [`Runtime::renew`] with `thaw`.
    pub by_lease: bool,
    /// [`Runtime::freeze`], for a move: undone by [`Runtime::thaw`] alone.
    pub by_request: bool,
}

/// Why a request to the runtime failed.
#[derive(Debug, Error)]
pub enum RuntimeError {
    /// This node has no such machine.
    #[error("machine {0:?} is not on this node")]
    NotFound(MachineId),
    /// This node has no such disk in quarantine.
    #[error("disk {0} is not kept on this node")]
    NoDisk(String),
    /// Its state does not allow it.
    #[error("machine {id:?} is {state}: {hint}")]
    State {
        /// The machine.
        id: MachineId,
        /// Its state.
        state: String,
        /// The next step.
        hint: String,
    },
    /// Its program could not be started.
    #[error("machine {id:?} did not start: {reason}")]
    Start {
        /// The machine.
        id: MachineId,
        /// The reason, as users read it.
        reason: String,
    },
    /// It is exclusive, and the lease that it was given was over before it could start.
    #[error("machine {0:?} did not start: {LEASE_OVER}")]
    LeaseExpired(MachineId),
    /// Its supervisor is of an earlier version, which cannot do that.
    #[error("machine {id:?} is running since before this node was upgraded: restart it to use {what}")]
    Outdated {
        /// The machine.
        id: MachineId,
        /// The request.
        what: &'static str,
    },
    /// Its supervisor answered with an error, or with something unknown.
    #[error("the supervisor of machine {id:?} says: {reason}")]
    Supervisor {
        /// The machine.
        id: MachineId,
        /// Its answer.
        reason: String,
    },
    /// No answer in time.
    #[error("machine {id:?}: no answer to {what} within {after:?}")]
    Timeout {
        /// The machine.
        id: MachineId,
        /// The request.
        what: &'static str,
        /// How long was waited.
        after: Duration,
    },
    /// Nothing listens on that port of the machine, or it cannot be reached.
    #[error("port {port} of machine {id:?} does not answer")]
    Connect {
        /// The machine.
        id: MachineId,
        /// The port.
        port: u16,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// This host cannot run machines.
    #[error("this host cannot run machines: {0}")]
    Unsupported(String),
    /// The kernel or the disk refused.
    #[error("cannot {what}")]
    Io {
        /// The step that failed, with its path.
        what: String,
        /// The kernel's error.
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
            // The machine's name is shown beside the refusal.
            RuntimeError::Start { reason, .. } => Refusal::new("start", reason),
            RuntimeError::LeaseExpired(_) => Refusal::new("start", LEASE_OVER),
            RuntimeError::Outdated { .. } => Refusal::new(codes::OUTDATED, text).hint("restart the machine"),
            RuntimeError::Timeout { .. } => Refusal::new("timeout", text),
            RuntimeError::Connect { .. } => {
                Refusal::new("port-closed", text).hint("does the machine listen there? smartnode machine logs NAME")
            }
            RuntimeError::Unsupported(_) => Refusal::new("unsupported", text),
            RuntimeError::Supervisor { .. } | RuntimeError::Io { .. } => Refusal::internal(text),
        }
    }
}

/// A program started by [`Runtime::exec`]. Dropping it kills the program.
pub struct ExecStream {
    /// Its standard input; shut it down to send the end of file.
    pub stdin: Box<dyn AsyncWrite + Send + Unpin>,
    /// Its standard output.
    pub stdout: Box<dyn AsyncRead + Send + Unpin>,
    /// Its standard error.
    pub stderr: Box<dyn AsyncRead + Send + Unpin>,
    /// Its exit code, or 128 + signal (137 when the machine ended under it).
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
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// One captured line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// When it was read, Unix milliseconds.
    pub at_ms: u64,
    /// The output to which it was written.
    pub source: LogSource,
    /// The line without its end; bytes that are not UTF-8 are replaced.
    pub text: String,
}

/// A selection of lines in a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogQuery {
    /// At most this many of the last lines; none means all that are kept.
    pub tail: Option<usize>,
    /// Go on with new lines until the receiver is dropped or the machine is destroyed.
    pub follow: bool,
}

/// A connection into a machine's network namespace.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A connection to the monitor of a virtual machine.
pub struct Monitor {
    /// Its lines.
    pub control: Box<dyn Duplex>,
    /// The guest's memory.
    pub memory: Box<dyn Duplex>,
}

/// Connects machines to their networks.
#[async_trait]
pub trait MachineNetworks: Send + Sync + Debug {
    /// Adds the interfaces of a machine that is about to start, with this epoch, to its network namespace.
    ///
    /// # Errors
    /// When that is impossible, with the reason as users read it. The machine is not started then.
    async fn attach(&self, machine: MachineId, epoch: u64, namespace: OwnedFd) -> Result<(), String>;

    /// Prepares the interfaces of a machine that is [`AWAITING`] its guest, so that plugging it in is quick.
    ///
    /// # Errors
    /// The same.
    async fn prepare_incoming(&self, _machine: MachineId, _namespace: OwnedFd) -> Result<(), String> {
        Ok(())
    }

    /// Makes the cards of a virtual machine in its network namespace, before it is plugged in. Its root is the user `owner`.
    ///
    /// # Errors
    /// The same.
    async fn create_nics(&self, _namespace: OwnedFd, _nics: &[GuestNic], _owner: u32) -> Result<(), String> {
        Err("virtual machines have no networks here".to_owned())
    }
}

/// Runs machines. Every method may be called again: what is done already is a success.
#[async_trait]
pub trait Runtime: Send + Sync + Debug {
    /// All machines that have a disk on this node, also those that an earlier daemon left running.
    ///
    /// # Errors
    /// When the data directory cannot be read. A single damaged machine is listed as failed.
    async fn list(&self) -> Result<Vec<Observed>, RuntimeError>;

    /// Makes the machine's directories (an empty writable layer) and records the launch; keeps a layer that is there.
    ///
    /// # Errors
    /// When the disk refuses, or the machine is up.
    async fn prepare(&self, launch: &Launch) -> Result<(), RuntimeError>;

    /// Prepares and starts the machine. Returns when its program runs, or earlier if a new volume takes long to fill.
    ///
    /// # Errors
    /// [`RuntimeError::Start`] when the program cannot be started, [`RuntimeError::State`] when it is up already
    /// at another epoch.
    async fn start(&self, launch: &Launch) -> Result<(), RuntimeError>;

    /// Gives the monitor of a virtual machine an order that moves memory.
    ///
    /// # Errors
    /// When it is not running.
    async fn monitor(&self, _: MachineId, _command: &str) -> Result<Monitor, RuntimeError> {
        Err(RuntimeError::Unsupported("virtual machines do not run here".to_owned()))
    }

    /// Lets a virtual machine that is up go on with another launch: one that was [`AWAITING`] its guest, or one that is frozen
    /// and has come back. With an order, its monitor gets that and the volumes; the answer is read from the result.
    ///
    /// # Errors
    /// When it is not up, or cannot get its volumes or networks.
    async fn resume(&self, _: &Launch, _command: Option<&str>) -> Result<Option<Box<dyn Duplex>>, RuntimeError> {
        Err(RuntimeError::Unsupported("virtual machines do not run here".to_owned()))
    }

    /// Prepares whatever is possible for a machine that is about to come to this node.
    async fn prepare_incoming(&self, id: MachineId) {
        let _ = id;
    }

    /// Syncs a machine's directory and the layer that it was given, so that they survive a power failure. Only
    /// afterwards may other nodes delete what they have of the machine.
    ///
    /// # Errors
    /// When the disk refuses.
    async fn persist(&self, id: MachineId) -> Result<(), RuntimeError> {
        let _ = id;
        Ok(())
    }

    /// Sends the machine's stop signal, and SIGKILL after `grace` or the machine's own grace period. If it is frozen,
    /// or `grace` is zero, SIGKILL comes at once. Returns when nothing of it runs. A supervisor that does not answer is
    /// killed, and its machine with it.
    ///
    /// # Errors
    /// When something of it is still there after that.
    async fn stop(&self, id: MachineId, grace: Duration) -> Result<(), RuntimeError>;

    /// Kills what runs and removes everything.
    ///
    /// # Errors
    /// When something cannot be removed; call again.
    async fn destroy(&self, id: MachineId) -> Result<(), RuntimeError>;

    /// Kills the machine, and quarantines its disk from `now` on, so that users can restore it. The machine is gone
    /// from [`Runtime::list`]. A disk without data, since the machine's program has never started, is destroyed.
    ///
    /// # Errors
    /// When the directory cannot be renamed, or removed.
    async fn quarantine(&self, id: MachineId, now: DualTimestamp) -> Result<(), RuntimeError>;

    /// Quarantined disks: at most a thousand, in the order of their machines.
    ///
    /// # Errors
    /// When they cannot be listed.
    async fn quarantined_disks(&self) -> Result<Vec<QuarantinedDisk>, RuntimeError>;

    /// Exchanges a quarantined disk with the machine's own one, which is in quarantine from `now` on. The machine must be
    /// down, and is then as [`Runtime::prepare`] leaves it. Even after an interruption, each disk is in one of the two places.
    ///
    /// # Errors
    /// [`RuntimeError::NoDisk`]; when the machine is up, or the disk refuses.
    async fn restore_disk(&self, disk: &str, launch: &Launch, now: DualTimestamp) -> Result<(), RuntimeError>;

    /// Deletes a quarantined disk.
    ///
    /// # Errors
    /// [`RuntimeError::NoDisk`], or when the disk refuses.
    async fn delete_disk(&self, disk: &str) -> Result<(), RuntimeError>;

    /// Changes the limits of a machine that is up; its processes go on. If it uses more memory than its new cap, the
    /// kernel reclaims memory, and no process is killed.
    ///
    /// # Errors
    /// [`RuntimeError::State`] when it is not up, and when it uses more than can be reclaimed: it keeps its old cap
    /// then, and has the other new limits.
    async fn resize(&self, id: MachineId, limits: Limits) -> Result<(), RuntimeError>;

    /// Caps the memory and the processes of all machines together, and tells what they use; none while no machine runs.
    fn pool(&self, _memory_bytes: u64) -> Option<Pool> {
        None
    }

    /// Bounds what guarded tenants borrow. The end or start of a machine that is not guarded lifts the bound of CPU time.
    fn lend(&self, _loans: &BurstLimits) {}

    /// The processes and threads of a machine.
    fn processes(&self, _id: MachineId) -> u64 {
        0
    }

    /// Sets the `oom_score_adj` of a machine, from 0 to 1000: when memory runs out, the kernel kills the process that uses most,
    /// and counts so many thousandths of all memory as used by each process of this machine.
    ///
    /// # Errors
    /// When the kernel refuses.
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

    /// Moves the supervisor's lease deadline back to `deadline` (a later one is ignored). Needed when a planned absence
    /// has ended, for which the deadline was later than the lease.
    ///
    /// # Errors
    /// When it is not up, not exclusive, or its supervisor is of a version that cannot do this: it keeps its deadline then.
    async fn shorten_lease(&self, id: MachineId, deadline: Duration) -> Result<(), RuntimeError>;

    /// Kills the machine together with its supervisor, without asking the supervisor. Spares a machine if the kernel
    /// confirms that it is frozen. Does not wait for its end. Returns whether it was killed.
    ///
    /// # Errors
    /// [`RuntimeError::NotFound`].
    async fn fence(&self, id: MachineId) -> Result<bool, RuntimeError>;

    /// Its status, with its present use of CPU and memory.
    ///
    /// # Errors
    /// [`RuntimeError::NotFound`].
    async fn status(&self, id: MachineId) -> Result<MachineStatus, RuntimeError>;

    /// The meters of all machines that are up.
    async fn meters(&self) -> Vec<(MachineId, Meters)> {
        Vec::new()
    }

    /// Its last runs that are over, the newest one last.
    async fn past_runs(&self, _: MachineId) -> Vec<PastRun> {
        Vec::new()
    }

    /// Runs a program beside the machine's own, as its user.
    ///
    /// # Errors
    /// When it is not running. A program that does not exist exits with 127.
    async fn exec(&self, id: MachineId, argv: &[String]) -> Result<ExecStream, RuntimeError> {
        let program = session::ExecSpec { argv: argv.to_vec(), stdin: true, ..session::ExecSpec::default() };
        Ok(self.open_session(id, &session::Request::Exec(program)).await?.process)
    }

    /// Opens a session: a program, with or without a terminal, the machine's own program, or a copy of files.
    ///
    /// # Errors
    /// When it is not running; files can also be copied while it is down. A program that does not exist exits with 127.
    async fn open_session(&self, _: MachineId, _: &session::Request) -> Result<session::Session, RuntimeError> {
        Err(RuntimeError::Unsupported("machines have no programs here".to_owned()))
    }

    /// A part of its log, oldest lines first.
    ///
    /// # Errors
    /// [`RuntimeError::NotFound`], or when a file cannot be read.
    async fn read_log(&self, _: MachineId, _: log::Selection) -> Result<mpsc::Receiver<log::LogChunk>, RuntimeError> {
        Err(RuntimeError::Unsupported("machines have no logs here".to_owned()))
    }

    /// Stores the log that it has left on the node `from`, as the older part of its log on this node.
    ///
    /// # Errors
    /// When the disk refuses.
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

    /// Connects to a TCP port of the machine: at its loopback address, or at those that it has in its networks.
    ///
    /// # Errors
    /// [`RuntimeError::Connect`] when nothing listens there.
    async fn connect(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError>;

    /// The same for a UDP port. On the stream, each datagram follows its length: two bytes, the higher one first. The
    /// stream ends when the program does.
    ///
    /// # Errors
    /// [`RuntimeError::Connect`] when nothing listens there.
    async fn connect_udp(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        Err(RuntimeError::Connect { id, port, source: io::ErrorKind::ConnectionRefused.into() })
    }

    /// Connects a client to a port that the machine publishes, by [`Runtime::connect`] or [`Runtime::datagrams`] as the kind
    /// of the port demands. Where that is possible, the program sees the address of the client and not that of its own host.
    ///
    /// # Errors
    /// [`RuntimeError::Connect`] when nothing listens there.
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

    /// The directory of the writable layer, for moves: complete only while the machine is frozen or down.
    fn writable_layer(&self, id: MachineId) -> PathBuf;

    /// The directory that a machine sees at [`NODE_SOCKETS`](fabric::model::NODE_SOCKETS); none while it has none.
    fn sockets(&self, _: MachineId) -> Option<PathBuf> {
        None
    }

    /// Bytes that the machine's writable layer takes on the host's disk.
    ///
    /// # Errors
    /// When it cannot be read.
    async fn layer_bytes(&self, id: MachineId) -> Result<u64, RuntimeError> {
        let _ = id;
        Ok(0)
    }

    /// Changes whenever some machine changed; look at [`Runtime::list`] then.
    fn watch(&self) -> watch::Receiver<u64>;

    /// Removes left-overs: control groups without a machine, with the processes in them (and so their namespaces and
    /// mounts), directories of destroyed machines, and disks that were in quarantine for `keep`. A bounded number of
    /// each in one call. Touches nothing without this node's prefix.
    ///
    /// # Errors
    /// The first thing that could not be removed; the rest was still tried.
    async fn sweep(&self, now: DualTimestamp, keep: Duration) -> Result<(), RuntimeError>;

    /// The network namespace of a machine that runs, to connect it to its networks again. None if it does not run, or has none.
    async fn network(&self, _: MachineId) -> Option<OwnedFd> {
        None
    }

    /// Why no machine can run on this node, and what to do about it. None if machines can run.
    fn unsupported(&self) -> Option<&str> {
        None
    }
}
