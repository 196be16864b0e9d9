//! The differences between the full binary and the client, which cannot run a node.

use std::sync::atomic::{AtomicBool, Ordering};

use smartnode_settings::error::{CliError, Exit};

/// Commands that run a node on this host, or inspect the host.
const NODE_COMMANDS: [&str; 8] = ["init", "join", "start", "unit", "doctor", "debug", "restore", "demo"];

static IS_CLIENT: AtomicBool = AtomicBool::new(false);

pub(crate) fn set_client() {
    IS_CLIENT.store(true, Ordering::Relaxed);
}

pub(crate) fn is_client() -> bool {
    IS_CLIENT.load(Ordering::Relaxed)
}

/// Whether this binary can run a top-level command.
pub(crate) fn has_command(name: &str) -> bool {
    !is_client() || !NODE_COMMANDS.contains(&name)
}

pub(crate) fn node_command_error() -> CliError {
    CliError::new(Exit::Usage, "this binary is the smartnode client, which has no node commands; nothing was done")
        .hint("run this command on a Linux host that has the smartnode package")
}

/// For a command without a context or an address: replaces the advice to start the local node.
pub(crate) fn explain_missing_context(error: CliError) -> CliError {
    if !is_client() || error.exit != Exit::Unreachable {
        return error;
    }
    error.hint("log in to a cluster: smartnode context login URL")
}
