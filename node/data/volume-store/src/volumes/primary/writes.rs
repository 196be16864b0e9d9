//! The writes to a primary that are not yet recorded for its copies.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::volumes::blocks::BlockSet;
use crate::volumes::changes::ChangeTracker;
use crate::volumes::device::Device;
use crate::volumes::image::Image;

/// Buffers a volume's writes until they are added to the missing blocks of every copy.
#[derive(Debug)]
pub(crate) struct WriteWatch {
    pub(crate) changes: ChangeTracker,
    /// Written blocks not yet recorded for the copies.
    pub(super) pending: BlockSet,
    /// Write events were lost, so any block may have changed.
    pub(super) overflowed: bool,
}

impl WriteWatch {
    /// Returns the known writes since the last call.
    pub(crate) fn collect_changes(&mut self, image: &Image) -> io::Result<BlockSet> {
        let changed = self.changes.take(image)?;
        self.overflowed |= changed.is_none();
        let changed = changed.unwrap_or_default();
        self.pending.union_with(&changed);
        Ok(changed)
    }
}

/// A volume's device, its file, and the record of its writes.
pub(crate) type VolumeHandles = (Arc<Device>, Arc<Image>, Arc<Mutex<WriteWatch>>);
