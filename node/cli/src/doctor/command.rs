//! `doctor`: examines the daemon and this host, and prints each problem with the next command.
//!
//! It also works without a daemon, without root and with a broken configuration. These are findings, too.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use fabric::seams::Clock;
use fabric::seams::real::KernelClock;
use serde::de::DeserializeOwned;
use smartnode_api::client::{Client, segment};
use smartnode_api::failure::{Class, Failure};
use smartnode_api::types::{Answer, Event, List, Liveness, Network, Node, Status, Tenant};
use smartnode_runtime::preflight::clock_is_kept;
use smartnode_settings::config::{ADMIN_PORT, DATA_DIR, FABRIC_PORT, LOCK_FILE, NodeArgs, NodeOptions};
use smartnode_settings::error::{CliError, Exit};
use tokio::time::timeout;

use crate::doctor::cluster::{self, Daemon};
use crate::doctor::{Finding, Level, facts, host};
use crate::flags::Global;
use crate::output::{self, Row};
use crate::session::{Session, is_used};

/// Time-out for each answer of the daemon.
pub const PATIENCE: Duration = Duration::from_secs(10);
/// Most networks that are examined: for each one its nodes are queried.
const NETWORKS_MAX: usize = 16;

impl Row for Finding {
    const COLUMNS: &'static [&'static str] = &["result", "check", "finding"];
    fn name(&self) -> String {
        self.check.to_owned()
    }
    fn cells(&self, _: u64) -> Vec<String> {
        let result = match self.result {
            Level::Ok => "ok",
            Level::Warning => "warning",
            Level::Problem => "problem",
        };
        let next = self.next.as_ref().map(|next| format!(". Next: {next}")).unwrap_or_default();
        vec![result.to_owned(), self.check.to_owned(), format!("{}{next}", self.message)]
    }
}

/// The answers of the daemon; empty without a daemon.
#[derive(Debug, Default)]
struct DaemonAnswers {
    nodes: Vec<Node>,
    networks: Vec<Network>,
    tenants: Vec<Tenant>,
    tokens: Vec<smartnode_api::types::ApiToken>,
    events: Vec<Event>,
    clock_ahead_ms: Option<i64>,
}

/// `doctor`. The exit code is 1 if something does not work.
///
/// # Errors
/// When stdout is closed.
pub async fn run(global: &Global) -> Result<u8, CliError> {
    let items = examine(global).await;
    let is_well = items.iter().all(|finding| finding.result != Level::Problem);
    output::list(
        global.output,
        &List { items, next_cursor: None, staleness_ms: 0, unreachable: vec![], partial: false },
    )?;
    Ok(if is_well { 0 } else { Exit::Failed as u8 })
}

/// All findings, from the host up to the cluster.
pub async fn examine(global: &Global) -> Vec<Finding> {
    let data_dir = global.place.resolve().map_or_else(|_| DATA_DIR.into(), |(data_dir, _)| data_dir);
    let now_ms = output::now_ms();
    let (daemon, told, of_daemon) = match Session::new(global.clone()) {
        Ok(mut session) => {
            let (daemon, told) = ask(&mut session.client, &data_dir).await;
            let of_daemon = cluster::daemon(&daemon, env!("CARGO_PKG_VERSION"), now_ms);
            (daemon, told, of_daemon)
        }
        Err(error) => {
            let next = error.hint.unwrap_or_else(|| "smartnode doctor --help".into());
            let broken = Finding::problem("configuration", error.cause, next);
            (Daemon::Denied("it was not asked".into()), DaemonAnswers::default(), vec![broken])
        }
    };
    let mut findings = look(global, &data_dir, &daemon, &told);
    findings.extend(of_daemon);
    if let Daemon::Answers(status) = &daemon {
        findings.push(cluster::quorum(status));
    }
    let listed = match &daemon {
        Daemon::Answers(status) => status.not_well(),
        _ => &[],
    };
    findings.extend(cluster::nodes(&told.nodes, listed, now_ms));
    findings.extend(cluster::versions(&told.nodes));
    findings.extend(cluster::identities(&told.nodes, &told.events, now_ms));
    findings.extend(cluster::networks(&told.networks));
    findings.extend(super::walls::tenants(
        &told.tenants,
        told.tokens.iter().any(|token| token.tenant.as_deref() == Some("default")),
    ));
    if told.tokens.iter().any(|token| token.tenant.is_some()) {
        findings.extend(super::walls::host(super::walls::setting, facts::addresses(), super::walls::has_aead()));
    }
    findings
}

/// Findings about this host.
fn look(global: &Global, data_dir: &Path, daemon: &Daemon, told: &DaemonAnswers) -> Vec<Finding> {
    let options = NodeOptions::resolve(&global.place, NodeArgs::default());
    let (listen, admin) =
        options.map_or((FABRIC_PORT, ADMIN_PORT), |options| (options.listen.port(), options.admin_listen.port()));
    let is_up = !matches!(daemon, Daemon::Stopped | Daemon::Absent) || is_used(data_dir);
    let own = match daemon {
        Daemon::Answers(status) => status.node.as_str(),
        _ => "",
    };
    let others = move || told.nodes.iter().filter(move |node| node.name != own);
    let mut peers: Vec<(String, SocketAddr)> =
        others().filter_map(|node| Some((node.name.clone(), node.address.parse().ok()?))).collect();
    if told.nodes.is_empty() {
        peers = facts::remembered_peers(data_dir);
    }
    let mut findings = host::kernel(&facts::checks(data_dir));
    findings.push(host::modules(&facts::missing_modules()));
    findings.push(host::devices(facts::missing_devices()));
    findings.push(host::programs(&facts::missing_programs()));
    findings.push(host::hypervisor(&smartnode_vm::host::probe()));
    findings.extend(host::disk(&facts::syncs(data_dir).unwrap_or_default(), data_dir));
    findings.extend(facts::space(data_dir).map(|space| host::space(space, data_dir)));
    findings.push(host::clock(clock_is_kept(), told.clock_ahead_ms));
    findings.extend(facts::certificate(data_dir).map(|ends| host::certificate(ends, KernelClock.wall())));
    findings.extend(host::ports([(listen, "udp"), (admin, "tcp")], &facts::holders(listen, admin), is_up));
    findings.extend(host::mtu(&facts::mtus(&peers)));
    let is_reached = others().any(|node| node.liveness == Liveness::Alive);
    findings.extend(host::firewalls(&facts::rules(), listen, is_reached));
    findings
}

async fn ask(client: &mut Client, data_dir: &Path) -> (Daemon, DaemonAnswers) {
    client.timeout = PATIENCE;
    let status: Status = match client.get("/v1/status").await {
        Ok(status) => status,
        Err(failure) => return (unanswered(&failure, data_dir), DaemonAnswers::default()),
    };
    let told = DaemonAnswers {
        nodes: items(client, "/v1/nodes?limit=1000").await,
        networks: networks(client).await,
        tenants: items(client, "/v1/tenants?limit=1000").await,
        tokens: items(client, "/v1/api-tokens?limit=1000").await,
        events: events(client).await,
        clock_ahead_ms: client
            .get_text("/metrics")
            .await
            .ok()
            .and_then(|text| metric(&text, "smartnode_clock_ahead_ms")),
    };
    (Daemon::Answers(Box::new(status)), told)
}

/// The state of a daemon that does not answer.
fn unanswered(failure: &Failure, data_dir: &Path) -> Daemon {
    let words = failure.refusal.message.clone();
    match failure.class {
        Class::Denied | Class::Unauthenticated => Daemon::Denied(words),
        _ if is_used(data_dir) => Daemon::Silent(words),
        _ if smartnode_settings::config::is_member(data_dir) => Daemon::Stopped,
        // Only root can look into the data directory.
        _ if data_dir.join(LOCK_FILE).try_exists().is_err() => Daemon::Denied(words),
        _ => Daemon::Absent,
    }
}

/// The first page of a list; empty when it is denied.
async fn items<T: DeserializeOwned>(client: &mut Client, path: &str) -> Vec<T> {
    client.get::<List<T>>(path).await.map(|list| list.items).unwrap_or_default()
}

/// Networks of all tenants with the reports of their nodes, up to [`NETWORKS_MAX`].
async fn networks(client: &mut Client) -> Vec<Network> {
    let mut all = vec![];
    for tenant in items::<Tenant>(client, "/v1/tenants?limit=1000").await {
        let path = format!("/v1/tenants/{}/networks", segment(&tenant.name));
        let left = NETWORKS_MAX - all.len();
        for network in items::<Network>(client, &format!("{path}?limit={NETWORKS_MAX}")).await.into_iter().take(left) {
            let asked = client.get::<Answer<Network>>(&format!("{path}/{}", segment(&network.name))).await;
            all.extend(asked.ok().map(|answer| answer.item));
        }
        if all.len() >= NETWORKS_MAX {
            break;
        }
    }
    all
}

/// The events that the daemon has stored.
pub async fn events<T: DeserializeOwned>(client: &Client) -> Vec<T> {
    let mut events = vec![];
    let read = async {
        let mut lines = client.another().lines("/v1/events?follow=false", None).await?;
        while let Some(event) = lines.event().await? {
            events.push(event);
        }
        Ok::<_, Failure>(())
    };
    // After an error or a time-out, the events that have arrived are still used.
    let _ended = timeout(PATIENCE, read).await;
    events
}

/// The value of a metric in the text of `/metrics`.
fn metric(text: &str, name: &str) -> Option<i64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use smartnode_api::fake::Served;

    use super::*;
    use crate::Cli;

    #[test]
    fn a_metric_is_found_by_its_whole_name() {
        let text =
            "# TYPE smartnode_clock_ahead_ms gauge\nsmartnode_clock_ahead_ms_max 7\nsmartnode_clock_ahead_ms -12\n";
        assert_eq!(metric(text, "smartnode_clock_ahead_ms"), Some(-12));
        assert_eq!(metric(text, "smartnode_clock"), None);
    }

    #[tokio::test]
    async fn a_cluster_is_examined_and_a_host_without_one_too() {
        let (served, data) = (Served::new().await, tempfile::tempdir().unwrap());
        let (daemon, told) = ask(&mut served.root(), data.path()).await;
        assert!(matches!(daemon, Daemon::Answers(_)) && !told.nodes.is_empty(), "{daemon:?}");

        let directory = data.path().to_str().unwrap();
        let cli = Cli::try_parse_from(["smartnode", "version", "--data-dir", directory]).unwrap();
        let findings = examine(&cli.global).await;
        let found = |check: &str| findings.iter().find(|finding| finding.check == check).map(|finding| finding.result);
        assert_eq!((found("daemon"), found("space").is_some()), (Some(Level::Warning), true), "{findings:?}");
        assert_eq!(found("quorum"), None);
    }
}
