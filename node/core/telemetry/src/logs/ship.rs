//! Ships new log lines of this node's machines to voters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::{Name, Role, SERVICE_LABEL};
use fabric::{Code, MachineId, NewEvent, Refusal, wire};
use smartnode_cluster::sleep_or_shutdown;
use smartnode_data_io::stream::blocking;
use smartnode_log_store::{LogChunkV1, RetainedLineV1};
use smartnode_runtime::log::{Line, Selection};
use tokio::time::timeout;

use super::copies::{check_eligible, storage_nodes};
use super::inventory::effective_retention;
use super::retention::{RetainLogsRequestV1, STORE_LOGS, store_lines};
use crate::handle::Telemetry;
use crate::state::logs::{LOGS_LOST, LogCursor};

const SHIP_INTERVAL: Duration = Duration::from_secs(2);
/// After this many passes without output, a machine's log is read only once every `IDLE_PASSES` passes.
const IDLE_PASSES: u32 = 5;
/// Maximum bytes read per machine in one pass. A machine that consistently logs more loses lines when its log rotates.
const PASS_BYTES_MAX: usize = 512 << 10;
const OUTBOX_BYTES_MAX: usize = 8 << 20;
/// Target size of a request.
const REQUEST_BYTES: usize = 512 << 10;
/// Timeout for shipping a machine's last lines before its disk is removed.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(8);
/// Allows for the copy that the receiver makes.
const STORE_TIMEOUT: Duration = CALL_TIMEOUT.saturating_mul(2);
/// Name of the checkpoint with the timestamps of the last shipped lines.
const CHECKPOINT: &str = "shipped";

fn chunk_bytes(chunk: &LogChunkV1) -> usize {
    chunk.lines.iter().map(|line| line.text.len() + 32).sum()
}

fn new_cursor(telemetry: &Telemetry, machine: MachineId) -> Option<LogCursor> {
    let since_ms = telemetry.logs.outbox().sent.get(&machine.to_string()).map_or(0, |sent| sent.0);
    telemetry.cluster.ledger().read(|state| {
        let record = state.machines.get(&machine)?;
        let service = record.spec.labels.get(SERVICE_LABEL).and_then(|name| name.parse().ok());
        let template =
            LogChunkV1 { machine, name: record.name.clone(), service, forward_to_sinks: true, lines: Vec::new() };
        Some(LogCursor { tenant: record.tenant.clone(), template, after: None, last: (since_ms, 0), idle_passes: 0 })
    })
}

/// Raises the alert for lost lines. A series of losses is logged once.
fn report_loss(telemetry: &Telemetry, LogCursor { tenant, template, .. }: &LogCursor) {
    let (now, name) = (telemetry.cluster.clock().boottime(), &template.name);
    if !telemetry.logs.has_lost_lines(template.machine, now) {
        tracing::warn!(%tenant, machine = %name, "{LOGS_LOST}");
        let (message, data) = (format!("machine {name}: {LOGS_LOST}"), vec![("tenant".to_owned(), tenant.to_string())]);
        telemetry.cluster.events().record(NewEvent { kind: "logs-lost", subject: name.to_string(), message, data });
    }
    telemetry.logs.outbox().lost_at.insert(template.machine, now);
}

/// Puts new lines of a machine into the outbox.
async fn queue_new_lines(telemetry: &Telemetry, machine: MachineId, is_final: bool) {
    let logs = &telemetry.logs;
    let mut cursors = logs.cursors.lock().await;
    if !cursors.contains_key(&machine) {
        cursors.extend(new_cursor(telemetry, machine).map(|cursor| (machine, cursor)));
    }
    let Some(cursor) = cursors.get_mut(&machine) else { return };
    cursor.idle_passes = cursor.idle_passes.wrapping_add(1);
    let skip = !is_final && cursor.idle_passes > IDLE_PASSES && !cursor.idle_passes.is_multiple_of(IDLE_PASSES);
    if skip || telemetry.cluster.ledger().read(|state| effective_retention(state, &cursor.tenant).0 == 0) {
        return;
    }
    let since_ms = cursor.after.is_none().then_some(cursor.last.0);
    let selection = Selection { since_ms, after: cursor.after, local_only: true, ..Selection::default() };
    let (Ok(mut parts), mut read) = (telemetry.runtime.read_log(machine, selection).await, 0) else {
        return;
    };
    let mut has_gap = telemetry.runtime.log_discarded_to(machine).is_some_and(|end| cursor.is_before(end));
    while (is_final || read < PASS_BYTES_MAX) && logs.outbox().bytes < OUTBOX_BYTES_MAX * (1 + usize::from(is_final)) {
        let Some(mut part) = parts.recv().await else { break };
        if std::mem::take(&mut has_gap) {
            report_loss(telemetry, cursor);
            let at_ms = part.lines.first().map_or(cursor.last.0, |line| line.at_ms);
            part.lines
                .insert(0, Line { at_ms, stderr: true, continues: false, text: format!("[smartnode] {LOGS_LOST}") });
        }
        let mut chunk = cursor.template.clone();
        for Line { at_ms, stderr, text, .. } in part.lines {
            let ordinal = if at_ms == cursor.last.0 { cursor.last.1 } else { 0 };
            cursor.last = (at_ms, ordinal + 1);
            chunk.lines.push(RetainedLineV1 { at_ms, ordinal, stderr, text });
        }
        (cursor.after, cursor.idle_passes, read) = (Some(part.end), 0, read + chunk_bytes(&chunk));
        let mut outbox = logs.outbox();
        outbox.bytes += chunk_bytes(&chunk);
        outbox.chunks.push_back((cursor.tenant.clone(), chunk));
    }
}

/// Sends lines to the first eligible node that accepts them. Returns false if the delivery must be retried.
async fn deliver(telemetry: &Telemetry, request: RetainLogsRequestV1) -> bool {
    let cluster = &telemetry.cluster;
    let alive = cluster.membership().active();
    let nodes = storage_nodes(cluster, &request.tenant);
    let mut ineligible = 0;
    for &node in &nodes {
        // The receiver checks again, since workers have no records of dedicated nodes.
        let result = match check_eligible(telemetry, node, &request.tenant) {
            Ok(()) if node == cluster.me() => store_lines(telemetry, None, request.clone()).await,
            Ok(()) if !alive.contains_key(&node) => continue,
            Ok(()) => cluster.call(node, STORE_LOGS, wire::encode(&request), STORE_TIMEOUT).await.map(drop),
            refused => refused,
        };
        match result {
            Ok(()) => return true,
            Err(refusal) => ineligible += usize::from(refusal.code == Code::NoNode),
        }
    }
    if ineligible == 0 || ineligible < nodes.len() {
        return false;
    }
    // Every candidate is dedicated to another tenant, and retrying would block the outbox. Store the lines here
    // instead, since this node already has the machine's log.
    if let Err(refusal) = store_lines(telemetry, None, request).await {
        tracing::debug!(reason = %refusal, "failed to store logs on this node, which was the fallback because all voters are dedicated to other \
             tenants");
    }
    true
}

/// Sends the outbox until it is empty or a delivery fails. Chunks are removed only after delivery.
async fn send_outbox(telemetry: &Telemetry) {
    let logs = &telemetry.logs;
    let _sending = logs.sending.lock().await;
    loop {
        let request = {
            let (outbox, mut sum) = (logs.outbox(), 0);
            let Some((tenant, _)) = outbox.chunks.front() else { return };
            let fits = |(owner, chunk): &&(Name, LogChunkV1)| {
                let below_limit = sum < REQUEST_BYTES;
                sum += chunk_bytes(chunk);
                owner == tenant && below_limit
            };
            let chunks = outbox.chunks.iter().take_while(fits).map(|(_, chunk)| chunk.clone());
            RetainLogsRequestV1 { tenant: tenant.clone(), chunks: chunks.collect() }
        };
        let count = request.chunks.len();
        if !deliver(telemetry, request).await {
            return;
        }
        let outbox = &mut *logs.outbox();
        for (_, chunk) in outbox.chunks.drain(..count) {
            outbox.bytes -= chunk_bytes(&chunk);
            outbox.sent.extend(chunk.lines.last().map(|line| (chunk.machine.to_string(), (line.at_ms, 0))));
        }
    }
}

/// Ships a machine's last lines before its disk is removed.
pub(crate) async fn flush_machine(telemetry: &Telemetry, machine: MachineId) {
    let logs = &telemetry.logs;
    let saving = async {
        if logs.store.get().is_some() {
            queue_new_lines(telemetry, machine, true).await;
        }
        // A worker must send now, because voters accept its lines only while it still owns the machine.
        if telemetry.cluster.role() == Role::Worker
            && logs.outbox().chunks.iter().any(|(_, chunk)| chunk.machine == machine)
        {
            send_outbox(telemetry).await;
        }
    };
    let _ = timeout(FLUSH_TIMEOUT, saving).await;
}

/// Ships the unsent lines of all local machines before this node is removed.
pub(crate) async fn flush_all(telemetry: &Telemetry) -> Result<(), Refusal> {
    let listed = telemetry.runtime.list().await;
    let machines = listed
        .map_err(|error| Refusal::new(Code::NotReady, format!("failed to list this node's machines: {error}")))?;
    for machine in machines {
        send_outbox(telemetry).await;
        queue_new_lines(telemetry, machine.id, true).await;
    }
    send_outbox(telemetry).await;
    if telemetry.logs.outbox().chunks.is_empty() {
        return Ok(());
    }
    Err(Refusal::new(Code::NotReady, "no voter accepted the last log lines of this node's machines"))
}

/// Sends lines until the node stops.
pub(crate) async fn run(telemetry: Arc<Telemetry>) {
    let logs = &telemetry.logs;
    let Some(store) = logs.store.get().cloned() else { return };
    let (mut saved, mut offset) = (store.load_cursors(CHECKPOINT), 0_usize);
    logs.outbox().sent = saved.clone();
    while sleep_or_shutdown(&telemetry.cluster, SHIP_INTERVAL).await {
        let Ok(listed) = telemetry.runtime.list().await else { continue };
        let mut machines: Vec<MachineId> = listed.iter().map(|machine| machine.id).collect();
        // Rotate the order, so that noisy machines do not starve the others.
        offset = (offset + 1) % machines.len().max(1);
        machines.rotate_left(offset);
        for machine in &machines {
            queue_new_lines(&telemetry, *machine, false).await;
        }
        send_outbox(&telemetry).await;
        let local: BTreeSet<MachineId> = machines.into_iter().collect();
        logs.cursors.lock().await.retain(|machine, _| local.contains(machine));
        logs.outbox().lost_at.retain(|machine, _| local.contains(machine));
        logs.outbox().sent.retain(|machine, _| machine.parse().is_ok_and(|machine| local.contains(&machine)));
        let (sent, store) = (logs.outbox().sent.clone(), store.clone());
        if sent != saved {
            saved = sent.clone();
            let _ = blocking(move || store.save_cursors(CHECKPOINT, &sent)).await;
        }
    }
}
