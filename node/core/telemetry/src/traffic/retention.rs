//! Applies each tenant's log retention to this node's access logs.

use std::sync::Arc;
use std::time::Duration;

use smartnode_cluster::sleep_or_shutdown;
use smartnode_data_io::stream::blocking;
use smartnode_ingress::access_log::AccessLogFiles;

use super::handover::reconcile_location;
use super::rpc::{TrafficRequestV1, TrafficResponseV1, call_any};
use crate::handle::Telemetry;

const PRUNE_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) async fn run(telemetry: Arc<Telemetry>, files: AccessLogFiles) {
    while sleep_or_shutdown(&telemetry.cluster, PRUNE_INTERVAL).await {
        telemetry.cluster.shutdown().run_until_cancelled(prune(&telemetry, files.clone())).await;
        let located = telemetry.cluster.shutdown().run_until_cancelled(reconcile_location(&telemetry.cluster)).await;
        if let Some(Err(refusal)) = located {
            tracing::debug!(%refusal, "failed to record the location of the access log");
        }
    }
}

async fn prune(telemetry: &Telemetry, files: AccessLogFiles) {
    let (cluster, listed) = (&telemetry.cluster, files.clone());
    let tenants = blocking(move || listed.tenants()).await.unwrap_or_default();
    if tenants.is_empty() {
        return;
    }
    let request = TrafficRequestV1::Retention(tenants.clone());
    let Some(TrafficResponseV1::Retention(limits)) = call_any(telemetry, &request).await else { return };
    let now_ms = cluster.now_ms().min(cluster.ledger().confirmed_time().as_millis() as u64);
    let apply = move || {
        for (tenant, retention) in tenants.iter().zip(&limits) {
            files.apply_retention(tenant, retention.as_ref(), now_ms);
        }
    };
    let _ = blocking(apply).await;
}
