//! Determines whether only the daemon is stopping or the whole host is shutting down.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

/// systemd responds slowly during a host shutdown. On timeout, the daemon stops as if the host stayed up.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);

/// The scope of a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shutdown {
    /// Only the daemon, as for an upgrade.
    Daemon,
    /// The host is rebooting.
    Reboot,
    /// The host is powering off.
    PowerOff,
}

/// Detects a host shutdown from systemd's pending jobs. Without systemd, assumes that only the daemon is stopping.
pub(crate) async fn detect_shutdown() -> Shutdown {
    let mut command = Command::new(fabric::find_binary("systemctl"));
    command.args(["list-jobs", "--full", "--no-legend", "--no-pager"]).stdin(Stdio::null()).kill_on_drop(true);
    match timeout(QUERY_TIMEOUT, command.output()).await {
        Ok(Ok(output)) => parse_jobs(&String::from_utf8_lossy(&output.stdout)),
        Ok(Err(_)) => Shutdown::Daemon,
        Err(_) => {
            tracing::warn!(
                "timed out asking systemd whether this host is shutting down; assuming that only the daemon is \
                 stopping"
            );
            Shutdown::Daemon
        }
    }
}

/// Parses `systemctl list-jobs`, whose columns are id, unit, type and state. During a host shutdown it lists a pending
/// `start` job for a target such as `reboot.target`.
fn parse_jobs(jobs: &str) -> Shutdown {
    let mut started = jobs.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields.get(2).is_some_and(|kind| *kind == "start").then(|| fields[1])
    });
    let reason = started.find_map(|unit| match unit {
        "reboot.target" | "kexec.target" | "soft-reboot.target" => Some(Shutdown::Reboot),
        "poweroff.target" | "halt.target" | "exit.target" => Some(Shutdown::PowerOff),
        _ => None,
    });
    reason.unwrap_or(Shutdown::Daemon)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The job list of a host that is shutting down to `target`.
    fn shutdown_jobs(target: &str) -> String {
        format!(
            "287 local-fs.target             stop  waiting
306 user.slice                  stop  waiting
311 smartnode.service           stop  running
292 shutdown.target             start waiting
369 final.target                start waiting
285 {target:<27} start waiting
328 systemd-logind.service      stop  waiting
"
        )
    }

    #[test]
    fn pending_target_distinguishes_reboot_from_power_off() {
        for target in ["reboot.target", "kexec.target", "soft-reboot.target"] {
            assert_eq!(parse_jobs(&shutdown_jobs(target)), Shutdown::Reboot, "{target}");
        }
        for target in ["poweroff.target", "halt.target", "exit.target"] {
            assert_eq!(parse_jobs(&shutdown_jobs(target)), Shutdown::PowerOff, "{target}");
        }
    }

    #[test]
    fn unrelated_jobs_do_not_indicate_host_shutdown() {
        for jobs in [
            "",
            "No jobs running.\n",
            "1734 smartnode.service restart running\n",
            "1734 smartnode.service stop running\n1735 multi-user.target start waiting\n",
            // The reboot was cancelled.
            "1734 reboot.target stop waiting\n",
            "a line\n",
        ] {
            assert_eq!(parse_jobs(jobs), Shutdown::Daemon, "{jobs:?}");
        }
    }
}
