//! Reads files from a volume's ext4 image without mounting it.
//!
//! The image is not trusted. Every offset is checked, memory and work are bounded, and paths and symbolic links resolve
//! only within the image. Checksums are not verified: the volume and the backup repository have their own.
//!
//! The crate `ext4-view` would return stale blocks for preallocated files, and rejects a file system that has grown
//! beyond its reserved group descriptors.
#![expect(clippy::disallowed_methods, reason = "volume files are not simulated")]

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

mod archive;
mod journal;
mod reader;
#[cfg(all(test, target_os = "linux"))]
mod tests;

pub use archive::pack;

/// The storage of a file system.
pub trait Device {
    fn size_bytes(&self) -> u64;

    /// Fills `buffer`, which ends within the device.
    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
}

/// A file system in a local file.
pub struct ImageFile {
    file: File,
    size_bytes: u64,
}

impl ImageFile {
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        Ok(ImageFile { size_bytes: file.metadata()?.len(), file })
    }
}

impl Device for ImageFile {
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }
}
