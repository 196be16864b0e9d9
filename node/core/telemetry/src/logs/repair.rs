//! Keeps two copies of each segment, and hands the segments over before this node departs.
//!
//! Each holder repairs its own segments, so repair needs no leader. Surplus copies are left to expire.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::Role;
use fabric::{Code, NodeId, Refusal};
use futures_util::future::join_all;
use smartnode_api_types::backend::Liveness;
use smartnode_cluster::{Cluster, Departure, Handover, LastCopy, liveness, sleep_or_shutdown};
use smartnode_data_io::stream::blocking;
use smartnode_log_store::{SegmentSummary, parse_tenant_dir};
use tokio::time::Instant;

use super::copies::{check_eligible, copy_targets, fetch_inventory, missing_segments, send_segment};
use super::inventory::{self, log_store, members, retained_since_ms, storage_error};
use crate::handle::Telemetry;
use crate::state::log_catalog::{COPIES, Catalog, Inventory, describe};

/// Interval for noticing new segments and lost nodes.
const TICK: Duration = Duration::from_secs(2);
/// Interval for checking an unchanged tenant. It grows with the node's segments, which bounds the work and the traffic.
const CHECK_INTERVAL: Duration = Duration::from_secs(9);
const CHECK_DELAY_PER_SEGMENT: Duration = Duration::from_millis(5);
/// A node's copies are replaced once it has been down this long, unless it has announced the downtime.
const DOWN_GRACE_MS: u64 = 15_000;
/// Bounds a handover in which the receivers keep pruning the oldest segments.
const HANDOVER_TARGETS_MAX: usize = 8;

/// The other nodes whose copies count.
fn available_peers(cluster: &Cluster) -> Vec<NodeId> {
    let (mut nodes, now_ms) = (members(cluster), cluster.ledger().now_ms());
    let is_available = |node: &NodeId| match liveness(cluster, *node) {
        (Liveness::Alive | Liveness::Suspect, _) => true,
        (_, since_ms) => {
            cluster.now_ms().abs_diff(since_ms) < DOWN_GRACE_MS
                || cluster.ledger().read(|state| state.nodes.get(node)?.absent_until_ms) > Some(now_ms)
        }
    };
    nodes.retain(|node| *node != cluster.me() && is_available(node));
    nodes
}

async fn local_dirs(telemetry: &Telemetry) -> Result<Vec<String>, Refusal> {
    let Ok(store) = log_store(telemetry) else { return Ok(Vec::new()) };
    blocking(move || store.tenant_dirs()).await.flatten().map_err(storage_error)
}

/// Copies local segments until enough other nodes have each.
struct Replicator<'a> {
    telemetry: &'a Telemetry,
    tenant_dir: &'a str,
    catalog: Catalog,
    /// The segments that still need a copy.
    pending: Vec<SegmentSummary>,
    /// The nodes whose copies count. A target is added once it has responded.
    counted: Vec<NodeId>,
    /// The number of copies on other nodes.
    wanted: usize,
}

impl Replicator<'_> {
    /// Tries the targets that already have pending segments first. Returns the last error.
    async fn run(&mut self, mut targets: Vec<NodeId>) -> Option<Refusal> {
        self.drop_finished();
        targets.sort_by_key(|node| !self.pending.iter().any(|it| self.catalog.bytes_on(*node, it.id) > 0));
        let mut error = None;
        for node in targets {
            if self.pending.is_empty() {
                break;
            }
            error = self.copy_to(node).await.err().or(error);
            self.drop_finished();
        }
        error
    }

    fn drop_finished(&mut self) {
        self.pending.retain(|segment| self.catalog.copies(segment, &self.counted) < self.wanted);
    }

    async fn copy_to(&mut self, node: NodeId) -> Result<(), Refusal> {
        let (telemetry, tenant_dir, is_new) = (self.telemetry, self.tenant_dir, !self.counted.contains(&node));
        self.catalog.0.insert(node, fetch_inventory(telemetry, node, tenant_dir, is_new).await?);
        self.counted.push(node);
        let mut has_sent = false;
        // Newest first, in case the receiver's retention cannot take all.
        for segment in self.pending.iter().rev() {
            let range = self.catalog.bytes_on(node, segment.id)..segment.extent.bytes;
            has_sent |= !range.is_empty();
            send_segment(telemetry, node, tenant_dir, segment.id, range).await?;
        }
        if has_sent {
            self.catalog.0.insert(node, fetch_inventory(telemetry, node, tenant_dir, true).await?);
        }
        Ok(())
    }
}

/// Publishes a tenant's inventory, takes over forwarding where necessary, and replaces lost copies.
async fn check_tenant(telemetry: &Telemetry, tenant_dir: &str, available: &[NodeId]) -> Result<(), Refusal> {
    let (cluster, me) = (&telemetry.cluster, telemetry.cluster.me());
    let catalog = inventory::load_catalog(cluster, tenant_dir).await?;
    let own = inventory::take(telemetry, tenant_dir, &catalog).await?;
    let is_published = own.has_same_content(catalog.0.get(&me).unwrap_or(&Inventory::default()));
    // A full disk fails this write, and must not prevent the repair.
    let published = if is_published { Ok(()) } else { inventory::publish(cluster, tenant_dir, me, &own).await };
    let now_ms = cluster.ledger().now_ms();
    let adopted: BTreeSet<_> =
        own.segments.iter().filter(|it| catalog.must_adopt(me, it, available, now_ms)).map(|it| it.id).collect();
    telemetry.logs.replication().adopted.insert(tenant_dir.to_owned(), adopted);
    if own.segments.is_empty() && published.is_ok() {
        let mut replication = telemetry.logs.replication();
        replication.inventories.remove(tenant_dir);
        replication.adopted.remove(tenant_dir);
    }
    let (mut pending, is_retained) = (own.segments, retained_since_ms(cluster, tenant_dir).is_some());
    pending.retain(|segment| is_retained && !catalog.is_expired(segment.id));
    let mut replicator =
        Replicator { telemetry, tenant_dir, catalog, pending, counted: available.to_vec(), wanted: COPIES - 1 };
    replicator.run(copy_targets(telemetry, tenant_dir)).await.map_or(published, Err)
}

/// The directories that this node has published. It may have lost them while the daemon was stopped, or erased them
/// as a worker.
async fn published_dirs(cluster: &Cluster) -> Result<Vec<String>, Refusal> {
    let was_worker =
        cluster.ledger().read(|state| state.settings.extension.roles.iter().any(|it| it.node == cluster.me()));
    // Outside Raft, the list costs a download of all inventories.
    if !cluster.merge_store().is_replica() && !was_worker {
        return Ok(Vec::new());
    }
    let published = inventory::list_published(cluster).await?;
    Ok(published.into_iter().filter(|(_, node)| *node == cluster.me()).map(|(tenant_dir, _)| tenant_dir).collect())
}

/// Checks the tenants' segments until the node stops.
pub(crate) async fn run(telemetry: Arc<Telemetry>) {
    let (cluster, store) = (&telemetry.cluster, telemetry.cluster.merge_store());
    let (mut checked_at, mut last_peers) = (BTreeMap::<String, Instant>::new(), (Vec::new(), Vec::new()));
    let mut has_started = false;
    while cluster.role() == Role::Voter && sleep_or_shutdown(cluster, TICK).await {
        if store.is_replica() && !store.is_ready() {
            continue;
        }
        if !has_started
            && let (Ok(local), Ok(published)) = (local_dirs(&telemetry).await, published_dirs(cluster).await)
        {
            telemetry.logs.replication().grown.extend(local.into_iter().chain(published));
            has_started = true;
        }
        let intervals = check_intervals(&telemetry);
        checked_at.retain(|tenant_dir, _| intervals.contains_key(tenant_dir));
        if intervals.is_empty() {
            continue;
        }
        let peers = (available_peers(cluster), store.live_peers());
        for (tenant_dir, interval) in intervals {
            if peers == last_peers && checked_at.get(&tenant_dir).is_some_and(|at| at.elapsed() < interval) {
                continue;
            }
            telemetry.logs.replication().grown.remove(&tenant_dir);
            if let Err(error) = check_tenant(&telemetry, &tenant_dir, &peers.0).await {
                tracing::debug!(%error, tenant_dir, "failed to replicate stored logs; retrying");
                telemetry.logs.replication().grown.insert(tenant_dir.clone());
            }
            checked_at.insert(tenant_dir, Instant::now());
        }
        last_peers = peers;
    }
}

/// The tenant directories to check, each with the minimum time since its last check.
fn check_intervals(telemetry: &Telemetry) -> BTreeMap<String, Duration> {
    let replication = telemetry.logs.replication();
    let delay = |inventory: &Inventory| CHECK_DELAY_PER_SEGMENT * inventory.segments.len() as u32;
    let regular = CHECK_INTERVAL + replication.inventories.values().map(delay).sum::<Duration>();
    let grown =
        replication.grown.iter().map(|it| (it.clone(), replication.inventories.get(it).map_or(Duration::ZERO, delay)));
    replication.inventories.keys().map(|it| (it.clone(), regular)).chain(grown).collect()
}

/// Copies all segments to two successors if possible. Fails unless each is on at least one.
pub(crate) async fn hand_over(telemetry: &Telemetry, handover: &Handover) -> Result<(), Refusal> {
    let (cluster, mut result) = (&telemetry.cluster, Ok(()));
    for tenant_dir in &local_dirs(telemetry).await? {
        let (Some((tenant, _)), Some(since_ms)) =
            (parse_tenant_dir(tenant_dir), retained_since_ms(cluster, tenant_dir))
        else {
            continue;
        };
        let mut pending = fetch_inventory(telemetry, cluster.me(), tenant_dir, false).await?.segments;
        pending.retain(|segment| segment.last_ms >= since_ms);
        // Publishes the progress of sinks. If that fails, they only receive some lines again.
        let _ = fetch_inventory(telemetry, cluster.me(), tenant_dir, true).await;
        let mut targets = handover.successors.clone();
        targets.retain(|node| check_eligible(telemetry, *node, &tenant).is_ok());
        // A drained node keeps its logs, so the only eligible node can be drained.
        if targets.is_empty() && handover.departure == Departure::Drain {
            continue;
        }
        targets.truncate(HANDOVER_TARGETS_MAX);
        let catalog = inventory::load_catalog(cluster, tenant_dir).await?;
        let mut replicator =
            Replicator { telemetry, tenant_dir, catalog, pending, counted: Vec::new(), wanted: COPIES };
        let error = replicator.run(targets).await;
        let Replicator { catalog, pending, counted, .. } = replicator;
        if pending.iter().any(|it| catalog.copies(it, &counted) == 0 && !catalog.is_expired(it.id)) {
            let reason = error.map_or_else(|| "no other node can store them".to_owned(), |error| error.message);
            let refusal = Refusal::new(Code::NotReady, format!("failed to copy the logs of tenant {tenant}: {reason}"));
            result = Err(refusal.hint("add a voter that has free disk space and is not dedicated to another tenant"));
        }
    }
    result
}

/// The stored lines that only `nodes` have.
pub(crate) async fn last_copies(telemetry: &Telemetry, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
    let mut published = inventory::list_published(&telemetry.cluster).await?;
    published.retain(|(_, node)| nodes.contains(node));
    published.dedup_by(|a, b| a.0 == b.0);
    let checks: Vec<_> = published.into_iter().map(|(tenant_dir, _)| last_copy(telemetry, tenant_dir, nodes)).collect();
    join_all(checks).await.into_iter().filter_map(Result::transpose).collect()
}

async fn last_copy(
    telemetry: &Telemetry,
    tenant_dir: String,
    nodes: &BTreeSet<NodeId>,
) -> Result<Option<LastCopy>, Refusal> {
    let cluster = &telemetry.cluster;
    let (Some((tenant, _)), Some(since_ms)) = (parse_tenant_dir(&tenant_dir), retained_since_ms(cluster, &tenant_dir))
    else {
        return Ok(None);
    };
    let (mut catalog, mut remaining) = (inventory::load_catalog(cluster, &tenant_dir).await?, members(cluster));
    let alive = cluster.membership().active();
    remaining.retain(|node| !nodes.contains(node) && (*node == cluster.me() || alive.contains_key(node)));
    let mut missing = missing_segments(telemetry, &tenant_dir, &mut catalog, &remaining, &(since_ms..u64::MAX)).await;
    // Other segments were lost earlier.
    missing.retain(|it| nodes.iter().any(|node| catalog.bytes_on(*node, it.segment.id) > it.remaining.bytes));
    Ok(describe(tenant.as_str(), &missing).map(LastCopy::certain))
}
