//! Named network namespaces (`network_namespaces(7)`), which outlive the process that created them.
//!
//! Names are files under `/run/netns`, so administrators can inspect a namespace with `ip -n NAME`. Work inside a
//! namespace runs on a short-lived thread.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{FsType, fstatfs};
use tokio::runtime::{Handle, RuntimeFlavor};

const DIRECTORY: &str = "/run/netns";
/// The file system type of namespaces (`NSFS_MAGIC` of `linux/magic.h`).
const NSFS: FsType = FsType(0x6e73_6673);
/// The file name length limit.
const NAME_BYTES_MAX: usize = 255;

/// A network namespace. It lives as long as it has a name, a process in it, or an open descriptor.
#[derive(Debug)]
pub struct Netns {
    file: File,
}

impl Netns {
    /// Opens the namespace `name`, creating it if needed. Requires `CAP_SYS_ADMIN`.
    pub fn open_or_create(name: &str) -> io::Result<Self> {
        let path = path(name)?;
        match open(&path) {
            // A process that was killed while creating the namespace may have left a plain file. It is reused as the
            // mount point.
            Ok(found) if found.is_namespace()? => return Ok(found),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                DirBuilder::new().recursive(true).mode(0o755).create(DIRECTORY)?;
                let mut options = OpenOptions::new();
                #[expect(clippy::disallowed_methods, reason = "network namespaces are not simulated")]
                options.write(true).create(true).mode(0o444).open(&path)?;
            }
            Err(error) => return Err(error),
        }
        run_on_new_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            Ok(mount(Some("/proc/thread-self/ns/net"), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
        })?;
        open(&path)
    }

    /// The network namespace of a process.
    pub fn of_process(pid: u32) -> io::Result<Self> {
        open(Path::new(&format!("/proc/{pid}/ns/net")))
    }

    /// Removes a namespace's name and returns whether it existed. Processes in the namespace are unaffected.
    pub fn remove(name: &str) -> io::Result<bool> {
        let path = path(name)?;
        let found = match open(&path) {
            Ok(found) => found.is_namespace()?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(error),
        };
        if found {
            umount2(&path, MntFlags::MNT_DETACH)?;
        }
        #[expect(clippy::disallowed_methods, reason = "network namespaces are not simulated")]
        fs::remove_file(&path)?;
        Ok(true)
    }

    /// Lists the named namespaces that start with `prefix`.
    pub fn list_names(prefix: &str) -> io::Result<Vec<String>> {
        #[expect(clippy::disallowed_methods, reason = "network namespaces are not simulated")]
        let Some(listing) = fabric::if_found(fs::read_dir(DIRECTORY))? else { return Ok(Vec::new()) };
        let mut names = Vec::new();
        for entry in listing {
            names.extend(entry?.file_name().into_string().ok().filter(|name| name.starts_with(prefix)));
        }
        names.sort();
        Ok(names)
    }

    /// Runs `work` inside the namespace on a dedicated thread and waits for it. The caller's tokio runtime is available
    /// there, and sockets registered with it remain usable after the thread exits.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let runtime = Handle::try_current().ok();
        run_on_new_thread(|| {
            setns(&self.file, CloneFlags::CLONE_NEWNET)?;
            let _runtime = runtime.as_ref().map(|runtime| runtime.enter());
            work()
        })
    }

    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        Ok(Netns { file: self.file.try_clone()? })
    }

    fn is_namespace(&self) -> io::Result<bool> {
        Ok(fstatfs(&self.file)?.filesystem_type() == NSFS)
    }
}

impl From<OwnedFd> for Netns {
    /// The namespace that a descriptor refers to.
    fn from(fd: OwnedFd) -> Self {
        Netns { file: fd.into() }
    }
}

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

fn path(name: &str) -> io::Result<PathBuf> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(plain) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("invalid namespace name {name:?}")));
    }
    Ok(Path::new(DIRECTORY).join(name))
}

fn open(path: &Path) -> io::Result<Netns> {
    #[expect(clippy::disallowed_methods, reason = "network namespaces are not simulated")]
    let file = File::open(path)?;
    Ok(Netns { file })
}

/// Runs `work` on a new thread, so that switching namespaces affects no other code. On a multi-threaded runtime,
/// `block_in_place` keeps other tasks running meanwhile.
fn run_on_new_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let run = || {
        std::thread::scope(|scope| match scope.spawn(work).join() {
            Ok(done) => done,
            Err(panic) => std::panic::resume_unwind(panic),
        })
    };
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(run),
        _ => run(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_are_rejected() {
        for name in ["", "a/b", "..", "a b", &"x".repeat(256)] {
            assert_eq!(Netns::open_or_create(name).unwrap_err().kind(), io::ErrorKind::InvalidInput, "{name:?}");
            assert_eq!(Netns::remove(name).unwrap_err().kind(), io::ErrorKind::InvalidInput, "{name:?}");
        }
    }
}
