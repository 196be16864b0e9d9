//! Samples the resource usage of local machines, and sums the histories of all nodes for a client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Name, SERVICE_LABEL};
use fabric::{MachineId, NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use futures_util::future::join_all;
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::{HistoryScope, Liveness, Read, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::types::History;
use smartnode_cluster::{Starting, decode_message, liveness, require_started, require_voter};
use smartnode_runtime::Meters;
use tokio::sync::watch;

use crate::handle::Telemetry;
use crate::state::history::{Reading, STEP_MS, Span, Subject, UsageValues, add_values};

/// Requests a node's part of a usage history.
pub(crate) const HISTORY: RpcKind = 377;
/// How long a client waits for nodes.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Request for `HISTORY`. It selects the most specific of tenant, service and machine that is set, or all machines.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct HistoryRequestV1 {
    tenant: Option<Name>,
    service: Option<Name>,
    machine: Option<MachineId>,
    tier: u8,
    samples: (u64, u64),
}

/// The available data points, by index.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct HistoryResponseV1(Vec<(u64, [u64; 5])>);

records!(HistoryRequestV1 = (574, 1), HistoryResponseV1 = (575, 1));

/// The service and tenant histories that include a machine. The service comes from the machine's label, since workers
/// have no service records.
fn parent_subjects(state: &State, machine: MachineId) -> Vec<Subject> {
    let Some(record) = state.machines.get(&machine) else { return Vec::new() };
    let service = record.spec.labels.get(SERVICE_LABEL).and_then(|name| name.parse().ok());
    let service = service.map(|service| Subject::Service(record.tenant.clone(), service));
    service.into_iter().chain([Subject::Tenant(record.tenant.clone())]).collect()
}

/// Takes samples at wall-clock step boundaries, so that all nodes sample at about the same time. Also publishes the
/// meters to `latest`. Never returns.
pub(crate) async fn run_sampler(telemetry: Arc<Telemetry>, latest: watch::Sender<BTreeMap<MachineId, Meters>>) {
    let Telemetry { cluster, runtime, history, ingress, .. } = &*telemetry;
    loop {
        tokio::time::sleep(Duration::from_millis(STEP_MS - cluster.now_ms() % STEP_MS)).await;
        let step = ((cluster.now_ms() + STEP_MS / 2) / STEP_MS).saturating_sub(1);
        let reading = Reading {
            meters: runtime.meters().await.into_iter().collect(),
            monotonic_ms: cluster.started_at().elapsed().as_millis() as u64,
            requests: ingress.rates().rates_at_node(cluster.me()),
        };
        latest.send_replace(reading.meters.clone());
        cluster.ledger().read(|state| history.record(step, reading, |machine| parent_subjects(state, machine)));
    }
}

/// Serves [`HISTORY`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Telemetry>) {
    router.on_with(HISTORY, starting, serve);
}

async fn serve(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> std::result::Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    Ok(wire::encode(&HistoryResponseV1(require_started(&starting)?.local_points(decode_message(&body)?))))
}

/// Builds the request for `scope`. Also returns the tenant's creation time, so that the caller can exclude data of a
/// deleted tenant with the same name.
fn build_request(state: &State, scope: &HistoryScope) -> Result<(HistoryRequestV1, u64)> {
    let for_tenant = |tenant: &Name| HistoryRequestV1 { tenant: Some(tenant.clone()), ..HistoryRequestV1::default() };
    match scope {
        HistoryScope::Cluster | HistoryScope::Node(_) => Ok((HistoryRequestV1::default(), 0)),
        HistoryScope::Tenant(tenant) => {
            let record = state.tenants.get(tenant).ok_or_else(|| Failure::not_found("tenant", tenant))?;
            Ok((for_tenant(tenant), state.time_of(record.created_ms)))
        }
        HistoryScope::Service(tenant, name) => {
            state.services.get(&(tenant.clone(), name.clone())).ok_or_else(|| Failure::not_found("service", name))?;
            let (_, created_ms) = build_request(state, &HistoryScope::Tenant(tenant.clone()))?;
            Ok((HistoryRequestV1 { service: Some(name.clone()), ..for_tenant(tenant) }, created_ms))
        }
        HistoryScope::Machine(tenant, name) => {
            let record = state.machine_by_name(tenant, name).ok_or_else(|| Failure::not_found("machine", name))?;
            Ok((HistoryRequestV1 { machine: Some(record.id), ..for_tenant(tenant) }, 0))
        }
    }
}

impl Telemetry {
    fn local_points(&self, request: HistoryRequestV1) -> Vec<(u64, UsageValues)> {
        let subject = match (request.tenant, request.service, request.machine) {
            (_, _, Some(machine)) => Subject::Machine(machine),
            (Some(tenant), Some(service), _) => Subject::Service(tenant, service),
            (Some(tenant), ..) => Subject::Tenant(tenant),
            _ => Subject::All,
        };
        self.history.read(&subject, Span { tier: request.tier, samples: request.samples })
    }

    async fn fetch_points(&self, node: NodeId, request: &HistoryRequestV1) -> Option<Vec<(u64, UsageValues)>> {
        if node == self.cluster.me() {
            return Some(self.local_points(request.clone()));
        }
        if liveness(&self.cluster, node).0 == Liveness::Down {
            return None;
        }
        let response = self.cluster.call(node, HISTORY, wire::encode(request), RPC_TIMEOUT).await.ok()?;
        decode_message(&response).ok().map(|HistoryResponseV1(points)| points)
    }
}

impl Telemetry {
    /// The history from `from_ms` until now, as far as nodes have retained it.
    pub async fn history(&self, read: &Read, scope: &HistoryScope, from_ms: u64) -> Result<History> {
        self.requests.prepare_read(read).await?;
        let (request, created_ms) = self.cluster.ledger().read(|state| build_request(state, scope))?;
        let span = Span::covering(from_ms, self.cluster.now_ms());
        let request = HistoryRequestV1 { tier: span.tier, samples: span.samples, ..request };
        let nodes: Vec<NodeId> = match scope {
            HistoryScope::Node(node) => vec![*node],
            _ => self.cluster.ledger().read(|state| state.nodes.keys().copied().collect()),
        };
        let responses = join_all(nodes.iter().map(|node| self.fetch_points(*node, &request))).await;
        let (mut sums, mut unreachable) = (BTreeMap::<u64, UsageValues>::new(), Vec::new());
        let is_wanted = |(point, _): &(u64, UsageValues)| {
            span.points().contains(point) && *point >= created_ms.div_ceil(span.step_ms())
        };
        for (node, points) in nodes.into_iter().zip(responses) {
            match points {
                Some(points) => {
                    points
                        .into_iter()
                        .filter(is_wanted)
                        .for_each(|(at, it)| add_values(sums.entry(at).or_default(), it));
                }
                None => unreachable.push(self.cluster.node_name(node)),
            }
        }
        unreachable.sort();
        let series = |at: usize| span.points().map(|point| Some(sums.get(&point)?[at])).collect::<Vec<_>>();
        Ok(History {
            from_ms: span.points().start() * span.step_ms(),
            step_ms: span.step_ms(),
            cpu_millis: series(0),
            memory_bytes: series(1),
            disk_bytes_per_second: series(2),
            network_bytes_per_second: series(3),
            requests_per_second: series(4).into_iter().map(|rate| Some(rate? as f64 / 1_000.0)).collect(),
            partial: !unreachable.is_empty(),
            unreachable: unreachable.into(),
        })
    }
}
