//! `unit`: installs and removes the systemd unit, which is generated from `contrib/smartnode.service`.
#![expect(clippy::disallowed_methods, reason = "writes the host's unit file, which no seam covers")]

pub(crate) mod start;

use std::io;
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::json;
use smartnode_settings::config::{DATA_DIR, text};
use smartnode_settings::error::{CliError, Exit};

use super::flags::{Global, Output};
use super::install_conflicts::{
    UNIT_DIRS, UNIT_NAME, Unit, can_use_packaged_unit, exec_start_binary, find_conflicts, start_argument,
};
use super::output;
use super::session::is_locked;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum UnitCommand {
    /// Install the systemd unit
    ///
    /// An existing unit keeps its --data-dir and --config unless you pass others.
    Install(UnitArgs),
    /// Remove the systemd unit
    Uninstall(UnitArgs),
    /// Show the active systemd unit and the binary that it runs
    Inspect,
}

#[derive(Debug, Args)]
pub struct UnitArgs {
    /// Directory of the unit file
    #[arg(long, value_name = "PATH", default_value = "/etc/systemd/system", value_parser = text::path_parser())]
    pub unit_dir: PathBuf,
}

const UNIT_TEMPLATE: &str = include_str!("../../../../contrib/smartnode.service");
const TEMPLATE_BINARY: &str = "/usr/local/bin/smartnode";

fn io_error(verb: &str, path: &Path, error: &io::Error) -> CliError {
    let exit = if error.kind() == io::ErrorKind::PermissionDenied { Exit::Denied } else { Exit::Failed };
    let hint = match (error.kind(), path.parent()) {
        (io::ErrorKind::NotFound, Some(parent)) => format!("create the directory first: mkdir -p {}", parent.display()),
        _ => "run the command as root".into(),
    };
    CliError::new(exit, format!("failed to {verb} {}: {error}", path.display())).hint(hint)
}

fn info(message: &str) {
    output::print_diagnostic(message);
}

/// Renders the unit for this binary, adding the data directory and configuration file if they are not the defaults.
fn render_unit(binary: &Path, data_dir: &Path, config: Option<&Path>) -> String {
    let mut start = " start".to_owned();
    if data_dir != Path::new(DATA_DIR) {
        start += &format!(" --data-dir \"{}\"", data_dir.display());
    }
    if let Some(config) = config {
        start += &format!(" --config \"{}\"", config.display());
    }
    let text = UNIT_TEMPLATE.replace(TEMPLATE_BINARY, &binary.to_string_lossy());
    text.replace(DATA_DIR, &data_dir.to_string_lossy()).replace(" start\n", &format!("{start}\n"))
}

/// Reports the change. A dry run also prints the unit's text.
fn report_change(global: &Global, path: &Path, message: &str, text: Option<&str>) -> Result<(), CliError> {
    match global.output {
        Output::Json | Output::Yaml | Output::Csv | Output::Focus => {
            let fields = json!({ "done": !global.dry_run, "unit": path, "message": message, "text": text });
            output::print_details(global.output, &fields, "")
        }
        Output::Name => output::print(&format!("{}\n", path.display())),
        Output::Table => {
            info(message);
            text.map_or(Ok(()), output::print)
        }
    }
}

/// Whether systemd reads units from this directory.
fn is_systemd_dir(directory: &Path) -> bool {
    directory.starts_with("/etc/systemd") || directory.starts_with("/run/systemd")
}

/// Runs `systemctl VERB smartnode.service`. Returns `None` if systemctl cannot be run.
fn systemctl(verb: &str) -> Option<process::Output> {
    Command::new(fabric::find_binary("systemctl")).args([verb, UNIT_NAME]).stdin(Stdio::null()).output().ok()
}

/// Whether this `systemctl is-active` state means that the unit has a process or is about to.
fn has_process(state: &[u8]) -> bool {
    !matches!(state.trim_ascii(), b"" | b"inactive" | b"failed" | b"unknown")
}

/// Polls the unit's state until it is no longer stopping, or until `timeout`. systemd registers the exit of a daemon
/// slightly after `smartnode stop` or `smartnode leave` has returned.
fn wait_for_settled_state(timeout: Duration, mut query: impl FnMut() -> Vec<u8>) -> Vec<u8> {
    let started = Instant::now();
    loop {
        let state = query();
        if state.trim_ascii() != b"deactivating" || started.elapsed() >= timeout {
            return state;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Makes systemd reload its units, if there is systemd.
fn reload_systemd(directory: &Path) {
    if !is_systemd_dir(directory) {
        return;
    }
    match Command::new(fabric::find_binary("systemctl")).arg("daemon-reload").status() {
        Ok(status) if status.success() => info("reloaded systemd units"),
        _ => info("warning: failed to reload systemd units; run: systemctl daemon-reload"),
    }
}

/// Reads the packaged unit's path and content. Returns `None` if there is no packaged unit, or if `directory` is not
/// the one whose units override it.
fn read_packaged_unit(directory: &Path) -> Option<(PathBuf, String)> {
    let path = Path::new(UNIT_DIRS[1]).join(UNIT_NAME);
    let text = std::fs::read_to_string(&path).ok()?;
    (directory == Path::new(UNIT_DIRS[0])).then_some((path, text))
}

pub(crate) fn run(command: UnitCommand, global: &Global) -> Result<(), CliError> {
    match command {
        UnitCommand::Install(args) => install(global, &args.unit_dir),
        UnitCommand::Uninstall(args) => uninstall(global, &args.unit_dir),
        UnitCommand::Inspect => inspect(global),
    }
}

fn install(global: &Global, directory: &Path) -> Result<(), CliError> {
    let path = directory.join(UNIT_NAME);
    let binary = std::env::current_exe()?;
    let existing = fabric::if_found(std::fs::read_to_string(&path)).map_err(|error| io_error("read", &path, &error))?;
    let installed = |flag: &str| start_argument(existing.as_deref()?, flag);
    let (data_dir, _) = global.place.resolve()?;
    let is_default = global.place.data_dir.is_none() && data_dir == Path::new(DATA_DIR);
    let data_dir = installed("--data-dir").filter(|_| is_default).unwrap_or(data_dir);
    let config = global.place.config.as_deref().map(std::path::absolute).transpose()?.or_else(|| installed("--config"));
    let text = render_unit(&binary, &data_dir, config.as_deref());
    let packaged = read_packaged_unit(directory);
    let same = packaged.as_ref().filter(|(_, packaged)| can_use_packaged_unit(&text, existing.as_deref(), packaged));
    if let Some((packaged, _)) = same {
        let message = format!("nothing to write: the packaged unit {} is equivalent", packaged.display());
        report_change(global, packaged, &message, global.dry_run.then_some(&text))?;
    } else if global.dry_run {
        if existing.as_ref() != Some(&text) {
            nix::unistd::access(directory, nix::unistd::AccessFlags::W_OK)
                .map_err(|errno| io_error("write", &path, &errno.into()))?;
        }
        report_change(global, &path, &format!("would write {}", path.display()), Some(&text))?;
    } else {
        let unchanged = existing.is_some_and(|existing| existing == text);
        if !unchanged {
            std::fs::write(&path, text).map_err(|error| io_error("write", &path, &error))?;
        }
        let done = if unchanged { "unchanged:" } else { "wrote" };
        report_change(global, &path, &format!("{done} {}", path.display()), None)?;
        if let Some((packaged, _)) = packaged {
            info(&format!("this unit overrides the packaged unit {}", packaged.display()));
            info("to return to the packaged unit: smartnode unit uninstall");
        }
        reload_systemd(directory);
    }
    if !global.dry_run {
        let stop = match is_locked(&data_dir) {
            true => format!("smartnode stop --data-dir {} && ", data_dir.display()),
            false => String::new(),
        };
        info(&format!("\nnext: {stop}systemctl enable --now smartnode"));
    }
    Ok(())
}

/// Fails if the unit is still active. If an active unit is removed, systemd ignores the daemon's watchdog messages and
/// then kills the daemon and all its machines.
fn ensure_inactive(directory: &Path, timeout: Duration) -> Result<(), CliError> {
    let query = || systemctl("is-active").map(|output| output.stdout).unwrap_or_default();
    if !is_systemd_dir(directory) || !has_process(&wait_for_settled_state(timeout, query)) {
        return Ok(());
    }
    Err(CliError::new(Exit::Conflict, format!("{UNIT_NAME} is still active; nothing was removed"))
        .hint("stop it first (machines keep running): systemctl disable --now smartnode && smartnode unit uninstall"))
}

fn uninstall(global: &Global, directory: &Path) -> Result<(), CliError> {
    let path = directory.join(UNIT_NAME);
    if !path.exists() {
        return report_change(global, &path, "no unit to remove", None);
    }
    let packaged = read_packaged_unit(directory);
    if packaged.is_none() {
        ensure_inactive(directory, global.timeout)?;
    }
    if global.dry_run {
        return report_change(global, &path, &format!("would remove {}", path.display()), None);
    }
    // Disable the unit first, or the symlinks that start it at boot would dangle.
    let is_enabled = is_systemd_dir(directory) && systemctl("is-enabled").is_some_and(|output| output.status.success());
    if is_enabled {
        systemctl("disable");
    }
    std::fs::remove_file(&path).map_err(|error| io_error("remove", &path, &error))?;
    report_change(global, &path, &format!("removed {}", path.display()), None)?;
    reload_systemd(directory);
    if let Some((packaged, _)) = packaged {
        if is_enabled {
            systemctl("enable");
        }
        info(&format!("systemd now uses the packaged unit {}", packaged.display()));
        info("to apply it to a running daemon: systemctl restart smartnode");
    } else {
        info("to run the node without systemd: smartnode start --detach");
    }
    Ok(())
}

fn inspect(global: &Global) -> Result<(), CliError> {
    // Resolve symbolic links before comparing binaries.
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let units = UNIT_DIRS.map(|directory| Path::new(directory).join(UNIT_NAME)).into_iter().filter_map(|path| {
        let text = std::fs::read_to_string(&path).ok()?;
        Some(Unit { path, binary: exec_start_binary(&text).map(resolve) })
    });
    let units: Vec<_> = units.collect();
    let Some(used) = units.first() else {
        return Err(
            CliError::new(Exit::NotFound, "no smartnode systemd unit is installed").hint("smartnode unit install")
        );
    };
    let fields = json!({ "unit": used.path, "program": used.binary });
    output::print_details(global.output, &fields, &used.path.to_string_lossy())?;
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let mut programs = std::env::split_paths(&search_path).map(|directory| directory.join("smartnode"));
    let first_in_path = programs.find(|path| path.is_file()).map(|path| resolve(&path));
    for message in find_conflicts(&resolve(&std::env::current_exe()?), &units, first_in_path.as_deref()) {
        info(&message);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reinstalling_keeps_the_paths_of_the_unit() {
        let directory = tempfile::tempdir().unwrap();
        let (path, config) = (directory.path().join(UNIT_NAME), Some(Path::new("/srv/node.toml")));
        let unit = |binary: &Path| render_unit(binary, Path::new("/srv/my node"), config);
        std::fs::write(&path, unit(Path::new("/old"))).unwrap();
        install(&Global::from_flags(&[]), directory.path()).unwrap();
        assert_eq!(std::fs::read_to_string(path).unwrap(), unit(&std::env::current_exe().unwrap()));
    }

    #[test]
    fn systemd_does_not_restart_after_permanent_errors() {
        let codes = [Exit::Usage, Exit::NotFound, Exit::Denied, Exit::BadData].map(|exit| (exit as u8).to_string());
        let listed = UNIT_TEMPLATE.lines().find_map(|line| line.strip_prefix("RestartPreventExitStatus="));
        assert_eq!(listed, Some(&*codes.join(" ")));
    }

    #[test]
    fn starting_or_stopping_unit_counts_as_in_use() {
        for state in ["active\n", "activating\n", "deactivating\n", "reloading\n"] {
            assert!(has_process(state.as_bytes()), "{state}");
        }
        for state in ["inactive\n", "failed\n", "unknown\n", ""] {
            assert!(!has_process(state.as_bytes()), "{state}");
        }
    }

    #[test]
    fn uninstall_outside_systemd_dirs_skips_systemctl() {
        let directory = tempfile::tempdir().unwrap();
        let global = Global::from_flags(&["--quiet"]);
        let path = directory.path().join(UNIT_NAME);
        uninstall(&global, directory.path()).expect("there is none");
        std::fs::write(&path, UNIT_TEMPLATE).unwrap();
        uninstall(&global, directory.path()).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn uninstall_waits_only_for_a_stopping_unit() {
        let is_in_use = |timeout: Duration, states: &[&str]| {
            let mut states = states.iter();
            has_process(&wait_for_settled_state(timeout, || states.next().unwrap().as_bytes().to_vec()))
        };
        assert!(!is_in_use(Duration::MAX, &["deactivating\n", "deactivating\n", "inactive\n"]));
        assert!(is_in_use(Duration::MAX, &["deactivating\n", "activating\n"]));
        assert!(is_in_use(Duration::MAX, &["active\n"]));
        assert!(is_in_use(Duration::ZERO, &["deactivating\n"]));
    }
}
