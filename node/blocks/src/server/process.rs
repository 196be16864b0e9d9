//! The block server's two processes.
//!
//! Killing the parent aborts the FUSE connection, which fails all I/O. That releases a machine that is blocked in a
//! flush, and needs no daemon. No flushed write is lost.
#![expect(unsafe_code, reason = "no dependency wraps these system calls")]

use std::ffi::{CString, OsString};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::os::unix::thread::JoinHandleExt;
use std::path::Path;
use std::process::{self, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::files::open_store;
use super::volume::Volume;
use super::{control, fuse};
use crate::store::StoreError;

/// The served file, in the volume's directory. Unmounting it stops both processes.
pub const CONTENT: &str = "content";
const PARENT_ARGV0: &str = "smartnode-block-parent";
const SERVER_ARGV0: &str = "smartnode-block-server";
const PR_SET_IO_FLUSHER: libc::c_int = 57;
const OOM_SCORE_PATH: &str = "/proc/self/oom_score_adj";
const WORKERS: usize = 4;
const TICK: Duration = Duration::from_millis(100);
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(1);
/// A request that crashes the server would be resent forever.
const CRASHES_MAX: u32 = 5;
/// Earlier crashes no longer count once a server has run this long.
const STABLE_UPTIME: Duration = Duration::from_secs(60);

/// Why a block server has stopped without an error. The value is its exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServerExit {
    Unmounted = 0,
    Restart = 75,
}

/// The command that serves the store in `dir`. Each start of the server runs the file that is then at `binary`.
pub fn command(binary: &Path, dir: &Path) -> Command {
    let mut command = Command::new(binary);
    command.arg0(PARENT_ARGV0).arg(dir).arg(binary);
    command
}

/// Runs one of the two processes if `argv[0]` selects it, and returns its exit code.
pub fn dispatch(args: &[OsString], init_logging: fn()) -> Option<i32> {
    let result = match args {
        [name, dir, binary] if name == PARENT_ARGV0 => {
            init_logging();
            let mut server = Command::new(binary);
            server.arg0(SERVER_ARGV0).arg(dir);
            supervise(dir.as_ref(), server).map(|()| 0).map_err(StoreError::from)
        }
        [name, dir] if name == SERVER_ARGV0 => {
            init_logging();
            serve(dir.as_ref()).map(|exit| exit as i32)
        }
        _ => return None,
    };
    let log = |error: &StoreError| tracing::error!(error = error as &dyn std::error::Error, "failed to serve a volume");
    Some(result.inspect_err(log).unwrap_or(1))
}

/// Mounts [`CONTENT`], and runs `server` until it is unmounted.
///
/// # Errors
/// When the server fails, or crashes on a kernel that cannot resend its requests. All I/O then fails.
fn supervise(dir: &Path, mut server: Command) -> io::Result<()> {
    let (content, lock) = (dir.join(CONTENT), File::open(dir)?);
    lock.try_lock()?;
    // A killed parent leaves its mount behind.
    while unmount(&content, UnmountFlags::DETACH).is_ok() {}
    File::create(&content)?;
    let device = OpenOptions::new().read(true).write(true).open("/dev/fuse")?;
    let options =
        format!("fd={},rootmode=100000,user_id=0,group_id=0,allow_other,default_permissions", device.as_raw_fd());
    mount("smartnode", &content, "fuse", MountFlags::NODEV | MountFlags::NOSUID, &*CString::new(options)?)?;
    server.stdin(device.try_clone()?);
    // SAFETY: the closure makes one system call.
    unsafe { server.pre_exec(|| set_process_option(libc::PR_SET_PDEATHSIG, libc::SIGKILL)) };
    // Otherwise, reclaiming memory for the server may wait for writes that only the server can complete.
    if let Err(error) = set_process_option(PR_SET_IO_FLUSHER, 1).and_then(|()| fs::write(OOM_SCORE_PATH, "-1000")) {
        tracing::warn!(%error, "failed to protect the block server from memory pressure; it needs CAP_SYS_RESOURCE");
    }
    let result = keep_running(&mut server, &device);
    // This fails if the file has been unmounted already.
    let _ = unmount(&content, UnmountFlags::DETACH);
    result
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

fn keep_running(server: &mut Command, device: &File) -> io::Result<()> {
    let mut crashes = 0;
    loop {
        let (started, status) = (Instant::now(), server.status()?);
        if started.elapsed() >= STABLE_UPTIME {
            crashes = 0;
        }
        crashes += u32::from(status.signal().is_some_and(|signal| signal != libc::SIGKILL));
        match status.code() {
            Some(code) if code == ServerExit::Unmounted as i32 => return Ok(()),
            Some(code) if code == ServerExit::Restart as i32 => {}
            None if crashes < CRASHES_MAX => {
                tracing::warn!(%status, "the block server crashed; restarting it");
                fuse::resend_requests(device.as_fd()).map_err(|error| {
                    io::Error::other(format!("failed to resume I/O after a crash, which needs Linux 6.9: {error}"))
                })?;
            }
            _ => return Err(io::Error::other(format!("the block server failed ({status})"))),
        }
    }
}

/// Serves the FUSE connection on standard input. The process must exit when this returns.
fn serve(dir: &Path) -> Result<ServerExit, StoreError> {
    // The requests of a dead thread would never be answered.
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        process::abort();
    }));
    let volume = Arc::new(Volume::new(open_store(dir)?)?);
    let ((restart, restarts), is_stopping) = (mpsc::channel(), Arc::new(AtomicBool::new(false)));
    control::listen(dir, volume.clone(), restart)?;
    let start_worker = |_| {
        let (volume, is_stopping) = (volume.clone(), is_stopping.clone());
        thread::Builder::new().name("fuse".into()).spawn(move || {
            let (mut worker, device) = (fuse::Worker::new(), io::stdin());
            while !is_stopping.load(Ordering::SeqCst) && worker.serve_next(device.as_fd(), &volume)? {}
            Ok(())
        })
    };
    let workers: Vec<JoinHandle<io::Result<()>>> = (0..WORKERS).map(start_worker).collect::<io::Result<_>>()?;
    while !workers.iter().any(JoinHandle::is_finished) && is_connected()? && restarts.recv_timeout(TICK).is_err() {
        tick(&volume, TICK)?;
    }
    is_stopping.store(true, Ordering::SeqCst);
    // After an unmount or an abort, workers may wait for copies forever.
    while is_connected()? && !workers.iter().all(JoinHandle::is_finished) {
        workers.iter().for_each(interrupt);
        thread::sleep(INTERRUPT_INTERVAL);
        tick(&volume, INTERRUPT_INTERVAL)?;
    }
    workers
        .into_iter()
        .filter(JoinHandle::is_finished)
        .try_for_each(|worker| worker.join().expect("a panic aborts"))?;
    volume.store.checkpoint()?;
    Ok(if is_connected()? { ServerExit::Restart } else { ServerExit::Unmounted })
}

fn is_connected() -> io::Result<bool> {
    let device = io::stdin();
    Ok(poll(&mut [PollFd::new(device.as_fd(), PollFlags::empty())], PollTimeout::ZERO)? == 0)
}

/// Counts only the time that this thread has waited, so a pause of this process stalls no copy.
fn tick(volume: &Volume, waited: Duration) -> Result<(), StoreError> {
    volume.update(|primary| primary.tick(waited));
    if volume.store.has_failed() { Err(StoreError::Failed) } else { Ok(()) }
}

/// Makes a thread's blocking read return.
fn interrupt<T>(thread: &JoinHandle<T>) {
    extern "C" fn ignore(_: libc::c_int) {}
    // SAFETY: a zeroed `sigaction` is valid and lacks SA_RESTART, the handler does nothing, and the thread has not been
    // joined.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = ignore as *const () as libc::sighandler_t;
        libc::sigaction(libc::SIGUSR1, &raw const action, std::ptr::null_mut());
        libc::pthread_kill(thread.as_pthread_t() as libc::pthread_t, libc::SIGUSR1);
    }
}
