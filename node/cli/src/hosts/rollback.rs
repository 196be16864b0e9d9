//! The part of `node upgrade` that keeps a way back, and that checks an older version before it is installed.

use std::io::IsTerminal;
use std::path::Path;

use clap::Args;
use smartnode_api_types::types::{Alert, AlertKind, Role, Status};
use smartnode_settings::error::{CliError, Exit, Result};

use super::feature_level::{self, HOLD_LEVEL_MIN, level_of, version_of};
use super::ssh::{Input, Ssh};
use crate::session::Session;

/// Stores standard input beside the installed binary, since `/tmp` may forbid execution.
const RECEIVE: &str = r#"directory=$(mktemp -d "$(command -v smartnode).XXXXXX")
trap 'rm -rf "$directory"' EXIT
cd "$directory"
cat > upload"#;
/// Each of these scripts prints `smartnode VERSION`.
const BINARY_VERSION: &str = "chmod 755 upload\n./upload version";
const DEB_VERSION: &str = r#"dpkg-deb --show --showformat 'smartnode ${Version}\n' upload"#;
const RPM_VERSION: &str = r#"rpm --query --package --queryformat 'smartnode %{VERSION}\n' upload"#;

#[derive(Debug, Args)]
pub(super) struct RollbackArgs {
    /// Hold the feature level, so that the upgrade can be undone [default: ask on a terminal]
    #[arg(long)]
    hold: bool,
    /// Return to the older version in --binary; existing alerts do not block this
    #[arg(long, requires = "program")]
    pub rollback: bool,
}

/// Returns the version in `file` without installing it. With `is_tried`, its binary must also accept the host's
/// configuration file, which may have options of a newer version.
fn inspect(ssh: &Ssh, file: &Path, is_tried: bool) -> Result<String> {
    let (version, binary) = match file.extension().and_then(|it| it.to_str()) {
        Some("deb") => (DEB_VERSION, "dpkg-deb --extract upload root\nroot/usr/bin/smartnode"),
        Some("rpm") => (RPM_VERSION, "rpm2archive - < upload | tar -xz\nusr/bin/smartnode"),
        _ => (BINARY_VERSION, "./upload"),
    };
    let trial = if is_tried { format!("{binary} status --quiet > /dev/null") } else { String::new() };
    let step = format!("check {}", file.display());
    let output = ssh.run(&step, &format!("{RECEIVE}\n{version}\n{trial}"), Input::File(file))?;
    let version = output.lines().find_map(|line| line.strip_prefix("smartnode ")?.split(' ').next());
    Ok(version.unwrap_or_default().to_owned())
}

/// Returns the version's feature level, unless the cluster's data is too new for it.
fn check_version(version: &str, cluster_level: u32) -> Result<u32> {
    let level = level_of(version)
        .ok_or_else(|| CliError::new(Exit::Usage, "the file in --binary is not a smartnode binary or package"))?;
    if level >= cluster_level {
        return Ok(level);
    }
    let needed = version_of(cluster_level);
    let message = format!("version {version} cannot read this cluster's data: the upgrade to {needed} is final");
    Err(CliError::new(Exit::Conflict, message).hint(format!("nothing was changed; install {needed} or later")))
}

fn offer_hold(session: &Session, status: &Status) -> Result<bool> {
    let (global, old) = (&session.global, version_of(status.feature_level));
    if global.yes || global.dry_run || status.role != Role::Voter || !std::io::stdin().is_terminal() {
        session.info(&format!("without --hold, nodes cannot return to {old} once all are upgraded"));
        return Ok(false);
    }
    crate::output::print_prompt(&format!(
        "Hold the feature level, so that you can return to {old}? New features stay off until you finalize. [Y/n] "
    ));
    Ok(!matches!(crate::stdin::read_stdin_line()?.to_ascii_lowercase().as_str(), "n" | "no"))
}

impl RollbackArgs {
    /// Checks the version to install, and holds the feature level if required. Returns whether the level is held.
    pub(super) async fn prepare(
        &self,
        session: &mut Session,
        status: &Status,
        file: Option<&Path>,
        hosts: &[&Ssh],
    ) -> Result<bool> {
        let mut version = env!("CARGO_PKG_VERSION").to_owned();
        if let Some(file) = file {
            for ssh in hosts.iter().take(if self.rollback { usize::MAX } else { 1 }) {
                version = inspect(ssh, file, self.rollback).map_err(|error| match error.hint {
                    Some(_) => error,
                    None => error.hint("nothing was changed; that version must run with the host's configuration"),
                })?;
            }
        }
        let level = check_version(&version, status.feature_level)?;
        let is_held = status.role == Role::Voter && feature_level::is_held(session, status).await?;
        let can_rise = (HOLD_LEVEL_MIN..level).contains(&status.feature_level);
        let should_hold = self.hold || (can_rise && !is_held && offer_hold(session, status)?);
        if should_hold {
            feature_level::hold(session, status).await?;
        }
        Ok(is_held || should_hold)
    }

    /// The alerts that do not block the command, because they may be the reason for going back.
    pub(super) fn tolerated_alerts(&self, status: &Status) -> Vec<Alert> {
        // Another restart could cost the quorum.
        let is_tolerated = |alert: &&Alert| self.rollback && status.nodes.down == 0 && alert.kind != AlertKind::Cluster;
        status.all_alerts().iter().filter(is_tolerated).cloned().collect()
    }
}

/// Removes the alerts about the same resources as `tolerated`. Codes differ between versions.
pub(super) fn without_alerts(mut status: Status, tolerated: &[Alert]) -> Status {
    let listed = status.alerts.len();
    for alerts in [&mut status.alerts, &mut status.legacy_alerts] {
        alerts.retain(|alert| !tolerated.iter().any(|it| it.kind == alert.kind && it.name == alert.name));
    }
    status.alert_count = status.alert_count.saturating_sub((listed - status.alerts.len()) as u32);
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_below_the_feature_level_are_refused() {
        assert_eq!(["0.5.0", "0.6.1"].map(|version| check_version(version, 5).ok()), [Some(5), Some(6)]);
        assert!(check_version("0.5.9", 6).unwrap_err().to_string().contains("the upgrade to 0.6 is final"));
        assert!(check_version("", 5).is_err());
    }
}
