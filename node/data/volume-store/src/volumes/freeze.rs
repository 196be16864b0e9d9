//! Freezes a file system briefly.
//!
//! A file system stays frozen if the process that froze it dies, and blocked writers cannot even be killed. A separate
//! watcher process therefore does the freezing. The watcher thaws the file system on request, when the daemon exits, or
//! after a timeout.
#![expect(unsafe_code, reason = "forks a child that makes only raw system calls")]

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use libc::c_int;
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use super::boottime;
use super::child::close_others;
use super::device::ioctl;

// linux/fs.h
const FIFREEZE: u32 = 0xC004_5877;
const FITHAW: u32 = 0xC004_5878;

// Requests to the watcher. It responds to each with one byte: 1 if the file system was frozen until then, or is again.
const THAW: u8 = 1;
const RENEW: u8 = 2;
const CHECK: u8 = 3;

/// Thaws a file system if it is frozen.
pub(crate) fn thaw(root: impl AsFd) {
    // Fails if it is not frozen.
    let _ = ioctl::<u8>(root, FITHAW, None);
}

/// A frozen file system. Dropping this thaws it.
#[derive(Debug)]
pub(crate) struct FreezeGuard {
    /// When the freeze began, as time since boot.
    pub since: Duration,
    root: OwnedFd,
    watcher: Option<Pid>,
    socket: UnixStream,
}

impl FreezeGuard {
    /// Flushes the file system and pauses all writers, for at most `limit`.
    ///
    /// # Errors
    /// When the kernel refuses; then no writer is paused.
    pub(crate) fn freeze(root: OwnedFd, limit: Duration) -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        let limit_ms = c_int::try_from(limit.as_millis()).unwrap_or(c_int::MAX);
        // SAFETY: the child only makes system calls and does not allocate, which is safe after forking a threaded
        // process.
        let pid = unsafe { libc::fork() };
        match pid {
            0 => run_watcher(root.as_raw_fd(), theirs.as_raw_fd(), limit_ms),
            ..0 => return Err(io::Error::last_os_error()),
            _ => drop(theirs),
        }
        let mut frozen = FreezeGuard { since: boottime(), root, watcher: Some(Pid::from_raw(pid)), socket: ours };
        let mut errno = [0; 4];
        frozen.socket.read_exact(&mut errno)?;
        match i32::from_ne_bytes(errno) {
            0 => Ok(frozen),
            errno => {
                frozen.release();
                // The file system may have been left frozen by an earlier daemon that was killed together with its
                // watcher.
                thaw(&frozen.root);
                Err(io::Error::from_raw_os_error(errno))
            }
        }
    }

    /// Resumes writers. Returns false if they may have resumed earlier, because the timeout expired or the watcher was
    /// killed.
    pub(crate) fn thaw(mut self) -> bool {
        self.release()
    }

    /// Restarts the time limit, after a moment in which each waiting writer can start one call. Returns whether the file
    /// system is frozen.
    pub(crate) fn renew(&mut self) -> bool {
        self.since = boottime();
        self.request(RENEW).unwrap_or(false)
    }

    /// Whether writers have been paused since the freeze or its last renewal. Restarts the time limit.
    pub(crate) fn is_held(&mut self) -> bool {
        self.request(CHECK).unwrap_or(false)
    }

    fn request(&mut self, request: u8) -> io::Result<bool> {
        let mut response = [0];
        self.socket.write_all(&[request])?;
        self.socket.read_exact(&mut response).map(|()| response == [1])
    }

    fn release(&mut self) -> bool {
        let Some(watcher) = self.watcher.take() else { return false };
        let in_time = self.request(THAW);
        let _ = waitpid(watcher, None);
        if in_time.is_err() {
            thaw(&self.root);
        }
        in_time.unwrap_or(false)
    }
}

impl Drop for FreezeGuard {
    fn drop(&mut self) {
        self.release();
    }
}

/// Runs the watcher process.
fn run_watcher(root: RawFd, socket: RawFd, limit_ms: c_int) -> ! {
    // SAFETY: system calls on descriptors of this process and on its own stack; nothing runs in it but this.
    unsafe {
        let mut all: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_BLOCK, &raw const all, std::ptr::null_mut());
        close_others(root, socket);
        let frozen = libc::ioctl(root, FIFREEZE as _, 0);
        let errno = if frozen < 0 { *libc::__errno_location() } else { 0 };
        libc::write(socket, (&raw const errno).cast(), 4);
        let mut poll_fd = libc::pollfd { fd: socket, events: libc::POLLIN, revents: 0 };
        let (mut is_frozen, yes) = (errno == 0, 1u8);
        let request = loop {
            // Only a received byte counts as a request; the daemon's exit does not.
            let mut request = 0u8;
            if errno != 0 || libc::poll(&raw mut poll_fd, 1, limit_ms) > 0 {
                libc::read(socket, (&raw mut request).cast(), 1);
            }
            if is_frozen && request == RENEW {
                libc::ioctl(root, FITHAW as _, 0);
                is_frozen = libc::ioctl(root, FIFREEZE as _, 0) == 0;
            }
            if !is_frozen || (request != RENEW && request != CHECK) {
                break request;
            }
            libc::write(socket, (&raw const yes).cast(), 1);
        };
        if is_frozen {
            libc::ioctl(root, FITHAW as _, 0);
        }
        let in_time = u8::from(request == THAW);
        libc::write(socket, (&raw const in_time).cast(), 1);
        libc::_exit(0)
    }
}
