//! Fetches the local events of other nodes. One task polls for all streams, and only while a stream is open, so the
//! number of clients does not affect the number of RPCs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Name, Role};
use fabric::{Event, EventId, NodeId, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use futures_util::future::join_all;
use raft_store::state::{Purpose, State};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::Liveness;
use smartnode_cluster::{Cluster, Starting, decode_message, liveness, require_started, require_voter};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::handle::Telemetry;
use crate::state::peer_events::PeerCache;

/// Reads a node's local events.
const PEER_EVENTS: RpcKind = 969;
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a poll, which limits the average rate of RPCs in a cluster of any size.
const PAUSE_PER_NODE: Duration = Duration::from_millis(20);
const RESPONSE_EVENTS_MAX: usize = 256;
const EVENT_BYTES_MAX: usize = 2048;

/// The local events that other nodes show. Membership events are absent, because every node records its own.
pub(super) const SHARED_KINDS: &[&str] = &[
    "acme-config-invalid",
    "checkpoints-dropped",
    "disk-full",
    "disk-room",
    "front-door-closed",
    "kept-volume-removed",
    "logs-lost",
    "machine-crashed",
    "machine-damaged",
    "machine-disk-full",
    "machine-over-limit",
    "node-cloned",
    "node-data-lost",
    "port-taken",
    "standby-retained",
    "volume-block-repaired",
    "volume-checked",
    "volume-copy-damaged",
    "volume-copy-dropped",
    "volume-copy-in-sync",
    "volume-damaged",
    "volume-errors",
    "volume-full",
    "volume-mode-changed",
];

/// Requests the events after a position in the ring buffer, or the newest ones if the position is not in it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerEventsRequestV1 {
    boot: u64,
    sequence: u64,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PeerEventsResponseV1 {
    events: Vec<PeerEventV1>,
    next: PeerEventsRequestV1,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerEventV1 {
    sequence: u64,
    at_ms: u64,
    kind: String,
    tenant: Option<String>,
    subject: String,
    message: String,
}

records!(PeerEventsRequestV1 = (965, 1), PeerEventsResponseV1 = (966, 1));

pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Telemetry>) {
    router.on_with(PEER_EVENTS, starting, serve);
}

async fn serve(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let telemetry = require_started(&starting)?;
    let request: PeerEventsRequestV1 = decode_message(&body)?;
    let (ring, after) = (telemetry.cluster.events(), EventId { boot: request.boot, sequence: request.sequence });
    let found = ring.since(after, usize::MAX).or_else(|expired| ring.since(expired.oldest, usize::MAX));
    let mut found = found.unwrap_or_default();
    let EventId { boot, sequence } = found.last().map_or(after, |event| event.id);
    found.retain(|event| SHARED_KINDS.contains(&event.kind));
    let omitted = found.len().saturating_sub(RESPONSE_EVENTS_MAX);
    let events = found.into_iter().skip(omitted).map(|Event { id, at_ms, kind, subject, message, data }| {
        let tenant = data.into_iter().find(|(key, _)| key == "tenant").map(|(_, name)| name);
        PeerEventV1 { sequence: id.sequence, at_ms, kind: kind.to_owned(), tenant, subject, message }
    });
    Ok(wire::encode(&PeerEventsResponseV1 { events: events.collect(), next: PeerEventsRequestV1 { boot, sequence } }))
}

/// Validates a node's response, since a worker must not be able to forge other kinds of events.
fn accept(state: &State, node: NodeId, response: PeerEventsResponseV1, now_ms: u64) -> Vec<Event> {
    let (name, boot) = (state.name_of(node), response.next.boot);
    let may_host = |tenant: Name| {
        state.check_eligibility(node, &tenant, Purpose::Primary).is_ok()
            || state.machines_on(node).any(|machine| machine.tenant == tenant)
    };
    let convert = |event: PeerEventV1| {
        let PeerEventV1 { sequence, at_ms, kind, tenant, subject, mut message } = event;
        let kind = SHARED_KINDS.iter().copied().find(|shared| *shared == kind)?;
        if subject.len() + message.len() > EVENT_BYTES_MAX {
            return None;
        }
        // Only operators see an event without a tenant.
        let tenant = tenant.filter(|tenant| tenant.parse::<Name>().is_ok_and(may_host));
        if tenant.is_none() {
            message.push_str(&format!(" (reported by {name})"));
        }
        let data = tenant.into_iter().map(|tenant| ("tenant".to_owned(), tenant)).collect();
        Some(Event { id: EventId { boot, sequence }, at_ms: at_ms.min(now_ms), kind, subject, message, data })
    };
    response.events.into_iter().take(RESPONSE_EVENTS_MAX).filter_map(convert).collect()
}

async fn fetch(cluster: &Cluster, node: NodeId, request: PeerEventsRequestV1) -> Option<PeerEventsResponseV1> {
    if liveness(cluster, node).0 == Liveness::Down {
        return None;
    }
    decode_message(&cluster.call(node, PEER_EVENTS, wire::encode(&request), QUERY_TIMEOUT).await.ok()?).ok()
}

/// Adds each node's new events to the cache, and advances its position.
async fn poll(telemetry: &Telemetry, positions: &mut BTreeMap<NodeId, PeerEventsRequestV1>) {
    let cluster = &telemetry.cluster;
    let mut nodes: BTreeSet<NodeId> = cluster.ledger().read(|state| state.nodes.keys().copied().collect());
    nodes.retain(|node| *node != cluster.me() && cluster.role() == Role::Voter);
    positions.retain(|node, _| nodes.contains(node));
    let calls: Vec<_> = nodes.iter().map(|node| fetch(cluster, *node, *positions.entry(*node).or_default())).collect();
    let responses = join_all(calls).await;
    let (mut events, mut unreachable, now_ms) = (Vec::new(), BTreeSet::new(), cluster.now_ms());
    for (node, response) in nodes.into_iter().zip(responses) {
        let Some(response) = response else {
            unreachable.insert(cluster.node_name(node));
            continue;
        };
        positions.insert(node, response.next);
        events.extend(cluster.ledger().read(|state| accept(state, node, response, now_ms)));
    }
    telemetry.peer_events.cache.send_modify(|cache| {
        cache.add(events);
        (cache.unreachable, cache.is_fresh) = (unreachable, true);
    });
}

async fn poll_on_demand(telemetry: &Telemetry) {
    let (shared, mut positions) = (&telemetry.peer_events, BTreeMap::new());
    loop {
        while shared.cache.receiver_count() == 0 {
            shared.demand.notified().await;
        }
        poll(telemetry, &mut positions).await;
        sleep(PAUSE_PER_NODE * positions.len() as u32).await;
        shared.cache.send_if_modified(|cache| {
            cache.is_fresh = false;
            false
        });
        let _ = timeout(POLL_INTERVAL, shared.demand.notified()).await;
    }
}

/// Returns when the node stops.
pub(crate) async fn run(telemetry: Arc<Telemetry>) {
    let _ = telemetry.cluster.shutdown().run_until_cancelled(poll_on_demand(&telemetry)).await;
}

/// Waits until the cache is current. It stays current while the receiver exists.
pub(super) async fn subscribe(telemetry: &Telemetry) -> watch::Receiver<PeerCache> {
    let mut cache = telemetry.peer_events.cache.subscribe();
    let is_fresh = cache.borrow_and_update().is_fresh;
    if !is_fresh {
        telemetry.peer_events.demand.notify_one();
        let _ = timeout(QUERY_TIMEOUT * 2, cache.changed()).await;
    }
    cache
}
