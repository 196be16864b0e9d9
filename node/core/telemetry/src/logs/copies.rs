//! Copies log segments between nodes with the voter role.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::Name;
use fabric::{Code, Digest, NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use futures_util::future::join_all;
use raft_store::state::{Ineligible, Purpose};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Cluster, Starting, decode_message, require_started, require_voter};
use smartnode_data_io::stream::blocking;
use smartnode_log_store::{LogStore, SegmentId, SegmentPartV1, parse_tenant_dir};
use tokio::time::timeout;

use self::LogCopyMessageV1 as Message;
use super::inventory::{self, log_store, storage_error, tenant_of};
use crate::handle::Telemetry;
use crate::state::log_catalog::{Catalog, Inventory, InventoryV1, Missing};

/// Carries a [`LogCopyMessageV1`].
const COPY_LOGS: RpcKind = 881;
const PART_BYTES: u64 = 512 << 10;
/// Allows for one part on a slow link, or for reading a tenant's new segments.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a search or a removal waits for current inventories.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);

/// A request or its response.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum LogCopyMessageV1 {
    /// Requests `Written`.
    Write {
        tenant_dir: String,
        part: SegmentPartV1,
    },
    Written {
        next_offset: u64,
    },
    /// Requests the current `Inventory`. With `commit`, the receiver flushes the segments and publishes it.
    List {
        tenant_dir: String,
        commit: bool,
    },
    Inventory(InventoryV1),
}

records!(LogCopyMessageV1 = (881, 1));

fn unexpected_message() -> Refusal {
    Refusal::new(Code::Invalid, "unexpected log replication message")
}

/// The nodes that may store a tenant's logs: voters, then standbys. The order is hashed per tenant to spread the load.
pub(super) fn storage_nodes(cluster: &Cluster, tenant: &Name) -> Vec<NodeId> {
    let status = cluster.ledger().status();
    let mut nodes = [&status.voters[..], &status.standbys].concat();
    nodes.sort_by_cached_key(|node| {
        (!status.voters.contains(node), Digest::of(&[&node.0, tenant.as_str().as_bytes()].concat()))
    });
    nodes
}

/// Refuses to retain a tenant's logs on a node that is dedicated to another tenant.
pub(super) fn check_eligible(telemetry: &Telemetry, node: NodeId, tenant: &Name) -> Result<(), Refusal> {
    match telemetry.cluster.ledger().read(|state| state.check_eligibility(node, tenant, Purpose::Storage)) {
        Err(why @ Ineligible::OtherTenant) => Err(Refusal::new(Code::NoNode, format!("the node {why}"))),
        _ => Ok(()),
    }
}

/// The other live nodes that may receive a copy, best first.
pub(super) fn copy_targets(telemetry: &Telemetry, tenant_dir: &str) -> Vec<NodeId> {
    let Some((tenant, _)) = parse_tenant_dir(tenant_dir) else { return Vec::new() };
    let (cluster, alive) = (&telemetry.cluster, telemetry.cluster.membership().active());
    let mut nodes = storage_nodes(cluster, &tenant);
    nodes.retain(|it| *it != cluster.me() && alive.contains_key(it) && check_eligible(telemetry, *it, &tenant).is_ok());
    nodes
}

pub(super) fn writable_store(telemetry: &Telemetry) -> Result<Arc<LogStore>, Refusal> {
    telemetry.cluster.data_stores().check_unsealed()?;
    if telemetry.agent.disk_space().full {
        return Err(Refusal::new(Code::NotReady, format!("the disk of node {} is full", telemetry.cluster.name())));
    }
    log_store(telemetry)
}

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Telemetry>) {
    router.on_with(COPY_LOGS, starting, serve);
}

async fn serve(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let (telemetry, request) = (require_started(&starting)?, decode_message::<Message>(&body)?);
    let find_tenant = |tenant_dir: &str| {
        let tenant = telemetry.cluster.ledger().read(|state| tenant_of(state, tenant_dir));
        tenant.ok_or_else(|| Refusal::new(Code::NotReady, "this node has no record of the tenant"))
    };
    let response = match request {
        Message::Write { tenant_dir, part } => {
            check_eligible(&telemetry, telemetry.cluster.me(), &find_tenant(&tenant_dir)?)?;
            Message::Written { next_offset: write_part(&telemetry, tenant_dir, part).await? }
        }
        Message::List { tenant_dir, commit } => {
            find_tenant(&tenant_dir)?;
            Message::Inventory(local_inventory(&telemetry, &tenant_dir, commit).await?)
        }
        _ => return Err(unexpected_message()),
    };
    Ok(wire::encode(&response))
}

async fn write_part(telemetry: &Telemetry, tenant_dir: String, part: SegmentPartV1) -> Result<u64, Refusal> {
    let (store, grown) = (writable_store(telemetry)?, (part.offset == 0).then(|| tenant_dir.clone()));
    let written = blocking(move || store.write_part(&tenant_dir, &part)).await;
    telemetry.logs.replication().grown.extend(grown);
    telemetry.cluster.data_stores().check_unsealed()?;
    written.and_then(|written| written).map_err(storage_error)
}

async fn local_inventory(telemetry: &Telemetry, tenant_dir: &str, commit: bool) -> Result<Inventory, Refusal> {
    let (cluster, store) = (&telemetry.cluster, log_store(telemetry)?);
    let catalog = inventory::load_catalog(cluster, tenant_dir).await?;
    let own = inventory::take(telemetry, tenant_dir, &catalog).await?;
    if commit {
        let task_dir = tenant_dir.to_owned();
        blocking(move || store.sync(&task_dir)).await.and_then(|synced| synced).map_err(storage_error)?;
        if !own.has_same_content(catalog.0.get(&cluster.me()).unwrap_or(&Inventory::default())) {
            inventory::publish(cluster, tenant_dir, cluster.me(), &own).await?;
        }
    }
    Ok(own)
}

async fn call(cluster: &Cluster, node: NodeId, request: Message) -> Result<Message, Refusal> {
    decode_message(&cluster.call(node, COPY_LOGS, wire::encode(&request), TRANSFER_TIMEOUT).await?)
}

/// A node's current inventory. See [`LogCopyMessageV1::List`].
pub(super) async fn fetch_inventory(
    telemetry: &Telemetry,
    node: NodeId,
    tenant_dir: &str,
    commit: bool,
) -> Result<Inventory, Refusal> {
    if node == telemetry.cluster.me() {
        return local_inventory(telemetry, tenant_dir, commit).await;
    }
    match call(&telemetry.cluster, node, Message::List { tenant_dir: tenant_dir.to_owned(), commit }).await? {
        Message::Inventory(inventory) => Ok(inventory),
        _ => Err(unexpected_message()),
    }
}

/// Sends a range of a segment, and the bytes before it that the receiver lacks.
pub(super) async fn send_segment(
    telemetry: &Telemetry,
    node: NodeId,
    tenant_dir: &str,
    id: SegmentId,
    range: Range<u64>,
) -> Result<(), Refusal> {
    let (mut offset, mut may_rewind) = (range.start, true);
    while offset < range.end {
        let (store, task_dir, end) = (log_store(telemetry)?, tenant_dir.to_owned(), range.end.min(offset + PART_BYTES));
        let part = blocking(move || store.read_part(&task_dir, id, offset..end)).await.and_then(|part| part);
        let request = Message::Write { tenant_dir: tenant_dir.to_owned(), part: part.map_err(storage_error)? };
        offset = match call(&telemetry.cluster, node, request).await? {
            Message::Written { next_offset } if next_offset == end || may_rewind => next_offset,
            _ => return Err(Refusal::new(Code::NotReady, "a log segment expired while it was copied")),
        };
        may_rewind = false;
    }
    Ok(())
}

/// Copies newly appended bytes to a second node. Returns false if none took them in time; `repair` then retries.
pub(super) async fn mirror(telemetry: &Telemetry, tenant_dir: &str, id: SegmentId, range: Range<u64>) -> bool {
    let attempts = async {
        for node in copy_targets(telemetry, tenant_dir) {
            let sending = send_segment(telemetry, node, tenant_dir, id, range.clone());
            if matches!(timeout(CALL_TIMEOUT / 2, sending).await, Ok(Ok(()))) {
                return true;
            }
        }
        false
    };
    timeout(CALL_TIMEOUT, attempts).await.unwrap_or(false)
}

/// The lines within `span_ms` that none of `nodes` has. Published inventories lag, so before any are reported, those
/// in `catalog` are replaced with current ones.
pub(crate) async fn missing_segments(
    telemetry: &Telemetry,
    tenant_dir: &str,
    catalog: &mut Catalog,
    nodes: &[NodeId],
    span_ms: &Range<u64>,
) -> Vec<Missing> {
    if catalog.missing(nodes, span_ms).is_empty() {
        return Vec::new();
    }
    let cluster = &telemetry.cluster;
    let (alive, replicas, mut queried) =
        (cluster.membership().active(), cluster.merge_store().replicas(), nodes.to_vec());
    queried.retain(|node| *node == cluster.me() || alive.contains_key(node));
    queried.retain(|node| replicas.contains(node) || catalog.0.contains_key(node));
    let fetch = |node: NodeId| async move {
        Some((node, timeout(REFRESH_TIMEOUT, fetch_inventory(telemetry, node, tenant_dir, false)).await.ok()?.ok()?))
    };
    let current = join_all(queried.into_iter().map(fetch)).await;
    catalog.0.extend(current.into_iter().flatten());
    catalog.missing(nodes, span_ms)
}
