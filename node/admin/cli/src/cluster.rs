//! `status`, `stop`, `leave` and `version`.

use std::time::Duration;

use clap::Args;
use fabric::human;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::*;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;

use super::daemon_process::DaemonProcess;
use super::flags::Output;
use super::node::format_volumes;
use super::output;
use super::progress::Progress;
use super::protect::status::{risk_lines, units_at_risk};
use super::session::Session;

/// Number of alerts that `status` shows without `--check`.
const ALERTS_SHOWN_MAX: usize = 10;

#[derive(Debug, Args)]
pub struct StopArgs {
    /// Expected downtime; the node's machines do not fail over during this time
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration, default_value = "60s")]
    pub absence: Duration,
}

#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// Also delete the node's data
    #[arg(long)]
    pub purge: bool,
    /// Leave even if machines or data cannot be moved; data that only this node has is lost
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Wait until the cluster can tolerate the loss of N voters
    #[arg(long, value_name = "N")]
    pub wait_tolerance: Option<u32>,
    /// Exit with code 1 if there are alerts; with --wait, wait until there are none
    #[arg(long)]
    pub check: bool,
}

pub(crate) fn version(output: Output) -> Result<()> {
    let version = Version::current();
    output::print_object(output, &version, &version.version, || {
        let edition = if crate::edition::is_client() { ", client only" } else { "" };
        format!("smartnode {} (API {}, wire protocol {}{edition})\n", version.version, version.api, version.protocol)
    })
}

pub(crate) async fn status(session: &mut Session, args: StatusArgs) -> Result<()> {
    if session.has_api_token && args.wait_tolerance.is_none() && session.global.site.is_none() {
        session.global.default_tenant = session.client.call(ops::WhoAmI::at()).await?.tenant;
        if session.global.default_tenant.is_some() {
            return crate::tenant_status::run(session, args.check).await;
        }
    }
    let healthy = (args.check && session.global.wait).then_some(true);
    let status: Status = match (args.wait_tolerance, healthy) {
        (None, None) => session.client.call(ops::GetStatus::at()).await?,
        (tolerance, healthy) => {
            let call = ops::GetStatus::at()
                .with_each(ops::GetStatusQuery::WAIT_TOLERANCE, tolerance)
                .with_each(ops::GetStatusQuery::WAIT_WELL, healthy);
            let response = session.wait_for(call, "smartnode status").await?;
            response.ok_or_else(|| CliError::new(Exit::Failed, "the node returned an empty response"))?
        }
    };
    let limit = if args.check { usize::MAX } else { ALERTS_SHOWN_MAX };
    let tenant = session.global.tenant.clone().unwrap_or_else(|| "default".to_owned());
    let mut text = status_text(&status, limit, &tenant);
    if session.global.output == Output::Table && status.writable && status.tolerance > 0 {
        let risks = units_at_risk(session, None).await;
        text = with_risks(&text, risks.as_ref(), &tenant);
    }
    output::print_object(session.global.output, &status, &status.node, || crate::hints::with_global_options(&text))?;
    if status.role != Role::Voter {
        session.info("run this command on a voter to see node names and the state of all nodes and machines");
    }
    match unhealthy_reason(&status).filter(|_| args.check) {
        Some(message) => Err(CliError::new(Exit::Failed, message)),
        None => Ok(()),
    }
}

/// Qualifies the first line of `text`, whose fault tolerance is only that of the ledger.
fn with_risks(text: &str, risks: Option<&SurvivalReport>, tenant: &str) -> String {
    let (summary, rest) = text.split_once('\n').unwrap_or((text, ""));
    match risks {
        None => format!("{summary}; applications were not checked\n{rest}"),
        Some(risks) if risks.at_risk == 0 => text.to_owned(),
        Some(risks) => {
            let count = human::count(risks.at_risk as usize, "application");
            format!("{summary}, but {count} would not recover automatically\n{rest}\n{}", risk_lines(risks, tenant))
        }
    }
}

/// Why `status --check` fails; `None` if the cluster is healthy. An unreachable node counts as a failure.
fn unhealthy_reason(status: &Status) -> Option<String> {
    let alerts = status.alerts.len().max(status.alert_count as usize);
    match (alerts, status.unreachable.as_slice()) {
        (0, []) => None,
        (0, unreachable) => Some(format!("health unknown: no response from {}", unreachable.join(", "))),
        (1, _) => Some("1 active alert".to_owned()),
        (many, _) => Some(format!("{many} active alerts")),
    }
}

/// Returns the first problem that blocks an upgrade, if any. A few alert codes are ignored, such as `overload`, which
/// any tenant or the upgrade itself can cause.
pub(crate) fn upgrade_blocker(mut status: Status) -> Option<String> {
    let listed = status.alerts.len();
    let ignored = [
        "overload",
        "spread-lost",
        "logs-lost",
        "job-stuck",
        "release-failed",
        "variant-missing",
        "protection-broken",
        "drill-failed",
        "git-not-following",
        "key-exposed",
    ];
    status.alerts.retain(|alert| !ignored.contains(&alert.code.as_str()));
    // A restart does not change this condition.
    status.alerts.retain(|alert| !alert.reason.contains(NO_IPV4_EGRESS));
    status.alert_count = status.alert_count.saturating_sub((listed - status.alerts.len()) as u32);
    let first = status.alerts.first().map(|it| format!("{} {}: {}", it.kind.as_str(), it.name, it.reason));
    first.or_else(|| unhealthy_reason(&status))
}

fn status_text(status: &Status, limit: usize, tenant: &str) -> String {
    let voters: Vec<_> = status
        .voters
        .iter()
        .map(|voter| if voter.alive { voter.name.clone() } else { format!("{} (down)", voter.name) })
        .collect();
    // Workers and witnesses have only their own part of the ledger.
    let is_partial = status.role != Role::Voter;
    let role = if is_partial { format!("{:?}", status.role) } else { format!("{:?}", status.raft) };
    let leader = status.leader.as_deref().unwrap_or(if status.role == Role::Worker { "unknown" } else { "none" });
    let mut rows = vec![
        ("cluster", status.cluster.clone()),
        ("node", format!("{} at {}, {role}", status.node, status.address).to_lowercase()),
        ("leader", format!("{leader}, term {}", status.term)),
        ("voters", voters.join(", ")),
    ];
    if !status.standbys.is_empty() {
        rows.push(("standbys", status.standbys.join(", ")));
    }
    let nodes = &status.nodes;
    rows.push(("nodes", format!("{} alive, {} suspect, {} down", nodes.alive, nodes.suspect, nodes.down)));
    rows.extend(status.behind_nat.iter().map(|node| ("NAT", nat_text(node))));
    let machines = &status.machines;
    rows.push(("machines", format!("{} total, {} unscheduled", machines.total, machines.waiting)));
    rows.extend(status.blocked_drains.iter().map(|it| ("drain", format!("{} is waiting: {}", it.node, it.reason))));
    rows.extend(status.balancing.as_ref().map(|balancing| ("balancing", balancing_text(balancing))));
    rows.extend(status.no_machines.as_ref().map(|why| ("warning", format!("this node cannot run machines: {why}"))));
    rows.push(("ledger", format!("{} entries, epoch {}", status.applied, status.epoch)));
    let up = Duration::from_millis(output::now_ms().saturating_sub(status.started_ms));
    rows.push(("daemon", format!("version {}, up {}", status.version, human::duration(up))));
    rows.extend(crate::hosts::upgrade_state(status).map(|state| ("upgrade", state)));
    rows.retain(|(key, _)| !is_partial || !matches!(*key, "nodes" | "machines"));
    let lines: String = rows.iter().map(|(key, value)| format!("{key:<9} {value}\n")).collect();
    let unreachable = match status.unreachable.as_slice() {
        [] => String::new(),
        names => format!("health unknown: no response from {}\n", names.join(", ")),
    };
    let alerts = alerts_text(status, limit, tenant, output::now_ms());
    format!("{}\n{alerts}{unreachable}\n{lines}", status.summary)
}

/// Formats up to `limit` alerts, each on one line with its suggested remedy, followed by the number of omitted alerts.
fn alerts_text(status: &Status, limit: usize, tenant: &str, now_ms: u64) -> String {
    let listed = &status.alerts;
    let mut text = String::new();
    let all: Vec<&Alert> = listed.iter().filter(|alert| !status.summary_covers(alert)).collect();
    for Alert { kind, name, reason, since_ms, next, severity, .. } in all.iter().take(limit) {
        text.extend(severity.map(|severity| severity.as_str().to_ascii_uppercase() + " "));
        text.push_str(&format!("{} {name}: {reason}", kind.as_str()));
        if let Some(since_ms) = since_ms {
            let age = Duration::from_millis(now_ms.saturating_sub(*since_ms));
            text.push_str(&format!(" (for {})", human::duration(age)));
        }
        if !next.is_empty() {
            // Omit `--tenant` from suggested commands if it names this client's current tenant.
            text.push_str(&format!(". Next: {}", next.replace(&format!("smartnode --tenant {tenant} "), "smartnode ")));
        }
        text.push('\n');
    }
    let more = all.len() - all.len().min(limit) + (status.alert_count as usize).saturating_sub(listed.len());
    if more > 0 {
        text.push_str(&format!("and {more} more; list all with: smartnode status --check\n"));
    }
    text
}

/// How a node behind NAT is reached.
fn nat_text(nat: &smartnode_api_types::types::BehindNat) -> String {
    let relayed: Vec<String> = nat.relayed.iter().map(|(to, via)| format!("relayed to {to} via {via}")).collect();
    let paths = if relayed.is_empty() { "all connections direct".to_owned() } else { relayed.join(", ") };
    let anchors = if nat.anchors.is_empty() { "no node".to_owned() } else { nat.anchors.join(" and ") };
    format!("{} (public address {}), reachable via {anchors}; {paths}", nat.node, nat.public_address)
}

fn balancing_text(Balancing { after_ms, paused }: &Balancing) -> String {
    let after = human::duration(Duration::from_millis(*after_ms));
    let paused = paused.as_ref().map_or_else(String::new, |why| format!("; paused: {why}"));
    format!("automatic after {after} of imbalance{paused}")
}

/// Waits until the daemon has exited. For a remote daemon, only the closing of its port can be observed.
async fn wait_for_daemon_exit(session: &mut Session, process: Option<DaemonProcess>) -> Result<()> {
    let progress = Progress::new(session.global.quiet);
    let deadline = tokio::time::Instant::now() + session.global.timeout;
    loop {
        // Each attempt uses a new connection: an old one may outlive the listener.
        let mut client = session.client.duplicate();
        client.timeout = Duration::from_secs(1);
        let has_exited = process.is_none_or(DaemonProcess::has_exited);
        match client.call_text(ops::CheckHealth::at()).await {
            // A closed port is not enough: another daemon can use the data directory only after this process has
            // exited.
            Err(failure) if failure.class == Class::Unreachable && has_exited && session.daemon_has_exited() => {
                return Ok(());
            }
            _ => progress.update("the daemon is stopping"),
        }
        if tokio::time::Instant::now() >= deadline {
            return Err(CliError::new(Exit::Timeout, "timed out waiting for the daemon to stop")
                .hint("check whether it has stopped: smartnode status"));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub(crate) async fn stop(session: &mut Session, args: StopArgs) -> Result<()> {
    let process = session.daemon_process().await;
    let body = StopNode { absence_ms: args.absence.as_millis() as u64 };
    session.write_no_response(ops::StopNode::at().body(&body)).await?;
    if session.global.dry_run {
        return session.report_done("the daemon would stop; its machines would keep running");
    }
    wait_for_daemon_exit(session, process).await?;
    session.report_done(&format!(
        "daemon stopped; its machines keep running. Run `smartnode start` within {} to keep them on this node",
        human::duration(args.absence)
    ))
}

/// Whether this is the cluster's only node. Only a voter can determine that: a worker does not see all nodes.
fn is_last_node(status: &Status) -> bool {
    let NodeCounts { alive, suspect, down } = status.nodes;
    status.role == Role::Voter && alive + suspect + down == 1
}

/// The confirmation prompt for `leave`. Lists the volumes whose only copy is on the node, and warns that removing the
/// last node destroys the cluster.
fn leave_prompt(is_last: bool, machine_count: u32, last: &[String], args: &LeaveArgs) -> String {
    let data = if args.purge { " and delete its data" } else { "" };
    if !is_last {
        let leave = format!("Permanently remove this node from the cluster{data}");
        // Without --force no volume is lost: the leave fails if a volume cannot move.
        return match args.force && !last.is_empty() {
            true => {
                format!(
                    "This node has the only copy of {}. Volumes that cannot be moved will be lost. {leave}",
                    format_volumes(last)
                )
            }
            false => leave,
        };
    }
    let mut destroyed = vec!["the cluster".to_owned()];
    destroyed.extend((machine_count > 0).then(|| human::count(machine_count as usize, "machine")));
    destroyed.extend((!last.is_empty()).then(|| format_volumes(last)));
    let destroyed = match &destroyed[..] {
        [only] => only.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
        [] => String::new(),
    };
    format!("This is the last node, so removing it destroys {destroyed}. Permanently remove it{data}")
}

/// Describes the machines and data that a forced leave could not move.
fn losses_text(operation: &Operation) -> String {
    let stuck = operation.moves.iter().filter(|machine| machine.reason.is_some());
    let machines: Vec<String> = stuck.map(|it| format!("{}/{}", it.tenant, it.machine)).collect();
    let mut message = String::new();
    if !machines.is_empty() {
        message.push_str(&format!(
            "; machines that could not be moved lost their root disks, but stay in the cluster: {} (to unpin one, \
             run on another node: smartnode machine update NAME --node none)",
            machines.join(", ")
        ));
    }
    operation.notes.iter().for_each(|note| message.push_str(&format!("; {note}")));
    message
}

pub(crate) async fn leave(session: &mut Session, args: LeaveArgs) -> Result<()> {
    let status = session.client.call(ops::GetStatus::at()).await?;
    let is_last = is_last_node(&status);
    let node = session.client.call(ops::GetNode::at(&status.node)).await?;
    crate::node::warn_of_removal(session, &node.item);
    let last_copies = node.item.last_copies;
    if is_last || args.force {
        crate::retained_volumes::warn_before_removal(session, &node.item.name).await;
    }
    let body = LeaveCluster { purge: args.purge, force: args.force };
    let mut warnings = Vec::new();
    if (args.force || args.purge || is_last) && (session.global.dry_run || !session.global.yes) {
        warnings = session.client.duplicate().call(ops::LeaveCluster::at().dry_run(true).body(&body)).await?.notes;
    }
    warnings.iter().for_each(|warning| session.info(&format!("warning: {warning}")));
    session.confirm(&leave_prompt(is_last, status.machines.total, &last_copies, &args))?;
    let process = session.daemon_process().await;
    let operation = session.write(ops::LeaveCluster::at().body(&body)).await?;
    if session.global.dry_run {
        if !is_last && !args.force && status.role == Role::Voter {
            crate::dry_run::check_drain(session, &node.item.id, Default::default()).await?;
        }
        let outcome = if is_last { "the cluster would be destroyed" } else { "this node would leave the cluster" };
        warnings.insert(0, outcome.to_owned());
        return session.report_done(&warnings.join("; "));
    }
    let lost = match session.follow_operation(operation).await {
        // The daemon exits once it is no longer a member, possibly before its last response arrives.
        Err(error) if error.exit == Exit::Unreachable && !session.is_reachable().await => String::new(),
        left => losses_text(&left?),
    };
    wait_for_daemon_exit(session, process).await?;
    if session.is_member() {
        let message = "the daemon stopped before this node left the cluster";
        return Err(CliError::new(Exit::Failed, message)
            .hint("restart it and retry: smartnode start --detach && smartnode leave"));
    }
    #[cfg(target_os = "linux")]
    if session.is_local() {
        netvirt::switch::EgressGateway::forwarding_notes().iter().for_each(|note| session.info(note));
    }
    let mut message = match is_last {
        true => format!("removed the last node and destroyed the cluster{lost}"),
        false => format!("this node left the cluster{lost}"),
    };
    if is_last && lost.is_empty() && !last_copies.is_empty() {
        message.push_str(&format!(", including {}", format_volumes(&last_copies)));
    }
    let left = if args.purge { session.leftover_files() } else { vec![] };
    if let Some((directory, names)) = left.split_first() {
        message.push_str(&format!("; kept unrelated files in {directory}: {}", names.join(", ")));
    }
    session.report_done(&message)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn status_shows_why_balancing_is_paused() {
        let text =
            |paused: Option<&str>| balancing_text(&Balancing { after_ms: 300_000, paused: paused.map(str::to_owned) });
        assert_eq!(text(None), "automatic after 5m 0s of imbalance");
        assert!(text(Some("n3 is drained")).ends_with(" 5m 0s of imbalance; paused: n3 is drained"));
    }

    #[test]
    fn leave_prompt_lists_what_will_be_lost() {
        let args = |purge, force| LeaveArgs { purge, force };
        let last = ["default/a".to_owned()];
        assert_eq!(leave_prompt(false, 3, &last, &args(false, false)), "Permanently remove this node from the cluster");
        let message = "This is the last node, so removing it destroys the cluster and 3 machines. Permanently remove it and \
             delete its data";
        assert_eq!(leave_prompt(true, 3, &[], &args(true, false)), message);
        let message = "This is the last node, so removing it destroys the cluster. Permanently remove it";
        assert_eq!(leave_prompt(true, 0, &[], &args(false, false)), message);
        assert!(
            leave_prompt(true, 2, &last, &args(false, true))
                .contains("destroys the cluster, 2 machines and volume default/a.")
        );
        assert!(
            leave_prompt(false, 0, &last, &args(false, true))
                .starts_with("This node has the only copy of volume default/a.")
        );
    }

    fn status(changes: serde_json::Value) -> Status {
        let mut status = json!({
            "summary": "in one sentence", "tolerance": 1, "writable": true, "cluster": "c", "node_id": "a", "node": "n1",
            "version": "0.4.0", "address": "10.0.0.1:7420", "role": "voter", "raft": "voter", "term": 1, "applied": 1, "epoch": 1,
            "voters": [], "standbys": [], "nodes": { "alive": 3, "suspect": 0, "down": 0 }, "machines": { "total": 0, "waiting": 0 },
            "feature_level": 4, "started_ms": 0, "staleness_ms": 0, "unreachable": [],
        });
        status.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn status_lists_alerts_with_hints_and_counts_the_rest() {
        let db = json!({ "kind": "machine", "name": "default/db", "reason": "its node n2 is down", "since_ms": 1_000,
            "next": "smartnode --tenant default machine inspect db" });
        let n3 = json!({ "kind": "node", "name": "n3", "reason": "128 MiB of memory are left" });
        let unhealthy = status(json!({ "unwell": [db, n3], "unwell_count": 5 }));
        let first = "machine default/db: its node n2 is down (for 3.0s). Next: smartnode machine inspect db\n";
        assert_eq!(
            alerts_text(&unhealthy, 1, "default", 4_000),
            format!("{first}and 4 more; list all with: smartnode status --check\n")
        );
        let all = alerts_text(&unhealthy, 9, "acme", 4_000);
        assert!(
            all.contains("smartnode --tenant default machine") && all.contains("node n3: 128 MiB of memory are left\n")
        );
        assert_eq!(unhealthy_reason(&unhealthy).unwrap(), "5 active alerts");
        let voters = json!({ "kind": "cluster", "name": "voters", "reason": "2 of 3 vote; in one sentence" });
        assert_eq!(alerts_text(&status(json!({ "unwell": [voters], "unwell_count": 1 })), 9, "default", 0), "");
        // Later versions may send unknown kinds.
        let later = status(json!({ "unwell": [{ "kind": "moon", "name": "it", "reason": "it is full" }] }));
        assert_eq!(alerts_text(&later, 9, "default", 0), "other it: it is full\n");
    }

    #[test]
    fn status_shows_why_a_drain_is_blocked() {
        let blocked = status(json!({ "blocked_drains": [{ "node": "n2", "reason": "db needs --force" }] }));
        assert!(status_text(&blocked, 9, "default").contains("drain     n2 is waiting: db needs --force\n"));
    }

    #[test]
    fn check_fails_if_a_node_is_unreachable() {
        assert_eq!(unhealthy_reason(&status(json!({}))), None);
        let unreachable = unhealthy_reason(&status(json!({ "unreachable": ["n2"] })));
        assert_eq!(unreachable.unwrap(), "health unknown: no response from n2");
    }

    #[test]
    fn overload_alone_does_not_block_an_upgrade() {
        let alert = |code| json!({ "kind": "node", "name": "n1", "code": code, "reason": code });
        let blocker = |listed: &[&str], count: u32| {
            let all: Vec<_> = listed.iter().map(|code| alert(code.to_string())).collect();
            upgrade_blocker(status(json!({ "unwell": all, "unwell_count": count })))
        };
        assert_eq!(blocker(&["overload"], 1), None);
        assert_eq!(blocker(&[NO_IPV4_EGRESS], 1), None);
        assert_eq!(blocker(&["overload", "disk"], 2).unwrap(), "node n1: disk");
        assert_eq!(blocker(&["overload"], 2).unwrap(), "1 active alert");
    }
}
