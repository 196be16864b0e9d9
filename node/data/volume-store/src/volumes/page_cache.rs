//! Drops a mounted volume's large files from the page cache.
//!
//! An unmount frees the cache before its last writes, which takes about 50 ms per GiB. A moving machine would be down
//! for that time.

use std::ffi::CStr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::fs::{Advice, Dir, FileType, Mode, OFlags, ResolveFlags};

use super::boottime;

/// Smaller files are not worth opening.
const FILE_BYTES_MIN: i64 = 1 << 20;
/// Each level holds a descriptor.
const DEPTH_MAX: usize = 16;
const SEARCH_TIME_MAX: Duration = Duration::from_secs(1);

/// Skips whatever it cannot open. Dirty and mapped pages stay in the cache.
pub(super) fn drop_large_files(root: BorrowedFd<'_>) {
    let deadline = boottime() + SEARCH_TIME_MAX;
    let mut open_dirs = Vec::from_iter(visit(root, c"."));
    while boottime() < deadline {
        let may_descend = open_dirs.len() < DEPTH_MAX;
        let Some(dir) = open_dirs.last_mut() else { return };
        let (Some(Ok(entry)), Ok(parent)) = (dir.read(), dir.fd()) else {
            open_dirs.pop();
            continue;
        };
        if ![c".", c".."].contains(&entry.file_name()) {
            let child = visit(parent, entry.file_name());
            open_dirs.extend(child.filter(|_| may_descend));
        }
    }
}

/// Drops the pages of a large file, or opens a directory.
fn visit(parent: BorrowedFd<'_>, name: &CStr) -> Option<Dir> {
    let stat = rustix::fs::fstat(open_cached(parent, name, OFlags::PATH)?).ok()?;
    // The machine may have replaced the file with a FIFO, and an access time would be one more write to send.
    let open = || open_cached(parent, name, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOATIME);
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => Dir::new(open()?).ok(),
        FileType::RegularFile if stat.st_size >= FILE_BYTES_MIN => {
            let _ = rustix::fs::fadvise(open()?, 0, None, Advice::DontNeed);
            None
        }
        _ => None,
    }
}

/// Loads no inode from the disk, since the unmount would have to free that too.
fn open_cached(parent: BorrowedFd<'_>, name: &CStr, flags: OFlags) -> Option<OwnedFd> {
    let resolve = ResolveFlags::CACHED | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    rustix::fs::openat2(parent, name, flags | OFlags::CLOEXEC, Mode::empty(), resolve).ok()
}
