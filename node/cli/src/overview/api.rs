//! API requests for the interactive `smartnode top` screen.

use fabric::human;
use serde::de::DeserializeOwned;
use serde_json::json;
use smartnode_api_types::backend::Method;
use smartnode_api_types::client::encode_segment;
use smartnode_api_types::failure::Class;
use smartnode_api_types::limits::API_LIST_MAX;
use smartnode_api_types::types::{
    Alarms, Alert, Health, LogLine, Machine, MachineState, Network, Node, Project, Service, Status, Volume,
};
use smartnode_settings::error::Result;

use super::screen::{Change, Screen, TextView};
use crate::lists::list_all;
use crate::output::{self, Row};
use crate::session::Session;
use crate::tenant_scope::{collection_path, listed_tenants, qualified_name, split_name};

/// Maximum tenants in a list. Each costs one request per refresh.
const TENANTS_MAX: usize = 100;
const LOG_LINES: usize = 1_000;
/// Maximum number of alerts shown above a list.
const ALERTS_MAX: usize = 4;
const MACHINE_COLUMNS: &[&str] = &["name", "node", "cpu", "of", "memory", "of", "restarts", "state"];

fn resource_path(session: &Session, kind: &str, name: &str) -> String {
    let (tenant, name) = split_name(session, name);
    format!("{}/{}", collection_path(tenant, kind), encode_segment(name))
}

fn alert_line(alert: &Alert) -> String {
    let severity = alert.severity.map_or("alert", |severity| severity.as_str()).to_ascii_uppercase();
    format!("! {severity} {} {}: {}", alert.kind.as_str(), alert.name, alert.reason)
}

/// The header for a caller who may not read the cluster's status.
async fn tenant_header(session: &mut Session) -> Vec<String> {
    let title = format!("tenant {}", session.global.tenant());
    let Ok(Alarms { items, count, .. }) = session.client.get("/v1/alarms").await else { return vec![title] };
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

async fn load_rows<T: Row + DeserializeOwned>(session: &mut Session, screen: &mut Screen) -> Result<()> {
    let (query, mut rows) = (format!("limit={API_LIST_MAX}"), Vec::new());
    for tenant in shown_tenants(session, screen).await? {
        for item in list_all::<T>(session, &collection_path(&tenant, screen.kind()), &query).await?.items {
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
    let mut items = crate::top::list_machines(session, &tenants, &format!("limit={API_LIST_MAX}")).await?;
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
            cell("cpu"),
            cell("used"),
            cell("memory"),
            cell("restarts"),
            cell("state"),
        ];
        (machine.name.clone(), shown.into_iter().flatten().collect())
    };
    (screen.columns, screen.rows) = (MACHINE_COLUMNS, items.iter().map(row).collect());
    Ok(())
}

/// Reloads the data on the screen.
pub(crate) async fn refresh(session: &mut Session, screen: &mut Screen) -> Result<()> {
    screen.header = match session.client.get::<Status>("/v1/status").await {
        Ok(status) => header_lines(&status),
        Err(failure) if failure.class == Class::Denied => tenant_header(session).await,
        Err(failure) => return Err(failure.into()),
    };
    match (&screen.text_view, screen.kind()) {
        (Some(TextView::Help), _) => {}
        (Some(TextView::Description(name)), _) => {
            let path = resource_path(session, screen.kind(), name);
            let described = session.client.get_text(&path).await?;
            screen.lines = output::describe(&described)?;
        }
        (Some(TextView::Log(name)), _) => {
            let path = resource_path(session, screen.kind(), name);
            let log = session.client.get_text(&format!("{path}/logs?tail={LOG_LINES}")).await?;
            let mut lines: Vec<LogLine> = log.lines().flat_map(serde_json::from_str).collect();
            lines.sort_by_key(|line| line.at_ms);
            let text = |line: LogLine| line.machine.map_or(String::new(), |name| name + "  ") + &line.text;
            screen.lines = lines.into_iter().map(text).collect();
        }
        (None, "machine") => load_machine_rows(session, screen).await?,
        (None, "service") => load_rows::<Service>(session, screen).await?,
        (None, "node") => load_rows::<Node>(session, screen).await?,
        (None, "volume") => load_rows::<Volume>(session, screen).await?,
        (None, "project") => load_rows::<Project>(session, screen).await?,
        (None, _) => load_rows::<Network>(session, screen).await?,
    }
    Ok(())
}

pub(crate) async fn apply_change(session: &mut Session, change: &Change) -> Result<()> {
    let resource = resource_path(session, change.kind, &change.name);
    let (method, path, body) = match change.verb {
        "delete" => (Method::DELETE, resource, json!({})),
        "scale" => (Method::PATCH, resource, json!({ "spec": { "replicas": change.replicas, "scaling": null } })),
        verb => (Method::POST, format!("{resource}/{verb}"), json!({})),
    };
    Ok(session.client.send_only(method, &path, &body).await?)
}
