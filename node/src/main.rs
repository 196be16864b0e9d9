//! The binary's entry point: dispatches to internal helper roles first, then to the command line.

use smartnode_cli::{Daemon, log_to_stderr};
use smartnode_daemon::{daemon, dns_standby, proxy};

fn main() -> std::process::ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    let helper = smartnode_runtime::supervisor::dispatch(&args).or_else(|| smartnode_vm::dispatch(&args));
    let helper =
        helper.or_else(|| dns_standby::dispatch(&args)).or_else(|| smartnode_daemon::uninstall::dispatch(&args));
    let helper =
        helper.or_else(|| smartnode_sync_volumes::server::dispatch(&args, || log_to_stderr(Default::default())));
    if let Some(code) = helper.or_else(|| proxy::dispatch(&args, log_to_stderr)) {
        return std::process::ExitCode::from(u8::try_from(code).unwrap_or(1));
    }
    let entry_points = Daemon {
        run: daemon::run,
        enroll: daemon::enroll,
        warnings: daemon::warnings,
        restore: smartnode_recovery::restore,
        capacity: smartnode_recovery::host_capacity,
    };
    smartnode_cli::main(entry_points, |client, tenant| Box::pin(smartnode_git_follower::run(client, tenant)))
}
