//! On macOS, workerd runs only for `app dev` and test starts. The watchdog measures neither CPU time nor memory.

use std::os::fd::BorrowedFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};
use nix::unistd::Pid;
use tokio::net::TcpStream;

pub(crate) const CA_BUNDLES: &[&str] = &["/etc/ssl/cert.pem"];

/// macOS has no parent-death signal, so workerd outlives a client that is killed.
pub(crate) fn exit_with_parent() -> nix::Result<()> {
    Ok(())
}

pub(crate) fn cpu_time(_: Pid) -> nix::Result<Duration> {
    Err(Errno::ENOTSUP)
}

/// Needed only in a machine, where workerd accepts on the app's port itself.
pub(crate) fn wait_until_stopped(_: Pid) -> nix::Result<()> {
    Err(Errno::ENOTSUP)
}

/// Needed only in a machine.
pub(crate) fn refuse_connections(_: BorrowedFd<'_>) -> nix::Result<()> {
    Err(Errno::ENOTSUP)
}

pub(crate) fn detect_dead_peer(stream: &TcpStream, timeout_secs: u32) -> nix::Result<()> {
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepAlive, &(timeout_secs / 2))
}
