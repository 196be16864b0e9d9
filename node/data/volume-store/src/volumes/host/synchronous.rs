//! Runs the block servers of synchronous volumes, and receives their copies.
//!
//! Work that holds a volume's lock may be waiting for a flush. Nothing that a flush depends on takes that lock, then.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufReader};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::Duration;

use fabric::human::with_causes;
use fabric::model::{CopySet, StoreId, SyncState};
use fabric::{NodeId, VolumeId};
use smartnode_data_io::stream::{Pipe, blocking};
use smartnode_sync_volumes::server::{self, Client, Command, CopyStore, Parent, call, identify_store};
use smartnode_sync_volumes::{Reply, Report, StoreError};
use tokio::io::AsyncWriteExt;

use super::HostVolumes;
use crate::volumes::device::Device;
use crate::volumes::dir::{IMAGE, VERIFYING, VolumeDir};
use crate::volumes::messages::VolumeMeta;
use crate::volumes::primary::LiveVolume;
use crate::volumes::{Stamp, VolumeError, block_store, boottime};

const OWN_BINARY: &str = "/proc/self/exe";
/// Covers the recovery of a full log on a slow disk.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_POLL_INTERVAL: Duration = Duration::from_millis(2);
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const RELAY_BUFFER_BYTES: usize = 256 << 10;

/// The synchronous volumes of this host.
#[derive(Clone, Copy)]
pub struct SyncVolumes<'a>(pub(super) &'a HostVolumes);

fn start_server(dir: &VolumeDir, live: &mut LiveVolume, sync: &SyncState) -> Result<(), VolumeError> {
    live.close();
    // A device of an earlier server has failed, and one without a server bypasses the store.
    match Device::find(&dir.file(IMAGE))? {
        Some(device) if !device.is_mounted() => return Err(VolumeError::Preempted),
        Some(device) if device.is_served => return Err(VolumeError::ServerExited(Parent::last_output(&dir.0))),
        Some(_) => return Err(VolumeError::InUse),
        None => {}
    }
    block_store::close(dir, live)?;
    block_store::promote(dir, live, sync)?;
    let mut parent = server::command(OWN_BINARY.as_ref(), &dir.0, sync.epoch)?.spawn()?;
    let deadline = boottime() + START_TIMEOUT;
    while Client::connect(&dir.0).is_err() && parent.try_wait()?.is_none() {
        if boottime() > deadline {
            parent.kill()?;
        }
        thread::sleep(START_POLL_INTERVAL);
    }
    if parent.try_wait()?.is_some() {
        block_store::diagnose(dir)?;
        return Err(io::Error::other(format!("the block server failed: {}", Parent::last_output(&dir.0))).into());
    }
    thread::Builder::new().name("block-parent".into()).spawn(move || parent.wait())?;
    Ok(())
}

/// Whether a file system may still write to the volume. An unmount removes its sysfs entry before its last writes, and
/// releases the device after them.
fn is_claimed(dir: &VolumeDir) -> io::Result<bool> {
    let Some(device) = Device::find(&dir.file(IMAGE))? else { return Ok(false) };
    Ok(device.is_mounted() || (device.is_served && device.open_exclusive()?.is_none()))
}

/// Forwards a connection until either side ends it.
async fn relay(local: UnixStream, mut remote: Pipe) -> io::Result<()> {
    local.set_nonblocking(true)?;
    let (reader, mut writer) = tokio::net::UnixStream::from_std(local)?.into_split();
    let mut outgoing = tokio::io::BufReader::with_capacity(RELAY_BUFFER_BYTES, reader);
    let mut incoming = tokio::io::BufReader::with_capacity(RELAY_BUFFER_BYTES, remote.reader);
    let sending = async {
        tokio::io::copy_buf(&mut outgoing, &mut remote.writer).await?;
        remote.writer.shutdown().await
    };
    let receiving = async {
        match tokio::io::copy_buf(&mut incoming, &mut writer).await {
            // The local end may have sent the reason before it closed the connection.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::future::pending().await,
            result => result.map(drop),
        }
    };
    tokio::select! {
        biased;
        result = sending => result,
        result = receiving => result,
    }
}

impl SyncVolumes<'_> {
    /// The running block servers, each with the epoch that it serves.
    pub fn list_served(&self) -> BTreeMap<VolumeId, u64> {
        let volumes = self.0.volume_ids().unwrap_or_default();
        volumes.into_iter().filter_map(|volume| Some((volume, self.server(volume)?.epoch))).collect()
    }

    pub fn server(&self, volume: VolumeId) -> Option<Parent> {
        Parent::find(&self.0.dir(volume).0)
    }

    /// Starts the primary's block server, which serves nothing until it is configured.
    ///
    /// # Errors
    /// [`VolumeError::ServerExited`] or [`VolumeError::InUse`] while a machine has the volume mounted,
    /// [`VolumeError::Preempted`] for a short while, and those of missing or damaged content.
    pub async fn start_server(&self, volume: VolumeId, sync: SyncState) -> Result<(), VolumeError> {
        let state = self.0.state(volume);
        let _preempt = super::PreemptGuard::new(&state);
        let live = tokio::time::timeout(LOCK_TIMEOUT, state.live.clone().lock_owned()).await;
        let live = live.map_err(|_| VolumeError::Preempted)?;
        let started = self.0.run_locked(volume, live, move |dir, live| match Parent::find(&dir.0) {
            Some(parent) if parent.epoch == sync.epoch => Ok(()),
            _ => start_server(dir, live, &sync),
        });
        started.await.map(drop)
    }

    /// Passes a committed set to the server. Returns `None` while the server restarts.
    ///
    /// # Errors
    /// [`StoreError::Superseded`] if the store has seen a later version.
    pub async fn configure(&self, volume: VolumeId, set: CopySet) -> Result<Option<Report>, VolumeError> {
        server::lock_code();
        let (dir, version) = (self.0.dir(volume), set.version);
        let configured = blocking(move || match call(&dir.0, &Command::Configure(set)) {
            Ok(report) if report.version <= version => Ok(Some(report)),
            _ if identify_store(&dir.0)?.is_some_and(|(_, seen)| seen > version) => Err(StoreError::Superseded.into()),
            Err(error) if error.kind() == io::ErrorKind::Other => Err(error.into()),
            _ => Ok(None),
        });
        configured.await?
    }

    /// Starts or cancels the server's verification of all blocks.
    pub async fn set_verifying(&self, volume: VolumeId, is_wanted: bool) -> io::Result<()> {
        let dir = self.0.dir(volume);
        blocking(move || call(&dir.0, &Command::Verify(is_wanted)).map(drop)).await?
    }

    /// Restarts a server that runs another binary than the daemon. Its I/O pauses meanwhile.
    pub async fn upgrade_server(&self, volume: VolumeId) -> io::Result<()> {
        let dir = self.0.dir(volume);
        let upgraded = blocking(move || {
            let identity = |path: &Path| fs::metadata(path).map(|it| (it.dev(), it.ino()));
            let (binary, own) = (std::env::current_exe()?, identity(OWN_BINARY.as_ref())?);
            let server = identity(format!("/proc/{}/exe", Client::connect(&dir.0)?.server_pid()?).as_ref())?;
            if server != own && identity(&binary).is_ok_and(|installed| installed == own) {
                Parent::set_binary(&dir.0, &binary)?;
                call(&dir.0, &Command::Restart)?;
            }
            Ok(())
        });
        upgraded.await?
    }

    /// Connects the server to the copy on `node`, until either side ends the connection.
    pub async fn relay(&self, volume: VolumeId, node: NodeId, copy: Pipe) -> io::Result<()> {
        relay(Client::connect(&self.0.dir(volume).0)?.into_link(node)?, copy).await
    }

    /// Opens the copy on this node, which is `me`. Ends its earlier connection, or its time as the primary.
    pub async fn open_copy(&self, volume: VolumeId, sync: SyncState, me: NodeId) -> Result<UnixStream, VolumeError> {
        server::lock_code();
        self.server(volume).filter(|parent| parent.epoch < sync.epoch).iter().for_each(Parent::abort);
        let opened = self.0.with_volume(volume, move |dir, live| {
            let is_direct = Device::find(&dir.file(IMAGE))?.is_some_and(|it| it.is_mounted() && !it.is_served);
            if is_direct || Parent::find(&dir.0).is_some_and(|parent| parent.epoch >= sync.epoch) {
                return Err(VolumeError::InUse);
            }
            block_store::close(dir, live)?;
            let copy = CopyStore::new(block_store::open_copy(dir, live, &sync, sync.store_of(me))?)?;
            let (ours, theirs) = UnixStream::pair()?;
            live.block_stream = Some(theirs.try_clone()?);
            thread::Builder::new().name("block-copy".into()).spawn(move || {
                if let Err(error) = copy.receive(BufReader::with_capacity(RELAY_BUFFER_BYTES, &theirs), &theirs) {
                    let error = &error as &dyn std::error::Error;
                    tracing::info!(volume = %volume.short(), error, "failed to receive a synchronous copy");
                }
                theirs.shutdown(std::net::Shutdown::Both)
            })?;
            Ok(ours)
        });
        Ok(opened.await?.0)
    }

    /// Connects the primary to the result of [`SyncVolumes::open_copy`], or sends it the error.
    pub async fn receive(&self, copy: Result<UnixStream, VolumeError>, mut primary: Pipe) -> io::Result<()> {
        let mut failure = Vec::new();
        match copy {
            Ok(copy) => return relay(copy, primary).await,
            Err(error) => Reply::Failed(with_causes(&error)).to_frame().write(&mut failure)?,
        }
        primary.writer.write_all(&failure).await?;
        primary.writer.shutdown().await
    }

    /// Records that the copy is complete, unless it has another store or has become the primary.
    pub async fn mark_complete(&self, volume: VolumeId, store: StoreId, stamp: Stamp) -> Result<(), VolumeError> {
        let marked = self.0.with_volume(volume, move |dir, live| {
            if live.block_stream.is_some() && identify_store(&dir.0)?.is_some_and(|(id, _)| id == store) {
                dir.set_meta(VolumeMeta { epoch: stamp.epoch, stamp: Some(stamp) })?;
            }
            Ok(())
        });
        marked.await.map(drop)
    }

    pub fn has_store(&self, volume: VolumeId) -> bool {
        block_store::exists(&self.0.dir(volume))
    }

    /// Leaves a plain image. Fails while a machine has the volume mounted.
    pub async fn release(&self, volume: VolumeId) -> Result<(), VolumeError> {
        self.0.with_volume(volume, block_store::release).await.map(drop)
    }

    /// Whether the volume is mounted, or is still being unmounted or verified.
    pub async fn is_busy(&self, volume: VolumeId) -> bool {
        let dir = self.0.dir(volume);
        let is_busy = blocking(move || -> io::Result<bool> { Ok(is_claimed(&dir)? || dir.has(VERIFYING)?) });
        !matches!(is_busy.await, Ok(Ok(false)))
    }

    /// Makes all writes so far durable on the in-sync copies.
    pub async fn flush(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let flushed = self.0.with_volume(volume, |dir, live| {
            let device = live.open_device(dir)?;
            Ok(device.flush().and_then(|()| device.sync())?)
        });
        flushed.await.map(drop)
    }
}
