//! Sends a machine's data to its destination: in repeated syncs while it runs, and the rest once it is down.
//!
//! [`Payload`] covers the writable layer and the volumes; another kind of disk would be one more part in
//! [`Payload::open`]. The destination adopts the layer in [`crate::incoming::adopt_disk`], and volumes before each
//! start. Machines that share volumes form one payload and stop together.
//!
//! The outage has only three sequential steps: the stop, sending the last changes to the destination's disk (all parts
//! in parallel), and SWITCH. The source's marker and all other data are written earlier. If possible, the machine is
//! stopped when it has written little since the last sync, so that the outage does not include a write burst.
//!
//! A cold move stops the machine instead of freezing it, so that its process can flush its data.

use std::sync::Arc;
use std::time::Duration;

use fabric::human::with_causes;
use fabric::model::{MachineRecord, MachineState, PastMove};
use fabric::{CallError, Code, ConnectionClass, MachineId, NodeId, Refusal};
use futures_util::future::{join_all, try_join_all};
use raft_store::state::State;
use smartnode_agent::MarkerV1;
use smartnode_cluster::{Cluster, LAYER_STREAM, Progress, wait_for_ledger};
use smartnode_data_io::stream::StreamError;
use smartnode_runtime::RuntimeError;
use smartnode_runtime::traits::MachineLifecycle;
use smartnode_volume_store::transfer::limits::READY_TIMEOUT;
use smartnode_volume_store::transfer::{self, LayerSender, ProgressCallback};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::decisions::{Verdict, verdict};
use crate::errors::pause_exceeded;
use crate::group::MoveGroup;
use crate::live::{self, MemoryProgress, OutgoingGuest};
use crate::migrator::Migrator;
use crate::outage::{Forecast, SyncDecision};

/// How long a peer may take to open a stream.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Stop grace period of a moving machine.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// Delay between syncs of a machine that writes too much to be stopped.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// A machine counts as quiet if it has at most this much unsent data, which can be sent within milliseconds.
const QUIET_BYTES: u64 = 1 << 20;
/// Maximum number of syncs while waiting for unsent data to drop to [`QUIET_BYTES`].
const QUIET_SYNCS_MAX: usize = 8;
/// Shorter syncs are repeated even without progress, since the machine may be in a brief burst of writes.
const LONG_SYNC: Duration = Duration::from_secs(2);
/// Progress at the beginning of each phase, in thousandths.
const SYNC_PERMILLE: u32 = 50;
const STOP_PERMILLE: u32 = 700;
/// Share of the progress that sending a guest's memory takes.
const MEMORY_PERMILLE: u128 = 200;
/// Maximum time that a guest may stay paused for the final memory transfer. After that the move is aborted and the
/// guest resumes.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// Machines that were stopped, with all of their data at their destination.
#[derive(Debug, Clone)]
pub(crate) struct StoppedMachines {
    /// When their stop began.
    pub since: Instant,
    /// How long sending their last changes took.
    pub sync: Duration,
    /// The machines that were running before the stop.
    pub were_running: Vec<MachineId>,
    /// Whether this is a live migration, in which the VM is frozen on this node instead of shut down.
    pub is_live: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct TransferParams {
    pub to: NodeId,
    /// Maximum allowed downtime.
    pub max_outage: Option<Duration>,
    /// A VM is shut down instead of migrated live.
    pub cold: bool,
    /// The ledger's index at which the move was announced.
    pub begin_index: u64,
}

/// All data of the machines that move together.
struct Payload {
    parts: Vec<Box<dyn LayerSender>>,
}

impl Payload {
    /// `report` gets the progress of the first machine's layer.
    async fn open(
        migrator: &Arc<Migrator>,
        group: &MoveGroup,
        to: NodeId,
        report: ProgressCallback,
    ) -> Result<Self, Refusal> {
        let silent: ProgressCallback = Arc::new(|_| {});
        let reports = std::iter::once(report).chain(std::iter::repeat(silent));
        let layers = group.markers.iter().zip(reports);
        let layers = try_join_all(layers.map(|(marker, report)| open_layer(migrator, *marker, to, report))).await?;
        let volumes = migrator.volumes.create_transfers(&group.machines, to).await;
        Ok(Payload { parts: layers.into_iter().chain(volumes).collect() })
    }

    /// Syncs until the remainder is small or stops shrinking. Returns the estimated time to send it.
    async fn sync(&mut self) -> Result<Duration, Refusal> {
        let mut remaining = Duration::ZERO;
        for part in &mut self.parts {
            remaining = remaining.max(part.sync().await.map_err(transfer_error)?);
        }
        Ok(remaining)
    }

    async fn sync_once(&mut self) -> Result<Duration, Refusal> {
        let mut remaining = Duration::ZERO;
        for part in &mut self.parts {
            remaining = remaining.max(part.sync_once().await.map_err(transfer_error)?);
        }
        Ok(remaining)
    }

    /// Zero if the amount is unknown.
    async fn unsent_bytes(&mut self) -> Result<u64, Refusal> {
        let mut unsent = 0;
        for part in &mut self.parts {
            unsent += part.unsent_bytes().await.map_err(transfer_error)?;
        }
        Ok(unsent)
    }

    /// Syncs until the machine has written little since the last sync, or long syncs no longer shrink the remainder.
    async fn sync_until_quiet(&mut self) -> Result<(), Refusal> {
        let (mut previous, mut took) = (u64::MAX, Duration::ZERO);
        for _ in 0..QUIET_SYNCS_MAX {
            let unsent = self.unsent_bytes().await?;
            if unsent <= QUIET_BYTES || (took > LONG_SYNC && unsent > previous / 4 * 3) {
                break;
            }
            (previous, took) = (unsent, self.sync_once().await?);
        }
        Ok(())
    }

    /// Syncs until the predicted outage is acceptable.
    async fn converge(
        &mut self,
        past: &[PastMove],
        max_outage: Option<Duration>,
        progress: &Progress,
    ) -> Result<(), Refusal> {
        let mut forecast = Forecast::new(self.sync().await?, past);
        let started = Instant::now();
        loop {
            progress.set_predicted_outage(forecast.total_ms());
            match forecast.next_step(max_outage, started.elapsed()) {
                SyncDecision::Stop => return Ok(()),
                SyncDecision::GiveUp => return Err(forecast.limit_error(max_outage.unwrap_or_default())),
                SyncDecision::Sync => tokio::time::sleep(SYNC_INTERVAL).await,
            }
            // The first sync sends the changes made during the sleep. The second is as small as one after a stop, so
            // use its duration.
            self.sync_once().await?;
            forecast = Forecast::new(self.sync_once().await?, past);
        }
    }

    /// Sends the rest once the machine is down or paused. Returns the total bytes sent.
    async fn finish(self, is_paused: bool) -> Result<u64, Refusal> {
        let finish = |part: Box<dyn LayerSender>| if is_paused { part.finish_paused() } else { part.finish() };
        let finished = try_join_all(self.parts.into_iter().map(finish)).await.map_err(transfer_error)?;
        Ok(finished.iter().map(|part| part.sent_bytes).sum())
    }
}

/// Opens the stream of a machine's layer.
async fn open_layer(
    migrator: &Migrator,
    marker: MarkerV1,
    to: NodeId,
    report: ProgressCallback,
) -> Result<Box<dyn LayerSender>, Refusal> {
    let open =
        || migrator.cluster.transport().open_stream(to, ConnectionClass::Bulk, LAYER_STREAM, Vec::new(), OPEN_TIMEOUT);
    let stream = match open().await {
        // The connection may be stale after a restart of the destination. Nothing was sent yet, so retry once.
        Err(CallError::Timeout { .. } | CallError::ConnectionLost { .. } | CallError::Unreachable { .. }) => {
            open().await
        }
        opened => opened,
    };
    let stream = stream.map_err(|error| migrator.cluster.to_refusal(error))?;
    let opening = migrator.agent.layers().send(stream, (marker.id, marker.machine), report);
    let opened = tokio::time::timeout(READY_TIMEOUT, opening).await;
    opened.map_err(|_| Refusal::timeout("the destination node", READY_TIMEOUT))?.map_err(transfer_error)
}

/// Sends all data of the group's machines, stopping them for the final sync. Before the stop, writes a marker for each
/// machine that records the move on disk. The caller then proposes SWITCH and must remove the markers.
pub(crate) async fn send_all(
    migrator: &Arc<Migrator>,
    group: &MoveGroup,
    params: TransferParams,
    progress: &Progress,
) -> Result<StoppedMachines, Refusal> {
    let (Some(record), Some(first)) = (group.machines.first(), group.markers.first().copied()) else {
        return Err(Refusal::internal("no machines to move"));
    };
    let mut payload = Payload::open(migrator, group, params.to, progress_callback(progress)).await?;
    let can_stay_live = !params.cold && group.machines.len() == 1 && !migrator.volumes.may_roll_back(record);
    progress.set_phase("sync", SYNC_PERMILLE);
    let ready = async {
        payload.converge(&record.spec.options.history.moves, params.max_outage, progress).await?;
        let saved = group.markers.iter().try_for_each(|marker| migrator.agent.markers().outgoing.add(*marker));
        saved.map_err(|error| Refusal::internal(format!("failed to write a record of the move to disk: {error}")))?;
        // Only a single VM can migrate live. Machines that share volumes must stop together.
        let guest = if can_stay_live { OutgoingGuest::open(migrator, record, first, params.to).await? } else { None };
        if guest.is_none() {
            join_all(payload.parts.iter_mut().map(|part| part.prepare_stop())).await;
        }
        payload.sync_until_quiet().await.map(|()| guest)
    };
    // A large disk may take hours, so the move can be cancelled meanwhile.
    let guest = tokio::select! {
        biased;
        () = progress.cancelled.cancelled() => return Err(cancelled_error()),
        () = wait_for_abort(&migrator.cluster, first, params.begin_index) => return Err(cancelled_error()),
        ready = ready => ready?,
        never = migrator.volumes.report_machine_move(&group.machines, params.to, progress) => match never {},
    };
    if let Some(mut guest) = guest {
        let stopped = tokio::select! {
            biased;
            () = wait_for_abort(&migrator.cluster, first, params.begin_index) => return Err(cancelled_error()),
            stopped = send_live(&mut guest, payload, record, progress) => stopped?,
        };
        if !live::should_keep_running(migrator, record.id).await {
            return Err(cancelled_error()
                .hint("a stop or restart was requested during the move; try again when it has finished"));
        }
        migrator.runtime.freeze(record.id).await?;
        return Ok(stopped);
    }
    let runtime = &*migrator.runtime;
    let mut were_running = Vec::new();
    for machine in &group.machines {
        if runtime.status(machine.id).await.is_ok_and(|status| status.state == MachineState::Running) {
            were_running.push(machine.id);
        }
    }
    progress.set_phase("stop", STOP_PERMILLE);
    let since = Instant::now();
    try_join_all(group.machines.iter().map(|machine| stop_machine(runtime, machine.id))).await?;
    let down = Instant::now();
    // The link may be slow while the machine is down, so the move can still be aborted.
    let sent_bytes = tokio::select! {
        biased;
        () = wait_for_abort(&migrator.cluster, first, params.begin_index) => return Err(cancelled_error()),
        finished = payload.finish(false) => finished?,
    };
    tracing::info!(machine = %record.name, machines = group.machines.len(), bytes = sent_bytes, "finished transferring machine data");
    Ok(StoppedMachines { since, sync: down.elapsed(), were_running, is_live: false })
}

/// Sends a guest's memory while syncing its volumes. The last sync starts when the guest is paused.
async fn send_live(
    guest: &mut OutgoingGuest,
    mut payload: Payload,
    record: &MachineRecord,
    progress: &Progress,
) -> Result<StoppedMachines, Refusal> {
    let total = record.spec.guest_memory_bytes().max(1);
    let (sent, mut updates) = watch::channel(MemoryProgress::Remaining(total));
    let mut pause_rx = updates.clone();
    // Extend the pause limit by the measured sync time: without kernel write tracking, each sync reads whole volumes.
    let limit = PAUSE_MAX + 2 * payload.sync_once().await?;
    let volumes = async {
        let mut next = Instant::now() + SYNC_INTERVAL;
        loop {
            let now = *updates.borrow_and_update();
            let remaining = match now {
                MemoryProgress::Paused(since) => break payload.finish(true).await.map(|_| since),
                MemoryProgress::Remaining(remaining) => remaining.min(total),
            };
            progress.set_phase(
                "memory",
                STOP_PERMILLE + (u128::from(total - remaining) * MEMORY_PERMILLE / u128::from(total)) as u32,
            );
            if next <= Instant::now() {
                // A sync that is still running when the guest pauses adds to the outage, so skip small ones.
                if !(1..=QUIET_BYTES).contains(&payload.unsent_bytes().await?) {
                    payload.sync_once().await?;
                }
                next = Instant::now() + SYNC_INTERVAL;
            } else if updates.changed().await.is_err() {
                break Err(cancelled_error());
            }
        }
    };
    let too_long = async {
        let _ = pause_rx.wait_for(|sent| matches!(sent, MemoryProgress::Paused(_))).await;
        tokio::time::sleep(limit).await;
    };
    let (since, ()) = tokio::select! {
        biased;
        result = async { tokio::try_join!(biased; volumes, guest.send(&sent)) } => result?,
        () = too_long => return Err(pause_exceeded(limit)),
    };
    Ok(StoppedMachines { since, sync: since.elapsed(), were_running: vec![record.id], is_live: true })
}

fn cancelled_error() -> Refusal {
    Refusal::new(Code::Cancelled, "the move was cancelled; the machine remains on the source node")
}

/// Returns when the move is aborted in the ledger, by a client's cancellation or by the rescheduler. `begin_index` is
/// the ledger index at which the move began.
async fn wait_for_abort(cluster: &Cluster, marker: MarkerV1, begin_index: u64) {
    let is_decided = |state: &State| {
        verdict(state.machines.get(&marker.machine), cluster.me(), marker.id, marker.epoch) != Verdict::Open
    };
    if cluster.wait_for_index(begin_index).await {
        wait_for_ledger(cluster, is_decided).await;
    }
    if !cluster.ledger().read(is_decided) {
        // The node is stopping, which does not abort the move.
        std::future::pending::<()>().await;
    }
}

/// Reports the progress of the first sync, which is the long one.
fn progress_callback(progress: &Progress) -> ProgressCallback {
    let meter = progress.meter();
    Arc::new(move |now: transfer::Progress| {
        if now.pass == 1 && !now.last && now.bytes_total > 0 {
            let share =
                u128::from(now.bytes_done) * u128::from(STOP_PERMILLE - SYNC_PERMILLE) / u128::from(now.bytes_total);
            meter.set(SYNC_PERMILLE + share as u32);
            meter.set_bytes(now.bytes_done, now.bytes_total);
        }
    })
}

/// Stops the machine even if its ledger record says that it is not running. That record was read before the machine was
/// locked and may be outdated.
async fn stop_machine(runtime: &dyn MachineLifecycle, machine: MachineId) -> Result<(), Refusal> {
    match runtime.stop(machine, STOP_GRACE).await {
        Err(RuntimeError::NotFound(_)) => Ok(()),
        stopped => Ok(stopped?),
    }
}

fn transfer_error(error: transfer::SendError) -> Refusal {
    if let transfer::SendError::Stream(StreamError::Refused(refusal)) = &error
        && refusal.code == Code::Damaged
    {
        let hint = refusal.hint.as_deref().unwrap_or("find the damaged volume and repair it: smartnode status");
        return refusal.clone().hint(hint);
    }
    if let transfer::SendError::Stream(StreamError::Refused(refusal)) = &error
        && refusal.code == Code::NoNode
    {
        return refusal.clone().hint("fix that node, or choose another with --to NODE");
    }
    if error.is_disk_full() {
        return Refusal::new(Code::DiskFull, with_causes(&error))
            .hint("free up disk space on the destination, or choose another node with --to NODE");
    }
    Refusal::new(Code::Transfer, with_causes(&error))
        .hint("try again to resume the transfer; the machine remains on the source node")
}

#[cfg(test)]
mod tests {
    use super::*;
    use smartnode_runtime::absent::NoMachines;

    #[tokio::test]
    async fn stopping_a_machine_that_never_started_succeeds() {
        stop_machine(&NoMachines::new("it lacks all".into()), MachineId([9; 16])).await.unwrap();
    }
}
