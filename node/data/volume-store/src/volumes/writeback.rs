//! Bounds the dirty pages of a file that receives bulk data.
//!
//! The kernel would otherwise write gigabytes in one burst, and every `fsync` on the same disk would queue behind it.

use std::io;

use super::files::BlockFile;

/// One batch is written to the disk while the next one is collected.
const BATCH_BYTES: usize = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct Writeback {
    dirty_bytes: usize,
}

impl Writeback {
    /// Counts a write. Returns whether it completes a batch.
    pub(super) fn is_due(&mut self, written: Option<&[u8]>) -> bool {
        self.dirty_bytes += written.map_or(0, <[u8]>::len);
        let is_due = self.dirty_bytes >= BATCH_BYTES;
        if is_due {
            self.dirty_bytes = 0;
        }
        is_due
    }
}

/// Waits for a file's previous writeback, and starts the next. Makes nothing durable.
pub(super) fn start_writeback(file: &dyn BlockFile) -> io::Result<()> {
    file.host_file().map_or(Ok(()), smartnode_data_io::os::start_writeback)
}
