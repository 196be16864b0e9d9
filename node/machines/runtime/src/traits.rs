//! The interface of a runtime, with one trait for each group of users. All methods are idempotent.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use fabric::MachineId;
use fabric::model::{MachineStatus, PastRun, PortKind};
use tokio::sync::{mpsc, watch};

use crate::disk_transfer::{DiskLocation, DiskMetadataV1, ExportedDisk};
use crate::{
    BurstLimits, DualTimestamp, Duplex, ExecStream, Launch, Limits, LogLine, LogQuery, Meters, Monitor,
    ObservedMachine, Pool, QuarantinedDisk, RuntimeError, TenantThrottle, log, session,
};

/// A complete runtime, for the agent that owns it.
pub trait Runtime: MoveRuntime + MachineResources + MachineSessions + MachineTelemetry + MachineConnections {}

impl<T: MoveRuntime + MachineResources + MachineSessions + MachineTelemetry + MachineConnections> Runtime for T {}

/// The part of a runtime that moves machines between nodes.
pub trait MoveRuntime: MachineLifecycle + MachineLeases + MachineDisks + LiveMigration {}

impl<T: MachineLifecycle + MachineLeases + MachineDisks + LiveMigration> MoveRuntime for T {}

/// Reports which machines are on this node, and their state.
#[async_trait]
pub trait MachineStates: Send + Sync + Debug {
    /// All machines that have a disk on this node, also those that an earlier daemon left running.
    ///
    /// # Errors
    /// When the data directory cannot be read. A single damaged machine is listed as failed.
    async fn list(&self) -> Result<Vec<ObservedMachine>, RuntimeError>;

    /// Notifies on every machine change. Call [`MachineStates::list`] for the new state.
    fn watch(&self) -> watch::Receiver<u64>;

    /// Returns the machine's status with its current CPU and memory usage.
    async fn status(&self, id: MachineId) -> Result<MachineStatus, RuntimeError>;

    /// The most recent finished runs, oldest first.
    async fn past_runs(&self, _: MachineId) -> Vec<PastRun> {
        Vec::new()
    }

    /// Why no machine can run on this node, and what to do about it. None if machines can run.
    fn unsupported_reason(&self) -> Option<&str> {
        None
    }
}

/// Creates, starts, stops and destroys machines.
#[async_trait]
pub trait MachineLifecycle: MachineStates {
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
}

/// Freezes machines for moves, and enforces the leases of exclusive ones.
#[async_trait]
pub trait MachineLeases: MachineStates {
    /// Freezes the machine. Returns when none of its processes runs.
    ///
    /// # Errors
    /// When it is not up, or the kernel does not confirm in time.
    async fn freeze(&self, id: MachineId) -> Result<(), RuntimeError>;

    /// Undoes [`MachineLeases::freeze`]. A machine whose lease ran out stays frozen.
    ///
    /// # Errors
    /// When it is not up.
    async fn thaw(&self, id: MachineId) -> Result<(), RuntimeError>;

    /// Gives the supervisor a later lease deadline (an earlier one is ignored). With `thaw`, also ends the freeze that
    /// an expired lease caused. Never undoes [`MachineLeases::freeze`].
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
}

fn cannot_store_disks() -> RuntimeError {
    RuntimeError::Unsupported("it cannot store their disks".into())
}

/// Measures, quarantines and restores the disks of machines.
#[async_trait]
pub trait MachineDisks: MachineStates {
    /// The directory of the machine's writable layer, used for moves. Its content is consistent only while the machine
    /// is frozen or down.
    fn writable_layer(&self, id: MachineId) -> PathBuf;

    /// Bytes that the machine's writable layer takes on the host's disk.
    async fn layer_bytes(&self, id: MachineId) -> Result<u64, RuntimeError> {
        let _ = id;
        Ok(0)
    }

    /// Kills the machine and quarantines its disk as of `now`, so that users can restore it. The machine disappears
    /// from [`MachineStates::list`]. If the machine never started, its empty disk is destroyed instead.
    async fn quarantine(&self, id: MachineId, now: DualTimestamp) -> Result<(), RuntimeError>;

    /// Like [`Self::quarantine`], for a replica that its service has replaced or removed. Services do that often, so a
    /// disk without writes is destroyed, and only the newest and the largest disks of each service stay.
    async fn retire(&self, id: MachineId, now: DualTimestamp) -> Result<(), RuntimeError> {
        self.quarantine(id, now).await
    }

    /// Deletes the largest disk that [`Self::retire`] has quarantined, to free space. Returns that disk, if there is one.
    async fn evict_retired(&self) -> Result<Option<QuarantinedDisk>, RuntimeError> {
        Ok(None)
    }

    /// Lists up to 1000 quarantined disks, sorted by machine.
    async fn quarantined_disks(&self) -> Result<Vec<QuarantinedDisk>, RuntimeError>;

    /// Swaps a quarantined disk with the machine's current disk, which is quarantined as of `now`. The machine must be
    /// down, and ends up in the same state as after [`MachineLifecycle::prepare`]. An interruption leaves each disk in one of
    /// the two locations.
    ///
    /// # Errors
    /// [`RuntimeError::NoDisk`]; also fails on disk errors or if the machine is up.
    async fn restore_disk(&self, disk: &str, launch: &Launch, now: DualTimestamp) -> Result<(), RuntimeError>;

    /// Deletes a quarantined disk.
    async fn delete_disk(&self, disk: &str) -> Result<(), RuntimeError>;

    /// Describes a quarantined disk for another node. `None` if the disk is gone or has no layer on this host.
    async fn export_disk(&self, _disk: &str) -> Result<Option<ExportedDisk>, RuntimeError> {
        Ok(None)
    }

    /// Creates the directory in which another node's quarantined disk is received, without a layer. Other content
    /// stays until the disk is imported or expires, so that a transfer can resume.
    async fn stage_disk(&self, _name: &str) -> Result<DiskLocation, RuntimeError> {
        Err(cannot_store_disks())
    }

    /// Durably quarantines a staged disk whose layer is in place.
    async fn import_disk(&self, _metadata: DiskMetadataV1) -> Result<(), RuntimeError> {
        Err(cannot_store_disks())
    }

    /// Removes leftovers: orphaned cgroups with their processes (and thus their namespaces and mounts), directories of
    /// destroyed machines, and disks quarantined for longer than `keep`. Each call removes a bounded number of each,
    /// and only touches objects with this node's prefix.
    ///
    /// # Errors
    /// Returns the first error after attempting all removals.
    async fn sweep(&self, now: DualTimestamp, keep: Duration) -> Result<(), RuntimeError>;
}

/// Divides the host's CPU and memory among machines.
#[async_trait]
pub trait MachineResources: MachineStates {
    /// Changes the limits of a machine without restarting it. If it exceeds its new memory cap, the kernel reclaims
    /// memory and kills no process.
    ///
    /// # Errors
    /// [`RuntimeError::State`] if the machine is not up, or if not enough memory can be reclaimed. In the latter case
    /// it keeps the old memory cap and the other limits are applied.
    async fn resize(&self, id: MachineId, limits: Limits) -> Result<(), RuntimeError>;

    /// Sets a machine's `oom_score_adj` (0 to 1000). The OOM killer picks the largest process, after adding `score`
    /// thousandths of total memory to each process of this machine.
    async fn set_oom_score(&self, id: MachineId, score: u32) -> Result<(), RuntimeError> {
        let _ = (id, score);
        Ok(())
    }

    /// Caps the total memory and process count of all machines and returns their usage. `None` while no machine runs.
    fn limit_pool(&self, _memory_bytes: u64) -> Option<Pool> {
        None
    }

    /// Limits the resources that machines use beyond their guarantees. The CPU limit is reset whenever an
    /// unrestricted machine starts or exits.
    fn set_burst_limits(&self, _limits: &BurstLimits) {}

    /// Measures which tenants' machines are active. `None` if the runtime cannot tell.
    fn load_source(&self) -> Option<fabric::LoadSource> {
        None
    }

    /// Number of processes and threads in a machine.
    fn process_count(&self, _id: MachineId) -> u64 {
        0
    }
}

/// Runs commands, consoles and file copies in machines.
#[async_trait]
pub trait MachineSessions: MachineStates {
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
}

/// The logs and the resource usage of machines.
#[async_trait]
pub trait MachineTelemetry: MachineStates {
    /// The meters of all machines that are up.
    async fn meters(&self) -> Vec<(MachineId, Meters)> {
        Vec::new()
    }

    /// The disk traffic and current restrictions of the restricted tenants that have machines here.
    fn tenant_throttles(&self) -> Vec<TenantThrottle> {
        Vec::new()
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
}

/// Reaches the ports, network namespaces and sockets of machines.
#[async_trait]
pub trait MachineConnections: MachineStates {
    /// Connects to a TCP port of the machine, trying its loopback address and then its network addresses.
    ///
    /// # Errors
    /// [`RuntimeError::Connect`] if nothing listens on the port.
    async fn connect(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError>;

    /// Like [`MachineConnections::connect`], but the machine sees a non-loopback source address, unless it listens only
    /// on loopback.
    async fn connect_from_network(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        self.connect(id, port).await
    }

    /// Connects the ingress. A reset that follows a response is a read error instead of the end of the stream.
    async fn connect_ingress(
        &self,
        id: MachineId,
        port: u16,
        from_network: bool,
    ) -> Result<Box<dyn Duplex>, RuntimeError> {
        if from_network { self.connect_from_network(id, port).await } else { self.connect(id, port).await }
    }

    /// Connects to a UDP port of the machine. Each datagram on the stream has a two-byte big-endian length prefix. The
    /// stream closes when the process exits.
    ///
    /// # Errors
    /// [`RuntimeError::Connect`] if nothing listens on the port.
    async fn connect_udp(&self, id: MachineId, port: u16) -> Result<Box<dyn Duplex>, RuntimeError> {
        Err(RuntimeError::Connect { id, port, source: io::ErrorKind::ConnectionRefused.into() })
    }

    /// Connects a client to a published port through [`MachineConnections::connect`] or [`MachineConnections::connect_udp`], depending on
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

    /// The network namespace of a running machine, used to reattach its networks. `None` if the machine is down or has
    /// no namespace.
    async fn network_namespace(&self, _: MachineId) -> Option<OwnedFd> {
        None
    }

    /// The host directory that is mounted in the machine at [`fabric::model::NODE_SOCKETS_DIR`], if it
    /// exists.
    fn socket_dir(&self, _: MachineId) -> Option<PathBuf> {
        None
    }
}

/// Moves the guests of running virtual machines.
#[async_trait]
pub trait LiveMigration: MachineStates {
    /// Sends a memory transfer command to the monitor of a running VM.
    async fn monitor(&self, _: MachineId, _command: &str) -> Result<Monitor, RuntimeError> {
        Err(RuntimeError::Unsupported("the runtime does not support virtual machines".to_owned()))
    }

    /// Resumes a VM under a new launch. The VM is either a live migration target (at [`crate::INCOMING_EPOCH`]), or a frozen
    /// source whose move was rolled back. If `command` is given, it is sent to the VM monitor together with the volume
    /// mounts, and the returned stream carries the response.
    ///
    /// # Errors
    /// Fails if the VM is not up or its volumes or networks cannot be attached.
    async fn resume(&self, _: &Launch, _command: Option<&str>) -> Result<Option<Box<dyn Duplex>>, RuntimeError> {
        Err(RuntimeError::Unsupported("the runtime does not support virtual machines".to_owned()))
    }
}
