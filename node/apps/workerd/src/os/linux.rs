//! Process and socket control on Linux.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::Signal;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::time::ClockId;
use nix::unistd::Pid;
use tokio::net::TcpStream;

pub(crate) const CA_BUNDLES: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// Runs between `fork` and `exec`, so it must neither allocate nor lock.
pub(crate) fn exit_with_parent() -> nix::Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)
}

pub(crate) fn cpu_time(pid: Pid) -> nix::Result<Duration> {
    ClockId::pid_cpu_clock_id(pid).and_then(ClockId::now).map(Into::into)
}

/// Also returns if the child exits, without reaping it.
pub(crate) fn wait_until_stopped(child: Pid) -> nix::Result<()> {
    waitid(Id::Pid(child), WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).map(drop)
}

/// Hides a listener from new clients, by binding it to an interface that does not exist. Unlike `shutdown`, that does
/// not make `accept` fail, which would end workerd.
pub(crate) fn refuse_connections(listener: BorrowedFd<'_>) -> nix::Result<()> {
    const SO_BINDTOIFINDEX: libc::c_int = 62;
    let (index, length) = (libc::c_int::MAX, size_of::<libc::c_int>() as libc::socklen_t);
    #[expect(unsafe_code, reason = "nix lacks this socket option")]
    // SAFETY: the kernel reads `length` bytes from `index`, which outlives the call.
    let result = unsafe {
        libc::setsockopt(listener.as_raw_fd(), libc::SOL_SOCKET, SO_BINDTOIFINDEX, (&raw const index).cast(), length)
    };
    Errno::result(result).map(drop)
}

pub(crate) fn detect_dead_peer(stream: &TcpStream, timeout_secs: u32) -> nix::Result<()> {
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &(timeout_secs / 2))?;
    setsockopt(stream, sockopt::TcpKeepInterval, &1)?;
    setsockopt(stream, sockopt::TcpUserTimeout, &(timeout_secs * 1000))
}
