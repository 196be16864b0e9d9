//! `status`, readiness and metrics.

use fabric::model::{MachineState, Name, RaftRole};
use fabric::{Code, ConnectionClass, Digest, NodeId};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raft_store::ledger::LedgerStatus;
use smartnode_api_types::backend::{Liveness, Read, StatusView};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::{AlertKind, AlertSummary, REJOIN_STEPS, UpgradeImpact, Voter};
use smartnode_cluster::{Cluster, clock_ahead_ms, liveness, staleness_ms};

use crate::alerts::{Alert, collector, identity};
use crate::handle::Telemetry;

type LabelledGauge = Family<Vec<(&'static str, String)>, Gauge>;

impl Telemetry {
    /// Succeeds if the node has joined, reaches the ledger and can serve. Otherwise the error gives the reason.
    pub async fn ready(&self) -> Result<(), Failure> {
        check_ready(&self.cluster)
    }

    /// The status of this node and the cluster.
    pub async fn status(&self, read: &Read) -> Result<StatusView, Failure> {
        self.requests.prepare_read(read).await?;
        let alerts = collector::visible_to(&self.cluster, collector::collect(self).await, &read.caller.rights);
        Ok(with_ca_mismatch(&self.cluster, StatusView { alerts, ..status_view(self) }))
    }

    /// Metrics of the node in OpenMetrics text, without the final `# EOF`.
    pub async fn metrics(&self) -> Result<String, Failure> {
        Ok(render_metrics(self).await)
    }
}

fn register_throttles(registry: &mut Registry, throttles: &[smartnode_runtime::TenantThrottle]) {
    let [traffic, limits, yielding]: [LabelledGauge; 3] = Default::default();
    for throttle in throttles {
        let labels = vec![("tenant", throttle.tenant.to_string())];
        traffic.get_or_create(&labels).set(throttle.disk_bytes as i64);
        limits.get_or_create(&labels).set(throttle.disk_limit.unwrap_or(0) as i64);
        yielding.get_or_create(&labels).set(throttle.yields_cpu.into());
    }
    registry.register("tenant_disk_io_bytes", "Bytes that a tenant has read and written", traffic);
    registry.register("tenant_disk_limit_bytes_per_second", "A tenant's current disk limit; 0 if none", limits);
    registry.register("tenant_cpu_yielding", "1 while other tenants' machines preempt this tenant's", yielding);
}

async fn add_write_limits(registry: &mut Registry, telemetry: &Telemetry) {
    let cluster = &telemetry.cluster;
    let limits = telemetry.volumes.throttled_on([cluster.me()].into()).await;
    let series = LabelledGauge::default();
    for (id, limit) in limits {
        let labels = cluster.ledger().read(|state| {
            let volume = state.volumes.get(&id)?;
            Some(vec![("tenant", volume.tenant.to_string()), ("volume", volume.name.to_string())])
        });
        if let Some(labels) = labels {
            series.get_or_create(&labels).set(limit.bytes_per_sec as i64);
        }
    }
    registry.register("volume_write_limit_bytes_per_second", "Write limit of a throttled volume", series);
}

/// Whether this node is ready: it is not stopping, its ledger has not halted, and the ledger's records have arrived.
fn check_ready(cluster: &Cluster) -> Result<(), Failure> {
    if cluster.shutdown().is_cancelled() {
        return Err(Failure::new(Code::NotReady, "this node is stopping"));
    }
    let status = cluster.ledger().status();
    if let Some(reason) = status.halted {
        return Err(Failure::new(Code::NotReady, format!("the ledger has halted on this node: {reason}")));
    }
    if !cluster.ledger().read(|state| state.nodes.contains_key(&cluster.me())) {
        return Err(Failure::new(Code::NotReady, "this node has not received the ledger yet"));
    }
    Ok(())
}

/// A node outside the Raft group learns the leader only from its own requests, and an idle one sends none.
fn gossiped_leader(cluster: &Cluster, ledger: &LedgerStatus) -> Option<NodeId> {
    let is_outside = ledger.role == RaftRole::Spare && !ledger.voters.contains(&cluster.me());
    if !is_outside || ledger.tolerance.is_none() {
        return None;
    }
    let states = cluster.gossip().states();
    let mut leaders = states.values().filter(|state| state.raft_role == RaftRole::Leader).map(|state| state.node);
    leaders.find(|node| ledger.voters.contains(node) && !ledger.unreachable.contains(node))
}

/// Names the nodes that are down because they use another CA. If that applies to most other voters and none is up, this
/// node is the one that has missed a CA's retirement.
fn with_ca_mismatch(cluster: &Cluster, view: StatusView) -> StatusView {
    let alive = cluster.membership().active();
    let mut untrusted = cluster.transport().untrusted_peers();
    untrusted.retain(|node| !alive.contains_key(node) && !cluster.is_removed(*node));
    let mut voters = cluster.ledger().status().voters;
    voters.retain(|voter| *voter != cluster.me());
    let is_left_behind = 2 * voters.iter().filter(|voter| untrusted.contains(voter)).count() > voters.len()
        && !voters.iter().any(|voter| alive.contains_key(voter));
    let own_ca = cluster.trust().read().cas().next().map(Digest::of);
    match own_ca.filter(|_| is_left_behind) {
        Some(ca) => {
            let tolerance_message = format!(
                "the voters no longer use this node's CA {}, which was retired while the node was offline; to rejoin, \
                 {REJOIN_STEPS}",
                ca.short()
            );
            StatusView { tolerance_message, retired_ca: Some(ca.to_string()), ..view }
        }
        None => {
            StatusView { untrusted_nodes: untrusted.into_iter().map(|node| cluster.node_name(node)).collect(), ..view }
        }
    }
}

/// Builds the status of this node and its view of the cluster.
fn status_view(telemetry: &Telemetry) -> StatusView {
    let Telemetry { cluster, runtime, migrator, .. } = telemetry;
    let ledger = cluster.ledger().status();
    let name = |node| -> Name { cluster.node_name(node).parse().unwrap_or_else(|_| cluster.name().clone()) };
    let alive = |node| matches!(liveness(cluster, node).0, Liveness::Alive | Liveness::Suspect);
    let (ids, machines, unplaced, feature_level, epoch) = cluster.ledger().read(|state| {
        let ids: Vec<_> = state.nodes.keys().copied().collect();
        let unplaced = state.unplaced_count() as u32;
        (ids, state.machines.len() as u32, unplaced, state.settings.feature_level, state.settings.epoch)
    });
    let mut nodes = [0; 3];
    for id in ids {
        let at = match liveness(cluster, id).0 {
            Liveness::Alive => 0,
            Liveness::Suspect => 1,
            Liveness::Down | Liveness::Unknown => 2,
        };
        nodes[at] += 1;
    }
    let mut voters: Vec<_> = ledger
        .voters
        .iter()
        .chain(&ledger.witnesses)
        .map(|voter| Voter { name: name(*voter).to_string(), alive: alive(*voter) })
        .collect();
    voters.sort_by(|a, b| a.name.cmp(&b.name));
    let nat_view = |(node, nat): (_, &fabric::model::NatInfo)| smartnode_api_types::types::BehindNat {
        node: cluster.node_name(node),
        public_address: nat.address.to_string(),
        anchors: nat.anchors.iter().map(|anchor| cluster.node_name(*anchor)).collect(),
        relayed: nat.relayed.iter().map(|(to, via)| (cluster.node_name(*to), cluster.node_name(*via))).collect(),
    };
    let mut behind_nat: Vec<_> =
        cluster.gossip().supplements().behind_nat().filter(|(node, _)| alive(*node)).map(nat_view).collect();
    behind_nat.sort_by(|a, b| a.node.cmp(&b.node));
    StatusView {
        behind_nat,
        cluster: cluster.id(),
        node: cluster.me(),
        name: cluster.name().clone(),
        address: cluster.advertise().to_string(),
        role: if ledger.witnesses.contains(&cluster.me()) { fabric::model::Role::Witness } else { cluster.role() },
        raft: ledger.role,
        leader: ledger.leader.or_else(|| gossiped_leader(cluster, &ledger)).map(name),
        term: ledger.term,
        applied_index: ledger.applied,
        epoch,
        fault_tolerance: ledger.tolerance.unwrap_or(0),
        tolerance_message: ledger.tolerance_message,
        untrusted_nodes: Vec::new(),
        retired_ca: None,
        voters,
        standbys: ledger.standbys.iter().map(|node| name(*node)).collect(),
        node_counts: nodes,
        machine_counts: [machines, unplaced],
        alerts: AlertSummary::default(),
        no_machines_reason: runtime.unsupported_reason().map(str::to_owned),
        balancing: migrator.balancing_status(),
        blocked_drains: migrator.blocked_drains(),
        feature_level,
        feature_level_held: (cluster.role() == fabric::model::Role::Voter)
            .then(|| cluster.ledger().read(|state| state.is_level_held())),
        upgrade_impacts: upgrade_impacts(cluster),
        started_ms: cluster.started_ms(),
        staleness_ms: staleness_ms(cluster),
    }
}

/// Empty on workers and witnesses, which see only a part of the ledger.
fn upgrade_impacts(cluster: &Cluster) -> Vec<UpgradeImpact> {
    if cluster.role() != fabric::model::Role::Voter {
        return Vec::new();
    }
    let impacts = cluster.ledger().read(|state| state.upgrade_impacts()).into_iter();
    impacts.map(|it| UpgradeImpact { resource: it.resource, change: it.change, hint: it.hint }).collect()
}

/// Builds one series per alert. Label values are validated names, so they need no escaping.
fn firing_series(alerts: &[Alert]) -> LabelledGauge {
    let series = LabelledGauge::default();
    for key in alerts.iter().take(raft_store::state::ALERTS_MAX).map(Alert::key) {
        let labels = vec![
            ("key", identity::key_text(&key)),
            ("severity", identity::severity(&key.code).as_str().to_owned()),
            ("code", key.code),
            ("kind", key.kind),
            ("tenant", key.tenant.map(|tenant| tenant.to_string()).unwrap_or_default()),
            ("name", key.name),
        ];
        series.get_or_create(&labels).set(1);
    }
    series
}

/// Renders the metrics as OpenMetrics text. Families are rebuilt on every scrape, so nothing is counted twice.
async fn render_metrics(telemetry: &Telemetry) -> String {
    let (cluster, runtime) = (&telemetry.cluster, &*telemetry.runtime);
    let mut registry = Registry::with_prefix("smartnode");
    let mut gauge = |name: &str, help: &str, value: i64| {
        let gauge: Gauge = Gauge::default();
        gauge.set(value);
        registry.register(name, help, gauge);
    };
    let status = status_view(telemetry);
    gauge("raft_term", "Current Raft term", status.term as i64);
    gauge("raft_applied_index", "Ledger index that this node has applied", status.applied_index as i64);
    gauge(
        "raft_tolerance",
        "Number of further voter failures that the cluster can tolerate",
        i64::from(status.fault_tolerance),
    );
    gauge("ledger_staleness_ms", "Age of this node's ledger replica", status.staleness_ms as i64);
    gauge(
        "ledger_syncs",
        "Syncs of the ledger's database since this daemon started",
        cluster.ledger().disk_sync_count() as i64,
    );
    for (state, count) in [("alive", 0), ("suspect", 1), ("down", 2)].map(|(state, at)| (state, status.node_counts[at]))
    {
        gauge(&format!("nodes_{state}"), "Admitted nodes by liveness", i64::from(count));
    }
    gauge("machines", "Machines in the ledger", i64::from(status.machine_counts[0]));
    gauge("machines_unplaced", "Machines waiting to be scheduled", i64::from(status.machine_counts[1]));
    if let Some(pressure) = cluster.gossip().supplements().pressure(cluster.me()) {
        let (cpu, memory, io) = (pressure.cpu_percent, pressure.memory_percent, pressure.io_percent);
        for (name, percent) in [("cpu", cpu), ("memory", memory), ("io", io)] {
            let help = format!("Percent of the last ten seconds in which tasks of this host waited for {name}");
            gauge(&format!("pressure_{name}_percent"), &help, percent.into());
        }
    }
    let observed = runtime.list().await.unwrap_or_default();
    let running = observed.iter().filter(|machine| machine.status.state == MachineState::Running).count();
    gauge("machines_running", "Machines running on this node", running as i64);
    gauge("peers_connected", "Open connections to peers", cluster.transport().peers().len() as i64);
    if let Some(ahead) = clock_ahead_ms(cluster).await {
        gauge("clock_ahead_ms", "Offset of this host's clock from the other nodes; positive if ahead", ahead);
    }
    let swim = cluster.membership().counters();
    gauge("membership_datagrams_in", "Membership datagrams received", swim.datagrams_in as i64);
    gauge("membership_datagrams_out", "Membership datagrams sent", swim.datagrams_out as i64);
    gauge("membership_refused", "Membership datagrams rejected", swim.refused as i64);
    gauge("membership_health", "Local health score; 0 is healthy", i64::from(swim.health));
    let by_kind = LabelledGauge::default();
    let alerts = collector::collect(telemetry).await.report.alerts;
    for kind in AlertKind::ALL {
        let count = alerts.iter().filter(|alert| alert.kind == kind).count();
        by_kind.get_or_create(&vec![("kind", kind.as_str().to_owned())]).set(count as i64);
    }
    registry.register("alerts", "Active alerts in the cluster", by_kind);
    registry.register("alert_firing", "1 for each active alert", firing_series(&alerts));
    add_write_limits(&mut registry, telemetry).await;
    add_link_metrics(&mut registry, cluster);
    register_throttles(&mut registry, &runtime.tenant_throttles());
    smartnode_agent::add_metrics(&mut registry, cluster, &observed);
    let mut text = telemetry.ingress.proxy_metrics().await.unwrap_or_default();
    if text.is_empty() {
        telemetry.ingress.metrics().register(&mut registry);
    }
    telemetry.agent.tunnel_budgets().encode_metrics(&mut text);
    if encode(&mut text, &registry).is_err() {
        tracing::warn!("failed to encode metrics");
    }
    text.trim_end().trim_end_matches("# EOF").to_owned()
}

/// Uses only control connections, because the others cause some loss themselves while they probe for bandwidth.
fn add_link_metrics(registry: &mut Registry, cluster: &Cluster) {
    let (rtt, loss) = (LabelledGauge::default(), LabelledGauge::default());
    for link in cluster.transport().peers().iter().filter(|link| link.class == ConnectionClass::Control) {
        let labels = vec![("peer", cluster.node_name(link.peer.id))];
        rtt.get_or_create(&labels).set(link.rtt.as_micros() as i64);
        loss.get_or_create(&labels).set(link.loss_ppm.into());
    }
    registry.register("peer_rtt_us", "Round-trip time to a connected node", rtt);
    registry.register("peer_loss_ppm", "Lost packets per million recently sent to a connected node", loss);
}
