//! `machine move`, and the output of all operations that move machines, such as drains.

use std::time::Duration;

use clap::Args;
use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{DrainNode, MachineMove, MoveMachine, Operation, OperationState, VolumeMove};
use smartnode_settings::error::{CliError, Exit};
use smartnode_settings::units;

use super::flags::Output;
use super::output;
use super::session::Session;

/// Added to the default timeout, since planned moves wait for replicas and jobs.
const PLANNED_MOVES_TIMEOUT_MS: u64 = 2 * 3_600_000;

#[derive(Debug, Args)]
pub struct DrainArgs {
    /// Node name or ID
    node: String,
    /// Leave pinned machines on the node instead of failing
    #[arg(long)]
    keep_pinned: bool,
    #[command(flatten)]
    budget: BudgetArgs,
}

#[derive(Debug, Args)]
pub(crate) struct BudgetArgs {
    /// Reboot virtual machines on their new nodes instead of migrating them live
    #[arg(long)]
    pub(crate) cold: bool,
    /// Number of replicas per service that may be unavailable [default: each service's own setting]
    #[arg(long, value_name = "N")]
    max_unavailable: Option<u32>,
    /// Time for running jobs to finish before they restart on another node [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    job_timeout: Option<Duration>,
    /// Accept downtime for services that cannot move without it
    #[arg(long)]
    force: bool,
}

impl BudgetArgs {
    pub(crate) fn is_set(&self) -> bool {
        self.cold || self.force || self.max_unavailable.is_some() || self.job_timeout.is_some()
    }

    pub(crate) fn options(&self, keep_pinned: bool) -> DrainNode {
        let job_timeout_ms = self.job_timeout.map(|timeout| timeout.as_millis() as u64);
        DrainNode {
            force: self.force,
            keep_pinned,
            cold: self.cold,
            max_unavailable: self.max_unavailable,
            job_timeout_ms,
        }
    }
}

#[derive(Debug, Clone, Args)]
pub struct MoveArgs {
    /// Name of the machine.
    pub name: String,
    /// Destination node, by name or ID [default: chosen by the scheduler]
    #[arg(long, value_name = "NODE")]
    pub to: Option<String>,
    /// Keep syncing, for up to five minutes, until the expected downtime is below this limit
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration)]
    pub max_outage: Option<Duration>,
    /// Keep the machine's service available, as a drain does; the machine may be replaced instead of moved
    #[arg(long)]
    pub graceful: bool,
    /// Reboot a virtual machine on the destination instead of migrating it live
    #[arg(long)]
    pub cold: bool,
    /// Cancel the move in progress; the machine stays on its current node
    #[arg(long, conflicts_with_all = ["to", "max_outage", "graceful", "cold"])]
    pub cancel: bool,
}

pub(crate) async fn run(session: &mut Session, args: MoveArgs) -> Result<(), CliError> {
    let site = session.client.site.take();
    if args.cancel && site.is_some() {
        return Err(CliError::new(Exit::Usage, "--cancel applies only to moves within a site")
            .hint("to cancel a move between sites, delete its standby: smartnode standby delete NAME"));
    }
    if args.cancel {
        let machine = session.write(ops::CancelMove::at(session.tenant(), &args.name)).await?;
        return output::print_name(session.global.output, &machine, &machine.name);
    }
    let max_outage_ms = args.max_outage.map(|limit| limit.as_millis() as u64);
    let body = MoveMachine { to: args.to, max_outage_ms, graceful: args.graceful, cold: args.cold, site };
    let operation = session.write(ops::MoveMachine::at(session.tenant(), &args.name).body(&body)).await?;
    if body.site.is_some() {
        return super::site::standbys::follow(session, operation).await;
    }
    follow_and_print(session, operation).await
}

/// Lets the command wait for planned moves, unless it has `--timeout`.
pub(crate) fn extend_timeout(session: &mut Session, job_timeout_ms: Option<u64>) {
    session.global.allow_for_shutdown(Some(PLANNED_MOVES_TIMEOUT_MS.saturating_add(job_timeout_ms.unwrap_or(0))));
}

/// `node drain`.
pub(crate) async fn drain(session: &mut Session, args: DrainArgs) -> Result<(), CliError> {
    let options = args.budget.options(args.keep_pinned);
    let operation = session.write(ops::DrainNode::at(&args.node).body(&Some(options))).await?;
    extend_timeout(session, options.job_timeout_ms);
    follow_and_print(session, operation).await
}

/// `node balance`.
pub(crate) async fn balance(session: &mut Session) -> Result<(), CliError> {
    let operation = session.write(ops::Balance::at()).await?;
    extend_timeout(session, None);
    follow_and_print(session, operation).await
}

/// Prints the id of an operation that moves machines, or its plan after a dry run. With `--wait`, follows the operation
/// first.
pub(crate) async fn follow_and_print(session: &mut Session, operation: Operation) -> Result<(), CliError> {
    let operation = if session.should_wait() { session.follow_operation(operation).await? } else { operation };
    let dry_run = session.global.dry_run;
    operation.notes.iter().for_each(|note| session.info(note));
    // Machines that share volumes move together, so list them all.
    if !dry_run && (operation.kind == "move" || operation.moves.len() == 1) {
        let lines = operation.moves.iter().filter_map(|migration| describe_destination(migration, operation.state));
        lines.for_each(|line| session.info(&line));
    }
    if dry_run && operation.moves.is_empty() && operation.volumes.is_empty() && session.global.output == Output::Table {
        session.info("no machine would move");
        return Ok(());
    }
    output::print_object(session.global.output, &operation, &operation.id, || match &operation.moves[..] {
        _ if !dry_run => format!("{}\n", operation.id),
        [first, ..] if !first.checks.is_empty() => describe_plan(first),
        moves => plan_table(moves, &operation.volumes),
    })?;
    if dry_run {
        return super::dry_run::check_moves(&operation);
    }
    let has_moves = operation.moves.iter().any(|it| it.reason.is_none());
    if let Some(outcome) = describe_outcome(&operation.kind, &operation.subject, operation.state, has_moves) {
        session.info(&crate::hints::with_global_options(&outcome));
    }
    Ok(())
}

/// The last line of a drain or a rebalancing.
fn describe_outcome(kind: &str, node: &str, state: OperationState, has_moves: bool) -> Option<String> {
    use OperationState::{Done, Running};
    Some(match (kind, state) {
        ("drain", Done) => format!("{node} is drained; to use it again: smartnode node uncordon {node}"),
        ("drain", Running) => format!("draining {node} in the background; to see what blocks it: smartnode status"),
        ("balance", Done) if has_moves => "balancing finished; to see the result: smartnode node list".to_owned(),
        ("balance", Done) => "balancing finished; no machine was moved".to_owned(),
        ("balance", Running) => "balancing in the background; to see the result: smartnode node list".to_owned(),
        _ => return None,
    })
}

fn describe_destination(migration: &MachineMove, state: OperationState) -> Option<String> {
    let (machine, to) = (&migration.machine, migration.to.as_ref()?);
    let is_hidden = *to == fabric::HIDDEN;
    let to = if is_hidden { "another node".to_owned() } else { to.to_string() };
    match state {
        OperationState::Running if is_hidden => Some(format!("moving {machine} to {to}")),
        OperationState::Running => Some(format!("moving {machine} from {} to {to}", migration.from)),
        OperationState::Done => Some(match &migration.replaced_by {
            Some(new) => format!("{machine} was replaced by {new} on {to}"),
            None => format!("{machine} moved to {to}"),
        }),
        OperationState::Failed | OperationState::Cancelled => None,
    }
}

/// Describes a planned move, with the results of all its checks.
fn describe_plan(planned: &MachineMove) -> String {
    let outage = planned.predicted_outage_ms.map(|ms| human::duration(Duration::from_millis(ms)));
    let mut text = format!("{} would move", planned.machine);
    if planned.from == fabric::HIDDEN {
        text.push_str(" to another node");
    } else {
        text.push_str(&format!(" from {}", planned.from));
        text.extend(planned.to.iter().map(|to| format!(" to {to}")));
    }
    text.extend(planned.transfer_bytes.map(|bytes| format!(": {} to transfer", human::bytes(bytes))));
    text.extend(outage.map(|outage| format!(", about {outage} of downtime")));
    text.push('\n');
    for check in &planned.checks {
        let mark = if check.passed { "ok" } else { "no" };
        text.push_str(&format!("  {mark}  {:<8} {}\n", check.name, check.reason));
    }
    text
}

fn plan_table(moves: &[MachineMove], volumes: &[VolumeMove]) -> String {
    let row = |planned: &MachineMove| {
        let name = format!("{}/{}", planned.tenant, planned.machine);
        let to = planned.to.as_deref().unwrap_or("-").to_owned();
        vec![name, planned.from.to_string(), to, planned.reason.clone().unwrap_or_default()]
    };
    let volume_row = |planned: &VolumeMove| {
        let name = format!("{}/{}", planned.tenant, planned.volume);
        let (to, why) = (planned.to.as_deref().unwrap_or("-").to_owned(), planned.reason.as_deref());
        vec![name, planned.from.to_string(), to, why.map_or("volume".into(), |why| format!("volume: {why}"))]
    };
    let rows: Vec<_> = moves.iter().map(row).chain(volumes.iter().map(volume_row)).collect();
    output::format_table(&["machine", "from", "to", "note"], &rows)
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::types::MoveCheck;

    use super::*;

    fn planned_move(to: Option<&str>) -> MachineMove {
        MachineMove {
            tenant: "default".into(),
            machine: "db".into(),
            from: "n1".into(),
            to: to.map(Into::into),
            ..MachineMove::default()
        }
    }

    #[test]
    fn drain_is_reported_as_finished_only_when_it_is() {
        let describe = |state| describe_outcome("drain", "n2", state, true);
        assert!(describe(OperationState::Done).unwrap().starts_with("n2 is drained"));
        assert!(describe(OperationState::Running).unwrap().starts_with("draining n2 in the background"));
        assert_eq!(describe(OperationState::Failed), None);
    }

    #[test]
    fn move_reports_its_destination() {
        let describe = |state| describe_destination(&planned_move(Some("n2")), state);
        assert_eq!(describe(OperationState::Running).as_deref(), Some("moving db from n1 to n2"));
        assert_eq!(describe(OperationState::Done).as_deref(), Some("db moved to n2"));
        assert_eq!(
            (describe(OperationState::Failed), describe_destination(&planned_move(None), OperationState::Done)),
            (None, None)
        );
    }

    #[test]
    fn dry_run_shows_transfer_size_outage_and_checks() {
        let check = |name: &str, passed| MoveCheck { name: name.into(), passed, reason: "so it is".into() };
        let db_move = MachineMove {
            transfer_bytes: Some(3 << 30),
            predicted_outage_ms: Some(60),
            checks: vec![check("room", true), check("path", false)],
            ..planned_move(Some("n2"))
        };
        let expected = "db would move from n1 to n2: 3 GiB to transfer, about 60ms of downtime\n  ok  room     so it is\n  no  path     so it is\n";
        assert_eq!(describe_plan(&db_move), expected);
        let hidden = MachineMove { from: fabric::HIDDEN.into(), ..planned_move(Some(fabric::HIDDEN)) };
        assert_eq!(describe_plan(&hidden), "db would move to another node\n");
    }

    #[test]
    fn plan_lists_machines_without_a_destination() {
        let stuck = MachineMove { reason: Some("no node is free".into()), ..planned_move(None) };
        let expected = "MACHINE     FROM  TO  NOTE\ndefault/db  n1    n2\ndefault/db  n1    -   no node is free\n";
        assert_eq!(plan_table(&[planned_move(Some("n2")), stuck], &[]), expected);
        let volume =
            VolumeMove { volume: "data".into(), from: "n1".into(), to: Some("n2".into()), ..VolumeMove::default() };
        assert!(plan_table(&[], &[volume]).ends_with("n1    n2  volume\n"));
    }
}
