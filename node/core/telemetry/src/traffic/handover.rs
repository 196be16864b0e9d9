//! Applies the last-copy rule to access logs. A departing node sends its lines to one successor. If that runs no
//! ingress, it records itself in the ledger, so that searches include it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::Role;
use fabric::{Code, NodeId, Peer, Refusal, RpcKind, RpcRouter, wire};
use parking_lot::Mutex;
use raft_store::policies::access_logs::set_holder;
use raft_store::state::State;
use smartnode_cluster::{
    Cluster, DataStore, Departure, Handover, LastCopy, Starting, decode_message, require_started, sleep_or_shutdown,
};
use smartnode_data_io::stream::blocking;
use smartnode_ingress::access_log::{AccessLogFiles, AccessLogPartV1};

use crate::handle::Telemetry;
use crate::last_copy::upgrade;

/// Stores an [`AccessLogPartV1`] of a departing node. The response is empty.
const STORE_ACCESS_LOG: RpcKind = 982;
const RPC_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a sealed node sends the lines of the requests that it still serves.
const SEALED_INTERVAL: Duration = Duration::from_millis(100);

/// The size of each segment when it was last sent to a node.
type SentSizes = Mutex<BTreeMap<(NodeId, PathBuf), u64>>;

pub(crate) struct AccessLogs {
    telemetry: Weak<Telemetry>,
    sent: Arc<SentSizes>,
}

impl AccessLogs {
    pub(crate) fn new(telemetry: Weak<Telemetry>) -> Self {
        AccessLogs { telemetry, sent: Arc::default() }
    }
}

/// `None` on a simulated host, and below the feature level at which searches query a successor.
fn transferable_files(cluster: &Cluster) -> Option<AccessLogFiles> {
    if !cluster.ledger().read(State::has_safe_defaults) {
        return None;
    }
    cluster.seams().disk.path().map(AccessLogFiles::new)
}

async fn access_disk<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T, Refusal> {
    let result = blocking(work).await.and_then(|result| result);
    result.map_err(|error| Refusal::internal(format!("failed to read or write the access log: {error}")))
}

async fn has_lines(files: AccessLogFiles) -> Result<bool, Refusal> {
    Ok(!access_disk(move || files.segment_files()).await?.is_empty())
}

async fn send_new_lines(cluster: &Cluster, files: AccessLogFiles, to: NodeId, sent: &SentSizes) -> Result<(), Refusal> {
    for segment in access_disk(move || files.segment_files()).await? {
        let key = (to, segment.path.clone());
        let bytes = segment.bytes;
        if sent.lock().get(&key) == Some(&bytes) {
            continue;
        }
        for part in access_disk(move || segment.read_parts()).await? {
            cluster.call(to, STORE_ACCESS_LOG, wire::encode(&part), RPC_TIMEOUT).await?;
        }
        sent.lock().insert(key, bytes);
    }
    Ok(())
}

/// The ingress keeps serving while its node waits to be removed.
async fn send_while_sealed(cluster: Cluster, files: AccessLogFiles, to: NodeId, sent: Arc<SentSizes>) {
    while sleep_or_shutdown(&cluster, SEALED_INTERVAL).await && cluster.data_stores().is_sealed() {
        let sending = send_new_lines(&cluster, files.clone(), to, &sent);
        if let Some(Err(refusal)) = cluster.shutdown().run_until_cancelled(sending).await {
            tracing::debug!(%refusal, "failed to send the last lines of the access log");
        }
    }
}

#[async_trait]
impl DataStore for AccessLogs {
    fn name(&self) -> &'static str {
        "access logs"
    }

    fn holds_user_data(&self) -> bool {
        false
    }

    async fn last_copies(&self, nodes: &BTreeSet<NodeId>) -> Result<Vec<LastCopy>, Refusal> {
        let telemetry = upgrade(&self.telemetry)?;
        let cluster = &telemetry.cluster;
        let Some(files) = transferable_files(cluster) else { return Ok(Vec::new()) };
        let describe = |node: NodeId| format!("the access log of node {}", cluster.node_name(node));
        let holders = cluster.ledger().read(State::access_log_nodes);
        let others = nodes.intersection(&holders).filter(|node| **node != cluster.me());
        let mut copies: Vec<LastCopy> = others.map(|node| LastCopy::possible(describe(*node))).collect();
        if nodes.contains(&cluster.me()) && has_lines(files).await? {
            copies.push(LastCopy::certain(describe(cluster.me())));
        }
        Ok(copies)
    }

    /// A drained or demoted node keeps its lines, and still serves searches.
    async fn hand_over(&self, handover: &Handover) -> Result<(), Refusal> {
        let telemetry = upgrade(&self.telemetry)?;
        let cluster = &telemetry.cluster;
        let Some(files) = transferable_files(cluster) else { return Ok(()) };
        if handover.departure != Departure::Removal || !has_lines(files.clone()).await? {
            return Ok(());
        }
        let searched = cluster.ledger().read(State::access_log_nodes);
        let mut successors = handover.successors.clone();
        successors.sort_by_key(|node| !searched.contains(node));
        let mut failure = Refusal::new(Code::LastCopy, "no other node with the voter role is up");
        for to in successors {
            if let Err(refusal) = send_new_lines(cluster, files.clone(), to, &self.sent).await {
                failure = refusal;
                continue;
            }
            if handover.is_final {
                tokio::spawn(send_while_sealed(cluster.clone(), files, to, self.sent.clone()));
            }
            return Ok(());
        }
        Err(failure)
    }
}

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Telemetry>) {
    router.on_with(STORE_ACCESS_LOG, starting, serve);
}

/// Serves any member, since workers also run the ingress.
async fn serve(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let telemetry = require_started(&starting)?;
    let cluster = &telemetry.cluster;
    let part: AccessLogPartV1 = decode_message(&body)?;
    let files = match transferable_files(cluster) {
        Some(files) if cluster.role() == Role::Voter => files,
        _ => return Err(Refusal::new(Code::NotReady, "this node does not accept access logs")),
    };
    let sender = peer.id;
    let now_us = cluster.now_ms().saturating_mul(1_000);
    access_disk(move || files.store_part(sender, &part, now_us)).await?;
    record_location(cluster, true).await?;
    cluster.data_stores().check_unsealed()?;
    Ok(Vec::new())
}

async fn record_location(cluster: &Cluster, has_lines: bool) -> Result<(), Refusal> {
    let me = cluster.me();
    let is_needed = has_lines && !cluster.ledger().read(|state| state.runs_ingress(me));
    let is_recorded = cluster.ledger().read(|state| state.access_log_holders().any(|node| node == me));
    if is_needed != is_recorded {
        cluster.submit(set_holder(me, is_needed)).await?;
    }
    Ok(())
}

/// Makes the ledger list this node for as long as it has lines but no ingress, and drops the records of removed nodes.
pub(super) async fn reconcile_location(cluster: &Cluster) -> Result<(), Refusal> {
    let Some(files) = transferable_files(cluster) else { return Ok(()) };
    if cluster.role() != Role::Voter {
        return Ok(());
    }
    record_location(cluster, has_lines(files).await?).await?;
    let removed = cluster.ledger().read(|state| state.access_log_holders().find(|it| !state.nodes.contains_key(it)));
    if let Some(node) = removed
        && cluster.ledger().status().leader == Some(cluster.me())
    {
        cluster.submit(set_holder(node, false)).await?;
    }
    Ok(())
}
