//! External volumes: host directories and NFS exports.
#![expect(clippy::disallowed_methods, reason = "reads the file systems that the host kernel supports")]

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use fabric::model::{MountSource, split_nfs_export};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};

use super::{attr, io_context, sys};

/// Versions of the protocol, newest first.
const NFS_VERSIONS: [&str; 3] = ["4.2", "4.1", "4.0"];

/// Creates a detached mount for a host directory or NFS export. Returns `None` for a device-backed volume. `read_only`
/// is `attr::RDONLY` or 0.
pub(super) fn open(source: &str, read_only: u64, user_ns: &OwnedFd) -> Option<io::Result<OwnedFd>> {
    match MountSource::parse(source)? {
        MountSource::Device(_) => None,
        MountSource::Folder(path) => Some(io_context(&path, open_host_dir(&path, read_only, user_ns))),
        MountSource::Nfs(export) => Some(io_context(&export, open_nfs(&export, read_only))),
    }
}

/// Mounts a host directory. Its owners map to the machine's users with the same IDs.
fn open_host_dir(path: &str, read_only: u64, user_ns: &OwnedFd) -> io::Result<OwnedFd> {
    // The node validated this exact path, so a symlink swapped in since then must not be followed.
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let folder = rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
    let mount = sys::clone_mount(&CString::new(format!("/proc/self/fd/{}", folder.as_raw_fd()))?, false)?;
    let attributes = attr::NODEV | attr::NOSUID | read_only;
    // Some file systems, including most FUSE ones, lack idmapped mounts. Their files are owned by `nobody`.
    sys::set_mount_attr(&mount, attributes | attr::IDMAP, Some(user_ns))
        .or_else(|_| sys::set_mount_attr(&mount, attributes, None))?;
    Ok(mount)
}

/// NFS has no idmapped mounts, so all files are owned by `nobody`.
fn open_nfs(export: &str, read_only: u64) -> io::Result<OwnedFd> {
    let (host, _) = split_nfs_export(export).unwrap_or_default();
    let (source, address) = (CString::new(export)?, CString::new(host.trim_matches(['[', ']']))?);
    let mut first_error = None;
    for version in NFS_VERSIONS {
        let version = CString::new(version)?;
        let options = [(c"source", &*source), (c"addr", &*address), (c"vers", &*version)];
        match sys::new_mount(c"nfs4", &options, attr::NODEV | attr::NOSUID | read_only) {
            // An older NFS version would fail with the same error.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {
                return Err(error);
            }
            Err(error) => first_error = first_error.or(Some(error)),
            mounted => return mounted,
        }
    }
    let file_systems = fs::read_to_string("/proc/filesystems").unwrap_or_default();
    if !file_systems.lines().any(|line| line.ends_with("\tnfs4")) {
        return Err(io::Error::other("the kernel on this host does not support NFSv4 (module nfsv4)"));
    }
    Err(first_error.unwrap_or_else(|| io::Error::other("failed to mount the NFS export")))
}
