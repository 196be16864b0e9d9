//! Finds the blocks of a volume that changed since the last query: by tracing writes in the kernel or, if tracing is
//! unavailable, by reading the whole volume.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use fabric::Digest;
use parking_lot::Mutex;

use super::blocks::BlockSet;
use super::device::Device;
use super::dir::VolumeDir;
use super::gate::PAUSE_MAX;
use super::history::{History, Pin};
use super::image::{CHUNK_BLOCKS, Image};
use super::messages::Stamp;
use super::trace::Tracer;

/// The node's tracer, shared by its volumes.
pub(crate) type SharedTracer = Arc<Mutex<Tracer>>;

/// Detects changed blocks. Neither method misses a change: an unreported block is unchanged since the last query, or
/// since it was last read.
#[derive(Debug)]
pub(crate) enum ChangeTracker {
    /// The kernel reports writes to the device.
    Traced {
        tracer: SharedTracer,
        /// Minor number of the device.
        device: u32,
    },
    /// The whole volume is read, and its digests are compared. This is slow: if the volume is in use, writers are paused
    /// meanwhile.
    Scanned {
        /// Chunk digests at the last query; empty before the first.
        digests: Vec<Digest>,
        /// Chunks that were read after the last query and did not match `digests`.
        dirty: BlockSet,
    },
}

/// Longest pause of writers if the whole volume has to be scanned meanwhile.
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(20);

impl ChangeTracker {
    /// Starts tracking `device`. Earlier writes are not traced, so the caller must already account for them.
    pub(crate) fn new(tracer: Option<&SharedTracer>, device: u32) -> Self {
        match tracer {
            Some(tracer) => {
                tracer.lock().watch(device);
                ChangeTracker::Traced { tracer: tracer.clone(), device }
            }
            None => ChangeTracker::Scanned { digests: Vec::new(), dirty: BlockSet::default() },
        }
    }

    /// Restores the volume's history from its dirty log, and continues that log. `current` is the checkpoint that the
    /// image equals, if any.
    pub(crate) fn restore_history(&self, dir: &VolumeDir, device: &Device, current: Option<Stamp>) -> History {
        let mut history = match self {
            ChangeTracker::Traced { tracer, .. } => tracer.lock().open_log(dir, device),
            ChangeTracker::Scanned { .. } => History::default(),
        };
        if let Some(stamp) = current.filter(|stamp| !history.has(*stamp)) {
            history.add_checkpoint(stamp);
            self.log_checkpoint(stamp);
        }
        history
    }

    /// Logs a checkpoint as of the last call of [`Self::take`].
    pub(crate) fn log_checkpoint(&self, stamp: Stamp) {
        if let ChangeTracker::Traced { tracer, device } = self {
            tracer.lock().log_checkpoint(*device, stamp);
        }
    }

    pub(crate) fn log_pin(&self, pin: Pin) {
        if let ChangeTracker::Traced { tracer, device } = self {
            tracer.lock().log_pin(*device, pin);
        }
    }

    /// Closes the dirty log of an unmounted device before the device is released. Another file can reuse its number at
    /// once. That file's writes would count as this volume's, and hide corruption of the same blocks.
    pub(crate) fn close_log_if_unmounted(&self, device: &Device) {
        if let ChangeTracker::Traced { tracer, .. } = self
            && let Ok(Some(_exclusive)) = device.open_exclusive()
        {
            tracer.lock().close_logs(&[device.number]);
        }
    }

    /// Whether the kernel reports changes; otherwise each call of [`Self::take`] reads the whole volume.
    pub(crate) fn is_traced(&self) -> bool {
        matches!(self, ChangeTracker::Traced { .. })
    }

    /// The longest pause of writers.
    pub(crate) fn pause_max(&self) -> Duration {
        match self {
            ChangeTracker::Traced { .. } => PAUSE_MAX,
            ChangeTracker::Scanned { .. } => SCAN_PAUSE_MAX,
        }
    }

    /// Records the digest of a chunk that was read between two calls of [`Self::take`]. If the chunk then reverts to
    /// its earlier content, `take` must still report it, because the reader has the intermediate content.
    pub(crate) fn record_read(&mut self, chunk: u64, digest: &Digest) {
        if let ChangeTracker::Scanned { digests, dirty } = self
            && digests.get(chunk as usize) != Some(digest)
        {
            dirty.insert(chunk * CHUNK_BLOCKS, CHUNK_BLOCKS);
        }
    }

    /// Returns the blocks that may have changed since the last call, or `None` if the changes are unknown.
    pub(crate) fn take(&mut self, image: &Image) -> io::Result<Option<BlockSet>> {
        let (digests, dirty) = match self {
            ChangeTracker::Traced { tracer, device } => return Ok(tracer.lock().take_writes(*device)),
            ChangeTracker::Scanned { digests, dirty } => (digests, dirty),
        };
        let current = image.digests(0, u64::MAX / CHUNK_BLOCKS)?;
        let mut changed = std::mem::take(dirty);
        for (chunk, digest) in current.iter().enumerate() {
            if digests.get(chunk) != Some(digest) {
                changed.insert(chunk as u64 * CHUNK_BLOCKS, CHUNK_BLOCKS);
            }
        }
        let first = digests.is_empty();
        *digests = current;
        Ok((!first).then_some(changed))
    }
}

impl Drop for ChangeTracker {
    fn drop(&mut self) {
        if let ChangeTracker::Traced { tracer, device } = self {
            tracer.lock().unwatch(*device);
        }
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "makes a volume's file")]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn changes_are_found_by_scanning_without_a_tracer() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("image");
        let file = File::create(&path).unwrap();
        file.set_len(4 << 20).unwrap();
        let image = Image::open(&path).unwrap();
        let mut changes = ChangeTracker::new(None, 0);
        assert_eq!(changes.take(&image).unwrap(), None, "nothing is known yet");
        assert_eq!(changes.take(&image).unwrap(), Some(BlockSet::default()));
        file.write_all_at(b"x", (2 << 20) + 5).unwrap();
        assert_eq!(changes.take(&image).unwrap().unwrap().runs(CHUNK_BLOCKS), [(2 * CHUNK_BLOCKS, CHUNK_BLOCKS)]);
        assert!(changes.take(&image).unwrap().unwrap().is_empty());
        changes.record_read(1, &Digest::of(b"as it was for a moment"));
        changes.record_read(2, &image.digests(2, 1).unwrap()[0]);
        assert_eq!(
            changes.take(&image).unwrap().unwrap().runs(CHUNK_BLOCKS),
            [(CHUNK_BLOCKS, CHUNK_BLOCKS)],
            "it has changed back"
        );
    }
}
