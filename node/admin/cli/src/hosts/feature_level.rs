//! `node feature-level`: holds the cluster at the previous version's data formats, and finalizes an upgrade.

use std::time::Duration;

use clap::Subcommand;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Node, Status, UpgradeImpact};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::time::{Instant, sleep};

use crate::lists::list_all;
use crate::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The feature level whose entry converts existing resources.
const CONVERSION_LEVEL: u32 = 7;
const CONVERSIONS: &str = "\
once the upgrade to 0.7 is final, existing resources get its defaults:
  standalone machines without volumes wait for their node, instead of failing over
  ports that bypass an access rule close, and so do the automatic ports of apps with a domain
  apps, previews and builds reach only public addresses, and passwords and logins require HTTPS
  routes inherit access rules, and those from before 0.6 no longer connect from 127.0.0.1
  tenants from before 0.4 become restricted, except for `default`
  VPN clients of former members are deleted
  compose services from before 0.6 get the health gate
  a private key that was stored in a certificate's chain is stripped, with an alert until it is replaced
if this would stop something from working, the upgrade holds and lists each resource with its remedy.
Upgraded nodes also report the machines that were started before 0.6; none restarts without your confirmation";

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum LevelCommand {
    /// Hold the feature level, so that an upgrade can be undone
    ///
    /// Run this before you upgrade the last node. Most new features stay disabled until you finalize the upgrade.
    Hold,
    /// Release the hold and enable the new version's features
    ///
    /// Lists what would stop working, and asks for confirmation. Nodes cannot return to the previous version afterwards.
    Finalize {
        /// Release the hold even if some nodes run an older version
        #[arg(long)]
        force: bool,
    },
}

/// The highest feature level that a version supports.
pub(super) fn level_of(version: &str) -> Option<u32> {
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
    numbers.next()??.checked_mul(1_000)?.checked_add(numbers.next()??)
}

/// The oldest version that supports a feature level.
pub(super) fn version_of(level: u32) -> String {
    format!("{}.{}", level / 1_000, level % 1_000)
}

/// Refuses a cluster below the previous release's level, which this version cannot run beside. Level 0 is unknown.
pub(super) fn check_floor(level: u32) -> Result<()> {
    let floor = level_of(env!("CARGO_PKG_VERSION")).expect("the package has a valid version") - 1;
    if level == 0 || level >= floor {
        return Ok(());
    }
    let message = format!("the cluster has feature level {level}, but this version requires at least {floor}");
    Err(CliError::new(Exit::Conflict, message).hint(format!(
        "nothing was changed; upgrade to {} with that version's CLI, and finalize that upgrade. Or stop all nodes, \
         install this version on each, and start them again",
        version_of(floor)
    )))
}

/// Describes a held feature level, or one that is behind the node's version.
pub(crate) fn upgrade_state(status: &Status) -> Option<String> {
    let (level, version) = (status.feature_level, version_of(status.feature_level));
    if !status.upgrade_impacts.is_empty() {
        return Some(format!(
            "held at feature level {level}; finalizing changes what works now. To list the changes: smartnode node \
             feature-level finalize --dry-run"
        ));
    }
    let is_behind = level > 0 && level_of(&status.version) > Some(level);
    match (status.feature_level_held, is_behind) {
        (Some(true), true) => Some(format!(
            "held at feature level {level}, so nodes can return to {version}. To enable the new features: smartnode \
             node feature-level finalize"
        )),
        (Some(true), false) => Some(format!("held at feature level {level} for the next upgrade")),
        (Some(false), true) => Some(format!(
            "becomes final when all nodes are upgraded from {version}. To prevent that: smartnode node feature-level \
             hold"
        )),
        (None, true) => Some(format!("not final; the cluster has feature level {level}")),
        (_, false) => None,
    }
}

/// Lists the kinds of resources that the upgrade converts. A node of version 0.6 cannot name the resources themselves.
pub(super) fn print_conversions(session: &Session, status: &Status) {
    if status.feature_level < CONVERSION_LEVEL {
        session.info(CONVERSIONS);
    }
}

/// Lists what stops working when the upgrade is finalized.
pub(super) fn print_impacts(session: &Session, status: &Status) {
    if status.upgrade_impacts.is_empty() {
        return;
    }
    session.info("finalizing the upgrade changes what works now:");
    for UpgradeImpact { resource, change, hint } in &status.upgrade_impacts {
        session.info(&format!("  {resource}: {change}\n    hint: {hint}"));
    }
}

async fn set_held(session: &mut Session, is_held: bool) -> Result<()> {
    let dry_run = session.global.dry_run;
    match is_held {
        true => session.client.call_only(ops::HoldFeatureLevel::at().dry_run(dry_run)).await?,
        false => session.client.call_only(ops::ReleaseFeatureLevel::at().dry_run(dry_run)).await?,
    }
    Ok(())
}

async fn current_status(session: &mut Session) -> Result<Status> {
    Ok(session.client.call(ops::GetStatus::at().linearizable()).await?)
}

/// Holds the feature level that the cluster has in `status`.
pub(super) async fn hold(session: &mut Session, status: &Status) -> Result<()> {
    let level = status.feature_level;
    set_held(session, true).await?;
    let held = current_status(session).await?.feature_level;
    if held != level {
        let message = format!("the upgrade is already final: the feature level rose to {held} before it was held");
        return Err(CliError::new(Exit::Conflict, message));
    }
    Ok(())
}

/// The highest level that any node supports, and the nodes that are not known to support it.
fn target_level(nodes: &[Node], current: u32) -> (u32, Vec<&str>) {
    let level = |node: &Node| node.gossip.as_ref().and_then(|it| level_of(&it.version)).unwrap_or(current);
    let target = nodes.iter().map(level).fold(current, u32::max);
    (target, nodes.iter().filter(|node| level(node) < target).map(|node| node.name.as_str()).collect())
}

async fn wait_for_level(session: &mut Session, level: u32) -> Result<()> {
    let deadline = Instant::now() + session.global.timeout;
    while session.client.call(ops::GetStatus::at()).await?.feature_level < level {
        if Instant::now() >= deadline {
            let message = format!("released the hold, but timed out waiting for feature level {level}");
            return Err(CliError::new(Exit::Timeout, message).hint("start nodes that are down: smartnode node list"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn finalize(session: &mut Session, status: &Status, force: bool) -> Result<()> {
    let current = status.feature_level;
    let nodes = list_all(session, ops::ListNodes::at().full_page()).await?.items;
    let (target, outdated) = target_level(&nodes, current);
    let (old, new) = (version_of(current), version_of(target));
    if !outdated.is_empty() && !force {
        return Err(CliError::new(Exit::Conflict, format!("not all nodes run {new}: {}", outdated.join(", ")))
            .hint("upgrade or start them first, or pass --force to release the hold anyway"));
    }
    if target > current {
        print_impacts(session, status);
        session.confirm(&format!("Nodes cannot return to {old} afterwards. Finalize the upgrade to {new}"))?;
    }
    set_held(session, false).await?;
    let message = if session.global.dry_run {
        session.info("dry run: the hold would be released");
        "the hold would be released".to_owned()
    } else if target > current && outdated.is_empty() {
        wait_for_level(session, target).await?;
        format!("finalized the upgrade to {new}; the feature level is {target}")
    } else if !status.upgrade_impacts.is_empty() {
        "released the hold; finalize again once all nodes are upgraded, to confirm the changes".to_owned()
    } else {
        format!("feature level {current} is not held, and rises when all nodes run a version after {old}")
    };
    session.report_done(&message)
}

pub(crate) async fn change_level(session: &mut Session, command: LevelCommand) -> Result<()> {
    let status = current_status(session).await?;
    if let LevelCommand::Finalize { force } = command {
        return finalize(session, &status, force).await;
    }
    check_floor(status.feature_level)?;
    hold(session, &status).await?;
    let (level, version) = (status.feature_level, version_of(status.feature_level));
    if session.global.dry_run {
        session.info(&format!("dry run: feature level {level} would be held"));
    }
    session.report_done(&format!("holding feature level {level}: nodes can return to {version} after an upgrade"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_follow_minor_versions() {
        let versions = ["0.5.0", "0.6.0-1", "1.4.2", "", "v1.2", "4294968.0"];
        assert_eq!(versions.map(level_of), [Some(5), Some(6), Some(1004), None, None, None]);
        assert_eq!([5, 1004].map(version_of), ["0.5", "1.4"]);
    }

    #[test]
    fn clusters_before_the_previous_release_are_refused() {
        let current = level_of(env!("CARGO_PKG_VERSION")).unwrap();
        let levels = [current - 2, current - 1, current];
        assert_eq!(levels.map(|level| check_floor(level).is_ok()), [false, true, true]);
    }
}
