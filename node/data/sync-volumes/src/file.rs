//! The file operations behind a volume. The simulator implements them on a disk that tears and reorders writes.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::SeekFrom;
use rustix::io::Errno;

/// An open file. A power cut may keep any sectors of the changes since its last sync.
pub trait BlockFile: Debug + Send + Sync {
    fn length(&self) -> io::Result<u64>;

    fn resize(&self, length: u64) -> io::Result<()>;

    /// Fills `bytes`, or fails with [`io::ErrorKind::UnexpectedEof`].
    fn read_into(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;

    fn write_from(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes a range read as zeros, and frees its space if possible.
    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()>;

    /// Makes the content and length durable, and the name of a new file.
    fn sync_content(&self) -> io::Result<()>;

    /// The first offset at or after `from` that may hold data.
    fn next_data(&self, from: u64) -> Option<u64>;

    /// The first offset at or after `from` that has no disk space. The end of the file counts.
    fn next_hole(&self, from: u64) -> u64;

    /// `None` in the simulator.
    fn host_file(&self) -> Option<&File> {
        None
    }
}

impl BlockFile for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn resize(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    fn read_into(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(bytes, offset)
    }

    fn write_from(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn punch_hole(&self, offset: u64, length: u64) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        {
            use rustix::fs::{FallocateFlags, fallocate};
            match fallocate(self, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length) {
                Err(Errno::OPNOTSUPP) => {}
                punched => return Ok(punched?),
            }
        }
        let (zeros, end) = (vec![0; length.min(1 << 20) as usize], offset + length);
        let write = |at: u64| self.write_all_at(&zeros[..zeros.len().min((end - at) as usize)], at);
        (offset..end).step_by(zeros.len().max(1)).try_for_each(write)
    }

    fn sync_content(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn next_data(&self, from: u64) -> Option<u64> {
        match rustix::fs::seek(self, SeekFrom::Data(from)) {
            Err(Errno::NXIO) => None,
            found => Some(found.unwrap_or(from)),
        }
    }

    fn next_hole(&self, from: u64) -> u64 {
        match rustix::fs::seek(self, SeekFrom::Hole(from)) {
            Err(Errno::NXIO) => from,
            found => found.unwrap_or(u64::MAX),
        }
    }

    fn host_file(&self) -> Option<&File> {
        Some(self)
    }
}

/// Reads as if the file continued with zeros.
pub(crate) fn read_padded(file: &dyn BlockFile, bytes: &mut [u8], offset: u64) -> io::Result<()> {
    match file.read_into(bytes, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            let stored = file.length()?.saturating_sub(offset).min(bytes.len() as u64);
            let (stored, padding) = bytes.split_at_mut(stored as usize);
            padding.fill(0);
            file.read_into(stored, offset)
        }
        read => read,
    }
}
