use std::sync::Arc;

use fabric::limits::AUDIT_ENTRIES_MAX;
use fabric::model::{BilledKind, UsageRecord};
use fabric::{Digest, NodeId};
use raft_store::command::{AlertKey, AlertUpdate, Policy, PolicyKey, PolicyKind, Sink, Topic};
use raft_store::limits::FEATURE_LEVEL;
use raft_store::policies::sinks::SinkRecord;
use raft_store::state::{AlertRecord, AuditEntry, ClosedUsageV1, PolicyRecord, State};
use smartnode_cluster::{MergeStore, StoreEntry, StoreNetwork};

use super::batch::next_batch;
use super::messages::Recipient;
use super::no_leader::{confirm, pending};
use super::progress::{Progress, RowWriter, Source};
use crate::outbox::Outbox;
use crate::outbox::alerts::AlertEvent;
use crate::outbox::outages::{OUTAGES_MAX, OutageList, OutageLog};
use crate::outbox::status::SinkStatus;
use crate::outbox::timers::AlertTimer;
use crate::state::usage::UsageBatchV1;
use crate::transport::formats::Message;

/// A voter with one sink, which was created at ledger index 1.
struct Voter {
    node: NodeId,
    state: State,
    store: MergeStore,
    outbox: Outbox,
}

fn sink_key() -> PolicyKey {
    PolicyKey::new(PolicyKind::Sink, None, "all")
}

fn alert_key(name: &str) -> AlertKey {
    AlertKey { tenant: None, kind: "node".into(), name: name.into(), code: "node-down".into() }
}

fn alert(name: &str, is_firing: bool) -> AlertEvent {
    let update = AlertUpdate { key: alert_key(name), reason: "down".into(), since_ms: 1 };
    AlertEvent { is_firing, ..AlertEvent::firing(update) }
}

fn usage(name: &str) -> UsageRecord {
    let (source, name, tenant) = (name.to_owned(), name.to_owned(), "default".parse().unwrap());
    UsageRecord { source, hour: 0, since_ms: 0, tenant, kind: BilledKind::Machine, name, amounts: [1; 9] }
}

fn voters() -> (StoreNetwork, [Voter; 2]) {
    let (network, mut state) = (StoreNetwork::with_voters(&[1, 2]), State::default());
    (state.settings.feature_level, state.settings.index) = (FEATURE_LEVEL - 1, 1);
    let policy = Policy::Sink(Sink {
        display_url: String::new(),
        sealed: Vec::new(),
        format: String::new(),
        topics: vec![Topic::Alarms, Topic::Events, Topic::Usage],
        kinds: Vec::new(),
        accepts_commands: false,
    });
    let record = PolicyRecord { key: sink_key(), policy, set_by: None, watermark: 1, problem: None, revision: 1 };
    state.policies.insert(sink_key(), Arc::new(record));
    let voters = [1_u8, 2].map(|number| {
        let outbox = Outbox::new(network.store(number), number.into());
        Voter { node: NodeId([number; 32]), state: state.clone(), store: network.store(number), outbox }
    });
    (network, voters)
}

impl Voter {
    fn sink(&self) -> SinkRecord {
        self.state.sink(&sink_key()).unwrap()
    }

    fn sink_mut(&mut self) -> &mut PolicyRecord {
        Arc::make_mut(self.state.policies.get_mut(&sink_key()).unwrap())
    }

    fn status(&self) -> SinkStatus {
        self.outbox.view().statuses.status(&self.state, &self.sink())
    }

    /// Adds an audit entry whose subject is its index.
    fn write(&mut self) {
        let State { settings, audit, .. } = &mut self.state;
        (settings.index, settings.audit_count) = (settings.index + 1, settings.audit_count + 1);
        audit.push_back(Arc::new(AuditEntry {
            index: settings.index,
            at_ms: 0,
            node: self.node,
            subject: "root".into(),
            verb: "place".into(),
            tenant: None,
            target: settings.index.to_string(),
            result: "ok".into(),
            prev: Digest::default(),
        }));
        if audit.len() > AUDIT_ENTRIES_MAX {
            audit.pop_front();
        }
    }

    fn report(&self, events: &[AlertEvent]) {
        self.outbox.append_alerts(&self.state, 0, &|_| events.to_vec()).unwrap();
    }

    fn bill(&self, batch: u64, records: Vec<UsageRecord>) {
        self.outbox.append_usage(&self.state, self.node, batch - 1, &UsageBatchV1(batch, records)).unwrap();
    }

    fn save(&self, source: Source, progress: &Progress) {
        let view = self.outbox.view();
        let writer = RowWriter { state: &self.state, view: &view, node: self.node, now_ms: 0 };
        self.store.put(writer.entry(&self.sink(), source, progress).as_slice()).unwrap();
    }

    /// Delivers up to `limit` messages from the saved position, and saves the new one.
    fn deliver(&self, limit: usize) -> Vec<Message> {
        let (mut position, mut sent) = (self.status().position, Vec::new());
        let sink = self.sink();
        let (recipient, view) = (Recipient { state: &self.state, record: &sink, redaction: None }, self.outbox.view());
        loop {
            let batch = next_batch(&recipient, &self.outbox, &view, &position);
            let done = batch.messages.len().min(limit - sent.len());
            batch.advance(&mut position, done);
            sent.extend(batch.messages.into_iter().take(done));
            if !batch.has_more || sent.len() == limit {
                self.save(Source::Cluster, &Progress { position, ..Progress::default() });
                return sent;
            }
        }
    }

    fn subjects(&self, limit: usize) -> String {
        self.deliver(limit).into_iter().map(|message| message.subject).collect::<Vec<_>>().join(" ")
    }

    /// Returns the number of usage records that the sink has missed.
    fn maintain(&self) -> u64 {
        self.outbox.update_backlog(&self.state).unwrap();
        self.outbox.prune(&self.state, 0).unwrap().iter().map(|(_, count)| count).sum()
    }

    fn stored_bytes(&self, prefix: &str) -> usize {
        self.store.list(prefix).iter().map(|key| key.bytes).sum()
    }
}

#[tokio::test(start_paused = true)]
async fn successor_continues_all_sources_in_order() {
    let (_network, [mut first, mut second]) = voters();
    first.write();
    first.report(&[alert("a", true), alert("b", true)]);
    first.write();
    for batch in [1, 2, 1, 2] {
        first.bill(batch, vec![usage(&format!("u{batch}"))]);
    }
    first.write();
    assert_eq!(first.subjects(2), "2 a");
    second.state = first.state.clone();
    assert!(second.store.sync().await);
    assert_eq!([second.subjects(9), second.subjects(9)], ["b 3 u1 u2 4", ""]);
    assert_eq!(second.outbox.view().reported.open().count(), 2);
}

#[tokio::test(start_paused = true)]
async fn healed_partition_neither_loses_nor_repeats_messages() {
    let (network, [left, right]) = voters();
    network.partition(&[1]);
    left.report(&[alert("a", true), alert("b", true), alert("c", true)]);
    left.report(&[alert("a", false)]);
    left.bill(1, vec![usage("left")]);
    right.report(&[alert("a", true), alert("d", true)]);
    right.bill(1, vec![usage("right")]);
    assert_eq!([left.subjects(9), right.subjects(1)], ["a b c a left", "a"]);
    left.maintain();
    network.partition(&[]);
    assert!(left.store.sync().await);
    assert_eq!(left.subjects(9), "d right");
    assert!(left.outbox.view().reported.get(&alert_key("a")).is_some(), "one side's alert is still unresolved");
    left.report(&[alert("a", false)]);
    assert!(right.store.sync().await);
    assert!(right.outbox.view().reported.get(&alert_key("a")).is_none());
}

#[test]
fn sink_that_is_down_for_a_week_has_a_bounded_backlog_and_a_marked_gap() {
    let (_network, [mut voter, _]) = voters();
    voter.report(&[alert("lasting", true)]);
    let (mut missed, mut sizes) = (0, Vec::new());
    for day in 0..7_u64 {
        for round in 0..2 {
            (0..5_000).for_each(|_| voter.write());
            voter.report(&(0..900).map(|number| alert(&format!("n{number}"), round == 0)).collect::<Vec<_>>());
            voter.bill(1 + 2 * day + round, vec![usage("web"); 5_000]);
            missed += voter.maintain();
        }
        sizes.push(voter.stored_bytes("sinks/"));
    }
    assert!(sizes[6] <= sizes[5] + sizes[5] / 100 && sizes[6] < 32 << 20, "{sizes:?}");
    let view = Outbox::new(voter.store.clone(), 3).view();
    assert_eq!(view.reported.open().map(|event| event.update.key.name.as_str()).collect::<Vec<_>>(), ["lasting"]);

    let sent = voter.deliver(usize::MAX);
    let count = |kind: &str| sent.iter().filter(|message| message.kind == kind).count();
    assert_eq!((count("gap"), count("machine"), missed), (2, 50_000, 20_000));
    assert_eq!(count("unwell") + count("well-again"), 9_999);
    let indexes: Vec<u64> = sent.iter().filter_map(|message| message.subject.parse().ok()).collect();
    assert!(indexes.len() >= 50_000 && indexes.iter().copied().eq(indexes[0]..=voter.state.settings.index));
    voter.maintain();
    assert_eq!(voter.stored_bytes("sinks/audit/") + voter.stored_bytes("sinks/usage/"), 0);
}

#[test]
fn import_keeps_open_alerts_and_undelivered_usage() {
    let (_network, [mut voter, _]) = voters();
    let record = AlertRecord { key: alert_key("a"), reason: "down".into(), since_ms: 7, revision: 1 };
    voter.state.alerts.insert(record.key.clone(), record);
    for (index, name) in [(1, "delivered"), (2, "queued")] {
        voter.state.metering.undelivered.push_back(Arc::new(ClosedUsageV1 { index, records: vec![usage(name)] }));
    }
    voter.state.settings.index = 3;
    voter.bill(1, vec![usage("new")]);
    for _ in 0..2 {
        assert_eq!(voter.subjects(9), "");
        voter.outbox.import(&voter.state).unwrap();
    }
    (voter.state.alerts, voter.state.metering) = (Default::default(), Default::default());
    assert_eq!(voter.subjects(9), "queued new");
    let view = voter.outbox.view();
    assert_eq!((view.alerts.items.len(), view.reported.get(&alert_key("a")).unwrap().update.since_ms), (1, 7));
}

#[tokio::test(start_paused = true)]
async fn drops_of_all_nodes_add_up_until_the_sink_is_replaced() {
    let (_network, [mut leader, other]) = voters();
    let failing = Progress { dropped: 2, error: Some(("503".into(), 5)), ..Progress::default() };
    leader.save(Source::Cluster, &failing);
    other.save(Source::Logs, &failing);
    assert!(leader.store.sync().await);
    assert_eq!((leader.status().dropped, leader.status().error), (4, failing.error));
    leader.sink_mut().revision += 1;
    assert_eq!((leader.status().dropped, leader.status().error), (4, None), "a test clears only the error");
    // A CA rotation, another test, and a replacement.
    for (sealed, revision, dropped) in [(1, 2, 4), (1, 3, 4), (2, 4, 0)] {
        leader.maintain();
        let Policy::Sink(sink) = &mut leader.sink_mut().policy else { unreachable!() };
        sink.sealed = vec![sealed];
        (leader.sink_mut().revision, leader.state.settings.index) = (revision, revision);
        assert_eq!(leader.status().dropped, dropped);
    }
    leader.state.policies = Default::default();
    leader.maintain();
    assert_eq!(leader.stored_bytes("sinks/"), 0);
}

#[test]
fn new_sink_skips_earlier_and_unreadable_items() {
    let (_network, [mut voter, _]) = voters();
    voter.report(&[alert("earlier", true)]);
    voter.bill(1, vec![usage("earlier")]);
    (voter.state.settings.index, voter.sink_mut().watermark) = (2, 2);
    let keys = ["sinks/alerts/x", "sinks/alerts/9/0000000000000001-2-1", "sinks/status/x"];
    voter.store.put(&keys.map(|key| StoreEntry::new(key.into(), 1, vec![1, 2, 3]))).unwrap();
    voter.report(&[alert("later", true)]);
    assert_eq!(voter.subjects(9), "later");
}

/// Outages that have ended, each with the name of its only sink.
fn outages(sinks: &[&str]) -> OutageList {
    let mut list = OutageList { node_name: "n1".to_owned(), ..OutageList::default() };
    for sink in sinks {
        // The clock stands still, as after a correction.
        list.begin(1_000, vec![(*sink).to_owned()]);
        list.end(1_000, false);
    }
    list
}

/// Delivers up to `limit` of the `no-leader` messages of node `n1`. Returns their kinds.
fn deliver_outages(log: &OutageLog, sink: &SinkRecord, limit: usize) -> Vec<String> {
    let steps = pending(log, "n1", sink);
    confirm(log, sink, &steps, limit, 0);
    steps.into_iter().filter_map(|step| Some(step.message?.kind)).take(limit).collect()
}

#[tokio::test(start_paused = true)]
async fn no_leader_messages_wait_for_the_sink_and_another_node_continues_them() {
    let (_network, [first, second]) = voters();
    let (log, sink, mut list) = (OutageLog::new(first.store.clone()), first.sink(), outages(&["all", "other", "all"]));
    list.begin(2_000, vec!["all".to_owned()]);
    log.set_list("n1", &list, 0);
    assert!(deliver_outages(&log, &sink, 0).is_empty());
    assert_eq!(deliver_outages(&log, &sink, 3), ["unwell", "well-again", "unwell"], "delivery needs no disk");
    log.save().unwrap();

    assert!(second.store.sync().await);
    let log = OutageLog::new(second.store.clone());
    assert_eq!(log.nodes(), ["n1"]);
    assert_eq!(deliver_outages(&log, &sink, 9), ["well-again", "unwell"]);
    let mut list = log.list("n1").unwrap();
    list.end(3_000, true);
    log.set_list("n1", &list, 0);
    assert_eq!(pending(&log, "n1", &sink)[0].message.as_ref().unwrap().text, "RESOLVED node n1 is no longer a voter");
    assert_eq!(deliver_outages(&log, &sink, 9), ["well-again"]);
    assert!(pending(&log, "n1", &sink).is_empty());
}

#[tokio::test(start_paused = true)]
async fn unreported_outage_of_a_removed_voter_is_resolved_once() {
    let (_network, [voter, _]) = voters();
    let (log, mut list) = (OutageLog::new(voter.store.clone()), outages(&["all"]));
    for now_ms in [1_000, 3_000] {
        list.end_unreported(now_ms, vec!["all".to_owned()]);
        log.set_list("n1", &list, 0);
    }
    assert_eq!(deliver_outages(&log, &voter.sink(), 9), ["unwell", "well-again", "well-again"]);
    assert!(pending(&log, "n1", &voter.sink()).is_empty());
}

#[tokio::test(start_paused = true)]
async fn excess_no_leader_messages_are_replaced_by_a_gap() {
    let (_network, [voter, _]) = voters();
    let log = OutageLog::new(voter.store.clone());
    log.set_list("n1", &outages(&["all"; OUTAGES_MAX + 3]), 0);
    let kinds = deliver_outages(&log, &voter.sink(), usize::MAX);
    assert_eq!((kinds[0].as_str(), kinds.len()), ("gap", 1 + 2 * OUTAGES_MAX));
}

#[tokio::test(start_paused = true)]
async fn successor_reads_the_alert_timers() {
    let (_network, [first, second]) = voters();
    let timers = [AlertTimer { absent_since_ms: Some(5), ..AlertTimer::new(&alert("a", true).update) }];
    first.outbox.save_alert_timers(&timers, 0).unwrap();
    assert!(second.store.sync().await);
    assert_eq!(second.outbox.alert_timers(), timers);
}
