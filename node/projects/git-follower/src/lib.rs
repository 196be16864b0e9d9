//! `git-follower`: the process of a git source's follower service.
//!
//! It polls the repository, fetches new commits, and runs the ordinary client on them. Its only durable state is the
//! source's status, which it records before it acts. `decide` and `outcome` are pure, and `driver` runs their effects.
//!
//! The client runs as a child process, so this package does not link the command line.

mod api;
mod checkout;
pub mod child;
mod client;
mod decide;
mod driver;
mod git;
mod heads;
mod hook;
mod job;
mod observed;
mod outcome;
mod process;
mod signature;
#[cfg(test)]
mod tests;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::sync::Arc;

use nix::sys::stat::{Mode, umask};
use smartnode_api_types::client::Client;
use smartnode_api_types::types::{GIT_HOOK_PORT, GIT_HOOK_SECRET_FILE, GIT_SOURCE_VARIABLE};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::stdio::print_diagnostic;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use self::api::{Api, retry};
use self::client::Sandbox;
use self::driver::Driver;
use self::hook::Hooks;

const WORK_DIRECTORY: &str = "/var/tmp/smartnode-git";
const PRODUCTION_USER: u32 = 65_534;
const PREVIEW_USER: u32 = 65_533;

/// Follows the source until the machine is stopped.
pub async fn run(client: Client, tenant: String) -> Result<()> {
    let source = std::env::var(GIT_SOURCE_VARIABLE).map_err(|_| {
        CliError::new(Exit::Usage, "git-follower runs only as the service of a git source")
            .hint("smartnode up --git URL --branch main")
    })?;
    let mut terminate = signal(SignalKind::terminate())?;
    let api = Arc::new(Api { client, tenant, source });

    umask(Mode::from_bits_truncate(0o022));
    let directory = Path::new(WORK_DIRECTORY);
    checkout::recreate(directory, 0o711)?;
    let production = Sandbox::create(directory.join("production"), PRODUCTION_USER)?;
    let preview = Sandbox::create(directory.join("preview"), PREVIEW_USER)?;

    let listener = match TcpListener::bind((Ipv6Addr::UNSPECIFIED, GIT_HOOK_PORT)).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, GIT_HOOK_PORT)).await?,
    };
    let hooks = Hooks::new(GIT_HOOK_SECRET_FILE.into());
    tokio::spawn(hooks.clone().serve(listener));

    let source = tokio::select! {
        source = retry("read the git source", || api.current_source()) => source,
        _ = terminate.recv() => return Ok(()),
    };
    print_diagnostic(&format!("following branch {} of {}", source.settings.branch, source.settings.url));
    let mut driver = Driver::new(api, source, production, preview);
    let result = tokio::select! {
        result = driver.run(&hooks.received) => result,
        _ = terminate.recv() => Ok(()),
    };
    driver.stop().await;
    result.map_err(|error| CliError::from_error(Exit::Failed, &error))
}
