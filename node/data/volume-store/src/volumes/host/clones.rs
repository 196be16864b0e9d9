//! Creates snapshots and clones that share their blocks with the source.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use fabric::VolumeId;
use smartnode_data_io::stream::blocking;

use super::{HostVolumes, integrity, is_in_use};
use crate::volumes::dir::{IMAGE, VERIFYING};
use crate::volumes::files::{BlockFile, OpenMode};
use crate::volumes::messages::VolumeMeta;
use crate::volumes::primary::reflink::{self, supports_reflinks};
use crate::volumes::traits::{VolumeIntegrity, VolumeReplication};
use crate::volumes::{CloneOf, VolumeError, block_store, boottime, btrfs, pseudo_node_id};

/// For this long, a clone has priority over bulk transfers to the source's copies. Afterwards they take turns.
const HURRY: Duration = Duration::from_secs(2);

impl HostVolumes {
    /// See [`crate::volumes::traits::VolumeLifecycle::reflink_all`].
    pub(super) async fn reflink_set(
        &self,
        clones: &[CloneOf],
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<bool, VolumeError> {
        let (root, dirs) = (self.root.clone(), Vec::from_iter(clones.iter().map(|clone| self.dir(clone.source))));
        let is_possible = blocking(move || {
            // A clone of a file with btrfs checksums would inherit its buffered I/O.
            let is_direct = |path| fs::File::open(path).is_ok_and(|image| !btrfs::has_checksums(&image));
            supports_reflinks(&root) && dirs.iter().all(|dir| is_direct(dir.file(IMAGE)) && !block_store::exists(dir))
        });
        if !is_possible.await? || self.get_or_open_tracer().is_none() {
            return Ok(false);
        }
        let Some(first) = clones.first() else { return Ok(true) };
        let reader = pseudo_node_id(first.volume.0);
        for clone in clones {
            self.state(clone.source).meter.lock().hurried_until = boottime() + HURRY;
        }
        let cloned = self.run_reflinks(clones, reader, is_wanted).await;
        for clone in clones {
            self.disconnect_copy(clone.source, reader).await;
            self.state(clone.source).meter.lock().hurried_until = Duration::ZERO;
        }
        cloned.map(|()| true)
    }

    /// Replaces a volume's files with an empty image. Returns that, and the volume's generation.
    async fn create_empty_image(&self, volume: VolumeId) -> Result<(Arc<dyn BlockFile>, u64), VolumeError> {
        let created = self.with_volume(volume, |dir, live| {
            if is_in_use(dir)? {
                return Err(VolumeError::InUse);
            }
            block_store::close(dir, live)?;
            fabric::ignore_not_found(fs::remove_dir_all(&dir.0))?;
            dir.create_dir()?;
            let image = dir.open(IMAGE, OpenMode::Create)?;
            image.host_file().into_iter().for_each(btrfs::disable_checksums);
            Ok((image, live.generation))
        });
        Ok(created.await?.0)
    }

    async fn run_reflinks(
        &self,
        clones: &[CloneOf],
        reader: fabric::NodeId,
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), VolumeError> {
        let (mut sources, mut targets) = (BTreeMap::new(), Vec::new());
        for clone in clones {
            let state = self.state(clone.source);
            let tracer = self.get_or_open_tracer();
            // A clone has no checksums, so it would hide the corruption of an unverified source.
            while self.dir(clone.source).has(VERIFYING)? && self.verify_next(clone.source).await? {
                if !is_wanted() {
                    return Err(VolumeError::Preempted);
                }
            }
            self.check_undamaged(clone.source).await?;
            let (image, generation) = self.create_empty_image(clone.volume).await?;
            let (live, epoch) = (state.live.clone().lock_owned().await, clone.stamp.epoch);
            let watched = self.run_locked(clone.source, live, move |dir, live| {
                let local = dir.meta()?.epoch;
                if local != epoch {
                    return Err(VolumeError::WrongEpoch { epoch, local });
                }
                integrity::start_tracing(dir, live, tracer.as_ref())?;
                live.buffer_writes(reader);
                Ok(())
            });
            watched.await?;
            sources.insert(clone.source, (state.live.clone(), image.clone()));
            targets.push((clone, image, generation));
        }
        reflink::clone_all(&sources, reader, is_wanted).await?;
        for (&CloneOf { volume, stamp, .. }, image, generation) in targets {
            let saved = self.with_volume(volume, move |dir, live| {
                if live.generation != generation {
                    return Err(VolumeError::Preempted);
                }
                Ok(dir.flush_with_meta(VolumeMeta { epoch: stamp.epoch, stamp: Some(stamp) }, &*image)?)
            });
            saved.await?;
        }
        Ok(())
    }
}
