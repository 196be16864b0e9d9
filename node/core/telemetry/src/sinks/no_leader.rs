//! The `no-leader` alert, which each voter records and sends itself, because there may be no node on duty.
//!
//! Messages wait in the [`OutageLog`] until a sink has accepted them. The leader sends those of a node that is down or
//! has no replica any more.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{RaftRole, Role};
use fabric::{Backoff, NodeId, Refusal, human};
use futures_util::future::join_all;
use raft_store::command::{PolicyKey, Topic};
use raft_store::policies::sinks::SinkRecord;
use raft_store::state::State;
use smartnode_api_types::backend::Liveness;
use smartnode_api_types::types::AlertKind;
use smartnode_cluster::{Cluster, liveness, sleep_or_shutdown};
use tokio::sync::watch;
use tokio::time::Instant;

use super::messages::{leader_alert, log_gap};
use super::progress::{self, Progress, Source};
use super::sending::wait_for_sinks;
use super::target::BACKOFF;
use crate::alerts::Alert;
use crate::alerts::policies::muted_until;
use crate::duty::{LEADER_TIMEOUT, PARTITION_TIMEOUT, leaderless_for};
use crate::handle::Telemetry;
use crate::outbox::outages::{OutageList, OutageLog, is_open};
use crate::transport::Delivery;
use crate::transport::formats::Message;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum messages per attempt.
const BATCH_MAX: usize = 256;
/// How long a node remembers that a voter was down, so that a new leader can still resolve its alert.
const DOWN_VOTER_TTL: Duration = Duration::from_secs(60);

fn alert(node_name: &str) -> Alert {
    let timeout = human::duration(PARTITION_TIMEOUT);
    Alert {
        kind: AlertKind::Cluster,
        tenant: None,
        name: node_name.to_owned(),
        code: "no-leader",
        reason: format!("node {node_name} has had no contact with a leader for {timeout} and cannot accept writes"),
        since_ms: None,
        hint: String::new(),
    }
}

fn cluster_sinks(state: &State) -> Vec<SinkRecord> {
    state.sinks().take_while(|it| it.key.tenant.is_none()).filter(|it| it.subscribes(&[Topic::Alarms])).collect()
}

/// A message, and the receipt that records its delivery.
pub(super) struct Pending {
    pub node: String,
    pub mark: u64,
    /// `None` if the outage began before the sink subscribed.
    pub message: Option<Message>,
}

/// The messages of a node that a sink has not received, in order.
pub(super) fn pending(log: &OutageLog, node: &str, sink: &SinkRecord) -> Vec<Pending> {
    let receipt = log.receipt(node, &sink.key.name);
    let Some(list) = (receipt < log.last_mark(node)).then(|| log.list(node)).flatten() else { return Vec::new() };
    let (alert, mut steps) = (alert(&list.node_name), Vec::new());
    let short_id = node.parse::<NodeId>().map_or_else(|_| node.to_owned(), |id| id.short());
    if let Some(oldest) = list.outages.first().filter(|it| it.sinks.contains(&sink.key.name)) {
        let text = format!("older no-leader alerts of node {} were lost while this sink was unreachable", alert.name);
        let id = format!("{short_id}-{:x}", list.discarded);
        steps.push((list.discarded, Some(log_gap(sink, id, oldest.since_ms, text))));
    }
    for outage in &list.outages {
        for has_ended in [false].into_iter().chain(outage.until_ms.map(|_| true)) {
            let message = || leader_alert(&short_id, &alert, outage, has_ended);
            let is_sent = outage.sinks.contains(&sink.key.name) && (has_ended || !outage.is_unreported());
            steps.push((outage.mark(has_ended), is_sent.then(message)));
        }
    }
    steps.retain(|(mark, _)| *mark > receipt);
    steps.into_iter().map(|(mark, message)| Pending { node: node.to_owned(), mark, message }).collect()
}

/// Records that the first `done` messages need no retry.
pub(super) fn confirm(log: &OutageLog, sink: &SinkRecord, steps: &[Pending], done: usize, stamp_ms: u64) {
    let mut count = 0;
    for step in steps {
        count += usize::from(step.message.is_some());
        if count > done {
            return;
        }
        log.set_receipt(&step.node, &sink.key.name, step.mark, stamp_ms);
    }
}

/// Begins or ends this node's outage.
fn observe(cluster: &Cluster, log: &OutageLog) {
    let (me, ledger, leaderless) = (cluster.me().to_string(), cluster.ledger(), leaderless_for(cluster));
    let was_open = is_open(log.last_mark(&me));
    // A daemon that has just started cannot tell for how long it has had no leader.
    if was_open && leaderless <= LEADER_TIMEOUT && cluster.started_at().elapsed() > PARTITION_TIMEOUT {
        let Some(mut list) = log.list(&me) else { return };
        list.end(ledger.now_ms(), false);
        log.set_list(&me, &list, ledger.stamp_ms());
    } else if !was_open && leaderless > PARTITION_TIMEOUT && ledger.status().voters.contains(&cluster.me()) {
        let (node_name, now_ms) = (cluster.name().to_string(), ledger.now_ms());
        let (sinks, is_muted) =
            ledger.read(|state| (cluster_sinks(state), muted_until(state, &alert(&node_name), None, now_ms).is_some()));
        if !sinks.is_empty() && !is_muted {
            let mut list = OutageList { node_name, ..log.list(&me).unwrap_or_default() };
            list.begin(now_ms, sinks.iter().map(|sink| sink.key.name.clone()).collect());
            log.set_list(&me, &list, ledger.stamp_ms());
        }
    }
}

/// Returns whether all changes are in the store.
fn save(log: &OutageLog) -> bool {
    let report = |refusal: &Refusal| tracing::debug!(reason = %refusal, "failed to save no-leader alerts; retrying");
    log.save().inspect_err(report).is_ok()
}

/// Records this node's outages, and the end of those of removed voters, until it stops.
async fn record_outages(cluster: &Cluster, log: &OutageLog) {
    let (me, mut forwarded) = (cluster.me().to_string(), 0);
    let mut down_voters = DownVoters::default();
    while sleep_or_shutdown(cluster, POLL_INTERVAL).await {
        observe(cluster, log);
        down_voters.resolve_removed(cluster, log);
        let is_saved = save(log);
        let mark = log.last_mark(&me);
        // A voter can be replaced while it is cut off.
        let is_spare = cluster.role() == Role::Voter && !cluster.merge_store().is_replica();
        if mark > forwarded && !is_open(mark) && is_spare && is_saved {
            let result = cluster.shutdown().run_until_cancelled(log.forward(cluster.me())).await;
            forwarded = if matches!(result, Some(Ok(()))) { mark } else { forwarded };
        }
        if !is_open(mark) {
            wait_for_sinks(cluster).await;
        }
    }
}

/// The nodes whose messages this node sends now. Ends the outages of those that have left.
fn assigned_nodes(cluster: &Cluster, log: &OutageLog) -> Vec<String> {
    let (ledger, store, leaderless) = (cluster.ledger(), cluster.merge_store(), leaderless_for(cluster));
    // After a restart, first fetch the receipts that the leader has written.
    let sends_own = store.is_ready() || leaderless > PARTITION_TIMEOUT;
    let is_leader = ledger.raft_role() == RaftRole::Leader && leaderless <= LEADER_TIMEOUT;
    let mut nodes = log.nodes();
    nodes.retain(|node| {
        let Ok(id) = node.parse::<NodeId>() else { return false };
        if id == cluster.me() {
            return sends_own;
        }
        if !is_leader || !cluster.has_settled() || !store.is_ready() {
            return false;
        }
        let has_left = ledger.read(|state| state.nodes.get(&id).is_none_or(|it| it.role == Role::Worker));
        if has_left
            && is_open(log.last_mark(node))
            && let Some(mut list) = log.list(node)
        {
            list.end(ledger.now_ms(), true);
            log.set_list(node, &list, ledger.stamp_ms());
        }
        !store.replicas().contains(&id) || matches!(liveness(cluster, id).0, Liveness::Down | Liveness::Unknown)
    });
    nodes
}

/// The voters that were recently down, with the time at which they were last seen so. The ledger retains neither the
/// role nor the liveness of a removed node.
#[derive(Default)]
struct DownVoters(BTreeMap<NodeId, Instant>);

impl DownVoters {
    /// On the leader, resolves the alerts of those that were removed. Their lists may have reached no other replica.
    fn resolve_removed(&mut self, cluster: &Cluster, log: &OutageLog) {
        self.0.retain(|_, seen_at| seen_at.elapsed() < DOWN_VOTER_TTL);
        let (ledger, store) = (cluster.ledger(), cluster.merge_store());
        if !store.is_replica() || !cluster.has_settled() || leaderless_for(cluster) > LEADER_TIMEOUT {
            return;
        }
        let voters: Vec<NodeId> =
            ledger.read(|state| state.nodes.values().filter(|it| it.role == Role::Voter).map(|it| it.id).collect());
        for id in voters {
            if matches!(liveness(cluster, id).0, Liveness::Down | Liveness::Unknown) {
                self.0.insert(id, Instant::now());
            } else {
                self.0.remove(&id);
            }
        }
        if ledger.raft_role() != RaftRole::Leader || !store.is_ready() {
            return;
        }
        self.0.retain(|id, _| {
            let removed = ledger.read(|state| state.former_nodes.get(id).map(|it| it.name.to_string()));
            let Some(node_name) = removed else { return true };
            let sinks: Vec<String> = ledger.read(cluster_sinks).iter().map(|sink| sink.key.name.clone()).collect();
            if !sinks.is_empty() {
                let node = id.to_string();
                let mut list = OutageList { node_name, ..log.list(&node).unwrap_or_default() };
                list.end_unreported(ledger.now_ms(), sinks);
                log.set_list(&node, &list, ledger.stamp_ms());
            }
            false
        });
    }
}

/// The attempts to deliver to one revision of a sink.
struct Attempts {
    backoff: Backoff,
    next_at: Instant,
    progress: watch::Sender<Progress>,
}

impl Attempts {
    fn new(revision: u64) -> Self {
        let progress = watch::Sender::new(Progress { revision, ..Progress::default() });
        Attempts { backoff: BACKOFF, next_at: Instant::now(), progress }
    }

    /// Makes at most one attempt. A retry reads the receipts again, since another node may have taken over.
    async fn send(&mut self, telemetry: &Telemetry, log: &OutageLog, nodes: &[String], sink: &SinkRecord) {
        if Instant::now() < self.next_at {
            return;
        }
        let steps: Vec<Pending> = nodes.iter().flat_map(|node| pending(log, node, sink)).take(BATCH_MAX).collect();
        let messages: Vec<Message> = steps.iter().filter_map(|step| step.message.clone()).collect();
        let delivery =
            if messages.is_empty() { Delivery::default() } else { telemetry.send_to_sink(sink, &messages).await };
        confirm(log, sink, &steps, delivery.done, telemetry.cluster.ledger().stamp_ms());
        if delivery.error.is_none() || delivery.done > 0 {
            self.backoff.reset();
        }
        if delivery.error.is_some() {
            self.next_at = Instant::now() + self.backoff.advance().max(delivery.retry_after);
        }
        if delivery.dropped > 0 {
            self.progress.send_modify(|it| it.add_drops(delivery.dropped as u64, &delivery.drop_reason));
        }
        let has_drops = self.progress.borrow().dropped > 0;
        if has_drops {
            progress::save(telemetry, Source::Outages, &[(&sink.key, &self.progress)]).await;
        }
    }
}

async fn send_outages(telemetry: &Telemetry, log: &OutageLog) {
    let (cluster, mut attempts) = (&telemetry.cluster, BTreeMap::<(PolicyKey, u64), Attempts>::new());
    while sleep_or_shutdown(cluster, POLL_INTERVAL).await {
        let (nodes, sinks) = (assigned_nodes(cluster, log), cluster.ledger().read(cluster_sinks));
        let id = |sink: &SinkRecord| (sink.key.clone(), sink.revision);
        let mut current: Vec<Attempts> = sinks
            .iter()
            .map(|sink| attempts.remove(&id(sink)).unwrap_or_else(|| Attempts::new(sink.revision)))
            .collect();
        let mut sends = Vec::new();
        for (sink, state) in sinks.iter().zip(&mut current) {
            sends.push(state.send(telemetry, log, &nodes, sink));
        }
        cluster.shutdown().run_until_cancelled(join_all(sends)).await;
        attempts = sinks.iter().map(id).zip(current).collect();
        save(log);
        wait_for_sinks(cluster).await;
    }
}

/// Records and sends `no-leader` alerts until the node stops. A slow sink does not delay the recording.
pub(crate) async fn run(telemetry: Arc<Telemetry>) {
    let log = OutageLog::new(telemetry.cluster.merge_store().clone());
    tokio::join!(record_outages(&telemetry.cluster, &log), send_outages(&telemetry, &log));
}
