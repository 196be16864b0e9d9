//! The audit of denied requests. Each node stores its own, outside Raft, so that a denied caller causes no ledger writes.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fabric::model::Role;
use fabric::{Code, Disk, NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api::DenialAudit;
use smartnode_api::handler::*;
use smartnode_api_types::backend::{Liveness, Page, Read, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::limits::{DENIALS_DEFAULT, DENIALS_MAX};
use smartnode_api_types::ops;
use smartnode_api_types::types::{DeniedRequest, List};
use smartnode_cluster::{
    Starting, StoreEntry, decode_message, find_node, liveness, require_started, require_voter, sleep_or_shutdown,
};
use smartnode_data_io::stream::blocking;

use crate::handle::Telemetry;
use crate::state::denials::DenialLog;

/// The log's file in the data directory, with one JSON entry per line.
pub const FILE: &str = "denied.jsonl";
/// Fetches a node's log of denied requests.
pub(crate) const DENIALS: RpcKind = 399;
/// Stores the log of a node that is about to be removed. The body is a [`DenialsResponseV1`].
const KEEP_DENIALS: RpcKind = 883;
/// The merge store keeps a removed node's log under this prefix and the node's id, for [`KEEP_MS`].
const KEPT_PREFIX: &str = "denials/";
const KEEP_MS: u64 = 30 * 24 * 3_600_000;
const KEEP_TIMEOUT: Duration = Duration::from_secs(20);
/// Bounds both the disk writes that a flood causes and the entries that a crash loses.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_QUERIES: usize = 32;
/// No valid entry is this long.
const LINE_BYTES_MAX: usize = 2048;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct DenialsRequestV1 {
    caller: String,
    last: u32,
}

/// The response to `DENIALS`, in the format of [`FILE`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct DenialsResponseV1(Vec<u8>);

records!(DenialsRequestV1 = (650, 1), DenialsResponseV1 = (651, 1));

fn encode(entries: &[DeniedRequest]) -> Vec<u8> {
    entries.iter().flat_map(|entry| serde_json::to_vec(entry).unwrap_or_default().into_iter().chain(*b"\n")).collect()
}

/// Skips damaged lines.
fn decode(bytes: &[u8]) -> impl Iterator<Item = DeniedRequest> {
    let lines = bytes.split(|byte| *byte == b'\n').filter(|line| (1..=LINE_BYTES_MAX).contains(&line.len()));
    lines.filter_map(|line| serde_json::from_slice(line).ok())
}

/// Inserts an entry into a list of at most `limit` entries, newest first.
fn insert_newest(entries: &mut Vec<DeniedRequest>, entry: DeniedRequest, limit: usize) {
    entries.insert(entries.partition_point(|other| other.last_ms > entry.last_ms), entry);
    entries.truncate(limit);
}

pub(super) fn load(disk: &dyn Disk) -> Mutex<DenialLog> {
    let mut log = DenialLog::default();
    // Skip loading on simulated hosts, which have no admin port and so deny no requests.
    if disk.path().is_some() {
        match disk.read(FILE) {
            Ok(bytes) => decode(&bytes.unwrap_or_default()).for_each(|entry| log.add(entry)),
            Err(error) => tracing::warn!(%error, "failed to read the audit log of denied requests"),
        }
    }
    log.is_dirty = false;
    Mutex::new(log)
}

/// Saves the log periodically and when the node stops.
pub(crate) async fn persist(telemetry: Arc<Telemetry>) {
    let (mut is_running, mut has_failed) = (true, false);
    while is_running {
        is_running = sleep_or_shutdown(&telemetry.cluster, SAVE_INTERVAL).await;
        let is_dirty = std::mem::take(&mut telemetry.denials.lock().is_dirty);
        if is_dirty || has_failed {
            let result = telemetry.save_denials().await;
            if let (Err(error), false) = (&result, has_failed) {
                tracing::warn!(%error, "failed to save the audit log of denied requests; retrying");
            }
            has_failed = result.is_err();
        }
    }
}

/// Serves [`DENIALS`] and [`KEEP_DENIALS`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Telemetry>) {
    router.on_with(KEEP_DENIALS, starting, serve_keep);
    router.on_with(DENIALS, starting, serve);
}

async fn serve(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> std::result::Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    Ok(wire::encode(&require_started(&starting)?.local_denials(&decode_message(&body)?)))
}

async fn serve_keep(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> std::result::Result<Vec<u8>, Refusal> {
    let (telemetry, DenialsResponseV1(lines)) = (require_started(&starting)?, decode_message(&body)?);
    let cluster = &telemetry.cluster;
    let (node, stamp_ms) = (cluster.node_name(peer.id), cluster.ledger().stamp_ms());
    let entries: Vec<_> =
        decode(&lines).take(DENIALS_MAX).map(|it| DeniedRequest { node: node.clone(), ..it }).collect();
    let entry = StoreEntry::new(format!("{KEPT_PREFIX}{}", peer.id), stamp_ms, encode(&entries));
    cluster.merge_store().write(vec![StoreEntry { expires_ms: stamp_ms.saturating_add(KEEP_MS), ..entry }]).await?;
    Ok(Vec::new())
}

impl DenialsRequestV1 {
    fn matches(&self, entry: &DeniedRequest) -> bool {
        entry.caller.contains(&self.caller) || entry.from.contains(&self.caller)
    }
}

impl Telemetry {
    /// Sends this node's log to the first of `successors` that accepts it.
    pub(crate) async fn hand_over_denials(&self, successors: &[NodeId]) -> std::result::Result<(), Refusal> {
        let entries = self.copy_denials();
        if entries.is_empty() {
            return Ok(());
        }
        let body = wire::encode(&DenialsResponseV1(encode(&entries)));
        for node in successors {
            if self.cluster.call(*node, KEEP_DENIALS, body.clone(), KEEP_TIMEOUT).await.is_ok() {
                return Ok(());
            }
        }
        Err(Refusal::new(Code::NotReady, "no voter accepted this node's log of denied requests"))
    }

    /// The newest matching entries of the nodes that have left.
    async fn kept_denials(&self, request: &DenialsRequestV1) -> Vec<DeniedRequest> {
        let mut entries = Vec::new();
        for stored in self.cluster.merge_store().read(KEPT_PREFIX).await.unwrap_or_default() {
            let node = stored.key.strip_prefix(KEPT_PREFIX).and_then(|id| id.parse::<NodeId>().ok());
            if node.is_some_and(|node| !self.cluster.ledger().read(|state| state.nodes.contains_key(&node))) {
                let matching = decode(&stored.value).filter(|entry| request.matches(entry));
                matching.for_each(|entry| insert_newest(&mut entries, entry, request.last as usize));
            }
        }
        entries
    }

    fn copy_denials(&self) -> Vec<DeniedRequest> {
        self.denials.lock().entries().cloned().collect()
    }

    async fn save_denials(&self) -> io::Result<()> {
        let (entries, disk) = (self.copy_denials(), self.cluster.seams().disk.clone());
        blocking(move || disk.write(FILE, &encode(&entries))).await?
    }

    fn local_denials(&self, request: &DenialsRequestV1) -> DenialsResponseV1 {
        let mut entries = Vec::new();
        for entry in self.copy_denials() {
            if request.matches(&entry) {
                insert_newest(&mut entries, entry, request.last as usize);
            }
        }
        DenialsResponseV1(encode(&entries))
    }

    async fn fetch_denials(&self, node: NodeId, request: &DenialsRequestV1) -> Option<DenialsResponseV1> {
        if node == self.cluster.me() {
            return Some(self.local_denials(request));
        }
        if liveness(&self.cluster, node).0 == Liveness::Down {
            return None;
        }
        decode_message(&self.cluster.call(node, DENIALS, wire::encode(request), QUERY_TIMEOUT).await.ok()?).ok()
    }
}

impl DenialAudit for Telemetry {
    fn record_denial(&self, request: DeniedRequest) {
        let (node, now_ms) = (self.cluster.name().to_string(), self.cluster.now_ms());
        self.denials.lock().add(DeniedRequest { node, first_ms: now_ms, last_ms: now_ms, ..request });
    }
}

pub(crate) fn routes(handle: &Weak<Telemetry>) -> Vec<Route> {
    vec![bind_method(ops::ListDeniedRequests, handle, Telemetry::list_denied_requests)]
}

impl Telemetry {
    async fn list_denied_requests(
        self: Arc<Self>,
        read: Read,
        params: Params<ops::ListDeniedRequests>,
    ) -> Result<Json<List<DeniedRequest>>> {
        check_cluster_read(&read.caller)?;
        let rule = format!("1 to {DENIALS_MAX}");
        let last = params.get(ops::ListDeniedRequestsQuery::LAST, &rule)?.unwrap_or(DENIALS_DEFAULT);
        if !(1..=DENIALS_MAX).contains(&last) {
            return Err(Failure::invalid("last", last, rule));
        }
        let only = params.get::<String>(ops::ListDeniedRequestsQuery::NODE, "a name or id")?;
        let caller = params.get::<String>(ops::ListDeniedRequestsQuery::CALLER, "text")?.unwrap_or_default();
        let nodes: Vec<NodeId> = match &only {
            Some(node) => vec![find_node(&self.cluster, node)?.id],
            None => self.cluster.ledger().read(|state| state.nodes.keys().copied().collect()),
        };
        let request = &DenialsRequestV1 { caller, last: last as u32 };
        let telemetry = &*self;
        let queries =
            stream::iter(nodes).map(|node| async move { (node, telemetry.fetch_denials(node, request).await) });
        let mut responses = queries.buffer_unordered(CONCURRENT_QUERIES);
        let (mut items, mut unreachable) = (Vec::new(), Vec::new());
        if only.is_none() && self.cluster.role() == Role::Voter {
            items = self.kept_denials(request).await;
        }
        while let Some((node, response)) = responses.next().await {
            let Some(DenialsResponseV1(lines)) = response else {
                unreachable.extend(self.requests.node_name(node));
                continue;
            };
            // Overwrite the node name, so that a worker cannot attribute its entries to another node.
            let name = self.cluster.node_name(node);
            for entry in decode(&lines).take(last) {
                insert_newest(&mut items, DeniedRequest { node: name.clone(), ..entry }, last);
            }
        }
        unreachable.sort();
        let page =
            Page { items, has_more: false, staleness_ms: 0, unreachable, partial: self.cluster.role() == Role::Worker };
        Ok(Json(List::from_page(page, |_| String::new())))
    }
}
