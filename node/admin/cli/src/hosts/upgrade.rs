//! `node upgrade`: upgrades one node at a time, and only while the whole cluster is healthy. Every step is idempotent.

use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Alert, DrainNode, Liveness, MoveMachine, Node, Operation, RaftRole, Role, Status};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;
use tokio::time::{Instant, sleep};

use super::add::SSH_LABEL;
use super::disk_data::{self, DiskData};
use super::feature_level::{print_conversions, print_impacts};
use super::install::InstallArgs;
use super::old_machines;
use super::packages::PackageStep;
use super::replicas;
use super::rollback::{RollbackArgs, without_alerts};
use super::ssh::{Input, Ssh, parse_destination};
use crate::lists::list_all;
use crate::migration::{BudgetArgs, extend_timeout};
use crate::session::Session;
use crate::stdin;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the cluster to be healthy before upgrading the first node.
const PRECHECK_TIMEOUT: Duration = Duration::from_secs(10);

const HELD_NOTE: &str = "the feature level is held. Enable the new features with `smartnode node feature-level \
                         finalize`, or go back with `smartnode node upgrade --rollback --binary FILE`";

/// Ends the script if the daemon already runs the installed binary.
const EXIT_IF_CURRENT: &str = r#"for process in /proc/[0-9]*; do
  [ "$process/exe" -ef "$(command -v smartnode)" ] || continue
  case "$(tr '\0' ' ' < "$process/cmdline" | cut -d ' ' -f 2)" in init | join | start) exit 0 ;; esac
done"#;
/// Restarts the daemon. Machines keep running.
const RESTART: &str = "if systemctl is-active --quiet smartnode 2>/dev/null; then
  systemctl restart smartnode
else
  smartnode stop --yes
  smartnode start --detach
fi";
const READ_BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";
const CHECK_UNIT_ENABLED: &str = "if ! systemctl is-enabled --quiet smartnode; then
  echo 'smartnode is not enabled at boot; run smartnode unit install, then the command that it prints'
  exit 1
fi";
const REBOOT: &str = "systemd-run --quiet --on-active=1 --timer-property=AccuracySec=100ms systemctl reboot";

#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// Nodes to upgrade; the SSH destination is USER@HOST, else the node's "ssh" label, else root at its address
    /// [default: all nodes]
    #[arg(value_name = "NODE[=USER@HOST]")]
    nodes: Vec<String>,
    /// Drain each node before restarting its daemon, instead of moving only service replicas
    #[arg(long)]
    drain: bool,
    /// Move nothing; requests to a node's machines can fail while its daemon restarts
    #[arg(long, conflicts_with_all = ["drain", "packages", "reboot"])]
    in_place: bool,
    /// Also upgrade each host's packages with apt or dnf, after draining it
    #[arg(long)]
    packages: bool,
    /// Also reboot each host, after draining it
    #[arg(long)]
    reboot: bool,
    /// Once the upgrade is final, restart the machines that were started before 0.6 [default: ask on a terminal]
    #[arg(long, conflicts_with = "rollback")]
    restart_old_machines: bool,
    /// Maximum time for each node to return and the cluster to become healthy
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration, default_value = "10m")]
    node_timeout: Duration,
    #[command(flatten)]
    budget: BudgetArgs,
    #[command(flatten)]
    installer: InstallArgs,
    #[command(flatten)]
    way_back: RollbackArgs,
    #[arg(skip)]
    tolerated: Vec<Alert>,
}

impl UpgradeArgs {
    fn drains(&self, node: &Node, should_reboot: bool) -> bool {
        (self.drain || self.packages || should_reboot) && node.role != Role::Witness
    }
}

fn upgrade_error(message: String) -> CliError {
    CliError::new(Exit::Failed, message)
}

/// Determines the upgrade order and each node's SSH destination. The node that serves this client is upgraded last, and
/// the Raft leader just before it, to minimize elections.
fn plan_upgrade(mut all: Vec<Node>, args: &UpgradeArgs, status: &Status, is_local: bool) -> Result<Vec<(Node, Ssh)>> {
    let api_node = status.node.as_str();
    let named: Vec<(&str, Option<&str>)> = args
        .nodes
        .iter()
        .map(|text| text.split_once('=').map_or((text.as_str(), None), |(node, host)| (node, Some(host))))
        .collect();
    if let Some((name, _)) = named.iter().find(|(name, _)| !all.iter().any(|node| node.name == *name)) {
        return Err(CliError::new(Exit::Usage, format!("node {name:?} not found")).hint("smartnode node list"));
    }
    all.retain(|node| named.is_empty() || named.iter().any(|(name, _)| *name == node.name));
    all.sort_by_key(|node| (node.name == api_node, node.gossip.as_ref().is_some_and(|it| it.raft == RaftRole::Leader)));
    let with_host = |node: Node| {
        let explicit = named.iter().find(|(name, _)| *name == node.name).and_then(|(_, host)| *host);
        if is_local && node.name == api_node && explicit.is_none() {
            return Ok((node, Ssh { is_local, ..args.installer.ssh("localhost".to_owned()) }));
        }
        let connect_hint = status.behind_nat.iter().any(|it| it.node == node.name).then(|| {
            format!(
                "{0} is behind NAT: pass a reachable address as {0}=USER@HOST, or use --ssh-option ProxyJump=HOST",
                node.name
            )
        });
        let at_address = || node.address.parse().map(|at: SocketAddr| format!("root@{}", at.ip())).unwrap_or_default();
        let host =
            explicit.map(str::to_owned).or_else(|| node.labels.get(SSH_LABEL).cloned()).unwrap_or_else(at_address);
        let host = parse_destination(&host).map_err(|why| {
            CliError::new(Exit::Usage, format!("invalid SSH destination for node {}: {why}", node.name))
        })?;
        Ok((node, Ssh { connect_hint, ..args.installer.ssh(host) }))
    };
    all.into_iter().map(with_host).collect()
}

/// Returns the reason why the upgrade must wait, if any: the cluster is unhealthy, or the `expected` node has not
/// rejoined with its new version.
async fn find_blocker(
    session: &mut Session,
    tolerated: &[Alert],
    expected: Option<(&Node, &str)>,
) -> Result<Option<String>> {
    if let Some((node, version)) = expected {
        let current = session.client.call(ops::GetNode::at(&node.id)).await?;
        let has_version = current.item.gossip.is_some_and(|it| it.version == version);
        if current.item.liveness != Liveness::Alive || current.item.absent_until_ms.is_some() || !has_version {
            return Ok(Some(format!("{} has not rejoined with version {version}", node.name)));
        }
    }
    Ok(crate::cluster::upgrade_blocker(without_alerts(session.client.call(ops::GetStatus::at()).await?, tolerated)))
}

async fn wait_healthy(
    session: &mut Session,
    tolerated: &[Alert],
    expected: Option<(&Node, &str)>,
    timeout: Duration,
) -> Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        // Errors are retried, since the node that serves this client may be the one restarting.
        let why = match find_blocker(session, tolerated, expected).await {
            Ok(None) => return Ok(()),
            Ok(Some(why)) => why,
            Err(error) => error.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(upgrade_error(format!("the cluster is unhealthy ({why})")));
        }
        session.client = session.client.duplicate();
        sleep(POLL_INTERVAL).await;
    }
}

/// Drains a node and returns the moved machines as `tenant/name`.
async fn drain(session: &mut Session, node: &Node, options: DrainNode) -> Result<Vec<String>> {
    let operation = session.client.call(ops::DrainNode::at(&node.id).body(&Some(options))).await?;
    let Operation { moves, notes, .. } = session.follow_operation(operation).await?;
    notes.iter().for_each(|note| session.info(note));
    let moved = moves.into_iter().filter(|it| it.to.is_some());
    Ok(moved.map(|it| format!("{}/{}", it.tenant, it.replaced_by.unwrap_or(it.machine))).collect())
}

/// Moves machines back to their node. A machine that cannot move keeps running where it is.
async fn move_back(session: &mut Session, node: &Node, machines: &[String], cold: bool) {
    for (tenant, name) in machines.iter().filter_map(|machine| machine.split_once('/')) {
        let body =
            MoveMachine { to: Some(node.name.as_str().to_owned()), graceful: true, cold, ..MoveMachine::default() };
        let started = session.client.call(ops::MoveMachine::at(tenant, name).body(&body)).await;
        let moved = match started {
            Ok(operation) => session.follow_operation(operation).await.map(drop),
            Err(failure) => Err(failure.into()),
        };
        moved.unwrap_or_else(|error| session.info(&format!("failed to move machine {tenant}/{name} back: {error}")));
    }
}

/// Moves a node's machines back and restores its cordon state.
async fn undrain(session: &mut Session, node: &Node, machines: &[String], cold: bool) -> Result<()> {
    session.client.call_only(ops::UncordonNode::at(&node.id)).await?;
    move_back(session, node, machines, cold).await;
    if node.cordoned {
        session.client.call_only(ops::CordonNode::at(&node.id)).await?;
    }
    Ok(())
}

async fn reboot(ssh: &Ssh, timeout: Duration) -> Result<()> {
    let boot_id = || ssh.run("read the boot ID", READ_BOOT_ID, Input::Text(""));
    let (before, deadline) = (boot_id()?, Instant::now() + timeout);
    ssh.run("trigger a reboot", REBOOT, Input::Text(""))?;
    while !boot_id().is_ok_and(|now| now != before) {
        if Instant::now() >= deadline {
            return Err(upgrade_error(format!("timed out waiting for {} to reboot", ssh.host)));
        }
        sleep(4 * POLL_INTERVAL).await;
    }
    Ok(())
}

fn needs_restart(ssh: &Ssh) -> Result<bool> {
    let output = ssh.run("check the running binary", &format!("{EXIT_IF_CURRENT}\necho outdated"), Input::Text(""))?;
    Ok(output.lines().any(|line| line == "outdated"))
}

async fn upgrade_one(
    session: &mut Session,
    args: &UpgradeArgs,
    (node, ssh): &(Node, Ssh),
    should_reboot: bool,
    disk_data: &[DiskData],
) -> Result<()> {
    // A bad binary should fail before any machine has moved. A package must wait, because it restarts the daemon.
    let installed = (!args.installer.is_package()).then(|| args.installer.install(ssh)).transpose()?;
    if args.packages {
        // Update the package lists before draining, so that a held apt lock or a broken mirror fails before any machine
        // has moved.
        PackageStep::Refresh.run(ssh)?;
    }
    let needs_drain = args.drains(node, should_reboot);
    let machines = if needs_drain {
        drain(session, node, args.budget.options(true)).await?
    } else if !args.in_place && (installed.is_none() || needs_restart(ssh)?) {
        replicas::move_away(session, node, disk_data).await?
    } else {
        Vec::new()
    };
    let version = installed.map_or_else(|| args.installer.install(ssh), Ok)?;
    if args.packages {
        PackageStep::Upgrade.run(ssh)?;
    }
    match should_reboot {
        true => reboot(ssh, args.node_timeout).await?,
        false => drop(ssh.run("restart the daemon", &format!("{EXIT_IF_CURRENT}\n{RESTART}"), Input::Text(""))?),
    }
    wait_healthy(session, &args.tolerated, Some((node, &version)), args.node_timeout).await?;
    if (needs_drain || !machines.is_empty()) && !node.draining {
        undrain(session, node, &machines, args.budget.cold).await?;
        wait_healthy(session, &args.tolerated, None, args.node_timeout).await?;
    }
    let health = if args.tolerated.is_empty() { "the cluster is healthy" } else { "no further resource has an alert" };
    session.info(&format!("{} is running version {version}; {health}", node.name));
    Ok(())
}

fn check_host(node: &Node, ssh: &Ssh, should_reboot: bool) -> Result<()> {
    let script = format!("{}\nsmartnode status --quiet -o json", if should_reboot { CHECK_UNIT_ENABLED } else { "" });
    if !ssh.run("run preflight checks", &script, Input::Text(""))?.contains(&format!("\"{}\"", node.id)) {
        return Err(upgrade_error(format!("host {} does not run node {}", ssh.host, node.name))
            .hint(format!("specify the node's host as {}=USER@HOST", node.name)));
    }
    Ok(())
}

pub(crate) async fn upgrade(session: &mut Session, mut args: UpgradeArgs) -> Result<()> {
    let has_drains = args.drain || args.packages || args.reboot;
    if args.budget.is_set() && !has_drains {
        return Err(CliError::new(
            Exit::Usage,
            "--cold, --force, --max-unavailable and --job-timeout apply only to drains",
        )
        .hint("add --drain"));
    }
    extend_timeout(session, args.budget.options(true).job_timeout_ms);
    let status = session.client.call(ops::GetStatus::at()).await?;
    super::feature_level::check_floor(status.feature_level)?;
    let all = list_all(session, ops::ListNodes::at().full_page()).await?.items;
    let hosts = plan_upgrade(all, &args, &status, session.is_local())?;
    if status.role != Role::Voter && !args.in_place {
        args.in_place = true;
        if !has_drains {
            session.info(
                "warning: no replicas are moved, because this command is not connected to a voter; requests can fail \
                 during restarts",
            );
        }
    }
    args.tolerated = args.way_back.tolerated_alerts(&status);
    // Rebooting the local host would kill this command.
    let is_local = session.is_local();
    let should_reboot = |node: &Node| args.reboot && !(is_local && node.name == status.node);
    for (node, ssh) in &hosts {
        check_host(node, ssh, should_reboot(node))?;
        if args.packages {
            PackageStep::Check.run(ssh)?;
        }
    }
    wait_healthy(session, &args.tolerated, None, PRECHECK_TIMEOUT)
        .await
        .map_err(|error| error.hint("nothing was changed; check: smartnode status"))?;
    let node_names: Vec<&str> = hosts.iter().map(|(node, _)| node.name.as_str()).collect();
    if !args.way_back.rollback {
        print_conversions(session, &status);
        print_impacts(session, &status);
    }
    // Other roles see only a part of the ledger.
    let is_voter = status.role == Role::Voter;
    let disk_data = if is_voter { disk_data::find(session).await? } else { Vec::new() };
    let mut drained: Vec<&Node> = hosts.iter().map(|(node, _)| node).collect();
    drained.retain(|node| args.drains(node, should_reboot(node)));
    report_disk_data(session, &disk_data, &drained)?;
    let checks_machines = is_voter && !args.way_back.rollback;
    if checks_machines {
        let old = old_machines::find(session, &status, &node_names).await?;
        old_machines::print(session, &old);
    }
    let is_held = args.way_back.prepare(session, &status, args.installer.file(), &hosts).await?;
    let (doing, done) =
        if args.way_back.rollback { ("rolling back", "rolled back") } else { ("upgrading", "upgraded") };
    let names = |hosts: &[(Node, Ssh)]| hosts.iter().map(|(node, _)| node.name.as_str()).collect::<Vec<_>>().join(" ");
    if session.global.dry_run {
        for (node, _) in &hosts {
            if args.drains(node, should_reboot(node)) {
                crate::dry_run::check_drain(session, &node.id, args.budget.options(true)).await?;
            } else if !args.in_place {
                replicas::move_away(session, node, &disk_data).await?;
            }
        }
        session.info(&format!("dry run: all hosts are reachable and would be {done} in this order: {}", names(&hosts)));
        return session.report_done(&format!("the nodes would be {done}"));
    }
    for (index, host @ (node, ssh)) in hosts.iter().enumerate() {
        session.info(&format!("{doing} {} at {}", node.name, ssh.host));
        let (name, rest) = (&node.name, names(&hosts[index..]));
        let mut hint = format!("the upgrade stopped at {name}; later nodes are unchanged. Remaining nodes: {rest}");
        if has_drains && !node.cordoned {
            hint += &format!(". If the node is drained, first run: smartnode node uncordon {name}");
        } else if !has_drains && !args.in_place {
            hint += ". If a replica cannot move, add --in-place";
        }
        upgrade_one(session, &args, host, should_reboot(node), &disk_data).await.map_err(|error| error.hint(hint))?;
        if args.reboot && !should_reboot(node) {
            session
                .info(&format!("skipped rebooting {}, since this command runs on it; reboot it manually", node.name));
        }
    }
    if !args.way_back.rollback {
        report_hold(session, is_held).await?;
    }
    if checks_machines {
        renew_old_machines(session, &args, &node_names).await?;
    }
    session.report_done(&format!("{done}: {}", names(&hosts)))
}

/// Warns of the services with data on their machines' disks, and asks before a drain that could replace them.
fn report_disk_data(session: &Session, services: &[DiskData], drained: &[&Node]) -> Result<()> {
    for service in services {
        session.info(&service.warning);
    }
    if drained.iter().any(|node| services.iter().any(|service| service.runs_on(node))) {
        session.confirm("A drain can replace the machines of these services, without that data. Continue")?;
    }
    Ok(())
}

/// Lists the machines from before 0.6 that are left, and restarts them one at a time if the operator confirms it.
async fn renew_old_machines(session: &mut Session, args: &UpgradeArgs, nodes: &[&str]) -> Result<()> {
    let status = session.client.call(ops::GetStatus::at()).await?;
    let machines = old_machines::find(session, &status, nodes).await?;
    old_machines::print(session, &machines);
    if machines.is_empty() || old_machines::awaits_finalization(&status) {
        return Ok(());
    }
    // `--yes` is no confirmation here: scripts pass it for upgrades that restart no machine.
    let can_ask = !session.global.yes && !session.global.quiet && stdin::is_interactive();
    let is_confirmed = args.restart_old_machines || (can_ask && stdin::ask("Restart them now, one at a time")?);
    if !is_confirmed {
        return Ok(());
    }
    for machine in &machines {
        old_machines::restart(session, machine, args.node_timeout).await?;
        wait_healthy(session, &args.tolerated, None, args.node_timeout).await?;
    }
    Ok(())
}

/// Says how to finalize an upgrade that an operator holds, or that holds by itself.
async fn report_hold(session: &mut Session, is_held: bool) -> Result<()> {
    let status = session.client.call(ops::GetStatus::at()).await?;
    print_impacts(session, &status);
    if is_held || !status.upgrade_impacts.is_empty() {
        session.info(HELD_NOTE);
    }
    Ok(())
}
