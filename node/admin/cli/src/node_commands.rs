//! Runs the commands that the client lacks. Only the full binary links this module and the code behind it.

use futures_util::future::LocalBoxFuture;
use smartnode_api_types::client::Client;
use smartnode_lab::counter_server;
use smartnode_settings::error::Result;

use crate::commands::{Cli, Command};
use crate::daemon::Daemon;
use crate::dispatch::block_on;
use crate::flags::Global;
use crate::session::Session;
use crate::{backup, daemon, debug, demo, doctor, systemd_unit};

/// Runs a git source's follower with a client and its tenant. The binary supplies it, so that this package does not
/// depend on the follower.
pub type GitFollowerFn = fn(Client, String) -> LocalBoxFuture<'static, Result<()>>;

async fn follow(global: Global, git_follower: GitFollowerFn) -> Result<()> {
    let session = Session::new(global)?;
    let tenant = session.tenant().to_owned();
    git_follower(session.client, tenant).await
}

pub(crate) fn run(cli: Cli, daemon: Daemon, git_follower: GitFollowerFn) -> Result<u8> {
    match cli.command {
        Command::Init(init) => daemon::run(&cli.global, init.into_launch(), daemon).map(|()| 0),
        Command::Join(join) => daemon::run(&cli.global, join.into_launch(cli.global.timeout)?, daemon).map(|()| 0),
        Command::Start(start) => daemon::run(&cli.global, start.into_launch(), daemon).map(|()| 0),
        Command::Unit(unit) => systemd_unit::run(unit, &cli.global).map(|()| 0),
        Command::Doctor(args) => block_on(doctor::command::run(&cli.global, args)),
        Command::Debug(debug) => block_on(debug::run(&cli.global, debug)).map(|()| 0),
        Command::Restore(restore) => block_on(backup::restore(&cli.global, *restore, daemon)).map(|()| 0),
        Command::Demo { app, sites } => block_on(demo::command::run(&cli.global, app, sites)).map(|()| 0),
        Command::GitFollower => block_on(follow(cli.global, git_follower)).map(|()| 0),
        Command::CounterServer { port, file } => Ok(counter_server::serve(port, &file).map(|()| 0)?),
        _ => unreachable!("`dispatch` runs all other commands"),
    }
}
