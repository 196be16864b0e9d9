//! Free space of a file system, and how much of it may be used before the node itself runs short.

use std::path::Path;

/// Smaller disks are not managed: they have no reserve, and no machine is stopped for lack of space.
const DISK_BYTES_MIN: u64 = 64 << 20;
/// `1 / RESERVE_DIVISOR` of the disk is reserved for the node's own files.
const RESERVE_DIVISOR: u64 = 32;
/// Largest reserve.
const RESERVE_BYTES_MAX: u64 = 64 << 20;
/// A disk counts as full when less than `1 / DISK_LOW_DIVISOR` of it is free.
const DISK_LOW_DIVISOR: u64 = 20;
/// With more free space than this, no disk counts as full.
const DISK_LOW_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskSpace {
    pub total_bytes: u64,
    /// Bytes that can still be written.
    pub free_bytes: u64,
}

/// Disk space callback. Takes the number of bytes still to receive, and returns the number available, or `None` if
/// unknown.
pub type SpaceCheck<'a> = &'a mut (dyn FnMut(u64) -> Option<u64> + Send);

/// Returns the size and free space of a file system. If a smaller fraction of inodes than of bytes is free, free space
/// is reduced to that fraction.
pub fn space(dir: &Path) -> Option<DiskSpace> {
    let fs = nix::sys::statvfs::statvfs(dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(fs.fragment_size());
    let (total_bytes, free_bytes) = (bytes(fs.blocks() as _), bytes(fs.blocks_available() as _));
    let inode_bytes = match fs.files() {
        0 => free_bytes,
        files => (u128::from(total_bytes) * u128::from(fs.files_available()) / u128::from(files)) as u64,
    };
    Some(DiskSpace { total_bytes, free_bytes: free_bytes.min(inode_bytes) })
}

/// Thresholds of free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watermarks {
    /// Bytes reserved for the node's own files; 0 on disks smaller than `DISK_BYTES_MIN`.
    pub reserve: u64,
    /// With less free space than this, the disk is full.
    pub low: u64,
    /// With at least this much free space, the disk is no longer full and the reserve is created.
    pub high: u64,
}

/// The thresholds for a disk of `total` bytes.
pub fn watermarks(total: u64) -> Watermarks {
    if total < DISK_BYTES_MIN {
        return Watermarks { reserve: 0, low: 0, high: 0 };
    }
    let reserve = (total / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX);
    let low = (total / DISK_LOW_DIVISOR).min(DISK_LOW_BYTES_MAX);
    // The gap between `low` and `high` exceeds the reserve, so releasing or recreating the reserve cannot by itself
    // change whether the disk counts as full.
    Watermarks { reserve, low, high: 2 * low + 2 * reserve }
}

/// Bytes that may be written before the disk counts as full.
pub fn usable_bytes(disk: DiskSpace) -> u64 {
    disk.free_bytes.saturating_sub(watermarks(disk.total_bytes).low)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn watermarks_are_zero_on_tiny_and_capped_on_large_disks() {
        assert_eq!(watermarks(8 * MIB), Watermarks { reserve: 0, low: 0, high: 0 });
        let small = watermarks(128 * MIB);
        assert_eq!((small.reserve, small.low / MIB, small.high / MIB), (4 * MIB, 6, 20));
        assert_eq!(watermarks(1 << 45), Watermarks { reserve: 64 * MIB, low: 1024 * MIB, high: 2176 * MIB });
    }
}
