//! A database file that preallocates disk space.
//!
//! Other processes may fill the file system between two free space checks. Preallocating the next blocks lets the
//! database keep working for a while on a full disk. Nothing is reserved if the file system lacks the support or the
//! space.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use nix::errno::Errno;
use parking_lot::Mutex;

use super::StorageBackend;
use crate::limits::{HEADROOM_BYTES_MAX, HEADROOM_DISK_BYTES_MIN, HEADROOM_DIVISOR};

/// Bytes to reserve on a disk of `total` bytes; none on a small disk.
pub(super) fn headroom_bytes(total: u64) -> u64 {
    if total < HEADROOM_DISK_BYTES_MIN { 0 } else { (total / HEADROOM_DIVISOR).min(HEADROOM_BYTES_MAX) }
}

#[derive(Debug)]
pub(super) struct PreallocatedFile {
    file: File,
    headroom_bytes: u64,
    allocated: Mutex<Allocated>,
}

#[derive(Debug, Default)]
struct Allocated {
    /// The file's blocks are allocated up to here.
    end: u64,
    /// After a failed allocation, the next attempt waits until writes reach this offset, because even a failed attempt
    /// may use up the remaining disk space.
    retry_at: u64,
}

impl PreallocatedFile {
    /// Wraps a writable file and keeps `bytes` preallocated ahead of its writes.
    ///
    /// # Errors
    /// Fails on IO errors.
    pub(super) fn new(file: File, bytes: u64) -> io::Result<Self> {
        let length = file.metadata()?.len();
        let headroom = PreallocatedFile { file, headroom_bytes: bytes, allocated: Mutex::default() };
        // This also fills existing holes in the file.
        headroom.preallocate(&mut headroom.allocated.lock(), length);
        Ok(headroom)
    }

    /// Reserves space after `end`, if possible.
    fn preallocate(&self, allocated: &mut Allocated, end: u64) {
        let enough = end.saturating_add(self.headroom_bytes) <= allocated.end;
        if self.headroom_bytes == 0 || enough || end < allocated.retry_at {
            return;
        }
        // Reserves more than is needed now, so that not every write has to allocate.
        let target = end.saturating_add(2 * self.headroom_bytes);
        let (Ok(at), Ok(length)) = (i64::try_from(allocated.end), i64::try_from(target - allocated.end)) else {
            return;
        };
        match super::os::preallocate(&self.file, at, length) {
            Ok(()) => allocated.end = target,
            // The file system does not support it, so no further attempt is made.
            Err(Errno::EOPNOTSUPP) => allocated.end = u64::MAX,
            Err(_) => allocated.retry_at = end.saturating_add(self.headroom_bytes),
        }
    }
}

impl StorageBackend for PreallocatedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        let before = self.len()?;
        self.file.set_len(len)?;
        if len <= before {
            // The file system has freed the blocks after the new end.
            let mut allocated = self.allocated.lock();
            allocated.end = allocated.end.min(len);
            allocated.retry_at = 0;
            self.preallocate(&mut allocated, len);
        }
        Ok(())
    }
    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.preallocate(&mut self.allocated.lock(), offset.saturating_add(data.len() as u64));
        self.file.write_all_at(data, offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    const MIB: u64 = 1 << 20;

    #[test]
    fn headroom_is_zero_on_small_disks_and_capped() {
        assert_eq!([8 * MIB, 128 * MIB, 1 << 45].map(headroom_bytes), [0, 4 * MIB, HEADROOM_BYTES_MAX]);
    }

    #[test]
    fn blocks_are_allocated_ahead_of_writes() {
        let file = tempfile::tempfile().unwrap();
        let handle = file.try_clone().unwrap();
        let backend = PreallocatedFile::new(file, MIB).unwrap();
        let blocks = || handle.metadata().unwrap().blocks() * 512;
        assert!(blocks() > 0, "the temporary directory's file system cannot allocate ahead: TMPDIR=PATH names another");
        backend.set_len(64 * MIB).unwrap();
        assert!(blocks() >= MIB && blocks() < 8 * MIB, "a hole is not filled before its time");
        backend.write(10 * MIB, &[1; 4096]).unwrap();
        assert!(blocks() >= 11 * MIB);
        backend.set_len(4 * MIB).unwrap();
        assert_eq!((backend.len().unwrap(), blocks() >= 5 * MIB), (4 * MIB, true));
    }
}
