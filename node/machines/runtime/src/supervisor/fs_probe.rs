//! `smartnode-probe DIR`: tests whether a directory's file system can hold machines.
//!
//! The kernel does not report whether a file system supports idmapped mounts and overlay upper layers, so the probe
//! tries both. It is a separate process, because the daemon must not fork or unshare its mounts. It leaves no files
//! behind.
#![expect(clippy::disallowed_methods, reason = "probes the file system that will store machine disks")]

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sys::wait::waitpid;
use nix::unistd::{chdir, read};

use crate::limits::{UID_BASE_FIRST, UIDS_PER_MACHINE};
use crate::{rootfs, sys};

/// Prefix of the temporary directory. Cannot clash with a machine's name.
const PROBE_DIR: &str = ".probe";
/// Exit code if the kernel or the file system lacks a feature.
pub(crate) const PROBE_UNSUPPORTED: i32 = 2;

/// Runs the test, and returns the exit code. The reason of a failure goes to standard error.
pub(crate) fn main(dir: &Path) -> i32 {
    let probe_dir = dir.join(format!("{PROBE_DIR}-{}", std::process::id()));
    let result = fs::create_dir(&probe_dir).and_then(|()| mount_in_child(&probe_dir));
    // The mounts disappeared when the child exited.
    let removed = fs::remove_dir_all(&probe_dir);
    match result {
        Ok(0) => removed.map_or_else(|error| report(&error), |()| 0),
        Ok(code) => code,
        Err(error) => report(&error),
    }
}

/// Prints an error, and returns its exit code.
fn report(error: &io::Error) -> i32 {
    let _ = write!(io::stderr(), "{error}");
    if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) { PROBE_UNSUPPORTED } else { 1 }
}

/// Returns the child's exit code.
fn mount_in_child(probe_dir: &Path) -> io::Result<i32> {
    let Some(child) = sys::fork()? else {
        sys::exit_now(try_mount_overlay(probe_dir).map_or_else(|error| report(&error), |()| 0));
    };
    match sys::exit_code(waitpid(child, None)?).unwrap_or(1) {
        code @ 0..=PROBE_UNSUPPORTED => Ok(code),
        code => Err(io::Error::other(format!("the probe exited with code {code}"))),
    }
}

fn try_mount_overlay(probe_dir: &Path) -> io::Result<()> {
    chdir(probe_dir)?;
    rootfs::unshare_mounts()?;
    fs::create_dir("image")?;
    fs::write("image/file", "")?;
    // A set-group-ID parent directory could pass on a group that the mount does not map.
    std::os::unix::fs::chown("image/file", Some(0), Some(0))?;
    let (pipe_rx, pipe_tx) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC)?;
    let Some(owner) = sys::fork_into(libc::CLONE_NEWUSER, None)? else {
        // This child only keeps a user namespace alive, until the parent closes the pipe.
        drop(pipe_tx);
        let _ = read(&pipe_rx, &mut [0]);
        sys::exit_now(0);
    };
    let try_overlay = || -> io::Result<()> {
        for map in ["uid_map", "gid_map"] {
            fs::write(format!("/proc/{owner}/{map}"), format!("0 {UID_BASE_FIRST} {UIDS_PER_MACHINE}"))?;
        }
        rootfs::mount_overlay(c"image", None, &rootfs::user_namespace(owner)?, UID_BASE_FIRST, ".")?;
        // A kernel with a partial backport might accept the mount but ignore its mapping.
        fs::write("merged/file", "")?;
        match fs::metadata("merged/file")?.uid() {
            UID_BASE_FIRST => Ok(()),
            _ => Err(io::Error::new(io::ErrorKind::Unsupported, "overlayfs ignores the ID mapping of its layers")),
        }
    };
    let result = try_overlay();
    drop(pipe_tx);
    waitpid(owner, None)?;
    result
}
