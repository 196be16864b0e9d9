//! Undoes a node's changes to the host's network. In a package removal, `contrib/package-hooks.sh` does the rest.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;

use netvirt::switch::EgressGateway;
use smartnode_cluster::{lock_data_dir, member_id};
use smartnode_settings::error::{CliError, Exit};

/// Runs `smartnode package-removal DATA_DIR` if the arguments select it, and returns its exit code.
pub fn dispatch(args: &[OsString]) -> Option<i32> {
    let [_, command, data_dir] = args else { return None };
    let run = || disconnect(Path::new(data_dir)).inspect_err(|error| error.print(false));
    (command == "package-removal").then(|| run().is_err().into())
}

/// Removes a stopped node's interfaces and firewall rules from the host, which closes its published ports and egress.
/// The next daemon restores them. Prints the name prefix of the node's namespaces and cgroups.
fn disconnect(data_dir: &Path) -> Result<(), CliError> {
    let _lock = lock_data_dir(data_dir)?;
    let seams = fabric::host_seams(data_dir).map_err(|error| CliError::unusable_path(data_dir, &error))?;
    let node = member_id(&*seams.disk).map_err(|error| CliError::from_error(Exit::Failed, &error))?;
    writeln!(io::stdout(), "smartnode-{}", node.short())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(EgressGateway::close(node)).map_err(|error| CliError::from_error(Exit::Failed, &error))?;
    fabric::host_changes::open(data_dir);
    EgressGateway::restore_forwarding()?;
    for note in EgressGateway::forwarding_notes() {
        writeln!(io::stderr(), "smartnode: {note}")?;
    }
    Ok(())
}

/// Removes the networks of a node that has left its cluster.
pub(crate) fn remove_networks(node: fabric::NodeId) {
    netvirt::switch::remove_all(node);
    if let Err(error) = EgressGateway::restore_forwarding() {
        tracing::warn!(%error, "failed to restore the host's forwarding settings");
    }
    for note in EgressGateway::forwarding_notes() {
        tracing::info!("{note}");
    }
}
