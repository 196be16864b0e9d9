//! The step of a package removal that needs the binary. `contrib/package-hooks.sh` does the rest.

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
    runtime.block_on(EgressGateway::close(node)).map_err(|error| CliError::from_error(Exit::Failed, &error))
}
