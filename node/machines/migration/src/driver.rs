//! Runs a move on its source node, and streams the progress to the requesting node.
//!
//! A move starts with `MoveBegin` in the ledger. Its verdict is whichever of SWITCH (`MoveSwitch`) and ABORT
//! (`MoveAbort`) commits first. A marker is the source's on-disk record of a move in progress.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use fabric::extension;
use fabric::model::{Desired, MachineRecord, Placement};
use fabric::{
    CallError, Code, ConnectionClass, IdempotencyKey, MachineId, MoveId, NodeId, Refusal, StreamRequest, random_bytes,
    records, wire,
};
use futures_util::future::{BoxFuture, join_all, try_join_all};
use raft_store::command::{Command, Outcome};
use raft_store::state::State;
use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_agent::{MachineGuard, MarkerV1, Phase, local_machine, quarantine_time};
use smartnode_api_types::failure;
use smartnode_api_types::types::MachineMove;
use smartnode_cluster::{
    Cluster, LEDGER_RETRY_DELAY, MOVE_STREAM, Progress, Starting, read_frame, require_started, require_voter,
    wait_for_ledger,
};
use smartnode_runtime::ObservedMachine;
use tokio::io::AsyncWriteExt;

use crate::decisions::{Verdict, has_stale_disk, lacks_disk, stale_reservations, verdict, was_moved_away};
use crate::errors::{ABORTED_MESSAGE, RUNNING_TIMEOUT, not_running_yet, start_failure, unknown_outcome};
use crate::group::{self, MoveGroup};
use crate::migrator::Migrator;
use crate::payload::{self, OPEN_TIMEOUT, StoppedMachines, TransferParams};
use crate::{destination, idempotency};

const RESERVATION_SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for recording a finished move's outage in the ledger.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Parameters of a move.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MoveParams {
    pub to: NodeId,
    /// The client-scoped idempotency key. Repeated requests with the same key move the machine once.
    pub key: Option<IdempotencyKey>,
    /// The machine is stopped only once the predicted outage is below this limit.
    pub max_outage: Option<Duration>,
    /// A VM is shut down instead of migrated live.
    pub cold: bool,
}

/// Move parameters that were added after the first version of [`MoveRequestV1`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct MoveExtension {
    /// See [`MoveParams::max_outage`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_outage_ms: Option<u64>,
    /// See [`MoveParams::cold`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cold: bool,
}

/// Header of the stream that requests a move from the owner.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct MoveRequestV1 {
    pub machine: MachineId,
    pub to: NodeId,
    /// The client-scoped idempotency key, by which the ledger detects a repeated request.
    pub key: Option<IdempotencyKey>,
    #[rkyv(with = Skip)]
    pub options: MoveExtension,
}

fabric::extensible!(MoveRequestV1, options: MoveExtension);

/// A progress message from the owner.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct MoveProgressV1 {
    pub phase: String,
    /// 0 to 1000.
    pub permille: u32,
    /// The predicted outage, or the measured one in the final message.
    pub outage_ms: Option<u64>,
    /// `None` while in progress; then `Some(None)` on success, or the error.
    pub outcome: Option<Option<Refusal>>,
}

records!(MoveRequestV1 = (372, 1), MoveProgressV1 = (373, 1));

/// Moves a machine owned by any node. Repeated requests with the same key move it once.
///
/// # Errors
/// On failure the machine stays on its source, unless the error reports an unknown outcome.
pub(crate) async fn execute(
    migrator: &Arc<Migrator>,
    record: &MachineRecord,
    params: MoveParams,
    progress: &Progress,
) -> Result<(), Refusal> {
    let Some(placement) = record.placement else {
        return Err(Refusal::new(Code::NotPlaced, format!("machine {} is not scheduled on a node", record.name)));
    };
    let (cluster, key) = (&migrator.cluster, params.key);
    let (from, to) = (cluster.node_name(placement.node), cluster.node_name(params.to));
    let describe = |record: &MachineRecord| MachineMove {
        to: Some(to.as_str().into()),
        ..destination::describe_move(record, from.clone())
    };
    progress.report_moves(group::members(cluster, record).iter().map(describe));
    let moving = async {
        if placement.node == cluster.me() {
            return Ok(move_from_here(migrator, record, params, progress).await);
        }
        let options = MoveExtension {
            max_outage_ms: params.max_outage.map(|limit| limit.as_millis() as u64),
            cold: params.cold && record.spec.options.is_vm(),
        };
        let header = MoveRequestV1 { machine: record.id, to: params.to, key, options };
        forward_to_owner(cluster, placement.node, record, header, progress).await
    };
    let (failed, reported) = match abort_on_cancel(cluster, record, progress, moving).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(failure)) => (failure, true),
        Err(failure) => (failure, false),
    };
    // The same request may have arrived through another node concurrently. If the owner did not report the outcome,
    // read it from the ledger.
    match key {
        Some(key)
            if !reported
                || (failed.code != Code::Aborted
                    && failure::Class::from_code(&failed.code) == failure::Class::Conflict) =>
        {
            let recorded = idempotency::await_outcome(cluster, record, key, progress).await;
            recorded.filter(|outcome| outcome.is_ok() || !reported).unwrap_or(Err(failed))
        }
        _ => Err(failed),
    }
}

/// Waits for a move to finish. If the client cancels, this node proposes ABORT, which races with SWITCH whichever node
/// drives the move.
async fn abort_on_cancel<T>(
    cluster: &Cluster,
    record: &MachineRecord,
    progress: &Progress,
    moving: impl Future<Output = T>,
) -> T {
    let cancel = async {
        progress.cancelled.cancelled().await;
        propose_abort(cluster, record).await;
        std::future::pending::<Infallible>().await
    };
    tokio::select! {
        biased;
        outcome = moving => outcome,
        never = cancel => match never {},
    }
}

/// Waits until the ledger shows the move of `record`, then proposes ABORT until the move is either aborted or switched.
async fn propose_abort(cluster: &Cluster, record: &MachineRecord) {
    let (machine, Some(Placement { epoch: from_epoch, .. })) = (record.id, record.placement) else { return };
    let pending_move = |state: &State| {
        let placement = state.machines.get(&machine)?.placement.filter(|placement| placement.epoch == from_epoch);
        Some(placement?.active_move?.id)
    };
    wait_for_ledger(cluster, |state| pending_move(state).is_some()).await;
    while let Some(id) = cluster.ledger().read(pending_move) {
        if let Err(failure) = cluster.submit(Command::MoveAbort { machine, id, from_epoch }).await {
            tracing::debug!(machine = %record.name, reason = %failure, "failed to abort a move; retrying");
            tokio::time::sleep(LEDGER_RETRY_DELAY).await;
        }
    }
}

/// Forwards the move to the owner and returns the outcome that it reports.
///
/// # Errors
/// The outer error means that the outcome is unknown.
async fn forward_to_owner(
    cluster: &Cluster,
    owner: NodeId,
    record: &MachineRecord,
    header: MoveRequestV1,
    progress: &Progress,
) -> Result<Result<(), Refusal>, Refusal> {
    let header = extension::encode(&header);
    let open =
        || cluster.transport().open_stream(owner, ConnectionClass::Bulk, MOVE_STREAM, header.clone(), OPEN_TIMEOUT);
    let opened = match open().await {
        // The owner may just have dropped the idle connection. If the first request did arrive, it refuses the second.
        Err(lost @ CallError::ConnectionLost { .. }) => open().await.map_err(|_| lost),
        opened => opened,
    };
    let mut stream = opened.map_err(|error| cluster.to_refusal(error))?;
    loop {
        let update = match read_frame(&mut stream).await {
            Ok(Some(frame)) if progress.relay_bytes(&frame) => continue,
            Ok(Some(frame)) => {
                wire::decode::<MoveProgressV1>(&frame).map_err(|error| Refusal::internal(error.to_string()))?
            }
            Ok(None) | Err(_) => {
                return Err(Refusal::new(
                    Code::Timeout,
                    "lost the connection to the source node; the result of the move is unknown",
                )
                .hint(format!("smartnode machine inspect {}", record.name)));
            }
        };
        progress.set_phase(&update.phase, update.permille);
        match update.outcome {
            Some(None) => {
                if let Some(outage_ms) = update.outage_ms {
                    progress.set_outage(outage_ms);
                }
                return Ok(Ok(()));
            }
            Some(Some(refusal)) => return Ok(Err(cluster.with_node_names(refusal))),
            None => update.outage_ms.into_iter().for_each(|outage_ms| progress.set_predicted_outage(outage_ms)),
        }
    }
}

/// Serves [`MOVE_STREAM`] on the node that owns the machine.
pub(crate) async fn serve(starting: Starting<Migrator>, request: StreamRequest) {
    let prepared = async {
        require_voter(request.peer)?;
        let migrator = require_started(&starting)?;
        let header: MoveRequestV1 = extension::decode(&request.header).map_err(|error| {
            Refusal::new(Code::Garbled, error.to_string())
                .hint("check that all nodes run the same version: smartnode node list")
        })?;
        let record = local_record(&migrator.cluster, header.machine).await?;
        let progress =
            migrator.requests.operations().begin("move", Some(record.tenant.clone()), record.name.as_str())?;
        Ok::<_, Refusal>((migrator, record, header, progress))
    };
    let (migrator, record, header, progress) = match prepared.await {
        Ok(prepared) => prepared,
        Err(refusal) => return request.refuse(refusal).await,
    };
    let Ok(mut stream) = request.accept().await else { return };
    let (mut steps, mut sent_bytes) = (migrator.requests.operations().watch(), None);
    let outcome = {
        let max_outage = header.options.max_outage_ms.map(Duration::from_millis);
        let params = MoveParams { to: header.to, key: header.key, max_outage, cold: header.options.cold };
        let moving = move_from_here(&migrator, &record, params, &progress);
        let moving = abort_on_cancel(&migrator.cluster, &record, &progress, moving);
        tokio::pin!(moving);
        loop {
            tokio::select! {
                biased;
                outcome = &mut moving => break outcome,
                _ = steps.changed() => {
                    // The requester may be gone. The move continues, since the ledger decides its outcome.
                    let _ = send_progress(&mut stream, &progress, None).await;
                    if let Some(frame) = progress.next_bytes_frame(&mut sent_bytes) {
                        let _ = stream.write_all(&frame).await;
                    }
                }
            }
        }
    };
    let refusal = outcome.err();
    let _ = send_progress(&mut stream, &progress, Some(refusal.clone())).await;
    let _ = stream.shutdown().await;
    match refusal {
        None => progress.succeed(),
        Some(refusal) => progress.fail(refusal),
    }
}

/// Finds a local machine's record. If the machine is not listed on this node, catches up with the leader first, since
/// the requester may have a newer ledger state.
async fn local_record(cluster: &Cluster, machine: MachineId) -> Result<MachineRecord, Refusal> {
    let find = || cluster.ledger().read(|state| state.machines.get(&machine).cloned());
    let is_local = |record: &MachineRecord| record.placement.is_some_and(|placement| placement.node == cluster.me());
    if let Some(record) = find().filter(is_local) {
        return Ok(record);
    }
    cluster.ledger().linearizable().await?;
    find().ok_or_else(|| Refusal::new(Code::NotFound, "machine not found on this node"))
}

async fn send_progress(
    stream: &mut fabric::Stream,
    progress: &Progress,
    outcome: Option<Option<Refusal>>,
) -> std::io::Result<()> {
    let view = progress.view();
    let outage_ms = if outcome.is_some() { view.outage_ms } else { view.predicted_outage_ms };
    let update = MoveProgressV1 { phase: view.phase, permille: view.progress_permille, outage_ms, outcome };
    stream.write_all(&wire::encode(&update)).await
}

/// Moves a machine that this node owns, and those that share volumes with it.
async fn move_from_here(
    migrator: &Arc<Migrator>,
    record: &MachineRecord,
    MoveParams { to, key, max_outage, cold }: MoveParams,
    progress: &Progress,
) -> Result<(), Refusal> {
    progress.set_phase("preflight", 20);
    let Some(placement) = record.placement.filter(|placement| placement.node == migrator.cluster.me()) else {
        return Err(Refusal::new(Code::Conflict, "the machine is no longer on this node")
            .hint("check the machine's node with `smartnode machine list`, then try again"));
    };
    destination::wait_until_discovered(migrator, to).await;
    let (machines, locks) = group::lock_group(migrator, record).await?;
    prepare_source(migrator, &machines).await?;
    let (id, epoch) = (MoveId(random_bytes(&*migrator.cluster.seams().entropy)), placement.epoch);
    let begin = Command::MoveBegin { machine: record.id, from_epoch: epoch, id, to };
    let applied = migrator.cluster.propose_once(key, begin).await?;
    if applied.outcome != (Outcome::Moving { id, epoch }) {
        return Err(Refusal::new(
            Code::Moving,
            format!("an earlier attempt of this request already started moving machine {}", record.name),
        ));
    }
    let group = MoveGroup::new(machines, id);
    let open = PendingMove { migrator: migrator.clone(), markers: group.markers.clone(), locks, switching: false };
    let transfer = async {
        if migrator.cluster.wait_for_index(applied.index).await
            && !group::matches_ledger(&migrator.cluster, &group.markers)
        {
            let message = format!(
                "another machine that shares volumes with machine {} was just scheduled on this node",
                record.name
            );
            return Err(Refusal::new(Code::Moving, message).hint("try again"));
        }
        migrator.cluster.ledger().read(|state| group::check_volumes_unchanged(state, &group.machines))?;
        // The local replica may have learned of a restore only now. Drains retry after this code.
        migrator.cluster.ledger().read(|state| group::check_populated(state, record, Code::Moving))?;
        for marker in &group.markers {
            migrator.agent.lease().drop_waiver(marker.machine).await?;
        }
        create_missing_disks(migrator, &group.machines).await?;
        let params = TransferParams { to, max_outage, cold, begin_index: applied.index };
        let mut stopped = payload::send_all(migrator, &group, params, progress).await?;
        let exited = record_exits(migrator, &group).await?;
        stopped.were_running.retain(|machine| !exited.contains(machine));
        Ok::<_, Refusal>(stopped)
    };
    let stopped = match transfer.await {
        Ok(stopped) => stopped,
        Err(failure) => {
            open.abort().await;
            return Err(failure);
        }
    };
    propose_switch(migrator, &group, (open, stopped), key, progress).await
}

/// Proposes SWITCH once all data is transferred, and waits for the move to finish.
async fn propose_switch(
    migrator: &Arc<Migrator>,
    group: &MoveGroup,
    (mut pending, stopped): (PendingMove, StoppedMachines),
    key: Option<IdempotencyKey>,
    progress: &Progress,
) -> Result<(), Refusal> {
    let (Some(record), Some(MarkerV1 { id, epoch, .. })) = (group.machines.first(), group.markers.first().copied())
    else {
        return Err(Refusal::internal("no machines to move"));
    };
    let volumes = migrator.volumes.local_primaries(record);
    progress.set_phase("switch", 900);
    pending.switching = true;
    let switch = Command::MoveSwitch { machine: record.id, id, from_epoch: epoch };
    let decided = match migrator.cluster.propose_once(key, switch).await {
        Ok(applied) => {
            mark_switched(migrator, &group.markers, applied.index).await;
            Some((Verdict::Switched, applied.index))
        }
        // Rejected or unknown: only the ledger shows whether SWITCH or ABORT came first.
        Err(failure) => {
            tracing::warn!(name: "verdict-asked", machine = %record.name, reason = %failure, "failed to confirm a move; checking the result in the ledger");
            await_verdict(migrator, &group.markers).await
        }
    };
    if stopped.is_live && matches!(decided, Some((Verdict::Switched, _))) {
        // Keep the machine locked, so that its guest can resume here if the move is rolled back.
        let result = wait_started(migrator, group, &stopped, progress).await;
        if result.is_ok() {
            migrator.volumes.demote_to_copies(&volumes).await;
            // If this fails, the reconciler stops the machine.
            let _ = migrator.runtime.stop(record.id, Duration::ZERO).await;
        }
        pending.complete(decided);
        return result;
    }
    match pending.complete(decided) {
        Some(Verdict::Switched) => wait_started(migrator, group, &stopped, progress).await,
        Some(_) => Err(Refusal::new(Code::Aborted, ABORTED_MESSAGE)),
        None => Err(unknown_outcome(&record.name)),
    }
}

/// Waits until machines that were switched over run at their destination.
async fn wait_started(
    migrator: &Migrator,
    group: &MoveGroup,
    stopped: &StoppedMachines,
    progress: &Progress,
) -> Result<(), Refusal> {
    progress.set_phase("start", 950);
    let moved = group.machines.iter().zip(&group.markers);
    try_join_all(moved.map(|(record, marker)| wait_running(&migrator.cluster, record, marker.epoch))).await?;
    record_outage(&migrator.cluster, group, stopped, progress).await;
    Ok(())
}

/// Checks that the local disks are current. Also confirms, in the ledger, the placement of machines that may already
/// have written to their volumes.
async fn prepare_source(migrator: &Migrator, machines: &[MachineRecord]) -> Result<(), Refusal> {
    let observed = migrator.runtime.list().await?;
    for record in machines {
        let Some(placement) = record.placement else { continue };
        let is_missing = lacks_disk(&observed, record.id, &placement);
        if is_missing && !placement.confirmed {
            let message = format!("machine {} has not started on this node yet", record.name);
            return Err(Refusal::new(Code::Moving, message).hint("try again when the machine is running"));
        }
        if !is_missing && has_stale_disk(&observed, record.id, &placement) {
            let message = format!(
                "machine {} has not started on this node yet, so this node has only an outdated version of its \
                     disk",
                record.name
            );
            return Err(Refusal::new(Code::Moving, message).hint("try again when the machine is running"));
        }
        if !placement.confirmed && may_have_written(&observed, record, placement.epoch) {
            migrator.runtime.persist(record.id).await?;
            migrator.cluster.submit(Command::Confirm { machine: record.id, epoch: placement.epoch }).await?;
        }
    }
    Ok(())
}

/// Creates an empty disk for each machine that was stopped before its first start on this node, since the destination
/// requires one. Call this after `MoveBegin`, which proves that the placements are current and await no moved disk.
async fn create_missing_disks(migrator: &Migrator, machines: &[MachineRecord]) -> Result<(), Refusal> {
    let runtime = &migrator.runtime;
    let observed = runtime.list().await?;
    for record in machines {
        let Some(placement) = record.placement.filter(|at| lacks_disk(&observed, record.id, at)) else { continue };
        // The machine does not run with this launch record, so it needs no lease.
        let mut record = record.clone();
        record.spec.exclusive = false;
        let launch = migrator.agent.build_launch(&record, placement.epoch).await?;
        if has_stale_disk(&observed, record.id, &placement) {
            runtime.quarantine(record.id, quarantine_time(&migrator.cluster)).await?;
        }
        runtime.prepare(&launch).await?;
    }
    Ok(())
}

/// Whether the machine may have written to volumes that the ledger still considers empty, in which case the destination
/// would start with empty ones.
fn may_have_written(observed: &[ObservedMachine], record: &MachineRecord, epoch: u64) -> bool {
    let has_run = |observed: &ObservedMachine| {
        observed.id == record.id && observed.epoch == epoch && local_machine(observed).phase != Phase::Down
    };
    !record.spec.options.volumes.is_empty() && observed.iter().any(has_run)
}

/// Guard for a move that has begun in the ledger but has no verdict yet. If it is dropped midway, a background task
/// obtains the verdict. Once SWITCH may have been proposed, the machines stay locked until then.
struct PendingMove {
    migrator: Arc<Migrator>,
    /// One per machine. The first represents the whole move.
    markers: Vec<MarkerV1>,
    /// Empty once there is a verdict.
    locks: Vec<MachineGuard>,
    /// Whether SWITCH may have been proposed.
    switching: bool,
}

impl PendingMove {
    /// Aborts a move for which SWITCH has not been proposed. The machines may restart immediately, even without a
    /// leader or with a stale ledger replica: only this node can propose SWITCH, so it still owns them.
    async fn abort(mut self) {
        self.locks.clear();
        remove_markers(&self.migrator, &self.markers);
        let Some(MarkerV1 { machine, id, epoch: from_epoch }) = self.markers.first().copied() else { return };
        if let Err(failure) = self.migrator.cluster.submit(Command::MoveAbort { machine, id, from_epoch }).await {
            tracing::warn!(machine = %machine.short(), reason = %failure, "failed to release the capacity reserved for a machine move");
            let (migrator, markers) = (self.migrator.clone(), std::mem::take(&mut self.markers));
            tokio::spawn(async move { await_verdict(&migrator, &markers).await });
        }
    }

    /// Completes the move. `decided` holds the verdict and its ledger index, or `None` if the node is stopping without
    /// a verdict.
    fn complete(mut self, decided: Option<(Verdict, u64)>) -> Option<Verdict> {
        let (locks, markers) = (std::mem::take(&mut self.locks), std::mem::take(&mut self.markers));
        let migrator = self.migrator.clone();
        let verdict = decided.map(|(verdict, _)| verdict);
        tokio::spawn(
            async move { release_machines(&migrator, &markers, locks, decided.map(|(_, index)| index)).await },
        );
        verdict
    }
}

impl Drop for PendingMove {
    fn drop(&mut self) {
        if self.locks.is_empty() {
            return;
        }
        let (mut locks, markers) = (std::mem::take(&mut self.locks), std::mem::take(&mut self.markers));
        let migrator = self.migrator.clone();
        if !self.switching {
            locks.clear();
        }
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn(async move {
                if locks.is_empty() {
                    remove_markers(&migrator, &markers);
                }
                let decided = await_verdict(&migrator, &markers).await;
                if !locks.is_empty() {
                    release_machines(&migrator, &markers, locks, decided.map(|(_, index)| index)).await;
                }
            })),
            Err(_) => locks.into_iter().for_each(MachineGuard::leak),
        }
    }
}

/// Before SWITCH, records in the ledger which machines have exited on their own, so that they do not run again at the
/// destination. Machines stopped for the move do not count. Returns the exited machines.
async fn record_exits(migrator: &Migrator, group: &MoveGroup) -> Result<Vec<MachineId>, Refusal> {
    let observed = migrator.runtime.list().await?;
    let mut exited = Vec::new();
    for MarkerV1 { machine, epoch, .. } in group.markers.iter().copied() {
        let current = observed.iter().find(|observed| observed.id == machine && observed.epoch == epoch);
        let Some(local) = current.map(local_machine) else { continue };
        let Phase::Exited(code) = local.phase else { continue };
        let command = Command::Ended { machine, epoch, restarts: local.restarts, code };
        match migrator.cluster.submit(command).await {
            // The exit is already recorded, or a restart was requested since.
            Err(failure) if [Code::NotWanted, Code::Revision].contains(&failure.code) => {}
            result => drop(result?),
        }
        exited.push(machine);
    }
    Ok(exited)
}

/// Records how long the machines were down, once all of them run at the destination. A failure to record this does not
/// fail the move.
async fn record_outage(cluster: &Cluster, group: &MoveGroup, stopped: &StoppedMachines, progress: &Progress) {
    // Skip machines that were stopped in the meantime. A missing record counts as running, since a worker's replica
    // drops machines that have left it.
    let should_run = |marker: &&MarkerV1| {
        let now = |state: &State| state.machines.get(&marker.machine).map(|now| now.desired);
        stopped.were_running.contains(&marker.machine)
            && cluster.ledger().read(now).is_none_or(|now| now == Desired::Running)
    };
    let ran: Vec<MarkerV1> = group.markers.iter().filter(should_run).copied().collect();
    if ran.is_empty() {
        return;
    }
    let [outage_ms, sync_ms] = [stopped.since.elapsed(), stopped.sync].map(|span| span.as_millis() as u64);
    progress.set_outage(outage_ms);
    join_all(ran.into_iter().map(|MarkerV1 { machine, epoch, .. }| async move {
        let measured = Command::MoveMeasured { machine, epoch: epoch + 1, outage_ms, sync_ms };
        let recorded = tokio::time::timeout(RECORD_TIMEOUT, cluster.submit(measured)).await;
        if !matches!(recorded, Ok(Ok(_))) {
            tracing::debug!(machine = %machine.short(), outage_ms, "failed to record the downtime of a move");
        }
    }))
    .await;
}

/// Proposes ABORT until the ledger shows whether ABORT or SWITCH won. Returns the verdict and the replica index that
/// shows it, or `None` on shutdown. There is no timeout, since the machines must not restart without a verdict.
async fn await_verdict(migrator: &Migrator, markers: &[MarkerV1]) -> Option<(Verdict, u64)> {
    let (first, me) = (*markers.first()?, migrator.cluster.me());
    loop {
        let abort = Command::MoveAbort { machine: first.machine, id: first.id, from_epoch: first.epoch };
        let _ = migrator.cluster.submit(abort).await;
        if migrator.cluster.ledger().linearizable().await.is_ok() {
            let (found, index, gone) = migrator.cluster.ledger().read_at(|index, state| {
                let record = |marker: &MarkerV1| state.machines.get(&marker.machine);
                let has_moved = |marker: &&MarkerV1| was_moved_away(record(marker), me, marker.epoch);
                let gone: Vec<MarkerV1> = markers.iter().filter(has_moved).copied().collect();
                (verdict(record(&first), me, first.id, first.epoch), index, gone)
            });
            if found != Verdict::Open {
                gone.into_iter().for_each(|marker| mark_moved(migrator, marker));
                return Some((found, index));
            }
        }
        migrator.cluster.unless_shutdown(tokio::time::sleep(LEDGER_RETRY_DELAY)).await?;
    }
}

/// Calls [`mark_moved`] for each machine moved by the SWITCH at `index`. Skips machines that stayed on this node
/// because they were marked for deletion during the move.
async fn mark_switched(migrator: &Migrator, markers: &[MarkerV1], index: u64) {
    let (me, Some((first, others))) = (migrator.cluster.me(), markers.split_first()) else { return };
    mark_moved(migrator, *first);
    if others.is_empty() || !migrator.cluster.wait_for_index(index).await {
        return;
    }
    let has_moved = |marker: &&MarkerV1| {
        let placement = |state: &State| state.machines.get(&marker.machine).and_then(|now| now.placement);
        migrator.cluster.ledger().read(placement).is_none_or(|now| (now.node, now.epoch) != (me, marker.epoch))
    };
    others.iter().filter(has_moved).for_each(|marker| mark_moved(migrator, *marker));
}

/// Records in a `done` marker that the destination has this disk's data. Call this before removing the `outgoing`
/// marker, because a leftover disk with neither marker is quarantined.
fn mark_moved(migrator: &Migrator, marker: MarkerV1) {
    if let Err(error) = migrator.agent.markers().done.add_evicting_oldest(marker) {
        tracing::warn!(%error, "failed to record a completed move; the local disk will be quarantined");
    }
}

/// Unlocks the machines and removes their markers once the local ledger replica includes the verdict. Until then the
/// replica still assigns the machines to this node, and after a daemon restart only the markers would keep them from
/// starting. If the node stops without a verdict, the markers and locks stay.
async fn release_machines(
    migrator: &Migrator,
    markers: &[MarkerV1],
    locks: Vec<MachineGuard>,
    verdict_index: Option<u64>,
) {
    if let Some(index) = verdict_index {
        locks.iter().for_each(|guard| guard.require_index(index));
        if migrator.cluster.wait_for_index(index).await {
            return remove_markers(migrator, markers);
        }
    }
    locks.into_iter().for_each(MachineGuard::leak);
}

/// Removes the markers of a move whose verdict is known.
fn remove_markers(migrator: &Migrator, markers: &[MarkerV1]) {
    for marker in markers {
        if let Err(error) = migrator.agent.markers().outgoing.remove(*marker) {
            tracing::warn!(%error, "failed to remove the local record of a machine move; retrying at the next daemon start");
        }
    }
}

/// Waits until a machine that left at `epoch` runs at its destination.
///
/// # Errors
/// If it fails to start there and returns to this node, or on timeout.
async fn wait_running(cluster: &Cluster, record: &MachineRecord, epoch: u64) -> Result<(), Refusal> {
    let is_back = |placement: &Placement| placement.node == cluster.me() && placement.epoch > epoch;
    let decided = |state: &State| match state.machines.get(&record.id) {
        None => true,
        Some(now) => now.placement.is_some_and(|at| is_back(&at) || (at.node != cluster.me() && at.confirmed)),
    };
    let waited = tokio::time::timeout(RUNNING_TIMEOUT, wait_for_ledger(cluster, decided)).await;
    waited.map_err(|_| not_running_yet(&record.name))?;
    let reason = cluster.ledger().read(|state| {
        let now = state.machines.get(&record.id)?;
        now.placement.filter(is_back).map(|_| now.wait_message().unwrap_or_default())
    });
    match reason {
        None => Ok(()),
        Some(reason) if reason.is_empty() => Err(Refusal::new(Code::Aborted, ABORTED_MESSAGE)),
        Some(reason) => Err(start_failure(&reason)),
    }
}

/// Aborts moves that an earlier daemon began in the ledger but abandoned before writing a marker. Runs until shutdown,
/// because the ledger replica may not show them yet at startup. The machines keep running meanwhile: without a marker,
/// no SWITCH was proposed.
pub(crate) async fn reservation_cleanup_loop(migrator: Arc<Migrator>) {
    let scan = async {
        loop {
            tokio::time::sleep(RESERVATION_SCAN_INTERVAL).await;
            abort_stale_reservations(&migrator).await;
        }
    };
    migrator.cluster.unless_shutdown(scan).await;
}

async fn abort_stale_reservations(migrator: &Migrator) {
    let reserved: Vec<MarkerV1> = migrator.cluster.ledger().read(|state| {
        let moving = state.machines_on(migrator.cluster.me()).filter_map(|record| {
            let placement = record.placement?;
            Some(MarkerV1 { machine: record.id, id: placement.active_move?.id, epoch: placement.epoch })
        });
        moving.filter(|marker| !migrator.agent.locks().is_moving(marker.machine)).collect()
    });
    if reserved.is_empty() {
        return;
    }
    let markers = match migrator.agent.markers().outgoing.load() {
        Ok(markers) => markers,
        Err(error) => {
            return tracing::warn!(%error, "failed to read the records of machine moves in progress, so the capacity reserved for those moves \
                 cannot be released yet");
        }
    };
    for MarkerV1 { machine, id, epoch } in stale_reservations(reserved, &markers) {
        match migrator.cluster.submit(Command::MoveAbort { machine, id, from_epoch: epoch }).await {
            Ok(_) => {
                tracing::info!(name: "reservation-given-back", machine = %machine.short(), "released the capacity reserved for a machine move that is no longer in progress")
            }
            // The next scan retries this reservation and the remaining ones.
            Err(failure) => {
                tracing::debug!(machine = %machine.short(), reason = %failure, "failed to release the capacity reserved for a machine move that is no longer in progress");
                return;
            }
        }
    }
}

impl Migrator {
    /// At daemon startup, locks machines with an undecided move until the verdict is known.
    ///
    /// # Errors
    /// Fails if the markers cannot be read. No machine may be started then.
    pub fn resume_pending_moves(self: &Arc<Self>) -> std::io::Result<()> {
        let markers = self.agent.markers().outgoing.load()?;
        for marker in markers {
            let Some(lock) = self.agent.locks().lock_for_move(marker.machine) else { continue };
            let migrator = self.clone();
            tokio::spawn(async move {
                let decided = await_verdict(&migrator, &[marker]).await;
                tracing::info!(name: "move-resumed", machine = %marker.machine.short(), ?decided, "determined the result of a machine move that was interrupted by a restart");
                release_machines(&migrator, &[marker], vec![lock], decided.map(|(_, index)| index)).await;
            });
        }
        Ok(())
    }

    /// Moves a machine owned by any node, without an idempotency key or an outage limit.
    pub fn migrate<'a>(
        self: &'a Arc<Self>,
        record: &'a MachineRecord,
        to: NodeId,
        progress: &'a Progress,
    ) -> BoxFuture<'a, Result<(), Refusal>> {
        self.migrate_with(record, MoveParams { to, key: None, max_outage: None, cold: false }, progress)
    }

    pub(crate) fn migrate_with<'a>(
        self: &'a Arc<Self>,
        record: &'a MachineRecord,
        params: MoveParams,
        progress: &'a Progress,
    ) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(execute(self, record, params, progress))
    }
}
