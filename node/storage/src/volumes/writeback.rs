//! Bounds the dirty pages of a file that receives bulk data.
//!
//! The kernel would otherwise write gigabytes in one burst, and every `fsync` on the same disk would queue behind it.
#![expect(unsafe_code, reason = "no dependency wraps sync_file_range")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// One batch is written to the disk while the next one is collected.
const BATCH_BYTES: usize = 4 << 20;

/// Waits for the previous batch, and submits the next. The data is not durable until the file is flushed.
///
/// # Errors
/// Returns write errors, which a later `fsync` does not report again.
pub(super) fn start(file: &File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    // SAFETY: the descriptor is open, and no pointers are passed.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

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
