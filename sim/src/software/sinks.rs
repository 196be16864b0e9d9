//! An external sink that receives alerts, audit entries and usage records, and loses some of its acknowledgements. The
//! sink and alert invariants check what it received.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fabric::model::Amounts;
use parking_lot::Mutex;
use raft_store::state::State;
use smartnode_api_types::backend::Write;
use smartnode_api_types::types::{PutSink, Topic};
use smartnode_cluster::Cluster;
use smartnode_daemon::Node;
use smartnode_telemetry::{CommandHandler, Delivery, Message, SinkTransport, Target, billed_total, sink_progress};
use tokio::time::sleep;

use crate::actor::Boot;
use crate::invariants::alerts;
use crate::invariants::sink_delivery::{self, SinkMessages};
use crate::software::history::is_full_replica;

const RESPONSE_LATENCY: Duration = Duration::from_millis(30);
/// Every nth acknowledgement is lost.
const LOSE_ACK_EVERY: u64 = 7;
/// Delay between attempts to create the sink.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Alerts that are queued this early in the fault-free phase must be delivered by its end.
const DUE_WITHIN_US: u64 = 5_000_000;

#[derive(Default)]
struct SinkState {
    received: SinkMessages,
    attempts: u64,
    duplicates: u64,
    violations: Vec<String>,
    /// The nodes whose ledger had the sink before they had billed any usage.
    informed: Vec<fabric::NodeId>,
    /// Whether a node may have billed usage while its ledger lacked the sink.
    may_lack_usage: bool,
    /// The sink's revision when a node first saw it.
    first_revision: Option<u64>,
    /// The ids of the alerts that must have left the queue by the end of the run.
    due_alerts: Vec<String>,
}

/// The sink. Clones share it.
#[derive(Clone, Default)]
pub struct FakeSink(Arc<Mutex<SinkState>>);

impl FakeSink {
    /// Records what the final check may expect from this node's replica. Returns whether its ledger has the sink.
    fn observe(&self, cluster: &Cluster, is_due: bool) -> bool {
        let (state, store, mut inner) = (cluster.ledger().read(State::clone), cluster.merge_store(), self.0.lock());
        let sink = state.sinks().next();
        if !inner.informed.contains(&cluster.me()) {
            inner.may_lack_usage |= billed_total(&state, store) != Amounts::default();
            inner.informed.extend(sink.as_ref().map(|_| cluster.me()));
        }
        let Some(sink) = sink else { return false };
        inner.first_revision.get_or_insert(sink.revision);
        if is_due {
            inner.due_alerts.extend(sink_progress(&state, store, &sink).queued_alerts);
        }
        true
    }

    /// Creates the sink through this node, and observes the node until the fault-free phase starts.
    pub async fn run(&self, boot: &Boot, node: &Node) {
        let ledger = node.cluster().ledger();
        let write =
            Write { caller: node.requests().root_caller(), idempotency: None, if_revision: None, dry_run: false };
        loop {
            sleep(RETRY_DELAY).await;
            let calm_for_us = boot.recorder.world_us().checked_sub(boot.calm_us);
            let exists = self.observe(node.cluster(), calm_for_us.is_some_and(|us| us < DUE_WITHIN_US));
            if calm_for_us.is_some() {
                return;
            }
            if !exists && is_full_replica(ledger) && ledger.status().leader == Some(ledger.node()) {
                let (address, topics) =
                    ("https://sink.example".to_owned(), vec![Topic::Alarms, Topic::Audit, Topic::Usage]);
                let sink = PutSink { address, format: None, topics, kinds: Vec::new(), commands: false };
                let _ = node.telemetry().save_sink(&write, None, &"all".parse().expect("a valid name"), sink).await;
            }
        }
    }

    /// Compares the delivered usage with the real running times on this host. Returns at the first violation.
    pub async fn watch_run_times(&self, boot: &Boot) {
        loop {
            tokio::time::sleep(RETRY_DELAY).await;
            let violation = boot.machines.run_times().into_iter().find_map(|((id, epoch), ran)| {
                let restarts = boot.number.saturating_sub(1);
                sink_delivery::check_run_time(&format!("{id}-{epoch}"), ran, restarts, &self.0.lock().received)
            });
            if let Some(violation) = violation {
                return boot.recorder.violation(&violation);
            }
        }
    }

    /// `cluster` must be a node with a full replica.
    pub fn final_violations(&self, cluster: &Cluster) -> Vec<String> {
        let (state, store, inner) = (cluster.ledger().read(State::clone), cluster.merge_store(), self.0.lock());
        let mut violations = inner.violations.clone();
        if state.needs_sink_handover() {
            violations.push("the ledger still holds alerts or the backlog of sinks".to_owned());
        }
        let Some(sink) = state.sinks().next() else { return violations };
        let progress = sink_progress(&state, store, &sink);
        violations.extend(sink_delivery::check(&state, &sink, &progress, &inner.received));
        if !inner.may_lack_usage && inner.first_revision == Some(sink.revision) && !progress.has_queued_usage {
            violations.extend(sink_delivery::check_usage(&billed_total(&state, store), &inner.received));
        }
        let stuck = progress.queued_alerts.iter().find(|id| inner.due_alerts.contains(id));
        violations.extend(stuck.map(|id| format!("alert {id} stayed queued throughout the fault-free phase")));
        violations.extend(alerts::check(&inner.received, progress.first_fork));
        violations
    }

    /// Counts of redelivered messages, of usage records, and of alerts from nodes without a quorum.
    pub fn counts(&self) -> [(String, u64); 3] {
        let inner = self.0.lock();
        let records = inner.received.values().filter(|message| message.topic == "usage").count();
        let partitioned = inner.received.values().filter(|message| message.text.ends_with("has no quorum)")).count();
        [("told-again", inner.duplicates), ("usage-told", records as u64), ("alert-without-quorum", partitioned as u64)]
            .map(|(name, count)| (name.to_owned(), count))
    }
}

#[async_trait]
impl SinkTransport for FakeSink {
    async fn send(&self, _: &Target, messages: &[Message]) -> Delivery {
        let is_lost = {
            let inner = &mut *self.0.lock();
            for message in messages {
                inner.duplicates += u64::from(inner.received.contains_key(&message.id));
                inner.violations.extend(sink_delivery::record(&mut inner.received, message));
            }
            inner.attempts += 1;
            inner.attempts.is_multiple_of(LOSE_ACK_EVERY)
        };
        sleep(RESPONSE_LATENCY).await;
        let done = if is_lost { messages.len() / 2 } else { messages.len() };
        Delivery { done, error: is_lost.then(|| "acknowledgement lost".to_owned()), ..Delivery::default() }
    }

    async fn consume_commands(&self, _: &Target, _: Arc<dyn CommandHandler>) -> String {
        "no broker available".to_owned()
    }
}
