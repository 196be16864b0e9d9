//! Delivers messages to sinks. The node on [`Duty`] runs one task per sink and saves its position, so that the next one
//! continues from there. Voters send the logs that they store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fabric::{BoxFuture, Code, Refusal};
use raft_store::command::{PolicyKey, Topic};
use raft_store::policies::sinks::{SinkRecord, hand_over};
use raft_store::state::State;
use smartnode_api::Authenticator;
use smartnode_api_types::backend::{Caller, Rights};
use smartnode_cluster::{Cluster, sleep_or_shutdown};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::batch::{Batch, next_batch};
use super::log_forwarding::send_logs;
use super::messages::Recipient;
use super::progress::{self, Progress, Source};
use super::target::deliver;
use crate::duty::Duty;
use crate::handle::Telemetry;
use crate::logs::inventory::cursor_name;
use crate::outbox::backlog::CHUNK_ENTRIES;
use crate::outbox::status::Position;

/// Interval for checking the set of sinks and saving their progress.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before the ledger is read again, so that simultaneous events go out in one mail.
const BATCH_DELAY: Duration = Duration::from_millis(500);
/// The position is saved after this many ledger entries even if none produced a message, so that they are not
/// retained for the sink.
const SKIPPED_MAX: u64 = 1_000;
/// Minimum interval between copies to the backlog. A busy ledger can replace all its audit entries in under a second.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(50);
/// Without sinks, the only work is to prune alert events and to finish an upgrade.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

type TaskFn = fn(Arc<Telemetry>, SinkRecord, watch::Sender<Progress>) -> BoxFuture<()>;

/// One task per sink.
#[derive(Default)]
struct SinkTasks(BTreeMap<PolicyKey, (watch::Sender<Progress>, AbortOnDropHandle<()>)>);

impl SinkTasks {
    fn progress(&self) -> Vec<(&PolicyKey, &watch::Sender<Progress>)> {
        self.0.iter().map(|(key, (progress, _))| (key, progress)).collect()
    }

    /// Stops the tasks of changed or removed sinks and starts the missing ones.
    fn reconcile<'a>(
        &mut self,
        telemetry: &Arc<Telemetry>,
        wanted: impl Iterator<Item = &'a SinkRecord>,
        work: TaskFn,
    ) {
        let mut before = std::mem::take(&mut self.0);
        for record in wanted {
            let running = before
                .remove(&record.key)
                .filter(|(it, task)| it.borrow().revision == record.revision && !task.is_finished());
            let task = running.unwrap_or_else(|| {
                let progress = watch::Sender::new(Progress { revision: record.revision, ..Progress::default() });
                (
                    progress.clone(),
                    AbortOnDropHandle::new(tokio::spawn(work(telemetry.clone(), record.clone(), progress))),
                )
            });
            self.0.insert(record.key.clone(), task);
        }
    }
}

/// Reads the next messages, after moving `position` past those that other nodes have delivered.
fn read_batch(telemetry: &Telemetry, record: &SinkRecord, position: &mut Position) -> Batch {
    let reader = record.key.tenant.clone().map(|tenant| Caller::new(String::new(), Rights::Tenant(tenant)));
    let redaction = reader.and_then(|reader| telemetry.tenancy.redaction_for(&reader));
    let (state, view) = (telemetry.cluster.ledger().read(State::clone), telemetry.outbox.view());
    // The handover after an upgrade changes the record, but not its revision.
    let Some(record) = state.sink(&record.key).filter(|it| it.revision == record.revision) else {
        return Batch::default();
    };
    position.merge(&view.statuses.status(&state, &record).position);
    let recipient = Recipient { state: &state, record: &record, redaction: redaction.as_ref() };
    next_batch(&recipient, &telemetry.outbox, &view, position)
}

/// Continues with the position and the error that the previous sender saved.
fn start_sending(telemetry: Arc<Telemetry>, record: SinkRecord, progress: watch::Sender<Progress>) -> BoxFuture<()> {
    let view = telemetry.outbox.view();
    let saved = telemetry.cluster.ledger().read(|state| view.statuses.status(state, &record));
    progress.send_modify(|progress| (progress.position, progress.error) = (saved.position, saved.error));
    Box::pin(send_messages(telemetry, record, progress))
}

async fn send_messages(telemetry: Arc<Telemetry>, record: SinkRecord, progress: watch::Sender<Progress>) {
    let (ledger, store) = (telemetry.cluster.ledger(), telemetry.cluster.merge_store());
    let (mut ledger_changed, mut store_changed, mut position) =
        (ledger.changed(), store.changed(), Position::default());
    let test_suffix = format!("-{:x}", record.revision);
    loop {
        ledger_changed.mark_unchanged();
        store_changed.mark_unchanged();
        let is_handing_over = ledger.read(State::needs_sink_handover);
        let batch = read_batch(&telemetry, &record, &mut position);
        if batch.messages.iter().any(|message| !message.data["alert"].is_null()) {
            // Replicate first, or a successor would report the same alerts under new ids.
            store.flush().await;
        }
        let is_latest_test = |at: usize| batch.messages[at].is_test() && batch.messages[at].id.ends_with(&test_suffix);
        deliver(&telemetry, &record, &batch.messages, |done, delivery| {
            batch.advance(&mut position, done);
            let now_ms = ledger.now_ms();
            progress.send_modify(|progress| {
                progress.record(delivery, now_ms);
                progress.position.clone_from(&position);
                if delivery.dropped > 0 && is_latest_test(done - 1) {
                    progress.test_error = Some(progress.drop_reason.clone());
                }
            })
        })
        .await;
        batch.advance(&mut position, batch.messages.len());
        progress.send_modify(|progress| {
            let saved = progress.position.index;
            let index = if position.index < saved + SKIPPED_MAX { saved } else { position.index };
            progress.position.merge(&Position { index, ..position.clone() });
            // An inherited error is obsolete once nothing is left to send.
            progress.error = progress.error.take().filter(|_| batch.has_more || is_handing_over);
        });
        if batch.has_more {
            sleep(Duration::ZERO).await;
            continue;
        }
        drop(batch);
        tokio::select! {
            biased;
            Ok(()) = ledger_changed.changed() => {}
            Ok(()) = store_changed.changed() => {}
            else => return,
        }
        sleep(BATCH_DELAY).await;
    }
}

async fn consume_commands(telemetry: Arc<Telemetry>, record: SinkRecord, _: watch::Sender<Progress>) {
    let mut last_reason = String::new();
    loop {
        let why = match telemetry.sink_target(&record) {
            Ok(target) => telemetry.sink_transport.consume_commands(&target, telemetry.clone()).await,
            Err(error) => error.to_string(),
        };
        if why != last_reason {
            tracing::warn!(
                sink = record.key.name,
                reason = why,
                "failed to consume commands from the broker; retrying"
            );
            last_reason = why;
        }
        sleep(5 * POLL_INTERVAL).await;
    }
}

/// Copies audit entries for slow sinks as fast as the ledger grows. Waits for no other node.
async fn keep_backlog(telemetry: Arc<Telemetry>) {
    let (ledger, mut copied_count) = (telemetry.cluster.ledger(), 0);
    let mut changed = ledger.changed();
    while changed.changed().await.is_ok() {
        let is_due = |state: &State| state.settings.audit_count.abs_diff(copied_count) >= CHUNK_ENTRIES as u64;
        if let Some(state) = ledger.read(|state| is_due(state).then(|| state.clone()))
            && telemetry.outbox.update_backlog(&state).is_ok()
        {
            copied_count = state.settings.audit_count;
        }
        sleep(BACKLOG_INTERVAL).await;
    }
}

/// Prunes the outbox. After an upgrade, first moves the ledger's delivery state there.
async fn maintain_outbox(telemetry: &Telemetry, duty: Duty, tasks: &SinkTasks) -> Result<(), Refusal> {
    let (cluster, outbox) = (&telemetry.cluster, &telemetry.outbox);
    let state = cluster.ledger().read(State::clone);
    outbox.update_backlog(&state)?;
    if duty == Duty::Leader && state.needs_sink_handover() {
        outbox.import(&state)?;
        if !cluster.merge_store().flush().await {
            return Err(Refusal::new(Code::NotReady, "a majority of voters has not stored the backlog of sinks yet"));
        }
        cluster.submit(hand_over(state.settings.index)).await?;
    }
    for (key, count) in outbox.prune(&state, cluster.ledger().stamp_ms())? {
        if let Some((progress, _)) = tasks.0.get(&key) {
            progress.send_modify(|progress| progress.add_drops(count, "the usage backlog overflowed"));
        }
    }
    Ok(())
}

/// If the cluster has no sink, waits for one, up to [`IDLE_INTERVAL`].
pub(super) async fn wait_for_sinks(cluster: &Cluster) {
    let mut policies = cluster.ledger().watch(&[raft_store::state::Topic::Policies]);
    if cluster.ledger().read(|state| state.sinks().next().is_none()) {
        tokio::select! {
            biased;
            () = cluster.shutdown().cancelled() => {}
            _ = policies.changed() => {}
            () = sleep(IDLE_INTERVAL) => {}
        }
    }
}

/// Runs the sink tasks and saves their progress until the node stops.
pub(crate) async fn run(telemetry: Arc<Telemetry>) {
    let (cluster, [mut cluster_tasks, mut command_tasks, mut log_tasks]) =
        (&telemetry.cluster, <[SinkTasks; 3]>::default());
    let (mut last_cursors, mut duty, mut maintained) = (None, Duty::Off, None);
    let mut backlog_task: Option<AbortOnDropHandle<()>> = None;
    while sleep_or_shutdown(cluster, POLL_INTERVAL).await {
        duty = duty.next(cluster).await;
        let sinks: Vec<_> = cluster.ledger().read(|state| state.sinks().collect());
        let is_on_duty = duty != Duty::Off;
        if backlog_task.is_some() != (is_on_duty && !sinks.is_empty()) {
            let start = || AbortOnDropHandle::new(tokio::spawn(keep_backlog(telemetry.clone())));
            backlog_task = backlog_task.is_none().then(start);
        }
        if duty == Duty::Off {
            // Save the last deliveries, so that the next sender does not repeat them.
            progress::save(&telemetry, Source::Cluster, &cluster_tasks.progress()).await;
        }
        cluster_tasks.reconcile(&telemetry, sinks.iter().filter(|_| duty != Duty::Off), start_sending);
        let brokers = sinks.iter().filter(|it| duty == Duty::Leader && it.sink().accepts_commands);
        command_tasks.reconcile(&telemetry, brokers, |a, b, c| Box::pin(consume_commands(a, b, c)));
        log_tasks.reconcile(&telemetry, sinks.iter().filter(|it| it.subscribes(&[Topic::Logs])), |a, b, c| {
            Box::pin(send_logs(a, b, c))
        });
        let cursors: Vec<String> = sinks.iter().filter(|it| it.subscribes(&[Topic::Logs])).map(cursor_name).collect();
        if let Some(store) = telemetry.logs.store.get().filter(|_| last_cursors.as_ref() != Some(&cursors)) {
            store.retain_cursors(|name| !name.starts_with("sink.") || cursors.iter().any(|cursor| cursor == name));
            telemetry.logs.replication().sinks.retain(|name, _| cursors.contains(name));
            last_cursors = Some(cursors);
        }
        progress::save(&telemetry, Source::Cluster, &cluster_tasks.progress()).await;
        progress::save(&telemetry, Source::Logs, &log_tasks.progress()).await;
        let inputs = Some((duty, *cluster.ledger().changed().borrow(), *cluster.merge_store().changed().borrow()));
        if is_on_duty && maintained != inputs {
            match maintain_outbox(&telemetry, duty, &cluster_tasks).await {
                Ok(()) => maintained = inputs,
                Err(refusal) => tracing::debug!(reason = %refusal, "failed to update the backlog of sinks; retrying"),
            }
        }
        if sinks.is_empty() {
            wait_for_sinks(cluster).await;
        }
    }
}
