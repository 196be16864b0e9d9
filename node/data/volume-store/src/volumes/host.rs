//! Implements [`super::Volumes`] with image files on this host.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use std::thread;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use fabric::model::EpochOrigin;
use fabric::{NodeId, VolumeId};
use parking_lot::Mutex;
use smartnode_data_io::stream::blocking;
use tokio::sync::{OwnedMutexGuard, watch};

use super::changes::SharedTracer;
use super::damage;
use super::device::Device;
use super::dir::{CORRUPT, DIRTY, IMAGE, VERIFYING, VolumeDir};
use super::freeze::thaw;
use super::incoming::{recover, replay};
use super::journal;
use super::lag::meter::SharedMeter;
use super::primary::LiveVolume;
use super::scrub::{self, ScrubProgress};
use super::throttle::ScrubThrottle;
use super::trace::Tracer;
use super::traits::VolumeInventory;
use super::{LocalVolume, RetainedContent, VolumeActivity, VolumeError, WorkDone, boottime, fsck, past, retained};

mod checkpoints;
mod clones;
mod integrity;
mod lag;
mod lifecycle;
mod receiving;
mod replication;
mod retention;
mod sets;
mod synchronous;

pub use self::synchronous::SyncVolumes;

/// Timeout for a message from the primary, which may be busy with other copies.
const SYNC_TIMEOUT: Duration = Duration::from_secs(900);
/// Interval for draining write events from the kernel's trace buffer, which holds tens of thousands of them.
const TRACE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Status message for a file system with repairable errors.
const FS_ERRORS_MESSAGE: &str = "file system errors detected; restart the machine to run a check";
/// Delay before the leftovers of a finished sync are removed.
const CLEANUP_DELAY: Duration = Duration::from_secs(5);

pub struct HostVolumes {
    root: PathBuf,
    /// Name of this node, unique on its host.
    name: String,
    /// Opened when the first copy needs it; `None` if the kernel cannot trace writes.
    tracer: OnceLock<Option<SharedTracer>>,
    states: Mutex<BTreeMap<VolumeId, Arc<VolumeState>>>,
    /// Limits the disk time spent on scrubbing (comparing copies with their primary).
    throttle: Arc<Mutex<ScrubThrottle>>,
    /// This node's own files and folders, which no host folder volume may contain.
    node_paths: Vec<PathBuf>,
    /// The last reading of the host's dirtied bytes, after its time since boot.
    dirtied: Mutex<(Duration, u64)>,
}

#[derive(Default)]
struct VolumeState {
    live: Arc<tokio::sync::Mutex<LiveVolume>>,
    meter: SharedMeter,
    preempt: watch::Sender<usize>,
    /// Scrub progress for each copy.
    scrub_progress: tokio::sync::Mutex<BTreeMap<NodeId, ScrubProgress>>,
    /// File system repairs that have not been reported yet.
    repairs: Mutex<Option<String>>,
    /// The image's modification time when repair failed, and the reason.
    unrepairable: Mutex<Option<(SystemTime, String)>>,
    /// The last epoch for which the local copy was verified against its checksums.
    verified_epoch: AtomicU64,
    /// Progress of comparing an unverified primary with a copy.
    verified_chunks: tokio::sync::Mutex<u64>,
    /// Held while a standby's checkpoint is being duplicated.
    cloning: Arc<tokio::sync::Mutex<()>>,
}

impl VolumeState {
    /// Records repairs, to be reported with the next use of the volume.
    fn record_repairs(&self, repairs: Option<String>) {
        let mut pending = self.repairs.lock();
        *pending = repairs.or(pending.take());
    }
}

fn image_mtime(dir: &VolumeDir) -> io::Result<SystemTime> {
    fs::metadata(dir.file(IMAGE))?.modified()
}

fn local_status(dir: &VolumeDir) -> io::Result<LocalVolume> {
    let (meta, damage) = (dir.meta()?, dir.structural_damage()?.or(damage::find(dir)?.map(|damage| damage.reason)));
    let (length, found) = dir.read_superblock().unwrap_or_default();
    let has_errors = meta.epoch != 0 && meta.stamp.is_none() && found.is_some_and(|found| found.has_errors);
    let errors = has_errors.then(|| FS_ERRORS_MESSAGE.to_owned());
    let (problem, size_bytes) = (damage.or(errors), found.map(|found| found.effective_size(length)));
    Ok(LocalVolume { epoch: meta.epoch, stamp: meta.stamp, bytes: dir.disk_usage(), size_bytes, problem })
}

/// While this guard exists, tasks that wait for remote copies are preempted and release the volume's lock.
struct PreemptGuard<'a>(&'a VolumeState);

impl<'a> PreemptGuard<'a> {
    fn new(state: &'a VolumeState) -> Self {
        state.preempt.send_modify(|waiting| *waiting += 1);
        PreemptGuard(state)
    }
}

impl Drop for PreemptGuard<'_> {
    fn drop(&mut self) {
        self.0.preempt.send_modify(|waiting| *waiting -= 1);
    }
}

/// Drains the kernel's write events while they may be needed: by volumes that have copies or are being moved, cloned or
/// backed up.
async fn poll_tracer(tracer: Weak<Mutex<Tracer>>) {
    loop {
        tokio::time::sleep(TRACE_POLL_INTERVAL).await;
        let Some(tracer) = tracer.upgrade() else { return };
        if let Err(error) = blocking(move || tracer.lock().poll()).await {
            return tracing::debug!(%error, "stopped tracking volume writes");
        }
    }
}

/// Whether a machine has the volume mounted.
fn is_in_use(dir: &VolumeDir) -> io::Result<bool> {
    Ok(Device::find(&dir.file(IMAGE))?.is_some_and(|device| device.is_mounted()))
}

impl HostVolumes {
    /// Manages the volumes under `root`. `name` must be unique among the nodes on this host. Thaws any file system that
    /// a previous daemon left frozen.
    pub fn new(root: PathBuf, name: String) -> Self {
        let root = std::path::absolute(&root).unwrap_or(root);
        let node_paths = root.parent().map(PathBuf::from).into_iter().collect();
        let (tracer, states, throttle) = (OnceLock::new(), Mutex::default(), Arc::default());
        let dirtied = Mutex::default();
        let volumes = HostVolumes { root, name, tracer, states, throttle, node_paths, dirtied };
        for volume in volumes.volume_ids().unwrap_or_default() {
            let image = volumes.dir(volume).file(IMAGE);
            let used = Device::find(&image).ok().flatten().filter(|device| device.is_mounted());
            match used {
                // A mount may wait for a flush, which needs this daemon to run.
                Some(device) if device.is_served => drop(thread::spawn(move || device.mount_root().map(thaw))),
                used => used.into_iter().flat_map(|device| device.mount_root()).for_each(thaw),
            }
            if let Err(error) = Device::correct_io_mode(&image) {
                tracing::warn!(volume = %volume.short(), %error, "failed to disable direct I/O on btrfs; restart the volume's machines");
            }
        }
        if volumes.dirs().iter().any(|dir| dir.file(DIRTY).exists()) {
            // Open the tracer now: the kernel's buffer has been filling since the previous daemon exited.
            volumes.get_or_open_tracer();
        }
        volumes
    }

    /// Protects another node path from being exposed by a host folder volume.
    pub fn with_protected_path(mut self, path: PathBuf) -> Self {
        self.node_paths.push(path);
        self
    }

    fn dir(&self, volume: VolumeId) -> VolumeDir {
        VolumeDir::new(self.root.join(volume.to_string()))
    }

    fn volume_ids(&self) -> io::Result<Vec<VolumeId>> {
        let Some(entries) = fabric::if_found(fs::read_dir(&self.root))? else { return Ok(Vec::new()) };
        let names = entries.map(|entry| entry.map(|entry| entry.file_name())).collect::<io::Result<Vec<_>>>()?;
        Ok(names.iter().filter_map(|name| name.to_str()?.parse().ok()).collect())
    }

    fn dirs(&self) -> Vec<VolumeDir> {
        self.volume_ids().unwrap_or_default().into_iter().map(|volume| self.dir(volume)).collect()
    }

    fn get_or_open_tracer(&self) -> Option<SharedTracer> {
        let open = || match Tracer::open(&self.name, &self.root, &self.dirs()) {
            Ok(tracer) => {
                let tracer = Arc::new(Mutex::new(tracer));
                tokio::spawn(poll_tracer(Arc::downgrade(&tracer)));
                Some(tracer)
            }
            Err(error) => {
                tracing::warn!(%error, "failed to enable kernel write tracking; each sync will read the entire volume");
                self.dirs().iter().for_each(|dir| drop(dir.remove(DIRTY)));
                None
            }
        };
        self.tracer.get_or_init(open).clone()
    }

    /// Simulates a kernel that cannot trace writes.
    #[cfg(test)]
    pub(super) fn disable_tracing(&self, disable: bool) {
        if disable {
            let _ = self.tracer.set(None);
        }
    }

    /// Waits for background writes to a volume's files, and blocks further ones until the guard is dropped.
    #[cfg(test)]
    pub(super) async fn quiesce(&self, volume: VolumeId) -> impl Sized {
        self.with_volume(volume, |_, _| Ok(())).await.unwrap().1
    }

    fn state(&self, volume: VolumeId) -> Arc<VolumeState> {
        let create = || {
            let meter = SharedMeter::default();
            let live = Arc::new(tokio::sync::Mutex::new(LiveVolume::new(meter.clone())));
            Arc::new(VolumeState { live, meter, ..VolumeState::default() })
        };
        self.states.lock().entry(volume).or_insert_with(create).clone()
    }

    /// Runs blocking work on a volume's files, preempting any wait for copies. The volume stays locked until the
    /// returned guard is dropped.
    async fn with_volume<T: Send + 'static>(
        &self,
        volume: VolumeId,
        work: impl FnOnce(&VolumeDir, &mut LiveVolume) -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<(T, OwnedMutexGuard<LiveVolume>), VolumeError> {
        let state = self.state(volume);
        let preempt = PreemptGuard::new(&state);
        let live = state.live.clone().lock_owned().await;
        drop(preempt);
        self.run_locked(volume, live, work).await
    }

    async fn run_locked<T: Send + 'static>(
        &self,
        volume: VolumeId,
        mut live: OwnedMutexGuard<LiveVolume>,
        work: impl FnOnce(&VolumeDir, &mut LiveVolume) -> Result<T, VolumeError> + Send + 'static,
    ) -> Result<(T, OwnedMutexGuard<LiveVolume>), VolumeError> {
        let dir = self.dir(volume);
        drop(live.device_lock.clone().lock_owned().await);
        blocking(move || {
            let done = work(&dir, &mut live)?;
            Ok((done, live))
        })
        .await?
    }

    /// Starts an epoch with the local content. Set `for_use` if a machine is about to attach the volume; the content's
    /// checkpoint is then kept only in memory.
    async fn start_epoch(
        &self,
        volume: VolumeId,
        params: (u64, EpochOrigin, u64),
        for_use: bool,
    ) -> Result<(), VolumeError> {
        let (epoch, _, size) = params;
        let started = self.with_volume(volume, move |dir, live| {
            let is_current = dir.meta()?.epoch == epoch;
            if !is_current || !(dir.has_size(size)? || is_in_use(dir)?) {
                live.close();
                replay(dir)?;
                live.unwritten = dir.begin_epoch(params, for_use)?;
            }
            Ok((dir.has_size(size)?, live.received_generation))
        });
        let ((is_large_enough, generation), live) = started.await?;
        if !is_large_enough {
            self.try_grow(volume, size).await;
        }
        drop(live);
        self.schedule_cleanup(volume, generation);
        Ok(())
    }

    /// Removes the journal of the copy that was received in `generation`, unless a newer transfer has started. The
    /// removal is delayed so that it does not slow down a machine that is about to start.
    fn schedule_cleanup(&self, volume: VolumeId, generation: u64) {
        let (live, dir) = (self.state(volume).live.clone(), self.dir(volume));
        tokio::spawn(async move {
            tokio::time::sleep(CLEANUP_DELAY).await;
            let live = live.lock_owned().await;
            if live.received_generation == generation {
                let _ = blocking(move || (journal::remove(&dir), live)).await;
            }
        });
    }

    /// Frees space after a sync has filled the disk: removes earlier checkpoints and an incomplete copy, unless other work
    /// on the volume has started since.
    async fn discard_partial_copy(&self, volume: VolumeId, generation: u64) -> Result<(), VolumeError> {
        let removed = self.with_volume(volume, move |dir, live| {
            if live.generation != generation {
                return Ok(());
            }
            if past::discard(dir)? {
                past::mark_dropped(dir);
            }
            recover(dir)?;
            if dir.meta()?.epoch == 0 {
                fs::remove_dir_all(&dir.0)?;
            }
            Ok(())
        });
        removed.await.map(drop)
    }
}

impl HostVolumes {
    /// Extends a file system to its requested size if possible. The caller holds the volume's lock.
    async fn try_grow(&self, volume: VolumeId, size: u64) {
        let resized = async {
            self.prepare_resize(volume).await?;
            fsck::grow(&self.dir(volume), size).await
        };
        match resized.await {
            Ok((grown, repairs)) => {
                self.state(volume).record_repairs(repairs);
                tracing::debug!(volume = %volume.short(), grown, "attempted to grow a volume");
            }
            // The volume keeps its current size, and the resize is retried later.
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(volume = %volume.short(), error, "failed to grow the file system");
            }
        }
    }

    /// Mounts the file system for a machine, unless it is known to be beyond repair.
    async fn mount(&self, volume: VolumeId, device: &Arc<Device>) -> Result<OwnedFd, VolumeError> {
        let (state, dir) = (self.state(volume), self.dir(volume));
        let unrepairable = || state.unrepairable.lock();
        if let Some((at, reason)) = unrepairable().clone()
            && image_mtime(&dir)? == at
        {
            return Err(VolumeError::Damaged(reason));
        }
        match fsck::mount(device).await {
            Ok((root, repairs)) => {
                state.record_repairs(repairs);
                Ok(root)
            }
            Err(VolumeError::Damaged(reason)) => {
                *unrepairable() = Some((image_mtime(&dir)?, reason.clone()));
                Err(VolumeError::Damaged(reason))
            }
            Err(error) => Err(error),
        }
    }
}

#[async_trait]
impl VolumeInventory for HostVolumes {
    async fn list_local(&self) -> Result<BTreeMap<VolumeId, LocalVolume>, VolumeError> {
        let dirs: Vec<_> = self.volume_ids()?.into_iter().map(|volume| (volume, self.dir(volume))).collect();
        let status = |(volume, dir): (VolumeId, VolumeDir)| match local_status(&dir) {
            Ok(status) => Some((volume, status)),
            Err(error) => {
                tracing::warn!(volume = %volume.short(), %error, "failed to read a volume; skipping it");
                None
            }
        };
        Ok(blocking(move || dirs.into_iter().filter_map(status).collect()).await?)
    }

    async fn list_retained(&self) -> Result<Vec<RetainedContent>, VolumeError> {
        let root = self.root.clone();
        Ok(blocking(move || retained::list(&root)).await??)
    }

    async fn size(&self, volume: VolumeId) -> Option<u64> {
        let dir = self.dir(volume);
        blocking(move || dir.size()).await.ok()?.ok()?
    }

    async fn activity(&self, volume: VolumeId) -> VolumeActivity {
        let state = self.states.lock().get(&volume).cloned();
        let measured = state.map(|state| state.meter.lock().activity(boottime())).unwrap_or_default();
        let (dir, fallback) = (self.dir(volume), measured.clone());
        let complete = move || {
            let waiting = || WorkDone { total_bytes: dir.disk_usage(), ..WorkDone::default() };
            let is_pending = dir.has(VERIFYING).unwrap_or(true) && !dir.has(CORRUPT).unwrap_or(false);
            let verification = measured.verification.or_else(|| is_pending.then(waiting));
            VolumeActivity { verification, scrubbed_ms: scrub::finished_ms(&dir), ..measured }
        };
        blocking(complete).await.unwrap_or(fallback)
    }

    fn synchronous(&self) -> Option<SyncVolumes<'_>> {
        Some(SyncVolumes(self))
    }

    fn image_path(&self, volume: VolumeId) -> Option<PathBuf> {
        Some(self.dir(volume).file(IMAGE))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::timeout;

    use super::*;
    use crate::volumes::traits::VolumeLifecycle;

    #[tokio::test]
    async fn operations_wait_for_a_cancelled_sync_to_finish() {
        let (directory, volume) = (tempfile::tempdir().unwrap(), VolumeId([7; 16]));
        let volumes = HostVolumes::new(directory.path().join("volumes"), "test".into());
        let device_lock = volumes.state(volume).live.lock().await.device_lock.clone();
        let sync_guard = device_lock.lock_owned().await;
        let mut removing = pin!(volumes.remove(volume));
        assert!(timeout(Duration::from_millis(20), &mut removing).await.is_err(), "its device is in use");
        drop(sync_guard);
        removing.await.unwrap();
    }
}
