//! The interface to the hosts of a run: network namespaces, or the virtual machines of `tests/hosts`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::{CommandOutput, http};

/// A fault of a daemon or a whole host. Each kind of host injects these in its own way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostFault {
    /// The daemon gets SIGKILL.
    Kill,
    /// The daemon gets SIGSTOP.
    Pause,
    PowerCut,
    KernelPanic,
    /// The clock is an hour ahead.
    ClockJump,
    /// The daemon stops gracefully, and starts again.
    Upgrade,
}

/// Hosts are selected by index. Their addresses are consecutive, and their cluster traffic uses `eth0`.
pub trait Hosts: Send + Sync {
    fn count(&self) -> usize;
    fn address(&self, at: usize) -> IpAddr;
    /// The address at which the hosts reach the test.
    fn client_address(&self) -> IpAddr;
    /// The mount point of the file system with the data directory. In a namespace, it is that directory.
    fn disk(&self, at: usize) -> String;
    /// The path at which the test reaches a daemon's admin socket.
    fn admin_socket(&self, at: usize) -> PathBuf;
    /// A CLI command without arguments that connects to a host's daemon.
    fn client(&self, at: usize) -> Command;
    /// Runs a script on a host, as root.
    fn shell(&self, at: usize, script: &str) -> CommandOutput;
    /// The daemon's log.
    fn log(&self, at: usize) -> String;
    /// Whether the daemon has exited, and nothing will restart it.
    fn has_exited(&self, at: usize) -> bool;
    /// The hosts with a supervisor process for the machine with this id.
    fn supervisor_hosts(&self, id: &str) -> Vec<usize>;
    fn inject(&self, fault: HostFault, at: usize);
    fn heal(&self, fault: HostFault, at: usize);

    /// The status and body of a `GET` request to a daemon, or `None` without a JSON response.
    fn get(&self, at: usize, path: &str) -> Option<(u16, Value)> {
        let response = http::try_request(&self.admin_socket(at), "GET", path, &[], "").ok()?;
        Some((response.status, serde_json::from_str(&response.body).ok()?))
    }
}
