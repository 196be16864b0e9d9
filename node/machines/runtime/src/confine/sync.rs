//! Redirects a machine's `sync` calls to its supervisor.
//!
//! The kernel's `sync` waits uninterruptibly for every file system of the host, including another tenant's blocked
//! volume. A seccomp filter suspends the call instead, and `supervisor::flusher` completes it.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use seccompiler::sock_filter;

use crate::record::SYNC_SOCKET;
use crate::{fd_passing, sys};

/// A connection for passing one seccomp listener to the supervisor.
#[derive(Debug)]
pub(crate) struct SyncRedirect(Option<UnixDatagram>);

impl SyncRedirect {
    /// Connects to the supervisor of the machine in the current directory.
    pub(crate) fn connect() -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        match socket.connect(SYNC_SOCKET) {
            Ok(()) => Ok(Self(Some(socket))),
            // The supervisor was started by an older release.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                Ok(Self(None))
            }
            Err(error) => Err(error),
        }
    }

    /// Redirects the `sync` calls of this process and its descendants. Requires `CAP_SYS_ADMIN` in the user namespace.
    ///
    /// # Errors
    /// The caller must not exec after an error: without a listener, `sync` would silently do nothing.
    pub(crate) fn install(self) -> io::Result<()> {
        let Some(socket) = self.0 else { return Ok(()) };
        let listener = match sys::install_seccomp_listener(&filter()) {
            Ok(listener) => listener,
            // Keep the kernel's `sync` if the node runs in a container that has the only permitted listener (EBUSY), or
            // if a kernel before 5.19 would let any signal end the wait (EINVAL).
            Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::EINVAL)) => return Ok(()),
            Err(error) => return Err(error),
        };
        loop {
            match fd_passing::send(&socket, &[0], Some(listener.as_fd())) {
                Err(Errno::EAGAIN) => poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLOUT)], PollTimeout::NONE)?,
                sent => return Ok(sent.map(drop)?),
            };
        }
    }
}

/// The architecture needs no check, since the machine's other filters kill a process that uses a foreign one.
fn filter() -> [sock_filter; 4] {
    let op = |code: u32, jt, k| sock_filter { code: code as u16, jt, jf: 0, k };
    [
        op(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        op(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, libc::SYS_sync as u32),
        op(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
        op(libc::BPF_RET, 0, libc::SECCOMP_RET_USER_NOTIF),
    ]
}
