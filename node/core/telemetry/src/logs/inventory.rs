//! Takes the inventory of this node's segments, publishes it, and reads those of other nodes.
//!
//! The merge store has one entry per tenant and node, `logs/TENANT_DIR/NODE`. It outlives its node until the lines
//! would have expired, so that their loss can be reported.

use std::sync::Arc;

use fabric::model::{Name, Role};
use fabric::{Code, NodeId, Refusal, wire};
use raft_store::command::Topic;
use raft_store::policies::sinks::SinkRecord;
use raft_store::state::State;
use raft_store::state::encryption::sink_label;
use smartnode_cluster::{Cluster, STORE_VALUE_BYTES_MAX, StoreEntry};
use smartnode_data_io::stream::blocking;
use smartnode_log_store::{LogStore, SegmentSummary, parse_tenant_dir};

use crate::handle::Telemetry;
use crate::state::log_catalog::{Catalog, Inventory, SinkExtentsV1, lines_after};
use crate::state::logs::SinkCursors;

const PREFIX: &str = "logs/";
/// Retention in bytes and milliseconds for a tenant without a policy.
const DEFAULT_RETENTION: (u64, u64) = (256 << 20, 7 * 24 * 3_600_000);
/// An entry outlives the retention period by this much, since lines may follow its last update.
const EXPIRY_SLACK_MS: u64 = 3_600_000;

/// A tenant and its ancestors.
pub(super) fn self_and_ancestors<'a>(state: &'a State, tenant: &'a Name) -> impl Iterator<Item = &'a Name> {
    std::iter::successors(Some(tenant), |tenant| state.tenants.get(*tenant)?.parent.as_ref())
}

/// A tenant's log retention as `(bytes, milliseconds)`: the lowest limits set on the tenant or any ancestor.
pub(crate) fn effective_retention(state: &State, tenant: &Name) -> (u64, u64) {
    let limits = self_and_ancestors(state, tenant)
        .filter_map(|tenant| state.log_retention(tenant))
        .map(|it| (it.bytes, it.for_ms));
    limits.reduce(|a, b| (a.0.min(b.0), a.1.min(b.1))).unwrap_or(DEFAULT_RETENTION)
}

/// The time of the oldest line that a directory retains. `None` if its tenant was deleted or retains nothing.
pub(crate) fn retained_since_ms(cluster: &Cluster, tenant_dir: &str) -> Option<u64> {
    let (bytes, for_ms) =
        cluster.ledger().read(|state| Some(effective_retention(state, &tenant_of(state, tenant_dir)?)))?;
    (bytes > 0).then(|| cluster.ledger().now_ms().saturating_sub(for_ms))
}

/// The owner of a directory, unless it was deleted.
pub(crate) fn tenant_of(state: &State, tenant_dir: &str) -> Option<Name> {
    let (tenant, created_ms) = parse_tenant_dir(tenant_dir)?;
    (state.tenants.get(&tenant)?.created_ms == created_ms).then_some(tenant)
}

/// The owner of a directory, if the sink receives its logs.
pub(crate) fn tenant_for_sink(state: &State, sink: &SinkRecord, tenant_dir: &str) -> Option<Name> {
    let is_in_scope = |tenant: &Name| sink.key.tenant.as_ref().is_none_or(|root| state.is_within(tenant, root));
    tenant_of(state, tenant_dir).filter(|tenant| sink.subscribes(&[Topic::Logs]) && is_in_scope(tenant))
}

fn sinks_of(cluster: &Cluster, tenant_dir: &str) -> Vec<SinkRecord> {
    cluster.ledger().read(|state| state.sinks().filter(|it| tenant_for_sink(state, it, tenant_dir).is_some()).collect())
}

/// The nodes with the voter role. Any of them may have been in Raft when lines were stored.
pub(crate) fn members(cluster: &Cluster) -> Vec<NodeId> {
    cluster.ledger().read(|state| state.nodes.values().filter(|it| it.role == Role::Voter).map(|it| it.id).collect())
}

pub(crate) fn log_store(telemetry: &Telemetry) -> Result<Arc<LogStore>, Refusal> {
    let store = telemetry.logs.store.get().filter(|_| telemetry.cluster.role() == Role::Voter);
    store.cloned().ok_or_else(|| Refusal::new(Code::NotReady, "this node does not store logs"))
}

pub(super) fn storage_error(error: std::io::Error) -> Refusal {
    Refusal::new(Code::NotReady, format!("failed to access the stored logs: {error}"))
}

/// The name of a sink's cursor file.
pub(crate) fn cursor_name(sink: &SinkRecord) -> String {
    sink_label(&sink.key).replace([' ', '/'], ".")
}

/// Identifies a sink in inventories. The start index tells it from a deleted sink with the same name.
pub(crate) fn sink_id(sink: &SinkRecord) -> String {
    format!("{}:{:x}", cursor_name(sink), sink.watermark)
}

/// Accesses a sink's cursors, and loads them on first use.
pub(crate) fn with_cursors<T>(
    telemetry: &Telemetry,
    sink: &SinkRecord,
    access: impl FnOnce(&mut SinkCursors) -> T,
) -> T {
    let load = |name: &String| SinkCursors {
        positions: telemetry.logs.store.get().map(|store| store.load_cursors(name)).unwrap_or_default(),
        ..SinkCursors::default()
    };
    access(telemetry.logs.replication().sinks.entry(cursor_name(sink)).or_insert_with_key(load))
}

fn parse_key(key: &str) -> Option<(String, NodeId)> {
    let (tenant_dir, node) = key.strip_prefix(PREFIX)?.split_once('/')?;
    Some((tenant_dir.to_owned(), node.parse().ok()?))
}

/// The tenant directory and the node of each published inventory, sorted.
pub(crate) async fn list_published(cluster: &Cluster) -> Result<Vec<(String, NodeId)>, Refusal> {
    let store = cluster.merge_store();
    if store.is_replica() {
        return Ok(store.list(PREFIX).iter().filter_map(|it| parse_key(&it.key)).collect());
    }
    Ok(store.read(PREFIX).await?.iter().filter_map(|it| parse_key(&it.key)).collect())
}

/// The published inventories of a tenant.
pub(crate) async fn load_catalog(cluster: &Cluster, tenant_dir: &str) -> Result<Catalog, Refusal> {
    let mut catalog = Catalog::default();
    for entry in cluster.merge_store().read(&format!("{PREFIX}{tenant_dir}/")).await? {
        let node = parse_key(&entry.key).map(|(_, node)| node);
        catalog.0.extend(node.zip(wire::decode::<Inventory>(&entry.value).ok()));
    }
    Ok(catalog)
}

pub(crate) async fn publish(
    cluster: &Cluster,
    tenant_dir: &str,
    node: NodeId,
    inventory: &Inventory,
) -> Result<(), Refusal> {
    let retention = |state: &State| Some(effective_retention(state, &tenant_of(state, tenant_dir)?));
    let Some((_, for_ms)) = cluster.ledger().read(retention) else { return Ok(()) };
    let mut inventory = inventory.clone();
    // Without its progress, a sink only receives lines again after a takeover.
    while wire::encoded_len(&inventory) > STORE_VALUE_BYTES_MAX && inventory.forwarded.pop().is_some() {}
    let entry = StoreEntry {
        expires_ms: cluster.ledger().stamp_ms().saturating_add(for_ms).saturating_add(EXPIRY_SLACK_MS),
        ..StoreEntry::new(format!("{PREFIX}{tenant_dir}/{node}"), inventory.taken_ms, wire::encode(&inventory))
    };
    cluster.merge_store().write(vec![entry]).await
}

/// Takes this node's inventory, and adopts the progress that other nodes have made in forwarding the same segments.
pub(super) async fn take(telemetry: &Telemetry, tenant_dir: &str, catalog: &Catalog) -> Result<Inventory, Refusal> {
    let (cluster, store, me) = (&telemetry.cluster, log_store(telemetry)?, telemetry.cluster.me());
    let _scanning = telemetry.logs.scanning.lock().await;
    let published = catalog.0.get(&me).cloned().unwrap_or_default();
    let cached = telemetry.logs.replication().inventories.get(tenant_dir).cloned();
    let (verified_ms, previous) = cached.as_ref().map_or((published.taken_ms, &published), |it| (u64::MAX, it));
    let (task_store, task_dir, earlier) = (store.clone(), tenant_dir.to_owned(), previous.segments.clone());
    let segments = blocking(move || task_store.summarize(&task_dir, &earlier, verified_ms))
        .await
        .flatten()
        .map_err(storage_error)?;
    let mut own = Inventory {
        taken_ms: cluster.ledger().now_ms().max(previous.taken_ms.max(published.taken_ms).saturating_add(1)),
        pruned_to: store.pruned_to(tenant_dir).max(previous.pruned_to).max(published.pruned_to),
        segments,
        forwarded: Vec::new(),
    };
    let adopted = telemetry.logs.replication().adopted.get(tenant_dir).cloned().unwrap_or_default();
    let deleted: Vec<&SegmentSummary> =
        cached.iter().flat_map(|it| &it.segments).filter(|it| own.find(it.id).is_none()).collect();
    for record in sinks_of(cluster, tenant_dir) {
        let (sink, mut extents) = (sink_id(&record), Vec::new());
        with_cursors(telemetry, &record, |cursors| {
            for segment in deleted.iter().filter(|it| it.id.is_from(me) || adopted.contains(&it.id)) {
                let sent = cursors.get(me, tenant_dir, segment.id).max(catalog.forwarded(&sink, segment.id));
                cursors.expired_lines += lines_after(segment.extent, sent);
            }
            for segment in &own.segments {
                cursors.advance(me, tenant_dir, segment.id, catalog.forwarded(&sink, segment.id));
                extents.push(cursors.get(me, tenant_dir, segment.id).min(segment.extent));
            }
        });
        own.forwarded.push(SinkExtentsV1 { sink, extents });
    }
    telemetry.logs.replication().inventories.insert(tenant_dir.to_owned(), own.clone());
    Ok(own)
}
