//! The requests about ingress traffic that voters and standbys serve.

use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::Liveness;
use smartnode_cluster::{Cluster, Starting, decode_message, liveness, require_started, require_voter};
use smartnode_ingress::RouteSampleV1;
use smartnode_ingress::access_log::TenantRetentionV1;

use crate::handle::Telemetry;
use crate::logs::inventory::effective_retention;
use crate::state::history::Span;
use crate::state::route_history::{FailingRouteV1, RouteIdV1, RoutePointV1};

/// Reports or reads the request counts of routes, or reads the retention of access logs.
pub(crate) const ROUTE_TRAFFIC: RpcKind = 981;
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const ROUTE_BYTES_MAX: usize = 1_024;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub enum TrafficRequestV1 {
    Record(Vec<RouteSampleV1>),
    History { id: RouteIdV1, tier: u8, samples: (u64, u64) },
    Failing,
    Retention(Vec<Name>),
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub enum TrafficResponseV1 {
    Recorded,
    History {
        uptime_ms: u64,
        points: Vec<RoutePointV1>,
    },
    Failing(Vec<FailingRouteV1>),
    /// In the order of the request. `None` for a deleted tenant.
    Retention(Vec<Option<TenantRetentionV1>>),
}

records!(TrafficRequestV1 = (983, 1), TrafficResponseV1 = (984, 1));

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Telemetry>) {
    router.on_with(ROUTE_TRAFFIC, starting, serve);
}

async fn serve(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let (telemetry, request) = (require_started(&starting)?, decode_message::<TrafficRequestV1>(&body)?);
    // A worker can run the ingress, but cannot read the traffic of other nodes.
    if matches!(request, TrafficRequestV1::History { .. } | TrafficRequestV1::Failing) {
        require_voter(peer)?;
    }
    Ok(wire::encode(&respond(&telemetry, request).await?))
}

async fn respond(telemetry: &Telemetry, request: TrafficRequestV1) -> Result<TrafficResponseV1, Refusal> {
    let (ledger, histories) = (telemetry.cluster.ledger(), &telemetry.route_histories);
    Ok(match request {
        TrafficRequestV1::Record(samples) => {
            record(telemetry, &samples);
            TrafficResponseV1::Recorded
        }
        TrafficRequestV1::History { id, tier, samples } => TrafficResponseV1::History {
            uptime_ms: telemetry.cluster.started_at().elapsed().as_millis() as u64,
            points: histories.lock().read(&id, Span { tier, samples }),
        },
        TrafficRequestV1::Failing => TrafficResponseV1::Failing(histories.lock().failing(ledger.now_ms())),
        TrafficRequestV1::Retention(tenants) => {
            // Never delete based on a stale or partial replica.
            if !members(&telemetry.cluster).contains(&telemetry.cluster.me()) || ledger.linearizable().await.is_err() {
                return Err(Refusal::new(Code::NotReady, "the ledger replica is not current"));
            }
            TrafficResponseV1::Retention(ledger.read(|state| tenants.iter().map(|it| retention(state, it)).collect()))
        }
    })
}

pub(super) fn retention(state: &State, tenant: &Name) -> Option<TenantRetentionV1> {
    let (created_ms, (bytes, for_ms)) = (state.tenants.get(tenant)?.created_ms, effective_retention(state, tenant));
    Some(TenantRetentionV1 { created_ms, root: state.root_tenant(tenant), bytes, for_ms })
}

/// Identifies a route, if it is well-formed and the tenant uses its domain.
pub(crate) fn route_id(state: &State, tenant: &Name, route: &str) -> Option<RouteIdV1> {
    let (host, created_ms) = (route.split('/').next()?, state.tenants.get(tenant)?.created_ms);
    let is_valid = route.len() <= ROUTE_BYTES_MAX && route.bytes().all(|byte| byte.is_ascii_graphic());
    (is_valid && state.has_route_at(tenant, host)).then(|| RouteIdV1 {
        tenant: tenant.clone(),
        created_ms,
        route: route.to_owned(),
    })
}

fn record(telemetry: &Telemetry, samples: &[RouteSampleV1]) {
    let (state, now_ms) = (telemetry.cluster.ledger().read(State::clone), telemetry.cluster.ledger().now_ms());
    let mut histories = telemetry.route_histories.lock();
    for sample in samples {
        if let Some(id) = route_id(&state, &sample.tenant, &sample.route) {
            histories.record(id, state.root_tenant(&sample.tenant), sample, now_ms);
        }
    }
    histories.trim();
}

/// The voters and standbys: this node first, and then those that are alive.
pub(super) fn members(cluster: &Cluster) -> Vec<NodeId> {
    let status = cluster.ledger().status();
    let mut members: Vec<NodeId> = status.voters.iter().chain(&status.standbys).copied().collect();
    members.sort_by_cached_key(|node| (*node != cluster.me(), liveness(cluster, *node).0 != Liveness::Alive));
    members
}

pub(super) async fn call(telemetry: &Telemetry, node: NodeId, request: &TrafficRequestV1) -> Option<TrafficResponseV1> {
    let cluster = &telemetry.cluster;
    match node {
        _ if node == cluster.me() => respond(telemetry, request.clone()).await.ok(),
        _ if liveness(cluster, node).0 == Liveness::Down => None,
        _ => decode_message(&cluster.call(node, ROUTE_TRAFFIC, wire::encode(request), RPC_TIMEOUT).await.ok()?).ok(),
    }
}

pub(super) async fn call_any(telemetry: &Telemetry, request: &TrafficRequestV1) -> Option<TrafficResponseV1> {
    for node in members(&telemetry.cluster) {
        if let Some(response) = call(telemetry, node, request).await {
            return Some(response);
        }
    }
    None
}
