//! Creates, attaches, grows and removes volume images.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use async_trait::async_trait;
use fabric::model::EpochOrigin;
use fabric::{Refusal, VolumeId};
use smartnode_data_io::stream::blocking;

use super::{FS_ERRORS_MESSAGE, HostVolumes, integrity, is_in_use};
use crate::volumes::changes::SharedTracer;
use crate::volumes::device::Device;
use crate::volumes::dir::{BACKUP_BASE, CHECKSUMS, DIRTY, IMAGE, VERIFYING, VolumeDir};
use crate::volumes::messages::VolumeMeta;
use crate::volumes::primary::LiveVolume;
use crate::volumes::traits::VolumeLifecycle;
use crate::volumes::{
    AttachedVolume, CloneOf, TrimStep, VolumeError, VolumeIdentity, block_store, boottime, folder, page_cache,
    retained, trim,
};

/// The kernel does not report unmounts, so they are polled for.
const UNMOUNT_POLL_INTERVAL: Duration = Duration::from_millis(1);
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// The last unmount of a synchronous volume waits for its copies, and so for the runtime's threads.
struct DropInThread(Option<Box<dyn Send>>);

impl Drop for DropInThread {
    fn drop(&mut self) {
        let guard = self.0.take();
        tokio::task::spawn_blocking(move || drop(guard));
    }
}

/// Records that the image is about to change, and returns its device. Writes are tracked if `tracer` is set.
fn open_for_writes(
    dir: &VolumeDir,
    live: &mut LiveVolume,
    tracer: Option<Option<SharedTracer>>,
) -> io::Result<Arc<Device>> {
    if let Some(tracer) = &tracer {
        let log = fs::File::open(dir.file(DIRTY));
        integrity::start_tracing(dir, live, tracer.as_ref())?;
        // Flush the dirty log. Otherwise, after a disk failure and remount, it could still show the volume as unused.
        log.iter().try_for_each(fs::File::sync_data)?;
    } else if live.watch.is_none() {
        dir.remove(DIRTY)?;
    }
    live.unwritten = None;
    let (device, meta) = (live.open_device(dir)?, dir.meta()?);
    if meta.stamp.is_some() {
        dir.set_meta(VolumeMeta { stamp: None, ..meta })?;
    }
    Ok(device)
}

#[async_trait]
impl VolumeLifecycle for HostVolumes {
    async fn begin_epoch(
        &self,
        volume: VolumeId,
        epoch: u64,
        origin: EpochOrigin,
        size: u64,
    ) -> Result<(), VolumeError> {
        self.start_epoch(volume, (epoch, origin, size), false).await
    }

    async fn begin_epoch_in_use(
        &self,
        volume: VolumeId,
        epoch: u64,
        origin: EpochOrigin,
        size: u64,
    ) -> Result<(), VolumeError> {
        self.start_epoch(volume, (epoch, origin, size), true).await
    }

    async fn attach(&self, volume: VolumeId, has_copies: bool) -> Result<AttachedVolume, VolumeError> {
        let dir = self.dir(volume);
        let is_tracked = has_copies || dir.has(BACKUP_BASE)? || dir.has(VERIFYING)?;
        let tracer = is_tracked.then(|| self.get_or_open_tracer());
        let attached = self.with_volume(volume, move |dir, live| Ok(open_for_writes(dir, live, tracer)?));
        let (device, live) = attached.await?;
        // Keep this mount open: the machine's own mount then reuses it instead of loading the file system again.
        let root = self.mount(volume, &device).await?;
        let repairs = self.state(volume).repairs.lock().take();
        let guard: Box<dyn Send> = Box::new((root, live));
        let guard = if device.is_served { Box::new(DropInThread(Some(guard))) } else { guard };
        Ok(AttachedVolume { device: device.path.clone(), repairs, guard })
    }

    async fn drop_cache(&self, volume: VolumeId) {
        let live = self.state(volume).live.clone().lock_owned().await;
        let dropped = self.run_locked(volume, live, |_, live| {
            if let Some(device) = live.device.as_ref().filter(|device| device.is_mounted()) {
                page_cache::drop_large_files(device.mount_root()?.as_fd());
            }
            Ok(())
        });
        if let Err(error) = dropped.await {
            tracing::debug!(volume = %volume.short(), %error, "failed to drop a volume's page cache");
        }
    }

    async fn wait_unmounted(&self, volume: VolumeId) {
        self.state(volume).meter.lock().release(boottime() + UNMOUNT_TIMEOUT);
        let Some(device) = self.state(volume).live.clone().lock_owned().await.device.clone() else { return };
        let unmounted = async {
            while matches!(device.open_exclusive(), Ok(None)) {
                tokio::time::sleep(UNMOUNT_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(UNMOUNT_TIMEOUT, unmounted).await.is_err() {
            tracing::warn!(volume = %volume.short(), "volume is still mounted after its machine stopped");
        }
    }

    async fn promote_clone(&self, volume: VolumeId, epoch: u64) -> Result<(), VolumeError> {
        let promoted = self.with_volume(volume, move |dir, live| {
            live.close();
            dir.remove_earlier()?;
            dir.set_meta(VolumeMeta { epoch, stamp: None })?;
            Ok(dir.remove(CHECKSUMS)?)
        });
        promoted.await.map(drop)
    }

    async fn reflink_all(
        &self,
        clones: &[CloneOf],
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<bool, VolumeError> {
        self.reflink_set(clones, is_wanted).await
    }

    async fn trim(&self, volume: VolumeId, from: u64) -> Result<TrimStep, VolumeError> {
        let live = self.state(volume).live.clone().lock_owned().await;
        self.check_undamaged(volume).await?;
        let is_tracked = live.watch.is_some() || self.dir(volume).has(DIRTY)?;
        let tracer = is_tracked.then(|| self.get_or_open_tracer());
        let trimmed = self.run_locked(volume, live, move |dir, live| {
            if let Some(device) = Device::find(&dir.file(IMAGE))?
                && let Some(root) = device.root_if_mounted()?
            {
                return Ok(trim::step(dir, &device, &root, from)?);
            }
            let device = open_for_writes(dir, live, tracer)?;
            let step = match device.has_errors()? {
                true => Err(VolumeError::Damaged(FS_ERRORS_MESSAGE.to_owned())),
                false => device.mount_root().and_then(|root| trim::step(dir, &device, &root, from)).map_err(Into::into),
            };
            drop(device);
            live.close_if_unused();
            step
        });
        Ok(trimmed.await?.0)
    }

    async fn grow(&self, volume: VolumeId, size: u64) -> Result<(), VolumeError> {
        let grown = self.with_volume(volume, move |dir, live| {
            let is_large_enough = dir.has_size(size)?;
            if !is_large_enough && !is_in_use(dir)? {
                live.close();
            }
            Ok(is_large_enough)
        });
        let (is_large_enough, live) = grown.await?;
        if !is_large_enough {
            self.try_grow(volume, size).await;
        }
        drop(live);
        Ok(())
    }

    async fn save_identity(&self, volume: VolumeId, identity: VolumeIdentity) -> Result<(), VolumeError> {
        let saved = self.with_volume(volume, move |dir, _| Ok(retained::save_identity(dir, &identity)?));
        saved.await.map(drop)
    }

    async fn quarantine(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let quarantined = self.with_volume(volume, move |dir, live| {
            if is_in_use(dir)? {
                return Err(VolumeError::InUse);
            }
            live.close();
            block_store::release(dir, live)?;
            Ok(dir.quarantine()?)
        });
        quarantined.await.map(drop)
    }

    async fn prune_quarantined(&self, before_ms: u64) {
        let dirs = self.dirs();
        let pruned = blocking(move || dirs.iter().try_for_each(|dir| dir.prune_quarantined(before_ms))).await;
        if let Err(error) | Ok(Err(error)) = pruned {
            tracing::warn!(%error, "failed to remove a quarantined file system");
        }
    }

    async fn remove(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let removed = self.with_volume(volume, move |dir, live| {
            if is_in_use(dir)? {
                return Err(VolumeError::InUse);
            }
            block_store::close(dir, live)?;
            match fs::remove_dir_all(&dir.0) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            }
        });
        removed.await.map(drop)
    }

    async fn resolve_folder(&self, path: &str) -> Result<String, Refusal> {
        folder::validate(path, &self.node_paths).await
    }
}
