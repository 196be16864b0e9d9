//! `machine list`, `inspect`, `start`, `stop`, `restart`, `delete` and `firewall`. The other verbs have their own
//! modules.

pub(crate) mod create;
pub(crate) mod guest;

use clap::{Args, Subcommand};
use fabric::{ReasonCode, human};
use smartnode_api_types::ops::{self, Call, DryRun, JsonOperation};
use smartnode_api_types::types::{Desired, Firewall, List, Machine, MachineSpec, MachineState};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::units;

use self::create::CreateArgs;
use super::arg_error::ArgError;
use super::copy::{self, CopyArgs};
use super::flags::{ListArgs, Output};
use super::lists::list_all;
use super::migration::{self, MoveArgs};
use super::output::{self, Row};
use super::session::Session;
use super::streams::{self, LogsArgs};
use super::terminal::{self, ExecArgs};
use super::top::{self, TopArgs};
use super::update::{self, UpdateArgs};
use super::waiting::{allow_for_shutdown, wait_for_machine, wait_for_restart, wait_for_stop, warn_if_over_budget};
use super::{disk, image};

/// Maximum length of a state reason in `machine list`. `machine inspect` shows the full text.
const REASON_CHARS_MAX: usize = 80;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum MachineCommand {
    /// Create and start a machine
    Create(Box<CreateArgs>),
    /// List machines
    #[command(visible_aliases = ["ls", "ps"])]
    List(MachineListArgs),
    /// Show a machine's spec, node and state
    #[command(alias = "describe")]
    Inspect(MachineName),
    /// Update a machine
    ///
    /// Options marked (live) apply without a restart. Use --dry-run to see whether a change restarts the machine.
    Update(Box<UpdateArgs>),
    /// Show the resource usage of machines
    #[command(visible_alias = "stats")]
    Top(TopArgs),
    /// Start machines
    ///
    /// With a service's name, acts as `service start`.
    Start(MachineNames),
    /// Stop machines and keep their disks
    ///
    /// With a service's name, acts as `service stop`.
    Stop {
        #[command(flatten)]
        machines: MachineNames,
        /// Kill a container or power off a VM immediately, even during a shutdown; unsaved data is lost
        #[arg(short, long)]
        force: bool,
    },
    /// Restart machines
    ///
    /// With a service's name, acts as `service restart`.
    Restart(MachineNames),
    /// Delete machines and their disks
    #[command(visible_alias = "rm")]
    Delete(DeleteArgs),
    /// Run a command in a machine
    ///
    /// Exits with the command's exit code.
    Exec(ExecArgs),
    /// Attach to the input and output of a machine's main process
    #[command(visible_alias = "attach")]
    Console(MachineName),
    /// Copy files to or from a machine, even a stopped one
    Cp(CopyArgs),
    /// Show a machine's logs
    Logs(LogsArgs),
    /// Forward a local TCP port to a machine on any node
    #[command(visible_alias = "port-forward")]
    Forward {
        /// Name of the machine.
        name: String,
        /// Local port and machine port; LOCAL defaults to PORT, and 0 picks a free port
        #[arg(value_name = "[LOCAL:]PORT", value_parser = units::parse_forward)]
        ports: (u16, u16),
    },
    /// Move a machine and its disk to another node
    ///
    /// The machine keeps running while its disk is copied, and stops briefly for the final sync.
    Move(MoveArgs),
    /// Show or replace a machine's firewall rules
    ///
    /// A machine's rules are evaluated before the rules of its networks.
    Firewall {
        /// Name of the machine.
        name: String,
        /// Complete list of rules, such as "allow in tcp 80,443 from 10.0.0.0/24" or "deny out any to tag role=db"
        #[arg(value_name = "RULE")]
        rules: Vec<String>,
        /// Remove all rules
        #[arg(long, conflicts_with = "rules")]
        clear: bool,
    },
}

#[derive(Debug, Args)]
pub struct MachineName {
    /// Name of the machine.
    pub name: String,
}

#[derive(Debug, Args)]
pub struct MachineNames {
    /// Names of the machines.
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
}

#[derive(Debug, Args)]
pub struct DeleteArgs {
    #[command(flatten)]
    pub machines: MachineNames,
    /// Skip the confirmation prompt (same as --yes)
    #[arg(short, long)]
    pub force: bool,
}

#[derive(Debug, Default, Args)]
pub struct MachineListArgs {
    #[command(flatten)]
    pub list: ListArgs,
    /// Filter by state
    #[arg(long, value_name = "STATE", value_parser = parse_state)]
    pub state: Option<MachineState>,
    /// Filter by node name or ID
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// No effect: stopped machines are always listed
    #[arg(short, long, hide = true)]
    pub all: bool,
}

fn parse_state(text: &str) -> Result<MachineState, ArgError> {
    serde_json::from_value(serde_json::Value::String(text.to_owned())).map_err(|_| {
        ArgError::Expected("pending, preparing, running, frozen, restarting, stopped, exited, failed or unknown")
    })
}

impl Row for Machine {
    const COLUMNS: &'static [&'static str] =
        &["name", "state", "health", "node", "image", "reserved", "memory", "restarts", "created", "ports"];
    fn has_hidden_node(&self) -> bool {
        // Scripts rely on the positions of the columns.
        std::io::IsTerminal::is_terminal(&std::io::stdout())
            && self.placement.as_ref().is_some_and(|placement| placement.node == output::HIDDEN_NODE)
    }
    fn cells(&self, now_ms: u64) -> Vec<String> {
        let is_stopping = self.status.state == MachineState::Running && self.desired != Desired::Running;
        let mut state =
            if is_stopping { "stopping".to_owned() } else { format!("{:?}", display_state(self)).to_lowercase() };
        if let Some(to) = self.placement.as_ref().and_then(|placement| placement.moving_to.as_ref()) {
            state.push_str(&format!(" (moving to {to})"));
        } else if let Some(why) = self.status.reason.as_ref().or_else(|| {
            // The reason for an earlier wait no longer applies to a running machine.
            self.waiting.as_ref().filter(|_| self.status.state != MachineState::Running)
        }) {
            // A machine that was stopped during its back-off does not restart.
            let restart =
                ReasonCode::RestartAfter.parameters_in(why).filter(|_| self.status.state == MachineState::Stopped);
            let why = restart.map_or(why.as_str(), |parameters| parameters[0]);
            state = match why.starts_with(&format!("{state} ")) {
                true => truncate_reason(why),
                false => format!("{state} ({})", truncate_reason(why)),
            };
        }
        if let Some(note) = disk::state_note(self, now_ms) {
            state.push_str(&format!(" ({note})"));
        }
        let health = self.status.health.filter(|_| self.status.state == MachineState::Running && !is_stopping);
        let limit = self.spec.burst_memory_bytes.map(|limit| format!("/{}", human::bytes(limit)));
        // The state already has the cause while the machine is down.
        let last_exit = self.status.last_exit.as_deref().filter(|_| self.status.state == MachineState::Running);
        let last_exit = last_exit.map(|why| format!(" ({})", truncate_reason(why)));
        vec![
            self.name.clone(),
            state,
            health.map_or_else(|| "-".into(), |health| format!("{health:?}").to_lowercase()),
            self.placement.as_ref().map_or_else(|| "-".into(), |placement| placement.node.to_string()),
            self.image_reference.as_deref().map_or_else(|| self.spec.image.clone(), image::short_reference),
            format!("{}, {}", human::cpu(self.spec.cpu_millis.into()), human::bytes(self.spec.memory_bytes)),
            format!("{}{}", format_used_memory(self), limit.unwrap_or_default()),
            format!("{}{}", self.status.restarts, last_exit.unwrap_or_default()),
            human::age(now_ms, self.created_ms),
            format_endpoints(self),
        ]
    }
}

/// The state to display. A newly scheduled machine is shown as preparing instead of unknown, because its node reports
/// no state until the image and disk are ready.
fn display_state(machine: &Machine) -> MachineState {
    let is_new = machine.placement.as_ref().is_some_and(|placement| !placement.confirmed);
    match machine.status.state {
        MachineState::Unknown if is_new && machine.desired == Desired::Running => MachineState::Preparing,
        state => state,
    }
}

/// Truncates a reason. A long one, such as health check output, would widen the whole table.
fn truncate_reason(why: &str) -> String {
    match why.char_indices().nth(REASON_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &why[..end]),
        None => why.to_owned(),
    }
}

/// Formats published ports in command-line syntax, or `-` if there are none.
pub(crate) fn format_ports(spec: &MachineSpec) -> String {
    let ports: Vec<String> = spec.publish.iter().map(ToString::to_string).collect();
    if ports.is_empty() { "-".into() } else { ports.join(", ") }
}

/// The published ports, and the addresses that a guest has leased on its LANs.
fn format_endpoints(machine: &Machine) -> String {
    let leased = machine.interfaces.iter().filter(|it| it.dhcp).flat_map(|it| &it.addresses);
    let ports = machine.spec.publish.iter().map(ToString::to_string);
    let endpoints: Vec<String> = ports.chain(leased.map(|address| format!("{address}:*"))).collect();
    if endpoints.is_empty() { "-".into() } else { endpoints.join(", ") }
}

/// The memory in use, or `-` if the machine is not running.
pub(crate) fn format_used_memory(machine: &Machine) -> String {
    Some(machine.status.memory_bytes).filter(|used| *used > 0).map_or_else(|| "-".into(), human::bytes)
}

/// Returns the exit code, which for `exec` is the remote command's.
pub(crate) async fn run(session: &mut Session, command: MachineCommand) -> Result<u8> {
    match command {
        MachineCommand::Create(args) => {
            let CreateArgs { name, image, flags, command } = *args;
            create::create(session, name, &image, flags, command).await
        }
        MachineCommand::List(args) => list(session, args).await,
        MachineCommand::Inspect(args) => {
            let mut machine = session.client.call(ops::GetMachine::at(session.tenant(), &args.name)).await?;
            crate::folder_names::apply(session, &mut machine.item.spec.folders).await;
            output::print_details(session.global.output, &machine, &machine.item.name)
        }
        MachineCommand::Update(args) => update::run(session, *args).await,
        MachineCommand::Top(args) => top::run(session, args).await,
        MachineCommand::Start(args) => apply_all(session, &args.names, MachineAction::Start).await,
        MachineCommand::Stop { machines, force } => {
            let action = if force { MachineAction::Kill } else { MachineAction::Stop };
            apply_all(session, &machines.names, action).await
        }
        MachineCommand::Restart(args) => apply_all(session, &args.names, MachineAction::Restart).await,
        MachineCommand::Delete(args) => delete(session, &args).await,
        MachineCommand::Exec(args) => return terminal::exec(session, args).await,
        MachineCommand::Console(args) => terminal::console(session, &args.name).await,
        MachineCommand::Cp(args) => {
            let result = copy::run(session, args).await;
            terminal::check_revocation(session, result).await
        }
        MachineCommand::Logs(args) => streams::run_logs(session, args).await,
        MachineCommand::Forward { name, ports } => {
            // Fail now if the machine does not exist, instead of at the first forwarded connection.
            session.client.call(ops::GetMachine::at(session.tenant(), &name)).await?;
            streams::run_forward(session, &name, ports).await
        }
        MachineCommand::Firewall { name, rules, clear: false } if rules.is_empty() => {
            let machine = session.client.call(ops::GetMachine::at(session.tenant(), &name)).await?;
            let rules = &machine.item.spec.firewall;
            output::print_object(session.global.output, rules, &machine.item.name, || output::join_lines(rules))
        }
        MachineCommand::Firewall { name, rules, .. } => {
            let machine =
                session.write(ops::SetMachineFirewall::at(session.tenant(), &name).body(&Firewall { rules })).await?;
            output::print_name(session.global.output, &machine, &machine.name)
        }
        MachineCommand::Move(args) => migration::run(session, args).await,
    }?;
    Ok(0)
}

impl MachineListArgs {
    pub(crate) fn to_call(&self, tenant: &str) -> Call<ops::ListMachines> {
        let state = self.state.map(|state| format!("{state:?}").to_lowercase());
        let call = ops::ListMachines::at(tenant).full_page().labels(&self.list.labels);
        call.with_each(ops::ListOptions::STATE, state.as_deref())
            .with_each(ops::ListOptions::NODE, self.node.as_deref())
    }
}

pub(crate) async fn list(session: &mut Session, args: MachineListArgs) -> Result<()> {
    let machines = list_all(session, args.to_call(session.tenant())).await?;
    print_list(session, machines).await
}

/// Prints machines. A table shows draining replicas as stopping, which only their services report.
pub(crate) async fn print_list(session: &mut Session, mut machines: List<Machine>) -> Result<()> {
    if session.global.output == Output::Table
// An unreachable node would delay the second request too.
&& machines.unreachable.is_empty()
&& machines.items.iter().any(|machine| machine.spec.labels.contains_key(fabric::model::SERVICE_LABEL))
&& let Ok(services) = list_all(session, ops::ListServices::at(session.tenant()).full_page()).await
    {
        for replica in services.items.iter().flat_map(|service| &service.machines).filter(|replica| replica.leaving) {
            if let Some(machine) = machines.items.iter_mut().find(|machine| machine.name == replica.name) {
                machine.desired = Desired::Deleted;
            }
        }
    }
    output::print_list(session.global.output, &machines)
}

/// Actions that can apply to several machines.
#[derive(Debug, Clone, Copy)]
enum MachineAction {
    Start,
    Stop,
    Kill,
    Restart,
    Delete,
}

/// Applies an action to each machine in turn. Continues after most failures and returns the last error. Several
/// machines are printed as a list, a single one as an object.
async fn apply_all(session: &mut Session, names: &[String], verb: MachineAction) -> Result<()> {
    if let [name] = names {
        let machine = apply(session, name, verb).await?;
        return output::print_name(session.global.output, &machine, &machine.name);
    }
    let (mut done, mut failed) = (Vec::new(), None::<CliError>);
    for name in names {
        match apply(session, name, verb).await {
            Ok(machine) => done.push(machine),
            Err(error) => {
                let is_fatal = matches!(error.exit, Exit::Interrupted | Exit::Unreachable);
                if let Some(earlier) = failed.replace(error) {
                    output::print_error(&earlier, session.global.quiet);
                }
                if is_fatal {
                    break;
                }
            }
        }
    }
    let printed: Vec<String> = done.iter().map(|machine| machine.name.clone()).collect();
    if !printed.is_empty() {
        output::print_names(session.global.output, &done, &printed)?;
    }
    failed.map_or(Ok(()), Err)
}

async fn apply(session: &mut Session, name: &str, verb: MachineAction) -> Result<Machine> {
    match verb {
        MachineAction::Start => {
            set_desired_state(session, name, ops::StartMachine::at(session.tenant(), name), "running").await
        }
        MachineAction::Stop => {
            set_desired_state(session, name, ops::StopMachine::at(session.tenant(), name), "stopped").await
        }
        MachineAction::Kill => {
            let machine = session
                .write(ops::StopMachine::at(session.tenant(), name).with(ops::StopMachineQuery::FORCE, true))
                .await?;
            let stopped = if session.should_wait() { wait_for_machine(session, name, "stopped").await? } else { None };
            Ok(stopped.unwrap_or(machine))
        }
        MachineAction::Restart => restart(session, name).await,
        MachineAction::Delete => {
            let machine = session.write(ops::DeleteMachine::at(session.tenant(), name)).await?;
            crate::route_changes::warn(session, &machine.spec.domains, &[]).await;
            if session.should_wait() {
                allow_for_shutdown(session, &machine.spec);
                wait_for_machine(session, name, "gone").await?;
            }
            Ok(machine)
        }
    }
}

async fn set_desired_state(
    session: &mut Session,
    name: &str,
    call: Call<impl DryRun + JsonOperation<Output = Machine>>,
    target_state: &str,
) -> Result<Machine> {
    let machine: Machine = session.write(call).await?;
    match session.should_wait() {
        true if machine.desired == Desired::Stopped => wait_for_stop(session, machine).await,
        true => Ok(wait_for_machine(session, name, target_state).await?.unwrap_or(machine)),
        false => {
            warn_if_over_budget(session, &machine);
            Ok(machine)
        }
    }
}

async fn restart(session: &mut Session, name: &str) -> Result<Machine> {
    let before = session.client.call(ops::GetMachine::at(session.tenant(), name)).await?;
    let machine = session.write(ops::RestartMachine::at(session.tenant(), name)).await?;
    if session.should_wait() {
        return wait_for_restart(session, &before.item).await;
    }
    warn_if_over_budget(session, &machine);
    Ok(machine)
}

async fn delete(session: &mut Session, args: &DeleteArgs) -> Result<()> {
    let names = &args.machines.names;
    let (which, disks) = match &names[..] {
        [name] => (format!("machine {name}"), "its disk"),
        names => (format!("machines {}", names.join(", ")), "their disks"),
    };
    if !args.force {
        session.confirm(&format!("Delete {which} and {disks} from tenant {}", session.global.tenant()))?;
    }
    apply_all(session, names, MachineAction::Delete).await
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn scheduled(confirmed: bool, state: &str, reason: Option<&str>) -> Machine {
        let placement =
            json!({"node": "n1", "node_id": "", "epoch": 1, "since_ms": 1, "confirmed": confirmed, "fresh": false});
        let status = json!({
            "state": state, "reason": reason, "restarts": 0, "cpu_micros": 0, "memory_bytes": 0, "memory_floor": ""
        });
        let machine: Value = json!({
            "id": "", "tenant": "default", "name": "web", "spec": {"image": "http"}, "image_digest": "",
            "desired": "running", "placement": placement, "status": status, "created_ms": 1, "revision": 1
        });
        serde_json::from_value(machine).unwrap()
    }

    fn state_cell(confirmed: bool, state: &str, reason: Option<&str>) -> String {
        scheduled(confirmed, state, reason).cells(2)[1].clone()
    }

    #[test]
    fn stopping_and_stopped_machines_show_no_stale_status() {
        let machine = Machine { desired: Desired::Deleted, ..scheduled(true, "running", None) };
        assert_eq!(machine.cells(2)[1], "stopping");
        let reason = Some("exited with code 1; restart 4 in 800ms");
        assert_eq!(state_cell(true, "stopped", reason), "stopped (exited with code 1)");
        assert!(state_cell(true, "restarting", reason).contains("restart 4"));
    }

    #[test]
    fn row_shows_health_memory_and_last_exit() {
        let mut machine = scheduled(true, "running", None);
        machine.status.health = Some(smartnode_api_types::types::Health::Starting);
        (machine.status.memory_bytes, machine.spec.burst_memory_bytes) = (100 << 20, Some(128 << 20));
        (machine.status.restarts, machine.status.last_exit) = (3, Some("out of memory".into()));
        let cells = machine.cells(2);
        assert_eq!(cells[1..3], ["running", "starting"]);
        assert_eq!(cells[6..8], ["100 MiB/128 MiB", "3 (out of memory)"]);
        assert_eq!(state_cell(true, "exited", Some("exited with code 0")), "exited with code 0");
    }

    #[test]
    fn state_column_shows_preparing_and_truncates_reasons() {
        assert_eq!(state_cell(false, "unknown", None), "preparing");
        assert_eq!(state_cell(true, "unknown", None), "unknown");
        let reason = "ü".repeat(200);
        assert_eq!(
            state_cell(true, "running", Some(&reason)),
            format!("running ({}...)", "ü".repeat(REASON_CHARS_MAX))
        );
    }
}
