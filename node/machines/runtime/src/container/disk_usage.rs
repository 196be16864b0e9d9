//! Measures the disk usage of a machine's writable layer.
#![expect(clippy::disallowed_methods, reason = "machine layers are host files and are not simulated")]

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::statfs::TMPFS_MAGIC;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, openat2, statat};
use rustix::io::Errno;

use crate::limits::LAYER_ENTRIES_MAX;

use crate::limits::QUEUED_PATH_BYTES_MAX;

/// Unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Disk usage of a directory tree. Hard-linked files count once, files deleted during the scan are skipped, and
/// symlinks are not followed.
///
/// Returns `u64::MAX` if the tree is too large to scan: it has more than [`LAYER_ENTRIES_MAX`] entries, its queued
/// directory paths exceed [`QUEUED_PATH_BYTES_MAX`], or a path is too long to open. A partial sum would let a machine
/// hide its usage, and other machines would be stopped when the disk fills.
pub(crate) fn tree_bytes(root: &Path) -> io::Result<u64> {
    let Some(tree) = fabric::if_found(fs::File::open(root))? else { return Ok(0) };
    let min_bytes = min_file_bytes(root);
    let (mut bytes, mut left) = (0u64, LAYER_ENTRIES_MAX);
    let (mut pending, mut pending_bytes, mut linked) = (vec![PathBuf::from(".")], 0, BTreeSet::new());
    while let Some(path) = pending.pop() {
        pending_bytes -= path.as_os_str().len().min(pending_bytes);
        let dir = match open_in(&tree, &path) {
            Err(error) if error.kind() == io::ErrorKind::InvalidFilename => return Ok(u64::MAX),
            opened => opened?,
        };
        let Some(dir) = dir else { continue };
        for entry in Dir::read_from(&dir)? {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            if name == b"." || name == b".." {
                continue;
            }
            if left == 0 {
                return Ok(u64::MAX);
            }
            left -= 1;
            let stat = match statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => continue,
                stat => stat?,
            };
            let is_dir = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
            if stat.st_nlink < 2 || is_dir || linked.insert((stat.st_dev, stat.st_ino)) {
                let blocks = u64::try_from(stat.st_blocks).unwrap_or(0);
                bytes = bytes.saturating_add(blocks.saturating_mul(BLOCK_BYTES).max(min_bytes));
            }
            if is_dir {
                let subdir = path.join(OsStr::from_bytes(name));
                pending_bytes += subdir.as_os_str().len();
                pending.push(subdir);
                if pending_bytes > QUEUED_PATH_BYTES_MAX {
                    return Ok(u64::MAX);
                }
            }
        }
    }
    Ok(bytes)
}

/// Opens a directory in a tree that a machine may be changing. `None` if it is gone. Links are not followed, since they
/// would resolve on the host.
fn open_in(tree: &fs::File, path: &Path) -> io::Result<Option<OwnedFd>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    match openat2(tree, path, flags, Mode::empty(), ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}

/// The minimum size charged per file. If the file system is running out of inodes faster than space, as ext4 can with
/// many empty files, this is its size per inode. Otherwise it is 0.
fn min_file_bytes(root: &Path) -> u64 {
    let Ok(fs) = nix::sys::statvfs::statvfs(root) else { return 0 };
    let share = |left: u64, all: u64| u128::from(left) * 1_000_000 / u128::from(all.max(1));
    let lacks_inodes =
        fs.files() > 0 && share(fs.files_available(), fs.files()) < share(fs.blocks_available(), fs.blocks());
    if lacks_inodes { fs.blocks().saturating_mul(fs.fragment_size()) / fs.files() } else { 0 }
}

/// Bytes of deleted files that these processes still have open. They take space until they are closed.
pub(crate) fn unlinked_bytes(pids: &[u32]) -> u64 {
    let open = pids.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten());
    let (mut bytes, mut inodes) = (0u64, BTreeSet::new());
    for path in open.take(LAYER_ENTRIES_MAX).map(|entry| entry.path()) {
        let Ok(meta) = fs::metadata(&path) else { continue };
        // Files in memory take no space on a disk.
        let on_disk = || nix::sys::statfs::statfs(&path).is_ok_and(|found| found.filesystem_type() != TMPFS_MAGIC);
        if meta.is_file() && meta.nlink() == 0 && on_disk() && inodes.insert((meta.dev(), meta.ino())) {
            bytes = bytes.saturating_add(meta.blocks().saturating_mul(BLOCK_BYTES));
        }
    }
    bytes
}

pub(crate) fn is_empty(dir: &Path) -> io::Result<bool> {
    Ok(fabric::if_found(fs::read_dir(dir))?.is_none_or(|mut listing| listing.next().is_none()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_unlinked_file_counts_as_usage() {
        let pids = [std::process::id()];
        let before = unlinked_bytes(&pids);
        // Create the file in the source directory, since the temporary directory may be a tmpfs.
        let mut file = tempfile::tempfile_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        std::io::Write::write_all(&mut file, &vec![1; 1 << 20]).unwrap();
        file.sync_all().unwrap();
        assert!(unlinked_bytes(&pids) >= before + (1 << 20));
    }

    #[test]
    fn layer_size_is_its_actual_disk_usage() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().join("upper");
        assert_eq!(tree_bytes(&root).unwrap(), 0);
        assert!(is_empty(&root).unwrap());
        fs::create_dir_all(root.join("a/b")).unwrap();
        assert!(!is_empty(&root).unwrap() && is_empty(&root.join("a/b")).unwrap());
        let before = tree_bytes(&root).unwrap();
        fs::write(root.join("a/b/file"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(root.join("a/b/file"), root.join("again")).unwrap();
        std::os::unix::fs::symlink("/", root.join("link")).unwrap();
        fs::File::create(root.join("hole")).unwrap().set_len(1 << 30).unwrap();
        let grown = tree_bytes(&root).unwrap() - before;
        assert!((1 << 20..(1 << 20) + (64 << 10)).contains(&grown), "{grown}");
        let tree = fs::File::open(&root).unwrap();
        let opens = |path: &str| open_in(&tree, Path::new(path)).unwrap().is_some();
        assert!(opens("a/b") && !opens("link") && !opens("link/etc") && !opens("a/b/file") && !opens("gone"));
    }
}
