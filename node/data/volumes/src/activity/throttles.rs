//! Tracks which volumes have their writers slowed. Alerts and metrics poll often, so they read this from memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::{NodeId, Peer, Refusal, RpcKind, RpcRouter, VolumeId, wire};
use futures_util::future::join_all;
use smartnode_api_types::backend::Liveness;
use smartnode_api_types::types::WriteLimit;
use smartnode_cluster::{Cluster, Starting, decode_message, liveness, require_started, require_voter};

use super::{ActivityResponseV1, ActivityV1, ThrottleV1, is_reported};
use crate::lookup::written_primaries;
use crate::manager::VolumeManager;
use crate::status::{QUERY_TIMEOUT, VOLUMES_MAX};

/// Lists a node's throttled volumes. The response is an [`ActivityResponseV1`] that has only the throttles.
const LIST_THROTTLED: RpcKind = 1102;
/// Shorter than the time for which the engine reports a throttle.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn register(router: &mut RpcRouter, starting: &Starting<VolumeManager>) {
    router.on_with(LIST_THROTTLED, starting, |handle, peer, _| serve(handle, peer));
}

async fn serve(starting: Starting<VolumeManager>, peer: Peer) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let manager = require_started(&starting)?;
    Ok(wire::encode(&ActivityResponseV1 { volumes: list_local(&manager) }))
}

fn list_local(manager: &VolumeManager) -> Vec<ActivityV1> {
    let throttles = manager.throttles.lock();
    let reports = throttles.iter().take(VOLUMES_MAX).map(|(volume, throttle)| ActivityV1 {
        volume: *volume,
        throttle: Some(ThrottleV1::from(*throttle)),
        ..ActivityV1::default()
    });
    reports.collect()
}

/// Runs until the node stops.
pub(crate) async fn run(manager: &VolumeManager) {
    let cluster = &manager.cluster;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let volumes: Vec<VolumeId> = cluster.ledger().read(|state| {
            let written = written_primaries(state, cluster.me());
            written.filter(|it| !it.copies.is_empty() && !it.options.no_throttle).map(|volume| volume.id).collect()
        });
        let mut throttles = BTreeMap::new();
        for id in volumes {
            throttles.extend(manager.store.activity(id).await.throttle.map(|throttle| (id, throttle)));
        }
        *manager.throttles.lock() = throttles;
    }
}

pub(crate) fn write_limit(cluster: &Cluster, throttle: ThrottleV1) -> WriteLimit {
    WriteLimit { node: cluster.node_name(throttle.node).into(), bytes_per_sec: throttle.bytes_per_sec }
}

async fn list_on(manager: &VolumeManager, node: NodeId) -> Option<Vec<ActivityV1>> {
    let cluster = &manager.cluster;
    if node == cluster.me() {
        return Some(list_local(manager));
    }
    if !is_reported(manager) || liveness(cluster, node).0 == Liveness::Down {
        return None;
    }
    let response = cluster.call(node, LIST_THROTTLED, Vec::new(), QUERY_TIMEOUT).await.ok()?;
    Some(decode_message::<ActivityResponseV1>(&response).ok()?.volumes)
}

impl VolumeManager {
    /// The throttled volumes of those primaries that respond.
    pub async fn throttled_on(&self, primaries: BTreeSet<NodeId>) -> BTreeMap<VolumeId, WriteLimit> {
        let responses = join_all(primaries.into_iter().map(|node| list_on(self, node))).await;
        let reports = responses.into_iter().flatten().flatten();
        reports.filter_map(|report| Some((report.volume, write_limit(&self.cluster, report.throttle?)))).collect()
    }
}
