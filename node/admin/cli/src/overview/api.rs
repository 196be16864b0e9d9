//! API requests for the interactive `smartnode top` screen.

use fabric::human;
use serde::de::DeserializeOwned;
use serde_json::json;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::{self, Any, Call, JsonOperation, Paginated};
use smartnode_api_types::types::{Alarms, Alert, Health, List, LogLine, Machine, MachineState, Problem, Status};
use smartnode_settings::error::Result;

use super::screen::{Change, Screen, TextView};
use crate::lists::list_all;
use crate::output::{self, Row};
use crate::session::Session;
use crate::tenant_scope::{listed_tenants, qualified_name, split_name};

/// Maximum tenants in a list. Each costs one request per refresh.
const TENANTS_MAX: usize = 100;
const LOG_LINES: u64 = 1_000;
/// Maximum number of alerts shown above a list.
const ALERTS_MAX: usize = 4;
const MACHINE_COLUMNS: &[&str] = &["name", "node", "cpu", "of", "memory", "of", "restarts", "state"];

fn get_resource(session: &Session, kind: &str, name: &str) -> Call<Any> {
    let (tenant, name) = split_name(session, name);
    match kind {
        "machine" => ops::GetMachine::at(tenant, name).erase(),
        "service" => ops::GetService::at(tenant, name).erase(),
        "node" => ops::GetNode::at(name).erase(),
        "volume" => ops::GetVolume::at(tenant, name).erase(),
        "project" => ops::GetProject::at(tenant, name).erase(),
        _ => ops::GetNetwork::at(tenant, name).erase(),
    }
}

/// Requests the last lines of a project's or machine's log.
fn get_log(session: &Session, kind: &str, name: &str) -> Call<Any> {
    let (tenant, name) = split_name(session, name);
    let call = match kind {
        "project" => ops::GetProjectLogs::at(tenant, name).accepting::<ops::LogsQuery>(),
        _ => ops::GetMachineLogs::at(tenant, name).accepting(),
    };
    call.with(ops::LogsQuery::TAIL, LOG_LINES).erase()
}

fn alert_line(alert: &Alert) -> String {
    let severity = alert.severity.map_or("alert", |severity| severity.as_str()).to_ascii_uppercase();
    format!("! {severity} {} {}: {}", alert.kind.as_str(), alert.name, alert.reason)
}

/// The header for a caller who may not read the cluster's status.
async fn tenant_header(session: &mut Session) -> Vec<String> {
    let title = format!("tenant {}", session.global.tenant());
    let Ok(Alarms { items, count, .. }) = session.client.call(ops::ListAlerts::at()).await else { return vec![title] };
    let lines = items.iter().take(ALERTS_MAX).map(|it| alert_line(&it.alert));
    [format!("{title}; active alerts: {count}")].into_iter().chain(lines).collect()
}

/// The header lines: overall health, fault tolerance and alerts.
fn header_lines(status: &Status) -> Vec<String> {
    let Status { node, nodes, machines, summary, alerts, .. } = status;
    let first = match alerts.len().max(status.alert_count as usize) {
        _ if !status.writable => {
            format!("{node} is read-only and its data is {} s old", status.staleness_ms / 1_000)
        }
        0 => "no active alerts".to_owned(),
        count => format!("active alerts: {count}"),
    };
    let (all, machines) = (nodes.alive + nodes.suspect + nodes.down, human::count(machines.total as usize, "machine"));
    let counts = format!("{}/{all} nodes alive, {machines} (reported by {node})", nodes.alive);
    let alert_lines = alerts.iter().take(ALERTS_MAX).map(alert_line);
    [format!("{first}; {counts}"), summary.clone()].into_iter().chain(alert_lines).collect()
}

async fn shown_tenants(session: &mut Session, screen: &mut Screen) -> Result<Vec<String>> {
    let mut tenants = listed_tenants(session, screen.kind()).await?;
    if tenants.len() > TENANTS_MAX {
        screen
            .header
            .insert(1, format!("showing {TENANTS_MAX} of {} tenants; select one with --tenant", tenants.len()));
        tenants.truncate(TENANTS_MAX);
    }
    Ok(tenants)
}

async fn load_rows<T: Row + DeserializeOwned, O: Paginated + JsonOperation<Output = List<T>>>(
    session: &mut Session,
    screen: &mut Screen,
    list: fn(&str) -> Call<O>,
) -> Result<()> {
    let mut rows = Vec::new();
    for tenant in shown_tenants(session, screen).await? {
        for item in list_all(session, list(&tenant).full_page()).await?.items {
            let mut cells = item.cells(output::now_ms());
            cells[0] = qualified_name(session, &tenant, &cells[0]);
            rows.push((qualified_name(session, &tenant, &item.name()), cells));
        }
    }
    (screen.columns, screen.rows) = (T::COLUMNS, rows);
    Ok(())
}

/// Lists the machines, unhealthy ones first.
async fn load_machine_rows(session: &mut Session, screen: &mut Screen) -> Result<()> {
    let tenants = shown_tenants(session, screen).await?;
    let mut items = crate::top::list_machines(session, &tenants, &[]).await?;
    let now_ms = output::now_ms();
    items.sort_by_key(|Machine { status, .. }| match status.state {
        MachineState::Running if status.health != Some(Health::Unhealthy) => 1,
        MachineState::Stopped | MachineState::Exited => 2,
        _ => 0,
    });
    let row = |machine: &Machine| {
        let cells = machine.cells(now_ms);
        let cell = |title| Machine::COLUMNS.iter().position(|it| *it == title).map(|at| cells[at].clone());
        let cpu = Some(machine.status.cpu_millis.map_or_else(|| "-".to_owned(), human::cpu));
        let shown = [
            cell("name"),
            cell("node"),
            cpu,
            Some(human::cpu(machine.spec.cpu_millis.into())),
            Some(crate::machine::format_used_memory(machine)),
            Some(human::bytes(machine.spec.memory_bytes)),
            Some(machine.status.restarts.to_string()),
            cell("state"),
        ];
        (machine.name.clone(), shown.into_iter().flatten().collect())
    };
    (screen.columns, screen.rows) = (MACHINE_COLUMNS, items.iter().map(row).collect());
    Ok(())
}

/// Reloads the data on the screen.
pub(crate) async fn refresh(session: &mut Session, screen: &mut Screen) -> Result<()> {
    screen.header = match session.client.call(ops::GetStatus::at()).await {
        Ok(status) => header_lines(&status),
        Err(failure) if failure.class == Class::Denied => tenant_header(session).await,
        Err(failure) => return Err(failure.into()),
    };
    match (&screen.text_view, screen.kind()) {
        (Some(TextView::Help), _) => {}
        (Some(TextView::Description(name)), _) => {
            let described = session.client.call_text(get_resource(session, screen.kind(), name)).await?;
            screen.lines = output::describe(&described)?;
        }
        (Some(TextView::Log(name)), _) => {
            let log = session.client.call_text(get_log(session, screen.kind(), name)).await?;
            let mut lines: Vec<LogLine> = log.lines().flat_map(serde_json::from_str).collect();
            lines.sort_by_key(|line| line.at_ms);
            let text = |line: LogLine| line.machine.map_or(String::new(), |name| name + "  ") + &line.text;
            let problem = log.lines().next_back().and_then(|line| serde_json::from_str::<Problem>(line).ok());
            screen.lines = lines.into_iter().map(text).chain(problem.map(|it| format!("! {}", it.detail))).collect();
        }
        (None, "machine") => load_machine_rows(session, screen).await?,
        (None, "service") => load_rows(session, screen, ops::ListServices::at).await?,
        (None, "node") => load_rows(session, screen, |_| ops::ListNodes::at()).await?,
        (None, "volume") => load_rows(session, screen, ops::ListVolumes::at).await?,
        (None, "project") => load_rows(session, screen, ops::ListProjects::at).await?,
        (None, _) => load_rows(session, screen, ops::ListNetworks::at).await?,
    }
    Ok(())
}

pub(crate) async fn apply_change(session: &mut Session, change: &Change) -> Result<()> {
    let (tenant, name) = split_name(session, &change.name);
    let call = match (change.kind, change.verb) {
        ("machine", "restart") => ops::RestartMachine::at(tenant, name).erase(),
        ("machine", "delete") => ops::DeleteMachine::at(tenant, name).erase(),
        ("service", "delete") => ops::DeleteService::at(tenant, name).erase(),
        ("service", "scale") => {
            let body = json!({ "spec": { "replicas": change.replicas, "scaling": null } });
            ops::UpdateService::at(tenant, name).partial_body(&body).erase()
        }
        ("node", "drain") => ops::DrainNode::at(name).partial_body(&json!({})).erase(),
        ("node", "cordon") => ops::CordonNode::at(name).erase(),
        ("node", "uncordon") => ops::UncordonNode::at(name).erase(),
        (kind, verb) => return Err(Failure::internal(format!("cannot {verb} a {kind}")).into()),
    };
    Ok(session.client.call_only(call).await?)
}
