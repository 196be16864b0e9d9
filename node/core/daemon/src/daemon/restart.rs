//! Restarts the daemon within its process, which works with or without a service manager.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use smartnode_settings::config::RESTARTED_ENV;
use smartnode_settings::error::{CliError, Exit};
use tokio::time::{Instant, sleep};

const REAP_TIMEOUT: Duration = Duration::from_secs(1);
const REAP_INTERVAL: Duration = Duration::from_millis(10);

/// Reaps the fork server and any other child from before a restart. Must run before the daemon starts new processes.
pub(super) async fn reap_inherited_children() {
    let deadline = Instant::now() + REAP_TIMEOUT;
    while std::env::var_os(RESTARTED_ENV).is_some() && Instant::now() < deadline {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::StillAlive) => sleep(REAP_INTERVAL).await,
            Ok(_) => {}
            Err(_) => return,
        }
    }
}

/// Executes this binary again with the same arguments. That also discards all secrets in memory. Returns only on
/// failure.
pub(super) fn execute_again() -> CliError {
    // The path keeps the process name. It is invalid if an upgrade has replaced the file.
    let binary = std::env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into());
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let error = Command::new(binary).arg0(name).args(arguments).env(RESTARTED_ENV, "1").exec();
    CliError::new(Exit::Failed, format!("failed to restart the daemon in its new role: {error}"))
        .hint("run `smartnode start`; machines keep running")
}
