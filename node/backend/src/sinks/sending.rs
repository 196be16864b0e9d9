//! Tells sinks what happens. The leader has a task for each, and notes in the ledger how far each has come, so that its successor
//! goes on from there. Voters send the logs that they keep, and tell by themselves that there is no leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::human;
use fabric::model::{Name, RaftRole};
use fabric::rpc::BoxFuture;
use futures_util::future::join_all;
use raft_store::command::{PolicyKey, PolicyKind, Topic};
use raft_store::state::PolicyRecord;
use smartnode_api::backend::{Caller, Rights};
use smartnode_api::redact::Redaction;
use smartnode_api::types::TroubleKind;
use smartnode_member::cluster::pause;
use smartnode_outward::Delivery;
use smartnode_outward::forms::Message;
use smartnode_storage::logs::tenant_of;
use smartnode_storage::stream::blocking;
use smartnode_tend::troubles::Trouble;
use smartnode_tend::troubles::policies::muted_until;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::messages::{notice, of_log, unsent};
use super::progress::{self, Progress, Source};
use super::target::about;
use crate::NodeBackend;

/// Pause between two looks at which sinks there are, and between two notes in the ledger.
const LOOK: Duration = Duration::from_secs(1);
/// Pause before the ledger is read again: what happens at once then goes in one mail.
const GATHER: Duration = Duration::from_millis(500);
/// Pause after the first failure. It doubles up to the second value.
const AGAIN: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(60)];
/// Messages of one attempt.
const BATCH_MAX: usize = 256;
/// The cursor of a sink that got none of so many entries is noted all the same, so that the ledger can drop them.
const SKIPPED_MAX: usize = 1_000;
/// A voter tells by itself after so long without a leader.
const CUT_OFF: Duration = Duration::from_secs(15);

type Work = fn(NodeBackend, Arc<PolicyRecord>, watch::Sender<Progress>) -> BoxFuture<()>;

/// A task for each of some sinks.
#[derive(Default)]
struct Tasks(BTreeMap<PolicyKey, (watch::Sender<Progress>, AbortOnDropHandle<()>)>);

impl Tasks {
    fn progress(&self) -> Vec<(&PolicyKey, &watch::Sender<Progress>)> {
        self.0.iter().map(|(key, (progress, _))| (key, progress)).collect()
    }

    /// Ends the tasks of sinks that have changed or are not wanted, and starts those that are missing.
    fn keep<'a>(&mut self, backend: &NodeBackend, wanted: impl Iterator<Item = &'a Arc<PolicyRecord>>, work: Work) {
        let mut before = std::mem::take(&mut self.0);
        for record in wanted {
            let goes_on = before
                .remove(&record.key)
                .filter(|(it, task)| it.borrow().revision == record.revision && !task.is_finished());
            let task = goes_on.unwrap_or_else(|| {
                let progress = watch::Sender::new(Progress::of(record));
                (
                    progress.clone(),
                    AbortOnDropHandle::new(tokio::spawn(work(backend.clone(), record.clone(), progress))),
                )
            });
            self.0.insert(record.key.clone(), task);
        }
    }
}

fn gets(record: &PolicyRecord, topic: Topic) -> bool {
    record.sink().is_some_and(|sink| sink.topics.contains(&topic))
}

/// Sends all messages, however long that takes. `report` receives the total done so far and each attempt's outcome.
async fn deliver(
    backend: &NodeBackend,
    record: &PolicyRecord,
    messages: &[Message],
    mut report: impl FnMut(usize, &Delivery),
) {
    let (mut done, mut backoff) = (0, AGAIN[0]);
    while done < messages.len() {
        let batch = &messages[done..messages.len().min(done + BATCH_MAX)];
        // A test is sent alone, so that a drop can be attributed to it.
        let length = batch.iter().position(Message::is_test).map_or(batch.len(), |at| at.max(1));
        let delivery = backend.post(record, &batch[..length]).await;
        done += delivery.done;
        backoff = if delivery.done > 0 { AGAIN[0] } else { backoff };
        report(done, &delivery);
        if delivery.error.is_some() {
            sleep(backoff.max(delivery.retry_after)).await;
            backoff = AGAIN[1].min(backoff * 2);
        }
    }
}

async fn send_ledger(backend: NodeBackend, record: Arc<PolicyRecord>, progress: watch::Sender<Progress>) {
    let ledger = &backend.cluster.ledger;
    let (mut changed, mut cursor, mut skipped) = (ledger.changed(), record.mark, 0);
    let reader = record.key.tenant.clone().map(|tenant| Caller::new(String::new(), Rights::Tenant(tenant)));
    loop {
        changed.mark_unchanged();
        let (redaction, epoch) =
            (reader.as_ref().and_then(|reader| Redaction::of(&backend, reader)), ledger.status().epoch);
        let found = ledger.read(|state| unsent(state, &record, (epoch, cursor), redaction.as_ref()));
        let (indexes, messages): (Vec<u64>, Vec<Message>) = found.messages.into_iter().unzip();
        let mark = |sent: usize| indexes.get(sent).map_or(found.read_to, |next| next - 1);
        let is_latest_test = |at: usize| indexes[at] == record.revision && messages[at].is_test();
        deliver(&backend, &record, &messages, |done, delivery| {
            progress.send_modify(|progress| {
                progress.record(Source::Ledger, delivery);
                progress.mark = mark(done);
                if delivery.dropped > 0 && is_latest_test(done - 1) {
                    progress.test_error = Some(delivery.drop_reason.clone());
                }
            })
        })
        .await;
        (cursor, skipped) = (found.read_to, if messages.is_empty() { skipped + found.entries } else { 0 });
        if skipped >= SKIPPED_MAX {
            progress.send_modify(|it| it.mark = cursor);
            skipped = 0;
        }
        if ledger.read(|state| state.settings.index) <= cursor && changed.changed().await.is_err() {
            return;
        }
        sleep(if found.entries < BATCH_MAX { GATHER } else { Duration::ZERO }).await;
    }
}

async fn take_commands(backend: NodeBackend, record: Arc<PolicyRecord>, _: watch::Sender<Progress>) {
    let mut told = String::new();
    loop {
        let why = match backend.target(&record) {
            Ok(target) => backend.post.take_commands(&target, Arc::new(backend.clone())).await,
            Err(why) => why,
        };
        if why != told {
            tracing::warn!(sink = record.key.name, reason = why, "no commands are taken from the broker now");
            told = why;
        }
        sleep(5 * LOOK).await;
    }
}

/// The name under which a node notes how far a sink has got its logs.
fn note_of(record: &PolicyRecord) -> String {
    about(&record.key).replace([' ', '/'], ".")
}

/// Sends the lines for which this node is the first keeper. Its places in them are noted on its own disk.
async fn send_logs(backend: NodeBackend, record: Arc<PolicyRecord>, progress: watch::Sender<Progress>) {
    let Some(store) = backend.hosting.logs.store.get().cloned() else { return std::future::pending().await };
    let note = note_of(&record);
    let mut places = store.noted(&note);
    let is_its = |(tenant, made_ms): &(Name, u64)| {
        backend.cluster.ledger.read(|state| {
            let is_there = state.tenants.get(tenant).is_some_and(|it| it.created_ms == *made_ms);
            is_there && record.key.tenant.as_ref().is_none_or(|root| state.is_within(tenant, root))
        })
    };
    loop {
        let (listed, before) = (store.clone(), places.clone());
        let owners = blocking(move || listed.owners()).await.unwrap_or_default();
        places.retain(|owner, _| owners.contains(owner));
        for owner in owners {
            let Some((tenant, _)) = tenant_of(&owner).filter(is_its) else { continue };
            let (store, of, place) = (store.clone(), owner.clone(), places.get(&owner).copied().unwrap_or_default());
            let Ok(Some((chunks, end))) = blocking(move || store.after(&of, place)).await else { continue };
            let lines: Vec<Message> =
                chunks.iter().filter(|chunk| chunk.forwards).flat_map(|chunk| of_log(&tenant, chunk)).collect();
            let report = |_, delivery: &Delivery| {
                if delivery.error.is_some() && delivery.error != progress.borrow().log_error {
                    tracing::warn!(sink = record.key.name, reason = delivery.error, "failed to send logs; retrying");
                }
                progress.send_modify(|progress| progress.record(Source::Logs, delivery));
            };
            deliver(&backend, &record, &lines, report).await;
            places.insert(owner, end);
        }
        if places == before {
            sleep(2 * LOOK).await;
        } else {
            // The saved position must not pass dropped lines before the ledger has counted them.
            let _ = progress.subscribe().wait_for(|progress| progress.dropped == 0).await;
            store.note(&note, &places);
        }
    }
}

/// Keeps the tasks of sinks, and notes how far they have come, until the node stops.
pub async fn run(backend: NodeBackend) {
    let (cluster, [mut of_ledger, mut of_commands, mut of_logs]) = (&backend.cluster, <[Tasks; 3]>::default());
    let mut noted = None;
    while pause(cluster, LOOK).await {
        let sinks: Vec<_> = cluster.ledger.read(|state| state.policies_of(PolicyKind::Sink).cloned().collect());
        let led = if !sinks.is_empty() && cluster.ledger.status().part == RaftRole::Leader { &sinks[..] } else { &[] };
        of_ledger.keep(&backend, led.iter(), |a, b, c| Box::pin(send_ledger(a, b, c)));
        let brokers = led.iter().filter(|it| it.sink().is_some_and(|sink| sink.takes_commands));
        of_commands.keep(&backend, brokers, |a, b, c| Box::pin(take_commands(a, b, c)));
        of_logs.keep(&backend, sinks.iter().filter(|it| gets(it, Topic::Logs)), |a, b, c| Box::pin(send_logs(a, b, c)));
        let notes: Vec<String> = sinks.iter().filter(|it| gets(it, Topic::Logs)).map(|it| note_of(it)).collect();
        if let Some(store) = backend.hosting.logs.store.get().filter(|_| noted.as_ref() != Some(&notes)) {
            store.keep_notes(|name| !name.starts_with("sink.") || notes.iter().any(|note| note == name));
            noted = Some(notes);
        }
        progress::save(cluster, Source::Ledger, &of_ledger.progress()).await;
        progress::save(cluster, Source::Logs, &of_logs.progress()).await;
    }
}

/// Tells the cluster's sinks when this voter has no leader, and when that is over: the ledger cannot. Until the node stops.
pub async fn watch_leader(backend: NodeBackend) {
    let cluster = &backend.cluster;
    let (mut told, mut since_ms) = (BTreeMap::<PolicyKey, u64>::new(), None);
    let mut retry_at_ms = BTreeMap::<PolicyKey, u64>::new();
    let uptime_ms = || cluster.started.elapsed().as_millis() as u64;
    while pause(cluster, 2 * LOOK).await {
        let unheard = cluster.ledger.staleness().unwrap_or_else(|| cluster.started.elapsed());
        let is_cut_off = unheard > CUT_OFF && cluster.ledger.status().voters.contains(&cluster.me);
        since_ms = is_cut_off.then(|| since_ms.unwrap_or_else(|| cluster.now_ms()));
        if !is_cut_off && told.is_empty() {
            continue;
        }
        let (name, now_ms) = (cluster.name.to_string(), cluster.now_ms());
        let reason = format!("node {name} has heard no leader for {}: it can change nothing", human::duration(CUT_OFF));
        let trouble = Trouble {
            kind: TroubleKind::Cluster,
            tenant: None,
            name,
            code: "no-leader",
            reason,
            since_ms,
            next: String::new(),
        };
        let (sinks, is_muted): (Vec<_>, _) = cluster.ledger.read(|state| {
            let sinks = state.policies_in(PolicyKind::Sink, None).into_iter().filter(|it| gets(it, Topic::Alarms));
            (sinks.cloned().collect(), muted_until(state, &trouble, now_ms).is_some())
        });
        told.retain(|key, _| sinks.iter().any(|sink| sink.key == *key));
        retry_at_ms.retain(|_, at_ms| *at_ms > uptime_ms());
        let news = sinks.iter().filter_map(|sink| match (since_ms, told.get(&sink.key)) {
            _ if retry_at_ms.contains_key(&sink.key) => None,
            (Some(since_ms), None) if !is_muted => Some((sink, since_ms, "unwell", "not well")),
            (None, Some(since_ms)) => Some((sink, *since_ms, "well-again", "over")),
            _ => None,
        });
        let (backend, trouble) = (&backend, &trouble);
        let tell = |(sink, since_ms, kind, word): (&Arc<PolicyRecord>, u64, &str, &str)| {
            let id = format!("{}-{since_ms:x}-{kind}", cluster.me.short());
            let (sink, message) =
                (sink.clone(), notice(id, now_ms, kind, &trouble.name, format!("{word}: {}", trouble.reason)));
            async move { (sink.key.clone(), since_ms, backend.post(&sink, &[message]).await) }
        };
        let attempts: Vec<_> = news.map(tell).collect();
        for (key, since_ms, delivery) in join_all(attempts).await {
            if delivery.dropped > 0 {
                progress::log_drop(&key, delivery.dropped as u64, &delivery.drop_reason);
            }
            if delivery.done == 0 {
                retry_at_ms.insert(key, uptime_ms() + delivery.retry_after.as_millis() as u64);
            } else if told.remove(&key).is_none() {
                told.insert(key, since_ms);
            }
        }
    }
}
