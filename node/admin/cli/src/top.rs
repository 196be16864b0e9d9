//! `machine top`: current resource usage of machines, next to their guarantees and limits.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use fabric::human;
use serde::Serialize;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{Machine, MachineState};
use smartnode_settings::error::CliError;
use smartnode_settings::units;
use tokio::time::Instant;

use super::flags::{ListArgs, Output};
use super::lists::list_all;
use super::output;
use super::session::Session;
use super::tenant_scope::{listed_tenants, qualified_name};

/// Moves the cursor to the upper left corner.
const CURSOR_HOME: &str = "\u{1b}[H";
const CLEAR_LINE_END: &str = "\u{1b}[K";
const CLEAR_BELOW: &str = "\u{1b}[J";
const CLEAR_SCREEN: &str = "\u{1b}[2J";
/// Delay between the first two samples, which are both needed to compute CPU usage.
const FIRST_INTERVAL: Duration = Duration::from_millis(500);

const COLUMNS: [&str; 8] = ["name", "node", "cpu", "guaranteed", "limit", "memory", "guaranteed", "limit"];

#[derive(Debug, Args)]
pub struct TopArgs {
    /// Machine or service names [default: all running machines]
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    /// The services among the names, once `targets` has moved them here.
    #[arg(skip)]
    pub services: Vec<String>,
    #[command(flatten)]
    list: ListArgs,
    /// Refresh interval
    #[arg(long = "interval", value_name = "DURATION", value_parser = units::parse_duration, default_value = "2s")]
    pub every: Duration,
    /// Print one sample and exit
    #[arg(long, visible_alias = "no-stream")]
    once: bool,
    /// Show the usage history for this period, at most 7d; without names, for all machines of the tenant
    #[arg(long, value_name = "DURATION", value_parser = units::parse_duration, conflicts_with = "labels")]
    since: Option<Duration>,
}

impl TopArgs {
    /// Whether no machine filter or measurement option was given.
    pub fn has_no_options(&self) -> bool {
        self.has_no_names() && self.list.labels.is_empty() && !self.once && self.since.is_none()
    }

    fn has_no_names(&self) -> bool {
        self.names.is_empty() && self.services.is_empty()
    }

    /// Whether the names select a machine. Service names refer to `tenant`.
    fn selects(&self, tenant: &str, machine: &Machine) -> bool {
        let service = machine.spec.labels.get(fabric::model::SERVICE_LABEL).filter(|_| machine.tenant == tenant);
        self.has_no_names()
            || self.names.contains(&machine.name)
            || service.is_some_and(|it| self.services.contains(it))
    }
}

#[derive(Debug, Clone, PartialEq, Serialize)]
struct MachineUsage {
    name: String,
    node: String,
    /// `None` if there is no usable previous sample, for example after a restart.
    cpu_millis: Option<u64>,
    guaranteed_cpu_millis: u32,
    burst_cpu_millis: Option<u32>,
    memory_bytes: u64,
    guaranteed_memory_bytes: u64,
    burst_memory_bytes: Option<u64>,
}

impl MachineUsage {
    /// `before` is the machine's total CPU time, in microseconds, at the previous sample. `elapsed` is the time since
    /// that sample.
    fn new(machine: &Machine, before: Option<u64>, elapsed: Duration) -> Self {
        let used = before.and_then(|before| machine.status.cpu_micros.checked_sub(before));
        let elapsed_micros = elapsed.as_micros().max(1);
        MachineUsage {
            name: machine.name.clone(),
            node: machine.placement.as_ref().map_or_else(String::new, |placement| placement.node.to_string()),
            cpu_millis: used.map(|used| (u128::from(used) * 1000 / elapsed_micros) as u64),
            guaranteed_cpu_millis: machine.spec.cpu_millis,
            burst_cpu_millis: machine.spec.burst_cpu_millis,
            memory_bytes: machine.status.memory_bytes,
            guaranteed_memory_bytes: machine.spec.memory_bytes,
            burst_memory_bytes: machine.spec.burst_memory_bytes,
        }
    }

    fn cells(&self) -> Vec<String> {
        let all = || "all".to_owned();
        vec![
            self.name.clone(),
            self.node.clone(),
            self.cpu_millis.map_or_else(|| "-".into(), human::cpu),
            human::cpu(self.guaranteed_cpu_millis.into()),
            self.burst_cpu_millis.map_or_else(all, |cap| human::cpu(cap.into())),
            human::bytes(self.memory_bytes),
            human::bytes(self.guaranteed_memory_bytes),
            self.burst_memory_bytes.map_or_else(all, human::bytes),
        ]
    }
}

/// Computes the usage of the running machines, busiest first. `before` maps machine IDs to their CPU time at the
/// previous sample.
fn compute_usage(machines: &[Machine], before: &BTreeMap<String, u64>, elapsed: Duration) -> Vec<MachineUsage> {
    let is_running = |machine: &&Machine| machine.status.state == MachineState::Running;
    let mut usages: Vec<MachineUsage> = machines
        .iter()
        .filter(is_running)
        .map(|machine| MachineUsage::new(machine, before.get(&machine.id).copied(), elapsed))
        .collect();
    usages.sort_by(|a, b| (b.cpu_millis, b.memory_bytes, &a.name).cmp(&(a.cpu_millis, a.memory_bytes, &b.name)));
    usages
}

/// Lists the machines of all tenants in scope, with qualified names.
pub(crate) async fn list_machines(
    session: &mut Session,
    tenants: &[String],
    labels: &[String],
) -> Result<Vec<Machine>, CliError> {
    let mut all = Vec::new();
    for tenant in tenants {
        for mut machine in list_all(session, ops::ListMachines::at(tenant).full_page().labels(labels)).await?.items {
            machine.name = qualified_name(session, tenant, &machine.name);
            all.push(machine);
        }
    }
    Ok(all)
}

/// `machine top`, which covers one tenant like the other `machine` commands.
pub(crate) async fn run(session: &mut Session, args: TopArgs) -> Result<(), CliError> {
    session.global.tenant = Some(session.global.tenant().to_owned());
    print_usage(session, args).await
}

/// Runs until it is interrupted, or until the reader closes the pipe.
pub(crate) async fn print_usage(session: &mut Session, args: TopArgs) -> Result<(), CliError> {
    if let Some(since) = args.since {
        return super::usage_history::run(session, &args.names, &args.services, since).await;
    }
    let redraw_in_place = !args.once && session.global.output == Output::Table && std::io::stdout().is_terminal();
    let (mut before, mut sampled_at, mut first) = (BTreeMap::new(), Instant::now(), true);
    loop {
        let tenants = listed_tenants(session, "machine").await?;
        let mut machines = list_machines(session, &tenants, &args.list.labels).await?;
        let is_missing = |name: &&String| machines.iter().all(|machine| machine.name != **name);
        let check_names = first && args.list.labels.is_empty();
        if let Some(missing) = args.names.iter().find(is_missing).filter(|_| check_names) {
            return Err(Failure::not_found("machine", missing).into());
        }
        machines.retain(|machine| args.selects(session.tenant(), machine));
        let since = sampled_at.elapsed();
        sampled_at = Instant::now();
        let usage = compute_usage(&machines, &before, since);
        before = machines.into_iter().map(|machine| (machine.id, machine.status.cpu_micros)).collect();
        if std::mem::take(&mut first) {
            if redraw_in_place {
                output::try_write(anstream::stdout(), CLEAR_SCREEN)?;
            } else if !args.once && session.global.output == Output::Table {
                session.info("sampling until interrupted; for one sample, add --once");
            }
            tokio::time::sleep(FIRST_INTERVAL).await;
            continue;
        }
        if !print_sample(session.global.output, &usage, redraw_in_place)? || args.once {
            return Ok(());
        }
        tokio::time::sleep(args.every).await;
    }
}

/// Prints one measurement. Returns false when the reader has closed the pipe.
fn print_sample(output: Output, usages: &[MachineUsage], redraw_in_place: bool) -> Result<bool, CliError> {
    let rows: Vec<_> = usages.iter().map(MachineUsage::cells).collect();
    let is_hidden = std::io::stdout().is_terminal() && usages.iter().any(|it| it.node == output::HIDDEN_NODE);
    let table = || output::format_node_table(&COLUMNS, &rows, is_hidden);
    match output {
        Output::Table if redraw_in_place => {
            let lines = table().replace('\n', &format!("{CLEAR_LINE_END}\n"));
            output::try_write(anstream::stdout(), format!("{CURSOR_HOME}{lines}{CLEAR_BELOW}"))
        }
        Output::Table => output::try_print(&table()),
        Output::Name => {
            output::try_print(&usages.iter().map(|machine| format!("{}\n", machine.name)).collect::<String>())
        }
        // Each measurement is its own document.
        Output::Yaml => output::try_print(&output::yaml_document(&usages)),
        output => output::print_object(output, &usages, "", String::new).map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn machine(id: &str, cpu_micros: u64) -> Machine {
        let status = json!({
            "state": "running", "restarts": 0, "cpu_micros": cpu_micros, "memory_bytes": 300 << 20,
            "memory_floor": "best-effort",
        });
        let machine = json!({
            "id": id, "tenant": "default", "name": format!("m{id}"), "image_digest": "", "desired": "running",
            "spec": {"image": "http", "cpu_millis": 500, "memory_bytes": 256 << 20, "burst_memory_bytes": 1 << 30},
            "status": status, "created_ms": 0, "revision": 1,
        });
        serde_json::from_value(machine).unwrap()
    }

    #[test]
    fn cpu_usage_is_computed_from_two_samples() {
        let before = [("a", 1_000_000), ("b", 5_000_000), ("d", 0)].map(|(id, micros)| (id.to_owned(), micros)).into();
        let now = [machine("a", 1_200_000), machine("b", 100), machine("c", 7), machine("d", 3_000_000)];
        let uses = compute_usage(&now, &before, Duration::from_secs(2));
        let found: Vec<_> = uses.iter().map(|machine| (machine.name.as_str(), machine.cpu_millis)).collect();
        assert_eq!(found, [("md", Some(1_500)), ("ma", Some(100)), ("mb", None), ("mc", None)], "b has restarted");
        let cells = ["md", "", "1.5 CPU", "0.5 CPU", "all", "300 MiB", "256 MiB", "1 GiB"];
        assert_eq!(uses[0].cells(), cells);
    }

    #[test]
    fn stopped_machines_are_omitted() {
        let mut stopped = machine("a", 1);
        stopped.status.state = MachineState::Stopped;
        assert!(compute_usage(&[stopped], &BTreeMap::new(), Duration::ZERO).is_empty());
    }
}
