//! The daemon's connection to the fork server, the process that forks supervisors. It is started on first use.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use tokio::process::Command;

use crate::fd_passing;
use crate::supervisor::{ARGV0, ARGV0_FORK_SERVER};

/// The connection to the fork server, if it is running. The server exits when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct ForkServer(Mutex<Option<OwnedFd>>);

impl ForkServer {
    /// Starts the server in advance. If this fails, the next [`ForkServer::fork`] retries and reports the error.
    pub(crate) fn prestart(&self, exe: &Path, dir: &Path) {
        let mut socket = self.0.lock().expect("lock is not poisoned");
        if socket.is_none() {
            *socket = start(exe, dir).ok();
        }
    }

    /// Forks a supervisor for a machine's directory, with `stdio` as its standard streams. Starts the server if
    /// necessary.
    pub(crate) fn fork(&self, exe: &Path, dir: &Path, stdio: [BorrowedFd<'_>; 3]) -> io::Result<()> {
        use std::os::unix::ffi::OsStrExt;
        let mut socket = self.0.lock().expect("lock is not poisoned");
        let send = |socket: &OwnedFd| fd_passing::send_with_fds(socket, dir.as_os_str().as_bytes(), &stdio);
        // If sending fails, the server may have been killed, so start a new one.
        if socket.as_ref().is_none_or(|socket| send(socket).is_err()) {
            let started = start(exe, dir)?;
            send(&started)?;
            *socket = Some(started);
        }
        Ok(())
    }
}

/// Starts the server. Pads argv so that each forked supervisor can overwrite it with its machine directory.
fn start(exe: &Path, dir: &Path) -> io::Result<OwnedFd> {
    let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
    let mut command = Command::new(exe);
    let length = ARGV0.len() - ARGV0_FORK_SERVER.len() + dir.file_name().map_or(0, |name| name.len());
    command.arg0(ARGV0_FORK_SERVER).arg(dir.with_file_name("-".repeat(length)));
    let mut child = command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).spawn()?;
    // `command` owns the child's end of the socket, which must be closed in this process.
    drop(command);
    tokio::spawn(async move { child.wait().await });
    Ok(ours)
}
