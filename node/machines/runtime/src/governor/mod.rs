//! The governor: a helper process that keeps a busy restricted tenant from delaying other tenants' machines.
//!
//! CPU weights divide time, but a waking process still waits for a time slice to end. A tenant above its guarantee
//! therefore gets `cpu.idle`, and leaves one core to the others. Disk weights need BFQ or `io.cost`, which are settings
//! of the whole device. A heavy user therefore gets a rate limit that follows the disk's latency.
//!
//! Both are safe only while something revises them. The governor is a separate process so that it can remove them when
//! the daemon dies, and the daemon does the same when the governor dies.

mod affinity;
mod catch_up;
mod controls;
mod policy;
mod probe;
mod run;
mod waiters;

use std::path::{Path, PathBuf};
use std::process::Stdio;

use parking_lot::Mutex;
use tokio::process::{Child, Command};

use self::controls::Controls;
pub use self::controls::TenantThrottle;
pub(crate) use self::run::main;
use crate::cgroup::Host;

/// argv[0] of the governor; the arguments are the cgroup prefix and the data directory.
pub(crate) const ARGV0: &str = "smartnode-governor";

/// The daemon's handle to the governor, which exits when this is dropped.
#[derive(Debug)]
pub(crate) struct Governor {
    controls: Controls,
    data_dir: PathBuf,
    process: Mutex<Option<Child>>,
}

impl Governor {
    pub(crate) fn new(host: Host, prefix: &str, data_dir: &Path) -> Self {
        let controls = Controls::new(host, prefix, data_dir);
        // The previous daemon may have been killed together with its governor.
        controls.reset();
        Governor { controls, data_dir: data_dir.to_owned(), process: Mutex::default() }
    }

    /// Keeps the process running while a restricted tenant shares the node with another tenant.
    pub(crate) fn reconcile(&self, exe: &Path, has_restricted_tenant: bool) {
        let mut process = self.process.lock();
        if process.take_if(|child| !matches!(child.try_wait(), Ok(None))).is_some() {
            tracing::warn!("the tenant governor exited unexpectedly");
            self.controls.reset();
        }
        if !has_restricted_tenant || !self.controls.host.is_shared(&self.controls.prefix) {
            *process = None;
        } else if process.is_none() {
            let mut command = Command::new(exe);
            command.arg0(ARGV0).arg(&self.controls.prefix).arg(&self.data_dir).process_group(0);
            match command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn() {
                Ok(child) => *process = Some(child),
                Err(error) => tracing::warn!(%error, "failed to start the tenant governor"),
            }
        }
    }

    pub(crate) fn report(&self) -> Vec<TenantThrottle> {
        self.controls.report()
    }
}
