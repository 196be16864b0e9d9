//! Finds the changes of a volume since the last query: from the kernel's reports of writes or, without these, by reading
//! the whole volume.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fabric::ids::Digest;

use super::blocks::Blocks;
use super::device::Device;
use super::history::History;
use super::image::{Image, PIECE};
use super::messages::Stamp;
use super::place::VolumeDir;
use super::trace::Tracer;

/// The node's tracer, shared by its volumes.
pub type SharedTracer = Arc<Mutex<Tracer>>;

/// Locks the tracer for one call.
pub fn hold(tracer: &SharedTracer) -> MutexGuard<'_, Tracer> {
    tracer.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The way to find changes. Both are exact: a block that is not reported is unchanged since the last query, or since it was
/// read later.
#[derive(Debug)]
pub enum Changes {
    /// The kernel reports writes to the device.
    Told {
        /// The tracer that receives the reports.
        tracer: SharedTracer,
        /// Minor number of the device.
        device: u32,
    },
    /// The whole volume is read, and its digests are compared. This is slow: if the volume is in use, writers are paused
    /// meanwhile.
    Read {
        /// The digests of its pieces at the last query; empty before the first one.
        known: Vec<Digest>,
        /// Pieces that were read since then with another content.
        moved: Blocks,
    },
}

/// Longest pause of writers while the last blocks for a copy are read.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The same if the whole volume has to be read meanwhile.
const READ_PAUSE_MAX: Duration = Duration::from_secs(20);

impl Changes {
    /// Starts with a device that was not written to since its content was last known.
    pub fn begin(tracer: Option<&SharedTracer>, device: u32) -> Self {
        match tracer {
            Some(tracer) => {
                hold(tracer).watch(device);
                Changes::Told { tracer: tracer.clone(), device }
            }
            None => Changes::Read { known: Vec::new(), moved: Blocks::default() },
        }
    }

    /// Restores the volume's history from its dirty log, and continues that log. `current` is the checkpoint that the
    /// image equals, if any.
    pub fn restore_history(&self, place: &VolumeDir, device: &Device, current: Option<Stamp>) -> History {
        let mut history = match self {
            Changes::Told { tracer, .. } => hold(tracer).open_log(place, device),
            Changes::Read { .. } => History::default(),
        };
        if let Some(stamp) = current.filter(|stamp| history.since(*stamp).is_none()) {
            history.begin(stamp);
            self.checkpoint(stamp);
        }
        history
    }

    /// Logs a checkpoint as of the last call of [`Changes::take`].
    pub fn checkpoint(&self, stamp: Stamp) {
        if let Changes::Told { tracer, device } = self {
            hold(tracer).checkpoint(*device, stamp);
        }
    }

    /// Whether the kernel reports changes; otherwise each call of [`Changes::take`] reads the whole volume.
    pub fn are_told(&self) -> bool {
        matches!(self, Changes::Told { .. })
    }

    /// The longest pause of writers.
    pub fn pause_max(&self) -> Duration {
        match self {
            Changes::Told { .. } => PAUSE_MAX,
            Changes::Read { .. } => READ_PAUSE_MAX,
        }
    }

    /// Records that a piece was read between two calls of [`Changes::take`], and that its content is relied upon. If the
    /// piece then changes back to its earlier content, that has to be reported as well.
    pub fn rely(&mut self, piece: u64, digest: &Digest) {
        if let Changes::Read { known, moved } = self
            && known.get(piece as usize) != Some(digest)
        {
            moved.insert(piece * PIECE, PIECE);
        }
    }

    /// The blocks that may have changed since the last call; none when any block may have.
    ///
    /// # Errors
    /// When the volume cannot be read.
    pub fn take(&mut self, image: &Image) -> io::Result<Option<Blocks>> {
        let (known, moved) = match self {
            Changes::Told { tracer, device } => return Ok(hold(tracer).take(*device)),
            Changes::Read { known, moved } => (known, moved),
        };
        let now = image.digests(0, u64::MAX / PIECE)?;
        let mut changed = std::mem::take(moved);
        for (piece, digest) in now.iter().enumerate() {
            if known.get(piece) != Some(digest) {
                changed.insert(piece as u64 * PIECE, PIECE);
            }
        }
        let first = known.is_empty();
        *known = now;
        Ok((!first).then_some(changed))
    }
}

impl Drop for Changes {
    fn drop(&mut self) {
        if let Changes::Told { tracer, device } = self {
            hold(tracer).forget(*device);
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
    fn without_the_kernel_s_word_all_is_compared() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("image");
        let file = File::create(&path).unwrap();
        file.set_len(4 << 20).unwrap();
        let image = Image::open(&path).unwrap();
        let mut changes = Changes::begin(None, 0);
        assert_eq!(changes.take(&image).unwrap(), None, "nothing is known yet");
        assert_eq!(changes.take(&image).unwrap(), Some(Blocks::default()));
        file.write_all_at(b"x", (2 << 20) + 5).unwrap();
        assert_eq!(changes.take(&image).unwrap().unwrap().runs(PIECE), [(2 * PIECE, PIECE)]);
        assert!(changes.take(&image).unwrap().unwrap().is_empty());
        changes.rely(1, &Digest::of(b"as it was for a moment"));
        changes.rely(2, &image.digests(2, 1).unwrap()[0]);
        assert_eq!(changes.take(&image).unwrap().unwrap().runs(PIECE), [(PIECE, PIECE)], "it has changed back");
    }
}
