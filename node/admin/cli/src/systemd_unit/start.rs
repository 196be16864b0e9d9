//! `--systemd`: checks that the unit runs this node, then enables and starts it.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use smartnode_settings::config::{CONFIG_FILE, DATA_DIR};
use smartnode_settings::error::{CliError, Exit, Result};

use crate::install_conflicts::{UNIT_NAME, exec_start_binary, start_argument};

pub(crate) const JOURNAL_HINT: &str = "see the daemon's log: journalctl -u smartnode";

/// The paths with which a daemon runs.
#[derive(Debug)]
pub(crate) struct DaemonPaths {
    pub binary: PathBuf,
    pub data_dir: PathBuf,
    pub config: Option<PathBuf>,
}

/// Runs a systemd tool on the unit, and returns its output.
fn run(tool: &str, arguments: &[&str]) -> Result<String> {
    let failed = |cause: &str| CliError::new(Exit::Failed, format!("{tool} {} failed: {cause}", arguments[0]));
    let output = Command::new(fabric::find_binary(tool)).args(arguments).arg(UNIT_NAME).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(&error.to_string()))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(failed(String::from_utf8_lossy(&output.stderr).trim())),
    }
}

/// Fails unless starting the unit would run a daemon with these paths.
pub(crate) fn check_unit(wanted: &DaemonPaths) -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        return Err(CliError::new(Exit::Denied, "--systemd requires root").hint("run the command with sudo"));
    }
    let state = run("systemctl", &["show", "--property=LoadState", "--value"]).unwrap_or_default();
    let (exit, message, hint) = match state.as_str() {
        "loaded" => return check_paths(&run("systemctl", &["cat"])?, wanted),
        "" => (Exit::Failed, "systemd is not running on this host", "use --detach instead of --systemd".to_owned()),
        "not-found" => (Exit::NotFound, "no smartnode systemd unit is installed", install_hint(wanted)),
        "masked" => (Exit::Conflict, "smartnode.service is masked", "systemctl unmask smartnode".to_owned()),
        _ => (Exit::Failed, "systemd failed to load smartnode.service", "systemctl status smartnode".to_owned()),
    };
    Err(CliError::new(exit, message).hint(hint))
}

fn install_hint(wanted: &DaemonPaths) -> String {
    let config = wanted.config.as_ref().map(|path| format!(" --config {path:?}")).unwrap_or_default();
    format!("run this first: {} unit install --data-dir {:?}{config}", wanted.binary.display(), wanted.data_dir)
}

fn check_paths(unit: &str, wanted: &DaemonPaths) -> Result<()> {
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let argument = |flag: &str, default: &str| start_argument(unit, flag).unwrap_or_else(|| default.into());
    let config = wanted.config.as_deref().unwrap_or(Path::new(CONFIG_FILE));
    for (what, installed, expected) in [
        ("binary", exec_start_binary(unit).map(Path::to_owned).unwrap_or_default(), wanted.binary.as_path()),
        ("data directory", argument("--data-dir", DATA_DIR), wanted.data_dir.as_path()),
        ("configuration file", argument("--config", CONFIG_FILE), config),
    ] {
        if resolve(&installed) != resolve(expected) {
            let message = format!("{UNIT_NAME} uses the {what} {}, not {}", installed.display(), expected.display());
            let hint = format!("use the unit's {what}, or {}", install_hint(wanted));
            return Err(CliError::new(Exit::Conflict, message).hint(hint));
        }
    }
    Ok(())
}

/// Returns once the daemon has reported its start to systemd.
pub(crate) fn enable_and_start() -> Result<()> {
    run("systemctl", &["enable"])?;
    // `start` would do nothing if systemd has not yet noticed the exit of the previous daemon.
    run("systemctl", &["restart"]).and_then(|_| run("systemctl", &["is-active"])).map(drop).map_err(|error| {
        let log = run("journalctl", &["--no-pager", "--output=cat", "--lines=15", "--unit"]).unwrap_or(error.cause);
        CliError::new(Exit::Failed, format!("{UNIT_NAME} failed to start. Last log lines:\n{log}"))
            .hint("fix the cause, then run: systemctl start smartnode")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_must_use_the_same_binary_data_directory_and_configuration() {
        let wanted = DaemonPaths { binary: "/opt/smartnode".into(), data_dir: "/srv/node".into(), config: None };
        let check = |command: &str| check_paths(&format!("ExecStart={command}"), &wanted).map_err(|error| error.cause);
        assert_eq!(check("/opt/smartnode start --data-dir \"/srv/node\""), Ok(()));
        assert_eq!(check("/old start\nExecStart=\nExecStart=/opt/smartnode start --data-dir=/srv/node"), Ok(()));
        for (command, difference) in [
            ("/old start --data-dir /srv/node", "binary /old"),
            ("/opt/smartnode start", "data directory /var/lib/smartnode"),
            ("/opt/smartnode start --data-dir /srv/node --config /a.toml", "configuration file /a.toml"),
        ] {
            assert!(check(command).unwrap_err().contains(difference), "{command}");
        }
    }
}
