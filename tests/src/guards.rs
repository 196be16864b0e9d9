//! Guards that end a test's background work, even if the test fails.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::socket::{getsockopt, sockopt};
use smartnode_lab::{Host, processes};

/// Kills and reaps a process on drop.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sets a thread's stop flag on drop, so that a failed assertion does not hang the test.
#[derive(Debug)]
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Kills a host's daemon on drop, even one that a command has started in the background.
#[derive(Debug)]
pub struct DetachedDaemon {
    socket: PathBuf,
}

impl DetachedDaemon {
    pub fn on(host: &Host) -> Self {
        DetachedDaemon { socket: host.admin_socket() }
    }
}

impl Drop for DetachedDaemon {
    fn drop(&mut self) {
        let Ok(stream) = UnixStream::connect(&self.socket) else { return };
        if let Ok(peer) = getsockopt(&stream, sockopt::PeerCredentials) {
            processes::kill(peer.pid());
        }
    }
}
