//! The process that holds a volume's FUSE connection, and restarts its block server.
//!
//! Killing it aborts the connection, which fails all I/O. That releases a machine that is blocked in a flush, and needs
//! no daemon. No flushed write is lost. The FUSE file is a detached mount, so no mount table has it, and nothing is
//! left to clean up.
#![expect(unsafe_code, reason = "no dependency wraps prctl")]

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, symlink};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen,
};

use super::fuse;

pub(super) const PARENT_ARGV0: &str = "smartnode-block-parent";
pub(super) const SERVER_ARGV0: &str = "smartnode-block-server";
/// Makes the parent start another server.
pub(super) const RESTART_EXIT_CODE: i32 = 75;
/// `PID DESCRIPTOR EPOCH`.
const PID_FILE: &str = "server.pid";
const LOG_FILE: &str = "server.log";
/// A link to the binary that the next server runs.
const BINARY_LINK: &str = "block-server";
const OWN_BINARY: &str = "/proc/self/exe";
const PR_SET_IO_FLUSHER: libc::c_int = 57;
const OOM_SCORE_PATH: &str = "/proc/self/oom_score_adj";
/// Writes are allocated and freed by different threads, so an arena for each would multiply the memory. The thresholds
/// keep their buffers in the heap, where reusing one causes no page faults.
const ALLOCATOR_SETTINGS: &str =
    "glibc.malloc.arena_max=1:glibc.malloc.mmap_threshold=1572864:glibc.malloc.trim_threshold=4194304";
/// A request that crashes the server would be resent forever.
const CRASHES_MAX: u32 = 5;
/// Earlier crashes no longer count once a server has run this long.
const STABLE_UPTIME: Duration = Duration::from_secs(60);

/// The command that serves the store in `dir` for an epoch of its volume.
pub fn command(binary: &Path, dir: &Path, epoch: u64) -> io::Result<Command> {
    fabric::ignore_not_found(fs::remove_file(dir.join(BINARY_LINK)))?;
    let mut command = Command::new(binary);
    command.arg0(PARENT_ARGV0).arg(epoch.to_string()).current_dir(dir).process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(dir.join(LOG_FILE))?);
    Ok(command)
}

/// A running parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parent {
    pub pid: u32,
    pub epoch: u64,
    descriptor: u32,
}

impl Parent {
    pub fn find(dir: &Path) -> Option<Self> {
        let text = fs::read_to_string(dir.join(PID_FILE)).ok()?;
        let [pid, descriptor, epoch] = text.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let parent =
            Parent { pid: pid.parse().ok()?, descriptor: descriptor.parse().ok()?, epoch: epoch.parse().ok()? };
        // Another process may have the id by now.
        let identity = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
        let is_parent = fs::read(format!("/proc/{pid}/cmdline")).ok()?.starts_with(PARENT_ARGV0.as_bytes());
        (is_parent && identity(format!("/proc/{pid}/cwd").as_ref())? == identity(dir)?).then_some(parent)
    }

    /// The FUSE file.
    pub fn content(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", self.pid, self.descriptor).into()
    }

    /// Fails all I/O, and ends both processes.
    pub fn abort(&self) {
        // This fails if the process has just exited.
        let _ = kill(Pid::from_raw(self.pid as i32), Signal::SIGKILL);
    }

    /// Sets the binary for the next start of the server.
    pub fn set_binary(dir: &Path, binary: &Path) -> io::Result<()> {
        fabric::ignore_not_found(fs::remove_file(dir.join(BINARY_LINK)))?;
        symlink(binary, dir.join(BINARY_LINK))
    }

    /// The last line that the processes have logged.
    pub fn last_output(dir: &Path) -> String {
        let text = fs::read_to_string(dir.join(LOG_FILE)).unwrap_or_default();
        text.lines().next_back().unwrap_or_default().to_owned()
    }
}

fn mount(device: &File) -> io::Result<OwnedFd> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let descriptor = device.as_raw_fd().to_string();
    for (key, value) in [("fd", descriptor.as_str()), ("rootmode", "100000"), ("user_id", "0"), ("group_id", "0")] {
        fsconfig_set_string(&context, key, value)?;
    }
    ["allow_other", "default_permissions"].into_iter().try_for_each(|flag| fsconfig_set_flag(&context, flag))?;
    fsconfig_create(&context)?;
    let attributes = MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOSUID;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?)
}

/// Serves the store in the working directory.
///
/// # Errors
/// When the server fails, or crashes on a kernel that cannot resend its requests. All I/O then fails.
pub(super) fn run(epoch: &str) -> io::Result<()> {
    let lock = File::open(".")?;
    lock.try_lock()?;
    let device = OpenOptions::new().read(true).write(true).open("/dev/fuse")?;
    let content = mount(&device)?;
    // Otherwise, reclaiming memory for the server may wait for writes that only the server can complete.
    if let Err(error) = set_process_option(PR_SET_IO_FLUSHER, 1).and_then(|()| fs::write(OOM_SCORE_PATH, "-1000")) {
        tracing::warn!(%error, "failed to protect the block server from memory pressure; it needs CAP_SYS_RESOURCE");
    }
    fs::write(PID_FILE, format!("{} {} {epoch}\n", process::id(), content.as_raw_fd()))?;
    keep_running(&device)
}

fn set_process_option(option: libc::c_int, value: libc::c_int) -> io::Result<()> {
    let (value, unused) = (value as libc::c_ulong, 0 as libc::c_ulong);
    // SAFETY: both options take one number.
    if unsafe { libc::prctl(option, value, unused, unused, unused) } < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

fn keep_running(device: &File) -> io::Result<()> {
    let mut crashes = 0;
    loop {
        let link = Path::new(".").join(BINARY_LINK);
        let mut server = Command::new(if link.exists() { link } else { OWN_BINARY.into() });
        server.arg0(SERVER_ARGV0).env("GLIBC_TUNABLES", ALLOCATOR_SETTINGS).stdin(device.try_clone()?);
        // SAFETY: the closure makes one system call.
        unsafe { server.pre_exec(|| set_process_option(libc::PR_SET_PDEATHSIG, libc::SIGKILL)) };
        let (started, status) = (Instant::now(), server.status()?);
        if started.elapsed() >= STABLE_UPTIME {
            crashes = 0;
        }
        crashes += u32::from(status.signal().is_some_and(|signal| signal != libc::SIGKILL));
        match status.code() {
            Some(RESTART_EXIT_CODE) => {}
            // The server has logged the reason.
            Some(_) => return Ok(()),
            None if crashes < CRASHES_MAX => {
                tracing::warn!(%status, "the block server crashed; restarting it");
                fuse::resend_requests(device.as_fd()).map_err(|error| {
                    io::Error::other(format!("failed to resume I/O after a crash, which needs Linux 6.9: {error}"))
                })?;
            }
            None => return Err(io::Error::other(format!("the block server keeps crashing ({status})"))),
        }
    }
}
