//! `doctor`: checks the daemon and this host, and prints each problem with a suggested command.
//!
//! Also works without a daemon, without root or with a broken configuration, and reports those as findings.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use fabric::{Clock, KernelClock};
use serde::de::DeserializeOwned;
use smartnode_api_types::client::Client;
use smartnode_api_types::failure::{Class, Failure};
use smartnode_api_types::ops::{self, Call, JsonOperation};
use smartnode_api_types::types::{Event, List, Liveness, Network, Node, Protocol, Role, Tenant};
use smartnode_runtime::preflight::{AppArmorState, clock_is_synced};
use smartnode_settings::config::{ADMIN_PORT, DATA_DIR, FABRIC_PORT, LOCK_FILE, NodeArgs, NodeOptions};
use smartnode_settings::error::{CliError, Exit};
use tokio::time::timeout;

use crate::doctor::cluster::{self, DaemonState};
use crate::doctor::firewall::{self, NeededPort};
use crate::doctor::{Finding, Level, addresses, apps, changes, facts, host, probe, sockets};
use crate::doctor_args::DoctorArgs;
use crate::flags::{Global, Output};
use crate::lists::list_all;
use crate::output::{self, Row};
use crate::session::{Session, is_locked};

pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of networks to check. Each check queries all nodes of the network.
const NETWORKS_MAX: usize = 16;

impl Row for Finding {
    const COLUMNS: &'static [&'static str] = &["result", "check", "finding"];
    fn name(&self) -> String {
        self.check.to_owned()
    }
    fn cells(&self, _: u64) -> Vec<String> {
        let result = match self.result {
            Level::Ok => "ok",
            Level::Info => "info",
            Level::Skipped => "skipped",
            Level::Warning => "warning",
            Level::Problem => "problem",
        };
        let next = self
            .next
            .as_ref()
            .map(|next| format!(". Next: {}", crate::hints::with_global_options(next)))
            .unwrap_or_default();
        // JSON, YAML and `-o name` keep the released names.
        let check = match self.check {
            "programs" => "tools",
            "rights" => "privileges",
            "walls" => "isolation",
            other => other,
        };
        vec![result.to_owned(), check.to_owned(), format!("{}{next}", self.message)]
    }
}

/// Data fetched from the daemon; empty without a daemon.
#[derive(Debug, Default)]
struct ClusterInfo {
    nodes: Vec<Node>,
    networks: Vec<Network>,
    tenants: Vec<Tenant>,
    tokens: Vec<smartnode_api_types::types::ApiToken>,
    events: Vec<Event>,
    published_ports: BTreeSet<NeededPort>,
    /// The text of `/metrics`.
    metrics: String,
    /// The data that is missing or incomplete, each with the cause.
    gaps: BTreeSet<String>,
}

/// Runs `doctor`. Returns exit code 1 if any finding has the level `Problem`.
pub(crate) async fn run(global: &Global, args: DoctorArgs) -> Result<u8, CliError> {
    if global.dry_run && (args.probe || args.task.is_some()) {
        return Err(CliError::new(
            Exit::Usage,
            "smartnode doctor --probe does not support --dry-run; nothing was done",
        ));
    }
    if probe::run_helper(global, &args).await? {
        return Ok(0);
    }
    let mut session = Session::new(global.clone());
    let probed = match session {
        Ok(ref mut session) if args.probe => Box::pin(probe::run(session, &args)).await?,
        Err(error) if args.probe => return Err(error),
        _ => vec![Finding::skipped("probe", "real machines, volumes and connections; use --probe")],
    };
    // After the probe, whose machines may cause the first changes to the host.
    let mut items = inspect(global, session).await;
    items.extend(probed);
    let is_healthy = items.iter().all(|finding| finding.result != Level::Problem);
    match global.output {
        Output::Json | Output::Yaml => output::print_object(global.output, &document(items), "", String::new)?,
        _ => output::print_items(global.output, items)?,
    }
    Ok(if is_healthy { 0 } else { Exit::Failed as u8 })
}

/// Scripts expect every item of a healthy host to be `ok`, so findings without a verdict go into `notes`.
fn document(findings: Vec<Finding>) -> serde_json::Value {
    let (notes, items): (Vec<_>, Vec<_>) =
        findings.into_iter().partition(|it| matches!(it.result, Level::Info | Level::Skipped));
    serde_json::json!({ "items": items, "notes": notes, "staleness_ms": 0, "unreachable": [] })
}

/// Runs all checks: first the host, then the daemon, then the cluster.
pub(crate) async fn collect_findings(global: &Global) -> Vec<Finding> {
    inspect(global, Session::new(global.clone())).await
}

async fn inspect(global: &Global, session: Result<Session, CliError>) -> Vec<Finding> {
    let data_dir = global.place.resolve().map_or_else(|_| DATA_DIR.into(), |(data_dir, _)| data_dir);
    let now_ms = output::now_ms();
    let (daemon, info, daemon_findings) = match session {
        Ok(mut session) => {
            let (daemon, info) = query_daemon(&mut session.client, &data_dir).await;
            let mut daemon_findings = cluster::check_daemon(&daemon, env!("CARGO_PKG_VERSION"), now_ms);
            if !info.tenants.is_empty() {
                daemon_findings.extend(route_findings(&mut session).await);
            }
            (daemon, info, daemon_findings)
        }
        Err(error) => {
            let next = error.hint.unwrap_or_else(|| "smartnode doctor --help".into());
            let broken = Finding::problem("configuration", error.cause, next);
            (DaemonState::Denied("not checked".into()), ClusterInfo::default(), vec![broken])
        }
    };
    let mut findings = changes::list(&data_dir);
    findings.extend(requirement_findings(global, &data_dir));
    findings.extend(host_findings(global, &data_dir, &daemon, &info));
    findings.extend(daemon_findings);
    if let DaemonState::Running(status) = &daemon {
        findings.push(cluster::check_quorum(status));
    }
    let (alerts, untrusted): (&[_], &[String]) = match &daemon {
        DaemonState::Running(status) => (status.alerts.as_slice(), status.untrusted_nodes.as_slice()),
        _ => (&[], &[]),
    };
    findings.extend(cluster::check_nodes(&info.nodes, alerts, untrusted, now_ms));
    findings.extend(super::links::check_links(&info.metrics));
    findings.extend(info.gaps.iter().map(|gap| Finding::skipped("cluster", gap)));
    let abandoned = info.tenants.iter().filter(|tenant| probe::is_abandoned(tenant, now_ms));
    findings.extend(abandoned.map(|tenant| probe::leftover_finding(&tenant.name, "its probe did not finish")));
    findings.extend(cluster::check_versions(&info.nodes));
    findings.extend(cluster::check_identities(&info.nodes, &info.events, now_ms));
    findings.extend(cluster::check_networks(&info.networks));
    findings.extend(super::isolation::check_tenants(
        &info.tenants,
        info.tokens.iter().any(|token| token.tenant.as_deref() == Some("default")),
    ));
    if info.tokens.iter().any(|token| token.tenant.is_some()) {
        findings.extend(super::isolation::check_host(
            super::isolation::read_sysctl,
            facts::routable_address_count(),
            super::isolation::has_aead(),
        ));
    }
    findings
}

/// Checks the routes of all tenants. Stops at the first failure, because each further request could time out too.
async fn route_findings(session: &mut Session) -> Vec<Finding> {
    let mut findings = Vec::new();
    let tenants = list_all(session, ops::ListTenants::at().full_page()).await;
    for tenant in tenants.map(|list| list.items).unwrap_or_default() {
        let Ok(domains) = list_all(session, ops::ListDomains::at(&tenant.name).full_page()).await else {
            findings.push(Finding::skipped("routes", format!("failed to list the domains of {}", tenant.name)));
            break;
        };
        findings.extend(super::routes::check_sources(&tenant.name, &domains.items));
        if let Some(problem) = crate::certificate::missing_keys(&domains.items) {
            findings.push(Finding::warning("routes", problem, crate::certificate::MISSING_KEYS_HINT));
        }
        for problem in crate::ingress::missing_auth_routes(&domains.items) {
            findings.push(Finding::warning(
                "routes",
                problem,
                "give the authentication service a domain in the same tenant",
            ));
        }
    }
    findings
}

/// The checks that do not depend on the daemon.
fn requirement_findings(global: &Global, data_dir: &Path) -> Vec<Finding> {
    let mut findings = host::check_kernel(&facts::preflight_checks(data_dir));
    findings.push(host::check_modules(&facts::missing_modules()));
    findings.push(host::check_devices(facts::missing_devices(), nix::unistd::geteuid().is_root()));
    findings.extend(host::check_loop_devices(Path::new("/dev/loop-control").exists()));
    findings.push(host::check_binaries(&facts::missing_binaries(), facts::package_manager()));
    findings.push(apps::check_ca_bundle(&smartnode_image_store::images::host_ca_bundles()));
    findings.extend(apps::check_address_space(&facts::memory_map()));
    let options = NodeOptions::resolve(&global.place, NodeArgs::default()).ok();
    let kvm = options.as_ref().map(|options| options.kvm).unwrap_or_default();
    findings.push(host::check_hypervisor(&smartnode_vm::host::probe(kvm)));
    let syncs = facts::measure_syncs(data_dir);
    // The probe for reflinks also writes files.
    let reflinks = syncs.is_ok().then(|| host::check_reflinks(facts::has_reflinks(data_dir)));
    findings.extend(match syncs {
        Ok(syncs) => host::check_sync_latency(&syncs, data_dir),
        Err(error) => {
            let message = format!("failed to write to {}: {error}", data_dir.display());
            let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
            Some(if is_denied { Finding::skipped("disk", message) } else { Finding::problem("disk", message, "dmesg") })
        }
    });
    findings.extend(facts::disk_space(data_dir).map(|space| host::check_disk_space(space, data_dir)));
    findings.extend(smartnode_volume_store::count_buffered_volumes(data_dir).map(host::check_btrfs));
    findings.extend(reflinks);
    findings.push(super::encryption::inspect(data_dir));
    findings.extend(super::sync_volumes::inspect(data_dir, options.is_some_and(|it| it.unprotected_sync_volumes)));
    findings
}

fn host_findings(global: &Global, data_dir: &Path, daemon: &DaemonState, info: &ClusterInfo) -> Vec<Finding> {
    let options = NodeOptions::resolve(&global.place, NodeArgs::default());
    let ingress = options.as_ref().ok().and_then(|options| options.ingress.0);
    let is_ipv6 = options.as_ref().is_ok_and(|options| options.listen.is_ipv6());
    let (listen, admin) =
        options.map_or((FABRIC_PORT, ADMIN_PORT), |options| (options.listen.port(), options.admin_listen.port()));
    let is_up = !matches!(daemon, DaemonState::Stopped | DaemonState::NotMember) || is_locked(data_dir);
    let own_name = match daemon {
        DaemonState::Running(status) => status.node.as_str(),
        _ => "",
    };
    let others = move || info.nodes.iter().filter(move |node| node.name != own_name);
    let mut peers: Vec<(String, SocketAddr)> =
        others().filter_map(|node| Some((node.name.clone(), node.address.parse().ok()?))).collect();
    if info.nodes.is_empty() {
        peers = facts::saved_peers(data_dir);
    }
    let has_live_peer = others().any(|node| node.liveness == Liveness::Alive);
    let ahead_ms = parse_metric(&info.metrics, "smartnode_clock_ahead_ms").filter(|_| has_live_peer);
    let mut findings = vec![host::check_clock(clock_is_synced(), ahead_ms)];
    findings.extend(facts::certificate_expiry(data_dir).map(|ends| host::check_certificate(ends, KernelClock.wall())));
    findings.extend(host::check_ports(
        [(listen, "udp"), (admin, "tcp")],
        &facts::port_owners(listen, admin),
        is_up,
        is_ipv6,
    ));
    if let DaemonState::Running(status) = daemon
        && let Ok(advertised) = status.address.parse::<SocketAddr>()
    {
        findings.extend(addresses::check_listener(advertised, listen, sockets::is_ipv4_only(listen)));
        findings.extend(addresses::check_egress(advertised, facts::has_ipv4_default_route(), &info.networks));
    }
    let runs_machines =
        matches!(daemon, DaemonState::Running(it) if it.role != Role::Witness && it.no_machines.is_none());
    findings.extend(host::check_apparmor(AppArmorState::detect(), runs_machines));
    let mut path_mtus = facts::path_mtus(&peers);
    path_mtus.extend(cluster::reduced_mtus(&info.networks, own_name));
    findings.extend(host::check_mtu(&path_mtus));
    findings.extend(netvirt::switch::dnat_obstacles().into_iter().map(|cause| Finding::info("dnat", cause)));
    // A live peer does not prove that this port is open, since this node may have opened the connection.
    let mut ports = vec![NeededPort {
        number: listen,
        protocol: "udp",
        user: if has_live_peer { firewall::CONNECTED_NODE } else { "this node" },
    }];
    ports.extend(ingress.into_iter().flatten().map(|number| NeededPort {
        number,
        protocol: "tcp",
        user: "the ingress",
    }));
    ports.extend(&info.published_ports);
    findings.extend(netvirt::switch::blocked_interfaces().into_iter().map(firewall::check_blocked));
    match netvirt::switch::inspect_firewall() {
        Some(ruleset) => findings.extend(firewall::check(&ruleset, &ports)),
        None => findings.push(Finding::skipped("firewall", "failed to read the rules, which requires root and nft")),
    }
    if matches!(daemon, DaemonState::Stopped | DaemonState::Unresponsive(_) | DaemonState::Denied(_)) {
        findings.push(Finding::skipped("firewall", "published ports, which only the daemon can list"));
    }
    findings
}

async fn query_daemon(client: &mut Client, data_dir: &Path) -> (DaemonState, ClusterInfo) {
    client.timeout = REQUEST_TIMEOUT;
    let status = match client.call(ops::GetStatus::at()).await {
        Ok(status) => status,
        Err(failure) => return (classify_failure(&failure, data_dir), ClusterInfo::default()),
    };
    let mut fetcher = Fetcher { client, gaps: BTreeSet::new() };
    let tenants = fetcher.items("tenants", ops::ListTenants::at().full_page()).await;
    let metrics = fetcher.client.call_text(ops::GetMetrics::at()).await;
    let info = ClusterInfo {
        nodes: fetcher.items("nodes", ops::ListNodes::at().full_page()).await,
        networks: fetcher.networks(&tenants).await,
        tokens: fetcher.items("tokens", ops::ListApiTokens::at().full_page()).await,
        published_ports: fetcher.published_ports(&tenants).await,
        events: fetch_events(fetcher.client).await,
        metrics: fetcher.or_gap("links and clock skew", metrics).unwrap_or_default(),
        tenants,
        gaps: fetcher.gaps,
    };
    (DaemonState::Running(Box::new(status)), info)
}

/// Derives the daemon's state from a failed status request.
fn classify_failure(failure: &Failure, data_dir: &Path) -> DaemonState {
    let message = failure.refusal.message.clone();
    match failure.class {
        Class::Denied | Class::Unauthenticated => DaemonState::Denied(message),
        _ if is_locked(data_dir) => DaemonState::Unresponsive(message),
        _ if smartnode_settings::config::is_member(data_dir) => DaemonState::Stopped,
        // The data directory is readable only by root, so an access error means that the user lacks permission.
        _ if data_dir.join(LOCK_FILE).try_exists().is_err() => DaemonState::Denied(message),
        _ => DaemonState::NotMember,
    }
}

/// Fetches cluster data, and records the parts that are missing.
struct Fetcher<'a> {
    client: &'a mut Client,
    gaps: BTreeSet<String>,
}

impl Fetcher<'_> {
    fn or_gap<T>(&mut self, subject: &str, result: Result<T, Failure>) -> Option<T> {
        self.gaps.extend(result.as_ref().err().map(|failure| format!("{subject}: {}", failure.refusal.message)));
        result.ok()
    }

    /// Fetches the first page of a list.
    async fn items<T>(&mut self, subject: &str, call: Call<impl JsonOperation<Output = List<T>>>) -> Vec<T> {
        let result = self.client.call(call).await;
        let Some(list) = self.or_gap(subject, result) else { return Vec::new() };
        if list.next_cursor.is_some() {
            self.gaps.insert(format!("{subject} after the first {}", list.items.len()));
        }
        list.items
    }

    /// Fetches the ports that machines publish for other hosts.
    async fn published_ports(&mut self, tenants: &[Tenant]) -> BTreeSet<NeededPort> {
        /// No further tenant is listed after this many machines.
        const MACHINES_MAX: usize = 2_000;
        let mut machines = vec![];
        for tenant in tenants {
            if machines.len() >= MACHINES_MAX {
                self.gaps.insert(format!("ports of machines after the first {}", machines.len()));
                break;
            }
            machines.extend(self.items("ports of machines", ops::ListMachines::at(&tenant.name).full_page()).await);
        }
        let is_loopback = |ip: &str| ip.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        let published = machines.iter().flat_map(|machine| &machine.spec.publish);
        let ports = published.filter(|port| !port.ip.as_deref().is_some_and(is_loopback)).map(|port| {
            let protocol = if matches!(port.protocol, Protocol::Udp) { "udp" } else { "tcp" };
            NeededPort { number: port.host_port, protocol, user: "a published port" }
        });
        ports.collect()
    }

    /// Fetches up to [`NETWORKS_MAX`] networks, including each network's per-node status.
    async fn networks(&mut self, tenants: &[Tenant]) -> Vec<Network> {
        let (mut all, mut requests) = (vec![], 0);
        for tenant in tenants {
            for network in self.items("networks", ops::ListNetworks::at(&tenant.name).full_page()).await {
                if requests == NETWORKS_MAX {
                    self.gaps.insert(format!("networks after the first {NETWORKS_MAX}"));
                    return all;
                }
                requests += 1;
                let result = self.client.call(ops::GetNetwork::at(&tenant.name, &network.name)).await;
                all.extend(self.or_gap("networks", result).map(|response| response.item));
            }
        }
        all
    }
}

/// The events that the daemon has stored.
pub(crate) async fn fetch_events<T: DeserializeOwned>(client: &Client) -> Vec<T> {
    let mut events = vec![];
    let read = async {
        let mut lines = client
            .duplicate()
            .call_events(ops::StreamEvents::at().with(ops::StreamEventsQuery::FOLLOW, false), None)
            .await?;
        while let Some(event) = lines.next_event().await? {
            events.push(event);
        }
        Ok::<_, Failure>(())
    };
    // After an error or a time-out, the events that have arrived are still used.
    let _result = timeout(REQUEST_TIMEOUT, read).await;
    events
}

/// The value of a metric in the text of `/metrics`.
fn parse_metric(text: &str, name: &str) -> Option<i64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_renamed_only_in_the_table() {
        for (check, label) in [("programs", "tools"), ("rights", "privileges"), ("walls", "isolation")] {
            let finding = Finding::ok(check, "fine");
            assert_eq!(finding.cells(0)[1], label);
            assert_eq!(serde_json::to_value(&finding).unwrap()["check"], check);
        }
    }

    #[test]
    fn json_items_have_only_the_released_results() {
        let json = document(vec![Finding::skipped("a", ""), Finding::info("b", ""), Finding::ok("c", "")]);
        assert_eq!(json["items"], serde_json::json!([{ "check": "c", "result": "ok", "message": "" }]));
        assert_eq!(json["notes"][0]["result"], "skipped");
    }

    #[test]
    fn a_metric_is_found_by_its_whole_name() {
        let text =
            "# TYPE smartnode_clock_ahead_ms gauge\nsmartnode_clock_ahead_ms_max 7\nsmartnode_clock_ahead_ms -12\n";
        assert_eq!(parse_metric(text, "smartnode_clock_ahead_ms"), Some(-12));
        assert_eq!(parse_metric(text, "smartnode_clock"), None);
    }

    #[tokio::test]
    async fn doctor_works_without_a_cluster() {
        let data = tempfile::tempdir().unwrap();
        let directory = data.path().to_str().unwrap();
        let findings = collect_findings(&Global::from_flags(&["--data-dir", directory])).await;
        let found = |check: &str| findings.iter().find(|finding| finding.check == check).map(|finding| finding.result);
        assert_eq!((found("daemon"), found("space").is_some()), (Some(Level::Warning), true), "{findings:?}");
        assert_eq!(found("quorum"), None);
    }
}
