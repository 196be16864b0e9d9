//! Returns the space of deleted files to the host.
//!
//! ext4 discards its free blocks, and the loop device punches holes for them. Discards are traced like writes, so the
//! copies follow. Only the span of each block group that has data in the image is trimmed: the rest would just add work
//! for the next sync.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use smartnode_sync_volumes::server::checkpoint;

use super::blocks::BLOCK;
use super::boottime;
use super::device::{Device, ioctl};
use super::dir::{IMAGE, VolumeDir};
use super::image::Image;
use super::superblock::GROUP_BYTES;

/// From linux/fs.h.
const FITRIM: u32 = 0xC018_5879;
/// Smaller holes would fragment the image for little gain.
const HOLE_BYTES_MIN: u64 = 32 << 10;
/// Syncs wait for a step.
const STEP_TIME_LIMIT: Duration = Duration::from_millis(250);

/// The result of one step of a trim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrimStep {
    /// The offset at which to continue; `None` at the end of the volume.
    pub next: Option<u64>,
    pub freed_bytes: u64,
}

#[repr(C)]
struct TrimRange {
    start: u64,
    length: u64,
    minimum: u64,
}

/// Trims the next block groups of the file system at `root`, starting at the byte offset `from`.
pub(crate) fn step(dir: &VolumeDir, device: &Device, root: &OwnedFd, from: u64) -> io::Result<TrimStep> {
    if from == 0 {
        // Blocks become free only when the journal commits their deletion.
        device.sync_file_system(root)?;
    }
    let (image, used_bytes) = (Image::open(&dir.file(IMAGE))?, dir.disk_usage());
    let end = dir.read_superblock()?.1.map_or(0, |superblock| superblock.bytes);
    let next_data = |at: u64| image.file.next_data(at).filter(|at| *at < end);
    let (deadline, mut next) = (boottime() + STEP_TIME_LIMIT, next_data(from));
    while let Some(start) = next.filter(|_| boottime() < deadline) {
        // One call for each group, since before Linux 6.6 it marks the whole group as trimmed.
        let (group_end, mut data_end) = ((start / GROUP_BYTES + 1) * GROUP_BYTES, start);
        while let Some(at) = next.filter(|at| *at < group_end) {
            data_end = image.file.next_hole(at).clamp(at + 1, group_end);
            next = next_data(data_end);
        }
        let length = (data_end - start).next_multiple_of(BLOCK);
        ioctl(root, FITRIM, Some(&mut TrimRange { start, length, minimum: HOLE_BYTES_MIN }))?;
    }
    device.reserve_if_buffered(&dir.file(IMAGE));
    checkpoint(&dir.0)?;
    Ok(TrimStep { next, freed_bytes: used_bytes.saturating_sub(dir.disk_usage()) })
}
