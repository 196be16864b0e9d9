//! Runs the commands that the client lacks. Only the full binary links this module and the code behind it.

use smartnode_settings::error::Result;

use crate::commands::{Cli, Command};
use crate::daemon::Daemon;
use crate::dispatch::block_on;
use crate::{backup, daemon, debug, demo, doctor, follower, systemd_unit};

pub(crate) fn run(cli: Cli, daemon: Daemon) -> Result<u8> {
    match cli.command {
        Command::Init(init) => daemon::run(&cli.global, init.into_launch(), daemon).map(|()| 0),
        Command::Join(join) => daemon::run(&cli.global, join.into_launch(cli.global.timeout)?, daemon).map(|()| 0),
        Command::Start(start) => daemon::run(&cli.global, start.into_launch(), daemon).map(|()| 0),
        Command::Unit(unit) => systemd_unit::run(unit, &cli.global).map(|()| 0),
        Command::Doctor(args) => block_on(doctor::command::run(&cli.global, args)),
        Command::Debug(debug) => block_on(debug::run(&cli.global, debug)).map(|()| 0),
        Command::Restore(restore) => block_on(backup::restore(&cli.global, *restore, daemon)).map(|()| 0),
        Command::Demo { app, sites } => block_on(demo::command::run(&cli.global, app, sites)).map(|()| 0),
        Command::GitFollower => block_on(follower::run(cli.global)).map(|()| 0),
        Command::CounterServer { port, file } => Ok(demo::counter::serve(port, &file).map(|()| 0)?),
        _ => unreachable!("`dispatch` runs all other commands"),
    }
}
