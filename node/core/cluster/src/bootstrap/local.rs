//! Prepares this host for `init`, `join` and `restore`: the node's settings, and the data directory lock.

use std::fs::OpenOptions;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use fabric::model::Name;
use nix::fcntl::{Flock, FlockArg};
use raft_store::limits::FEATURE_LEVEL;
use smartnode_settings::config::{LOCK_FILE, NodeOptions};
use smartnode_settings::error::{CliError, Exit};

use super::MemberOptions;

pub fn member_options(options: &NodeOptions, advertise: SocketAddr) -> Result<MemberOptions, CliError> {
    let name = match &options.name {
        Some(name) => name.clone(),
        None => host_name()?,
    };
    Ok(MemberOptions {
        name,
        advertise,
        zone: options.zone.clone().unwrap_or_default(),
        labels: options.labels.clone().unwrap_or_default(),
        feature_level: FEATURE_LEVEL,
    })
}

/// The host's name up to its first dot, lower-case.
fn host_name() -> Result<Name, CliError> {
    let name = nix::unistd::gethostname().map_err(std::io::Error::from)?;
    let name = name.to_string_lossy().split('.').next().unwrap_or_default().to_lowercase();
    name.parse().map_err(|error| {
        CliError::from_error(Exit::Usage, &error).hint("the hostname is not a valid node name; set one with --name")
    })
}

#[expect(clippy::disallowed_methods, reason = "the lock needs a real file, and is never simulated")]
pub fn lock_data_dir(data_dir: &Path) -> Result<Flock<std::fs::File>, CliError> {
    let path = data_dir.join(LOCK_FILE);
    let opened = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
    let file = opened.map_err(|error| CliError::unusable_path(data_dir, &error))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| CliError::data_dir_in_use(data_dir))
}
