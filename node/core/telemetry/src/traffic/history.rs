//! Sends this node's request counts to the voters and standbys, and reads their sums for plots and alerts.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::model::Role;
use futures_util::future::join_all;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Read, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops::{self, RouteHistory};
use smartnode_api_types::types::TimeArg;
use tokio::time::timeout;

use super::rpc::{TrafficRequestV1, TrafficResponseV1, call, call_any, members, route_id};
use super::search::normalize_route;
use crate::handle::Telemetry;
use crate::logs::api::TIME_RULE;
use crate::state::history::{STEP_MS, Span};
use crate::state::route_history::{FailingRouteV1, RoutePointV1};

const DEFAULT_SINCE: TimeArg = TimeArg::Ago(3_600_000);
/// How long the list of alerts waits for a voter.
const ALERTS_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn routes(handle: &Weak<Telemetry>) -> Vec<Route> {
    vec![bind_method(ops::GetRouteHistory, handle, Telemetry::route_history)]
}

/// Returns when the node stops.
pub(crate) async fn run_reporter(telemetry: Arc<Telemetry>) {
    let report = async {
        while let Some(samples) = telemetry.ingress.next_route_samples().await {
            let (request, nodes) = (TrafficRequestV1::Record(samples), members(&telemetry.cluster));
            join_all(nodes.iter().map(|node| call(&telemetry, *node, &request))).await;
        }
    };
    telemetry.cluster.shutdown().run_until_cancelled(report).await;
}

/// Sends no RPC on a voter or standby, or in a cluster without an ingress.
pub(crate) async fn failing_routes(telemetry: &Telemetry) -> Vec<FailingRouteV1> {
    let cluster = &telemetry.cluster;
    let has_no_ingress = cluster.ledger().read(|it| it.settings.extension.ingress_ports.values().all(Vec::is_empty));
    if has_no_ingress || cluster.role() != Role::Voter {
        return Vec::new();
    }
    match timeout(ALERTS_TIMEOUT, call_any(telemetry, &TrafficRequestV1::Failing)).await {
        Ok(Some(TrafficResponseV1::Failing(routes))) => routes,
        _ => Vec::new(),
    }
}

impl Telemetry {
    async fn route_history(
        self: Arc<Self>,
        api: ApiState,
        read: Read,
        params: Params<ops::GetRouteHistory>,
        tenant: TenantPath,
    ) -> Result<Json<RouteHistory>> {
        let (tenant, ledger) = (api.authorize_tenant(&read.caller, &tenant)?, self.cluster.ledger());
        let since = params.get::<TimeArg>(ops::HistoryOptions::SINCE, TIME_RULE)?.unwrap_or(DEFAULT_SINCE);
        let route = params.get::<String>(ops::RouteHistoryQuery::ROUTE, "a route")?;
        let route = route.ok_or_else(|| Failure::invalid("route", "", "a route such as example.org/api"))?;
        self.requests.prepare_read(&read).await?;
        self.requests.check_tenant(&tenant)?;
        let id = ledger.read(|state| route_id(state, &tenant, normalize_route(&route)?.trim_end_matches('/')));
        let id = id.ok_or_else(|| Failure::not_found("route", &route).hint("smartnode ingress list"))?;
        let (now_ms, nodes) = (ledger.now_ms(), members(&self.cluster));
        let span = Span::covering(since.to_unix_ms(now_ms), now_ms);
        let request = TrafficRequestV1::History { id, tier: span.tier, samples: span.samples };
        let responses = join_all(nodes.iter().map(|node| call(&self, *node, &request))).await;
        Ok(Json(combine(responses, span, now_ms)))
    }
}

/// Takes each point from the node that counted the most requests, since a node misses reports while it is down.
fn combine(responses: Vec<Option<TrafficResponseV1>>, span: Span, now_ms: u64) -> RouteHistory {
    let (mut best, mut known_ms, step_ms) = (BTreeMap::<u64, RoutePointV1>::new(), None, span.step_ms());
    for response in responses {
        let Some(TrafficResponseV1::History { uptime_ms, points }) = response else { continue };
        known_ms = known_ms.max(Some(uptime_ms));
        for point in points {
            if best.get(&point.number).is_none_or(|other| other.requests < point.requests) {
                best.insert(point.number, point);
            }
        }
    }
    let first_known = known_ms.map_or(u64::MAX, |known_ms| now_ms.saturating_sub(known_ms) / step_ms);
    let rate = |count: fn(&RoutePointV1) -> u32| -> Vec<Option<f64>> {
        let per_second = |number: u64| {
            let covered_ms = now_ms.saturating_sub(number * step_ms).clamp(STEP_MS, step_ms);
            f64::from(best.get(&number).map_or(0, count)) * 1_000.0 / covered_ms as f64
        };
        span.points().map(|number| (number >= first_known).then(|| per_second(number))).collect()
    };
    let millis = |micros: fn(&RoutePointV1) -> u32| -> Vec<Option<f64>> {
        span.points().map(|number| Some(f64::from(micros(best.get(&number)?)) / 1_000.0)).collect()
    };
    RouteHistory {
        from_ms: span.points().start() * step_ms,
        step_ms,
        requests_per_second: rate(|point| point.requests),
        client_errors_per_second: rate(|point| point.client_errors),
        server_errors_per_second: rate(|point| point.server_errors),
        latency_p50_ms: millis(|point| point.median_us),
        latency_p99_ms: millis(|point| point.p99_us),
        partial: known_ms.is_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_history_survives_the_restart_of_one_voter() {
        let response = |uptime_ms, requests| {
            let points = vec![RoutePointV1 { number: 12, requests, median_us: 1_500, ..RoutePointV1::default() }];
            Some(TrafficResponseV1::History { uptime_ms, points })
        };
        let responses = vec![response(22_000, 50), None, response(7_000, 20)];
        let history = combine(responses, Span::covering(100_000, 132_000), 132_000);
        assert_eq!(history.requests_per_second, [None, Some(0.0), Some(5.0)]);
        assert_eq!(history.latency_p50_ms, [None, None, Some(1.5)]);
        assert!(!history.partial);
    }
}
