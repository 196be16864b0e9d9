//! Makes a system call in a child process.
//!
//! A flush of a synchronous volume needs the daemon, and cannot be interrupted. If the daemon itself waited for one, it
//! could not exit, and its successor could not start.
#![expect(unsafe_code, reason = "forks a child that makes only raw system calls")]

use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, RawFd};

use nix::sys::wait::waitpid;
use nix::unistd::Pid;

#[derive(Debug, Clone, Copy)]
pub(super) enum Call {
    SyncFileSystem,
    Sync,
    SetLength(u64),
}

/// Closes all other descriptors inherited from the daemon, so that a forked child holds none of its locks or sockets.
///
/// # Safety
/// The process must not use the other descriptors afterwards.
pub(super) unsafe fn close_others(first: RawFd, second: RawFd) {
    let (low, high) = (first.min(second).unsigned_abs(), first.max(second).unsigned_abs());
    // SAFETY: see above.
    let close = |from: u32, to: u32| unsafe { libc::syscall(libc::SYS_close_range, from, to, 0) };
    if low > 0 {
        close(0, low - 1);
    }
    if high > low + 1 {
        close(low + 1, high - 1);
    }
    close(high + 1, u32::MAX);
}

pub(super) fn call(file: impl AsFd, call: Call) -> io::Result<()> {
    let ((mut reader, writer), file) = (io::pipe()?, file.as_fd().as_raw_fd());
    // SAFETY: the child only makes system calls and does not allocate, which is safe after forking a threaded process.
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        // SAFETY: as above, and the child exits here.
        unsafe {
            close_others(file, writer.as_raw_fd());
            let result = match call {
                Call::SyncFileSystem => libc::syncfs(file),
                Call::Sync => libc::fsync(file),
                Call::SetLength(length) => libc::ftruncate(file, length as _),
            };
            let errno = if result < 0 { *libc::__errno_location() } else { 0 };
            libc::write(writer.as_raw_fd(), (&raw const errno).cast(), size_of_val(&errno));
            libc::_exit(0);
        }
    }
    if pid < 0 {
        return Err(io::Error::last_os_error());
    }
    drop(writer);
    let mut errno = [0; 4];
    let read = reader.read_exact(&mut errno);
    let _ = waitpid(Pid::from_raw(pid), None);
    match read.map(|()| i32::from_ne_bytes(errno))? {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}
