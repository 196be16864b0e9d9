//! The command-line interface: a client of the admin API, and the only code that starts daemons.
//!
//! Data goes to stdout, everything else to stderr. An error prints its cause, an empty line and a command to try next.
//! Exit codes are in `smartnode_settings::error`. Commands access the ledger and machines only through the API, but
//! `backup` and `repository` open backups directly. The binary supplies the daemon's entry points as a [`Daemon`].
//! The hidden commands `app-server`, `app db serve` and `git-follower` are parsed here, and run by their own packages.
//!
//! `commands` defines all commands, and `dispatch` runs them. Command modules import neither of these. The shared
//! modules (`flags`, `session`, `output`, `progress`, `lists`, `files`, `stdin`) import no command module.
//!
//! [`client_main`] is the same command line without `node_commands`. Only that entry point compiles for macOS.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "the arguments of node commands are only parsed"))]

mod absence;
mod access_follow;
mod app;
mod arg_error;
mod argv;
mod audit;
mod backup;
mod build;
mod ca;
mod catalog;
mod certificate;
mod cluster;
mod commands;
mod compose;
mod constraint_flags;
mod container_flags;
mod context;
mod context_name;
mod copy;
mod daemon;
mod daemon_process;
#[cfg(target_os = "linux")]
mod debug;
mod debug_args;
#[cfg(target_os = "linux")]
pub mod demo;
mod deployment;
mod details;
mod disk;
mod dispatch;
#[cfg(target_os = "linux")]
mod doctor;
mod doctor_args;
mod domain;
mod dry_run;
mod edition;
mod environment;
mod files;
mod flags;
mod folder_names;
mod git;
mod help;
mod hints;
mod hosts;
mod image;
mod ingress;
mod install_conflicts;
mod kinds;
mod lists;
mod log_search;
mod logfile;
mod login;
mod machine;
mod member;
mod merged_logs;
mod migration;
mod network;
mod node;
#[cfg(target_os = "linux")]
mod node_commands;
mod node_role;
mod output;
mod overview;
mod password_hash;
mod progress;
mod protect;
mod recover;
mod repository;
mod retained_volumes;
mod route_changes;
mod run;
mod secret;
mod service;
mod session;
mod sink;
mod site;
mod sso;
mod stdin;
mod streams;
mod systemd_unit;
mod targets;
mod tenant;
mod tenant_scope;
mod tenant_status;
mod terminal;
#[cfg(test)]
mod tests;
mod token;
mod top;
mod ui;
mod update;
mod update_helpers;
mod upload;
mod usage;
mod usage_history;
mod volume;
mod volume_flags;
mod vpn;
mod waiting;
mod warnings;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches};
use smartnode_settings::error::{CliError, Exit, Result};

pub use self::commands::{Cli, Command};
pub use self::daemon::{Daemon, OpenBackup, RestoreFn, log_to_stderr};
use self::dispatch::{NodeCommandRunner, block_on, dispatch};
#[cfg(target_os = "linux")]
pub use self::node_commands::GitFollowerFn;

/// Parses the arguments, including `argv[0]`.
fn parse(arguments: impl Iterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let mut matches = argv::parse(&arguments.collect::<Vec<_>>())?;
    let has_timeout_flag = matches.value_source("timeout") == Some(ValueSource::CommandLine);
    // The hint options are process-wide, so skip them in unit tests, which parse many command lines in one process.
    if !cfg!(test) {
        hints::init(&matches);
    }
    let tenant_is_typed = matches.value_source("tenant") == Some(ValueSource::CommandLine);
    let compose_directory = argv::compose_directory(&matches);
    let mut cli = Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut Cli::command()))?;
    cli.global.default_timeout = (!has_timeout_flag).then_some(cli.global.timeout);
    cli.global.tenant_is_typed = tenant_is_typed;
    cli.command = cli.command.expand();
    cli.global.compose_directory = compose_directory;
    cli.global.prefers_local_node = matches!(
        cli.command,
        Command::Stop(_) | Command::Leave(_) | Command::Recover(_) | Command::Doctor(_) | Command::Debug(_)
    );
    Ok(cli)
}

/// Parses this process's arguments and runs the command. `daemon` provides the entry points for commands that run a
/// node.
#[cfg(target_os = "linux")]
pub fn main(daemon: Daemon, git_follower: GitFollowerFn) -> ExitCode {
    parse_and_run(&|cli| node_commands::run(cli, daemon, git_follower))
}

/// The entry point of the client, which refuses node commands.
pub fn client_main() -> ExitCode {
    edition::set_client();
    parse_and_run(&|_| Err(edition::node_command_error()))
}

fn parse_and_run(run_node_command: NodeCommandRunner<'_>) -> ExitCode {
    if let Some(args) = smartnode_app_server::parse_server_args(std::env::args_os()) {
        return exit_code(block_on(smartnode_app_server::serve(args)).map(|()| 0), false);
    }
    let cli = match parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) if fabric::contains_token(&error.to_string()) => {
            let message = "unexpected token on the command line (value hidden)";
            return exit_code(
                Err(CliError::new(Exit::Usage, message)
                    .hint("pass the token with --token-file FILE, or --token-file - for standard input")),
                false,
            );
        }
        Err(error) if error.kind() == ErrorKind::ValueValidation => {
            output::print_diagnostic(invalid_value_message(&error).trim_end());
            return Exit::Usage.into();
        }
        // clap's errors echo arguments with their control characters, so print the message escaped.
        Err(error)
            if error.use_stderr() && std::env::args_os().any(|it| it.to_string_lossy().contains(char::is_control)) =>
        {
            output::print_diagnostic(error.to_string().trim_end());
            return Exit::Usage.into();
        }
        Err(error) => {
            let code = if error.use_stderr() { Exit::Usage } else { Exit::Ok };
            // If the terminal is gone, there is no place to report the error.
            let _ = error.print();
            return code.into();
        }
    };
    let quiet = cli.global.quiet;
    let result = dispatch(cli, run_node_command);
    if result.is_ok() && !quiet {
        warnings::warn_if_partial();
    }
    warnings::print_revocations();
    exit_code(result, quiet)
}

/// Formats clap's error for an invalid value. Both clap and the value parser may quote the value, so the second mention
/// is removed.
fn invalid_value_message(error: &clap::Error) -> String {
    let cause = std::error::Error::source(error).map(ToString::to_string).unwrap_or_default();
    let value = error.get(ContextKind::InvalidValue).map(ToString::to_string).unwrap_or_default();
    match cause.split_once(&format!("{value:?}: ")) {
        Some((_, rule)) => error.to_string().replace(&cause, rule),
        None => error.to_string(),
    }
}

fn exit_code(result: Result<u8, CliError>, quiet: bool) -> ExitCode {
    match result {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            output::print_error(&error, quiet);
            error.exit.into()
        }
    }
}
