//! Maps the file owners of a disk layer into a machine's user id range.
#![expect(clippy::disallowed_methods, reason = "machine directories hold mounts and sockets, which are not simulated")]

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

use crate::limits::{QUEUED_PATH_BYTES_MAX, UIDS_PER_MACHINE};

/// Shifts a layer's file owners into the UID range that starts at `base`. Safe to call again after an interruption.
pub(crate) fn shift_owners(upper: &Path, base: u32) -> io::Result<()> {
    if fs::symlink_metadata(upper)?.uid() == base {
        return Ok(());
    }
    // The owner of the layer's root directory marks completion, so reset it now and set it last.
    lchown(upper, Some(0), Some(0))?;
    let (mut pending, mut pending_bytes) = (vec![upper.to_owned()], 0);
    while let Some(dir) = pending.pop() {
        pending_bytes -= dir.as_os_str().len().min(pending_bytes);
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            if shift_owner(&path, base)? {
                pending_bytes += path.as_os_str().len();
                pending.push(path);
            }
            if pending_bytes > QUEUED_PATH_BYTES_MAX {
                return Err(io::Error::other("too many directories"));
            }
        }
    }
    lchown(upper, Some(base), Some(base))
}

/// Shifts one file's owner. Returns true for a directory.
fn shift_owner(path: &Path, base: u32) -> io::Result<bool> {
    let meta = fs::symlink_metadata(path)?;
    // Every UID range starts at a multiple of `UIDS_PER_MACHINE`, so the remainder is the id inside the machine.
    let shifted = |id: u32| base + id % UIDS_PER_MACHINE;
    let (uid, gid) = (shifted(meta.uid()), shifted(meta.gid()));
    if (uid, gid) != (meta.uid(), meta.gid()) {
        lchown(path, Some(uid), Some(gid))?;
        // The kernel clears the set-id bits when the owner changes.
        if !meta.is_symlink() && meta.mode() & 0o6000 != 0 {
            fs::set_permissions(path, meta.permissions())?;
        }
    }
    Ok(meta.is_dir())
}
