//! The `node` commands.

use std::time::Duration;

use clap::{Args, Subcommand};
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{BalanceNodes, DataLoss, DedicateNode, Node, Pressure, Role, UpdateNode};
use smartnode_settings::error::{CliError, Exit};
use smartnode_settings::units;

use super::flags::ListArgs;
use super::lists::print_all;
use super::migration;
use super::output::{self, Row};
use super::session::Session;
use crate::arg_error::ArgError;

/// Default time for which an imbalance must persist before automatic balancing moves machines.
const DEFAULT_BALANCE_DELAY: Duration = Duration::from_secs(300);

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum NodeCommand {
    /// List nodes
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Show a node's details
    Inspect(NodeName),
    /// Install smartnode on a host over SSH and join it to the cluster
    Add(super::hosts::AddArgs),
    /// Upgrade nodes one at a time over SSH
    ///
    /// The upgrade stops at the first node that does not become healthy.
    Upgrade(super::hosts::UpgradeArgs),
    /// Keep an upgrade reversible, or finalize it
    #[command(subcommand)]
    FeatureLevel(super::hosts::LevelCommand),
    /// Set a node's zone or labels
    ///
    /// These values take precedence over the node's own configuration.
    Update(UpdateArgs),
    /// Make a worker a voter
    ///
    /// The node receives the whole ledger and the CA key. Its daemon restarts, and its machines keep running.
    Promote(NodeName),
    /// Make a voter a worker
    ///
    /// The node erases its ledger replica and the CA key. Its daemon restarts, and its machines keep running.
    Demote(NodeName),
    /// Stop scheduling new machines on a node
    Cordon(NodeName),
    /// Resume scheduling on a node, and cancel its drain
    #[command(visible_alias = "undrain")]
    Uncordon(NodeName),
    /// Cordon a node and move its machines and volumes away
    ///
    /// Use --dry-run to see where they would go. Services keep their disruption budget, and running jobs get time to
    /// finish.
    Drain(migration::DrainArgs),
    /// Dedicate a node to one tenant
    ///
    /// The node runs only the machines of the tenant given by --tenant, and that tenant's machines run only on its
    /// dedicated nodes.
    Dedicate {
        /// Node name or ID
        node: String,
        /// Share the node among all tenants again
        #[arg(long = "clear")]
        end: bool,
    },
    /// Move machines and volumes that violate a node dedication
    Relocate {
        /// Node to move them from, by name or ID [default: all nodes]
        node: Option<String>,
    },
    /// Rebalance machines across nodes
    ///
    /// Makes room for pending machines, spreads services over zones and nodes, and evens out the load.
    Balance(BalanceArgs),
    /// Remove a node permanently and revoke its certificate
    #[command(visible_alias = "rm")]
    Remove {
        /// Node name or ID
        node: String,
        /// Remove the node even if it is in use: its machines restart elsewhere, and data without another copy is
        /// lost
        #[arg(long)]
        force: bool,
    },
}

async fn dedicate(session: &mut Session, node: &str, clear: bool) -> Result<(), CliError> {
    let tenant = session.global.tenant.clone().filter(|_| !clear);
    let message = match (&tenant, clear) {
        (Some(tenant), _) => format!("{node} is dedicated to tenant {tenant}"),
        (None, true) => format!("{node} is available to all tenants"),
        (None, false) => {
            return Err(CliError::new(Exit::Usage, "no tenant specified").hint(
                "pass --tenant NAME to dedicate the node to one tenant, or --clear to make it available to all \
                     tenants",
            ));
        }
    };
    let dedication = session.write(ops::DedicateNode::at(node).body(&DedicateNode { tenant })).await?;
    dedication.warnings.iter().for_each(|warning| session.info(&format!("warning: {warning}")));
    session.report_done(&message)
}

#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// Node name or ID
    node: String,
    /// Set the failure domain; an empty value removes it
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Add or replace a label (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Remove a label (repeatable)
    #[arg(long, value_name = "KEY")]
    remove_label: Vec<String>,
    /// Approve the zone and labels that the node declares, so that constraints can match them
    #[arg(long)]
    approve: bool,
}

async fn update(session: &mut Session, args: UpdateArgs) -> Result<(), CliError> {
    let mut body = UpdateNode {
        zone: args.zone,
        remove_labels: args.remove_label,
        approve: args.approve,
        ..UpdateNode::default()
    };
    for label in &args.label {
        let (key, value) = label.split_once('=').unwrap_or((label, ""));
        body.labels.insert(key.to_owned(), value.to_owned());
    }
    if body == UpdateNode::default() {
        return Err(
            CliError::new(Exit::Usage, "nothing to update").hint("add --zone, --label, --remove-label or --approve")
        );
    }
    let node = session.write(ops::UpdateNode::at(&args.node).body(&body)).await?;
    if args.approve && !session.global.dry_run {
        let labels: Vec<_> = node.item.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        session.info(&format!("approved zone {:?} and labels [{}]", node.item.zone, labels.join(", ")));
    }
    output::print_name(session.global.output, &node, &node.item.name)
}

/// Prints a warning if removing a dedicated node would end its tenant's isolation from other tenants.
pub(crate) fn warn_of_removal(session: &Session, node: &Node) {
    node.removal_warning.iter().for_each(|warning| session.info(&format!("warning: {warning}")));
}

#[derive(Debug, Args)]
pub struct BalanceArgs {
    /// Rebalance automatically once the nodes have been unbalanced for this long (5m if omitted); "off" disables it
    #[arg(long, value_name = "DURATION|off", num_args = 0..=1, default_missing_value = "on", value_parser = parse_balance_delay)]
    pub auto: Option<BalanceNodes>,
}

fn parse_balance_delay(text: &str) -> Result<BalanceNodes, ArgError> {
    let after = match text {
        "off" => None,
        "on" => Some(DEFAULT_BALANCE_DELAY),
        text => Some(units::parse_duration(text).map_err(|error| ArgError::BalanceDelay { error })?),
    };
    Ok(BalanceNodes { after_ms: after.map(|after| after.as_millis() as u64) })
}

#[derive(Debug, Args)]
pub struct NodeName {
    /// Node name or ID
    pub node: String,
}

impl Row for Node {
    const COLUMNS: &'static [&'static str] = &[
        "name",
        "state",
        "role",
        "raft",
        "version",
        "zone",
        "machines",
        "free cpu",
        "free memory",
        "pressure",
        "address",
        "id",
        "kernel",
        "due",
        "tenant",
        "arch",
    ];
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let lower = |text: String| text.to_lowercase();
        let mut state = lower(format!("{:?}", self.liveness));
        if self.absent_until_ms.is_some_and(|until| until > now_ms) {
            state.push_str(",absent");
        }
        if self.draining {
            state.push_str(",draining");
        } else if self.cordoned && self.role != Role::Witness {
            state.push_str(",cordoned");
        }
        // A host that cannot run machines offers no capacity.
        let no_capacity = self.capacity.memory_bytes == 0 || self.role == Role::Witness;
        let ratio = |free: String, all: String| format!("{free} of {all}");
        vec![
            self.name.clone(),
            state,
            lower(format!("{:?}", self.role)),
            self.gossip.as_ref().map_or_else(|| "-".into(), |gossip| lower(format!("{:?}", gossip.raft))),
            self.gossip.as_ref().map_or_else(|| "-".into(), |gossip| gossip.version.clone()),
            if self.zone.is_empty() { "-".into() } else { self.zone.clone() },
            self.machines.to_string(),
            if no_capacity {
                "-".into()
            } else {
                ratio(human::cpu(self.free.cpu_millis.into()), human::cpu(self.capacity.cpu_millis.into()))
            },
            if no_capacity {
                "-".into()
            } else {
                ratio(human::bytes(self.free.memory_bytes), human::bytes(self.capacity.memory_bytes))
            },
            self.gossip.as_ref().and_then(|gossip| gossip.pressure).map_or_else(|| "-".into(), format_pressure),
            self.address.clone(),
            self.id.chars().take(10).collect(),
            self.gossip.as_ref().map(|it| it.kernel.clone()).filter(|it| !it.is_empty()).unwrap_or_else(|| "-".into()),
            pending_maintenance(self),
            self.dedicated_to.clone().unwrap_or_else(|| "-".into()),
            self.architecture.clone().unwrap_or_else(|| "-".into()),
        ]
    }
}

/// Formats a node's pending maintenance: `upgrade` if its version is older than this CLI's, `reboot` if OS package
/// updates require one.
fn pending_maintenance(node: &Node) -> String {
    let is_old = |version: &str| super::hosts::is_older(version, env!("CARGO_PKG_VERSION"));
    let due = node.gossip.iter().flat_map(|it| [("upgrade", is_old(&it.version)), ("reboot", it.reboot_due)]);
    let due: Vec<&str> = due.filter_map(|(what, is_due)| is_due.then_some(what)).collect();
    if due.is_empty() { "-".into() } else { due.join(",") }
}

/// Maximum number of volumes listed in a message.
const VOLUMES_SHOWN_MAX: usize = 8;

/// Lists volumes: `volume default/a`, or `volumes default/a, default/b and 3 more`.
pub(crate) fn format_volumes(names: &[String]) -> String {
    let (listed, more) = names.split_at(names.len().min(VOLUMES_SHOWN_MAX));
    let kind = if names.len() == 1 { "volume" } else { "volumes" };
    match more.len() {
        0 => format!("{kind} {}", listed.join(", ")),
        more => format!("{kind} {} and {more} more", listed.join(", ")),
    }
}

/// Formats the resource with the highest pressure.
fn format_pressure(stats: Pressure) -> String {
    let all = [("cpu", stats.cpu_percent), ("memory", stats.memory_percent), ("io", stats.io_percent)];
    match all.into_iter().max_by_key(|(_, percent)| *percent) {
        Some((name, percent @ 1..)) => format!("{name} {percent}%"),
        _ => "none".into(),
    }
}

pub(crate) async fn run(session: &mut Session, command: NodeCommand) -> Result<(), CliError> {
    let output = session.global.output;
    match command {
        NodeCommand::List(args) => print_all(session, ops::ListNodes::at().full_page().labels(&args.labels)).await,
        NodeCommand::Inspect(args) => {
            let node = session.client.call(ops::GetNode::at(&args.node)).await?;
            output::print_details(output, &node, &node.item.name)
        }
        NodeCommand::Add(args) => super::hosts::add(session, args).await,
        NodeCommand::Upgrade(args) => super::hosts::upgrade(session, args).await,
        NodeCommand::FeatureLevel(command) => super::hosts::change_level(session, command).await,
        NodeCommand::Promote(args) => super::node_role::set_role(session, &args.node, Role::Voter).await,
        NodeCommand::Demote(args) => super::node_role::set_role(session, &args.node, Role::Worker).await,
        NodeCommand::Cordon(args) => {
            let node = session.write(ops::CordonNode::at(&args.node)).await?;
            output::print_name(output, &node, &node.item.name)
        }
        NodeCommand::Uncordon(args) => {
            let node = session.write(ops::UncordonNode::at(&args.node)).await?;
            output::print_name(output, &node, &node.item.name)
        }
        NodeCommand::Drain(args) => migration::drain(session, args).await,
        NodeCommand::Update(args) => update(session, args).await,
        NodeCommand::Relocate { node } => {
            let operation =
                session.write(ops::Relocate::at().with_each(ops::RelocateQuery::NODE, node.as_deref())).await?;
            migration::follow_and_print(session, operation).await
        }
        NodeCommand::Dedicate { node, end } => dedicate(session, &node, end).await,
        NodeCommand::Balance(BalanceArgs { auto: None }) => migration::balance(session).await,
        NodeCommand::Balance(BalanceArgs { auto: Some(wanted) }) => {
            let set = session.write(ops::SetAutoBalance::at().body(&wanted)).await?;
            let after = set.after_ms.map(|after_ms| human::duration(Duration::from_millis(after_ms)));
            session.report_done(&match after {
                Some(after) => format!("automatic balancing enabled; it starts after {after} of imbalance"),
                None => "automatic balancing disabled".to_owned(),
            })
        }
        NodeCommand::Remove { node, force } => remove(session, &node, force).await,
    }
}

async fn remove(session: &mut Session, node: &str, force: bool) -> Result<(), CliError> {
    // A worker cannot look up other nodes. Ignore that here: the removal request will report that a worker may
    // not remove nodes.
    let lookup = session.client.call(ops::GetNode::at(node)).await;
    lookup.iter().for_each(|lookup| warn_of_removal(session, &lookup.item));
    let volumes = lookup.map(|lookup| lookup.item.last_copies).unwrap_or_default();
    let remove = ops::RemoveNode::at(node).with(ops::RemoveNodeQuery::FORCE, force);
    let remove = remove.with(ops::RemoveNodeQuery::REPORT, true);
    // The removal itself repeats an error of the dry run.
    let planned = session.client.call(remove.clone().dry_run(true)).await;
    let plan: Option<DataLoss> = match planned.map_err(CliError::from) {
        // The removal could still succeed, after a confirmation that names no loss.
        Err(error) if force && matches!(error.exit, Exit::Timeout | Exit::Unreachable) => return Err(error),
        planned => planned.ok(),
    };
    if plan.is_none() {
        crate::retained_volumes::warn_before_removal(session, node).await;
    }
    let lost = volumes.iter().map(|name| format!("volume {name}")).collect();
    let loss = plan.unwrap_or(DataLoss { lost, ..DataLoss::default() });
    for (verb, items) in [("has", &loss.lost), ("may have", &loss.possibly_lost)] {
        if !items.is_empty() {
            session.info(&format!("warning: {node} {verb} the only copy of {}", DataLoss::summarize(items)));
        }
    }
    if !loss.to_hand_over.is_empty() {
        session.info(&format!("{node} must first hand over {}", DataLoss::summarize(&loss.to_hand_over)));
    }
    let consequence = if loss.lost.is_empty() { "" } else { " and lose the data that only it has" };
    session.confirm(&format!("Permanently remove node {node}{consequence}"))?;
    let loss: DataLoss = session.write(remove).await?;
    session.report_done(&[vec![format!("node {node} removed")], loss.describe()].concat().join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pressure_column_shows_the_most_contended_resource() {
        let shown = |cpu_percent, memory_percent, io_percent| {
            format_pressure(Pressure { cpu_percent, memory_percent, io_percent })
        };
        assert_eq!([shown(0, 0, 0), shown(7, 0, 42), shown(100, 99, 0)], ["none", "io 42%", "cpu 100%"]);
    }

    #[test]
    fn long_volume_list_is_truncated() {
        let names = |count: usize| (0..count).map(|n| format!("default/v{n}")).collect::<Vec<_>>();
        assert_eq!(
            [format_volumes(&names(1)), format_volumes(&names(2))],
            ["volume default/v0", "volumes default/v0, default/v1"]
        );
        assert!(format_volumes(&names(11)).ends_with("default/v7 and 3 more"));
    }
}
