//! The part of `node upgrade` that keeps a way back, and that checks an older version before it is installed.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::path::Path;

use clap::Args;
use smartnode_api_types::types::{Alert, AlertKind, Node, Role, Status, VOTERS_ALERT};
use smartnode_settings::error::{CliError, Exit, Result};

use super::feature_level::{self, level_of, version_of};
use super::ssh::{Input, Ssh};
use crate::session::Session;

/// Stores standard input beside the installed binary, since `/tmp` may forbid execution.
const RECEIVE: &str = r#"directory=$(mktemp -d "$(command -v smartnode).XXXXXX")
trap 'rm -rf "$directory"' EXIT
cd "$directory"
cat > upload
same_architecture() { [ "$1" = "$2" ] || { echo "the package is for $1, but this host is $2"; exit 1; }; }"#;
/// Hosts on which this script prints the same text accept the same files.
const PLATFORM: &str = "set +e; uname -m; getconf GNU_LIBC_VERSION; command -v dpkg; command -v rpm; true";
/// Each of these scripts prints `smartnode VERSION`, and fails if the file is for another architecture.
const BINARY_VERSION: &str = r#"chmod 755 upload
./upload version || { echo "the binary does not run on this host ($(uname -m))"; exit 1; }"#;
const DEB_VERSION: &str = r#"dpkg-deb --show --showformat 'smartnode ${Version}\n' upload
same_architecture "$(dpkg-deb --field upload Architecture)" "$(dpkg --print-architecture)""#;
const RPM_VERSION: &str = r#"rpm --query --package --queryformat 'smartnode %{VERSION}\n' upload
same_architecture "$(rpm --query --package --queryformat '%{ARCH}' upload)" "$(uname -m)""#;
const UNSUITABLE_HINT: &str = "nothing was changed; that version must run with the host's configuration. If hosts \
                               need different files, run once for each: smartnode node upgrade NODE... --binary FILE";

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
fn inspect(ssh: &Ssh, file: Option<&Path>, is_tried: bool) -> Result<String> {
    let step = file.map_or_else(|| "check this binary".to_owned(), |file| format!("check {}", file.display()));
    let file = file.unwrap_or(Path::new("/proc/self/exe"));
    let (version, binary) = match file.extension().and_then(|it| it.to_str()) {
        Some("deb") => (DEB_VERSION, "dpkg-deb --extract upload root\nroot/usr/bin/smartnode"),
        Some("rpm") => (RPM_VERSION, "rpm2archive - < upload | tar -xz\nusr/bin/smartnode"),
        _ => (BINARY_VERSION, "./upload"),
    };
    let trial = if is_tried { format!("{binary} status --quiet > /dev/null") } else { String::new() };
    let output = ssh.run(&step, &format!("{RECEIVE}\n{version}\n{trial}"), Input::File(file))?;
    if output.contains("client only") {
        let message = format!("{} is the client, which cannot run a node", file.display());
        return Err(CliError::new(Exit::Usage, message).hint("pass a full binary or a package with --binary"));
    }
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

pub(crate) fn is_older(version: &str, than: &str) -> bool {
    let numbers =
        |text: &str| text.split(['.', '-', '+']).take(3).map(|part| part.parse().unwrap_or(0)).collect::<Vec<u64>>();
    numbers(version) < numbers(than)
}

/// A rollback tolerates alerts, so it must not upgrade a node.
fn check_not_newer(version: &str, node: &str, running: &str) -> Result<()> {
    if !is_older(running, version) {
        return Ok(());
    }
    let message = format!("cannot roll back to version {version}: {node} runs the older version {running}");
    Err(CliError::new(Exit::Usage, message).hint("nothing was changed; to upgrade, omit --rollback"))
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
        hosts: &[(Node, Ssh)],
    ) -> Result<bool> {
        let mut version = env!("CARGO_PKG_VERSION").to_owned();
        let mut platforms = BTreeSet::new();
        for (_, ssh) in hosts {
            if self.rollback || platforms.insert(ssh.run("detect the platform", PLATFORM, Input::Text(""))?) {
                version = inspect(ssh, file, self.rollback).map_err(|error| match error.hint {
                    Some(_) => error,
                    None => error.hint(UNSUITABLE_HINT),
                })?;
            }
        }
        let level = check_version(&version, status.feature_level)?;
        if self.rollback {
            for (node, _) in hosts {
                node.gossip.as_ref().map_or(Ok(()), |it| check_not_newer(&version, &node.name, &it.version))?;
            }
        }
        let is_held = status.role == Role::Voter && status.feature_level_held == Some(true);
        let can_rise = status.feature_level < level;
        let should_hold = self.hold || (can_rise && !is_held && offer_hold(session, status)?);
        if should_hold {
            feature_level::hold(session, status).await?;
        }
        Ok(is_held || should_hold)
    }

    /// The alerts that do not block the command, because they may be the reason for going back.
    pub(super) fn tolerated_alerts(&self, status: &Status) -> Vec<Alert> {
        let is_tolerated = |alert: &&Alert| self.rollback && status.nodes.down == 0 && !is_about_quorum(alert);
        status.alerts.iter().filter(is_tolerated).cloned().collect()
    }
}

/// During these alerts, another restart could cost the quorum.
fn is_about_quorum(alert: &Alert) -> bool {
    alert.kind == AlertKind::Cluster && (alert.name == VOTERS_ALERT || alert.code == "cut-off")
}

/// Removes the alerts about the same resources as `tolerated`. Codes differ between versions.
pub(super) fn without_alerts(mut status: Status, tolerated: &[Alert]) -> Status {
    let listed = status.alerts.len();
    status.alerts.retain(|alert| !tolerated.iter().any(|it| it.kind == alert.kind && it.name == alert.name));
    status.alert_count = status.alert_count.saturating_sub((listed - status.alerts.len()) as u32);
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        let pairs = [("0.3.0", "0.4.0"), ("0.9.1", "0.10.0"), ("0.4.0", "0.4.0"), ("1.0.0", "0.4.0")];
        assert_eq!(pairs.map(|(one, other)| is_older(one, other)), [true, true, false, false]);
    }

    #[test]
    fn a_rollback_never_upgrades() {
        let accepted = ["0.5.0", "0.6.0+20270101", "0.6.1"].map(|it| check_not_newer(it, "n1", "0.6.0").is_ok());
        assert_eq!(accepted, [true, true, false]);
    }

    #[test]
    fn only_quorum_alerts_of_the_cluster_block_a_rollback() {
        let blocks = |(name, code): (&str, &str)| {
            let alert = serde_json::json!({ "kind": "cluster", "name": name, "code": code, "reason": "" });
            is_about_quorum(&serde_json::from_value::<Alert>(alert).unwrap())
        };
        let alerts = [("voters", "voters"), ("ledger", "cut-off"), ("sink hook", "sink"), ("backup", "backup")];
        assert_eq!(alerts.map(blocks), [true, true, false, false]);
    }

    #[test]
    fn a_package_for_another_architecture_is_refused() {
        for (host, is_accepted) in [("aarch64", true), ("x86_64", false)] {
            let directory = tempfile::tempdir().unwrap();
            let stubs = format!("smartnode() {{ :; }}; rpm() {{ echo aarch64; }}; uname() {{ echo {host}; }}");
            let mut shell = std::process::Command::new("sh");
            shell.arg("-ec").arg(format!("{stubs}\n{RECEIVE}\n{RPM_VERSION}")).current_dir(directory.path());
            let output = shell.output().unwrap();
            assert_eq!(output.status.success(), is_accepted, "{output:?}");
        }
    }

    #[test]
    fn versions_below_the_feature_level_are_refused() {
        assert_eq!(["0.5.0", "0.6.1"].map(|version| check_version(version, 5).ok()), [Some(5), Some(6)]);
        assert!(check_version("0.5.9", 6).unwrap_err().to_string().contains("the upgrade to 0.6 is final"));
        assert!(check_version("", 5).is_err());
    }
}
