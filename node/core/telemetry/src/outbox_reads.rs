//! Reads of the outbox that also work on a spare (a node outside Raft), which queries a replica.

use std::sync::Arc;
use std::time::Duration;

use fabric::model::Role;
use fabric::{Code, Peer, Refusal, RpcKind, RpcRouter, records, wire};
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_api_types::backend::Liveness;
use smartnode_cluster::{Cluster, Starting, decode_message, liveness, require_started, require_voter};

use crate::handle::Telemetry;
use crate::outbox::alerts::{AlertEvent, AlertEventV1};
use crate::outbox::queue::{QueueCursor, QueueCursorV1};
use crate::outbox::status::{StatusRowV1, StatusTable};
use crate::outbox::{Outbox, View};

/// Reads alerts and the status of sinks from a replica.
const READ_OUTBOX: RpcKind = 750;
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
const QUERIED_REPLICAS_MAX: usize = 2;
const PAGE_EVENTS_MAX: usize = 256;

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct OutboxRequestV1 {
    /// Requests the alert events with higher numbers. `None` requests the open alerts and the status of sinks.
    after: Option<u64>,
    /// Events to omit.
    received: QueueCursorV1,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub struct OutboxResponseV1 {
    pub(crate) events: Vec<AlertEventV1>,
    /// Events up to this number have been discarded.
    pub(crate) discarded: u64,
    pub(crate) highest_number: u64,
    rows: Vec<StatusRowV1>,
}

records!(OutboxRequestV1 = (823, 1), OutboxResponseV1 = (824, 1));

/// Serves [`READ_OUTBOX`].
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<Telemetry>) {
    router.on_with(READ_OUTBOX, starting, serve);
}

async fn serve(starting: Starting<Telemetry>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let telemetry = require_started(&starting)?;
    if !telemetry.cluster.merge_store().is_ready() {
        return Err(Refusal::new(Code::NotReady, "this node has no current copy of alerts and sink positions"));
    }
    Ok(wire::encode(&read_local(&telemetry.outbox, &decode_message(&body)?)))
}

fn read_local(outbox: &Outbox, request: &OutboxRequestV1) -> OutboxResponseV1 {
    let view = outbox.view();
    let (events, rows): (Vec<AlertEvent>, _) = match request.after {
        None => (view.reported.open().cloned().collect(), view.statuses.0.clone()),
        Some(number) if number >= view.alerts.end.highest_number() => (Vec::new(), Vec::new()),
        Some(number) => {
            let items = view.alerts.after(&request.received).filter(|item| item.id.number > number);
            (items.filter_map(|item| outbox.read_alert(&view.alerts, item)).take(PAGE_EVENTS_MAX).collect(), Vec::new())
        }
    };
    let discarded = view.alert_gap(0).map_or(0, |oldest| oldest.id.number - 1);
    OutboxResponseV1 { events, discarded, highest_number: view.alerts.end.highest_number(), rows }
}

pub(crate) fn is_remote(cluster: &Cluster) -> bool {
    cluster.role() == Role::Voter && !cluster.merge_store().is_replica()
}

async fn read_remote(cluster: &Cluster, request: &OutboxRequestV1) -> Option<OutboxResponseV1> {
    let mut replicas = cluster.merge_store().replicas();
    replicas.retain(|node| liveness(cluster, *node).0 == Liveness::Alive);
    replicas.truncate(QUERIED_REPLICAS_MAX);
    for node in replicas {
        if let Ok(response) = cluster.call(node, READ_OUTBOX, wire::encode(request), QUERY_TIMEOUT).await {
            return decode_message(&response).ok();
        }
    }
    None
}

/// The open alerts and the status of sinks. On a spare, the view has no queues, and is `None` if no replica responds.
pub(crate) async fn summary(telemetry: &Telemetry) -> Option<Arc<View>> {
    if !is_remote(&telemetry.cluster) {
        return Some(telemetry.outbox.view());
    }
    let response = read_remote(&telemetry.cluster, &OutboxRequestV1::default()).await?;
    let mut view = View { statuses: StatusTable(response.rows), ..View::default() };
    response.events.into_iter().for_each(|event| view.reported.add(event));
    Some(Arc::new(view))
}

/// The next alert events with a number above `after`, without those in `received`. Empty if no replica responds.
pub(crate) async fn alert_events(
    cluster: &Cluster,
    outbox: &Outbox,
    after: u64,
    received: &QueueCursor,
) -> OutboxResponseV1 {
    let request = OutboxRequestV1 { after: Some(after), received: received.clone() };
    match is_remote(cluster) {
        true => read_remote(cluster, &request).await.unwrap_or_default(),
        false => read_local(outbox, &request),
    }
}
