//! Log retention: stores the lines that nodes ship, searches them, and prunes the oldest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::Name;
use fabric::{Code, NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Starting, decode_message, require_started, require_voter, sleep_or_shutdown};
use smartnode_data_io::stream::blocking;
use smartnode_log_store::{
    LogChunkV1, LogMatchesV1, LogQueryV1, Retention, SegmentId, parse_tenant_dir, tenant_dir_name,
};

use super::copies::{check_eligible, mirror, writable_store};
use super::inventory::{effective_retention, log_store, self_and_ancestors, storage_error};
use crate::handle::Telemetry;

/// Ships log lines to a voter, which copies them to a second one.
pub(crate) const STORE_LOGS: RpcKind = 880;
/// Searches a node's retained logs.
pub(crate) const SEARCH_LOGS: RpcKind = 379;
/// Limit for all tenants' logs on a node, further capped at 5 % of the disk.
pub(crate) const TOTAL_BYTES_MAX: u64 = 16 << 30;
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct RetainLogsRequestV1 {
    pub tenant: Name,
    pub chunks: Vec<LogChunkV1>,
}

records!(RetainLogsRequestV1 = (584, 1));

fn root_tenant(state: &State, tenant_dir: &str) -> Option<Name> {
    self_and_ancestors(state, &parse_tenant_dir(tenant_dir)?.0).last().cloned()
}

/// Serves [`STORE_LOGS`] and [`SEARCH_LOGS`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Telemetry>) {
    router.on_with(STORE_LOGS, starting, serve_store);
    router.on_with(SEARCH_LOGS, starting, serve_search);
}

async fn serve_store(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let worker = require_voter(peer).is_err().then_some(peer.id);
    let (telemetry, request) = (require_started(&starting)?, decode_message::<RetainLogsRequestV1>(&body)?);
    check_eligible(&telemetry, telemetry.cluster.me(), &request.tenant)?;
    store_lines(&telemetry, worker, request).await.map(|()| Vec::new())
}

async fn serve_search(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let query = fabric::extension::decode(&body).map_err(|error| Refusal::new(Code::Garbled, error.to_string()))?;
    Ok(wire::encode(&search(&*require_started(&starting)?, query).await?))
}

/// Stores log lines. If the sender is a `worker`, lines from machines that it does not own are dropped.
pub(super) async fn store_lines(
    telemetry: &Telemetry,
    worker: Option<NodeId>,
    mut request: RetainLogsRequestV1,
) -> Result<(), Refusal> {
    let (store, cluster) = (writable_store(telemetry)?, &telemetry.cluster);
    let directory = telemetry.cluster.ledger().read(|state| {
        let is_owned_by = |chunk: &LogChunkV1, node: NodeId| {
            let record =
                state.machines.get(&chunk.machine).filter(|it| it.tenant == request.tenant && it.name == chunk.name);
            record
                .and_then(|record| record.placement)
                .is_some_and(|at| at.node == node || at.previous.is_some_and(|previous| previous.node == node))
        };
        request.chunks.retain(|chunk| chunk.name.is_valid() && worker.is_none_or(|node| is_owned_by(chunk, node)));
        let tenant =
            state.tenants.get(&request.tenant).filter(|_| effective_retention(state, &request.tenant).0 > 0)?;
        Some(tenant_dir_name(&tenant.name, tenant.created_ms))
    });
    let (Some(directory), now_ms) =
        (directory.filter(|_| !request.chunks.is_empty()), telemetry.cluster.ledger().now_ms())
    else {
        return Ok(());
    };
    let next = SegmentId::new(now_ms, cluster.me());
    let task_dir = directory.clone();
    let added = blocking(move || store.append(&task_dir, &request.chunks, next)).await;
    let (id, range) = added.and_then(|added| added).map_err(|error| Refusal::internal(error.to_string()))?;
    let is_copied = mirror(telemetry, &directory, id, range.clone()).await;
    if range.start == 0 {
        telemetry.logs.replication().grown.insert(directory);
    }
    if is_copied { Ok(()) } else { cluster.data_stores().check_unsealed() }
}

/// Searches this node's retained logs. Fails on a node without a log store, or with an unreadable one.
pub(crate) async fn search(telemetry: &Telemetry, query: LogQueryV1) -> Result<LogMatchesV1, Refusal> {
    let (store, root) =
        (log_store(telemetry)?, telemetry.cluster.ledger().read(|state| root_tenant(state, &query.tenant_dir)));
    let permit = telemetry.logs.searches.acquire(&root).await;
    // Hold the permit until the thread finishes, even if the client disconnects.
    let found = blocking(move || (store.search(&query), permit).0).await;
    found.flatten().map_err(|error| {
        tracing::warn!(%error, "failed to search the stored logs");
        storage_error(error)
    })
}

/// Removes old lines until the node stops.
pub(crate) async fn run_pruner(telemetry: Arc<Telemetry>) {
    let Telemetry { cluster, host, .. } = &*telemetry;
    while sleep_or_shutdown(cluster, PRUNE_INTERVAL).await {
        let Ok(store) = log_store(&telemetry) else { return };
        let task_store = store.clone();
        let tenant_dirs = blocking(move || task_store.tenant_dirs()).await.flatten().unwrap_or_default();
        // Never delete based on a stale replica.
        if tenant_dirs.is_empty() || cluster.ledger().linearizable().await.is_err() {
            continue;
        }
        let now_ms = cluster.now_ms().min(cluster.ledger().confirmed_time().as_millis() as u64);
        let limits = |state: &State, tenant_dir: &str| {
            let exists = |(name, created_ms): &(Name, u64)| {
                state.tenants.get(name).is_some_and(|it| it.created_ms == *created_ms)
            };
            let (bytes, for_ms) = parse_tenant_dir(tenant_dir)
                .filter(exists)
                .map_or((0, 0), |(name, _)| effective_retention(state, &name));
            Retention { bytes, oldest_ms: now_ms.saturating_sub(for_ms), root_tenant: root_tenant(state, tenant_dir) }
        };
        let limits: BTreeMap<String, Retention> = cluster.ledger().read(|state| {
            tenant_dirs.into_iter().map(|tenant_dir| (tenant_dir.clone(), limits(state, &tenant_dir))).collect()
        });
        let total_bytes = host.disk().map_or(TOTAL_BYTES_MAX, |disk| TOTAL_BYTES_MAX.min(disk.total_bytes / 20));
        let _ = blocking(move || store.prune(&limits, total_bytes)).await;
    }
}
