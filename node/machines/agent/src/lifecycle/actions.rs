//! Performs one reconciler action, and reports its result to the ledger.

use std::time::Duration;

use fabric::limits::LEASE_WAIVED_DEADLINE;
use fabric::model::{Desired, MachineRecord};
use fabric::{Backoff, Code, IdempotencyKey, MachineId, MissingRequirement, MoveId, Refusal, random_bytes};
use raft_store::command::{Actor, Command, Outcome};
use smartnode_cluster::{Cluster, LEDGER_RETRY_DELAY};
use smartnode_runtime::RuntimeError;

use super::launch::{is_premature, launch, prepare};
use super::stop::stop_machine;
use crate::agent::Agent;
use crate::garbage_collection::driver::quarantine_time;
use crate::locks::{MachineGuard, WriteOutcome, classify_write};
use crate::move_markers::MarkerV1;
use crate::reconcile::waivers::WaiverStep;
use crate::reconcile::{Action, effective_limits};
use crate::sessions::logs;

/// Initial delay before retrying a failed start. Doubles with each failure.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// Returns once a linearizable read has succeeded.
pub(crate) async fn wait_until_caught_up(cluster: Cluster) {
    while cluster.ledger().linearizable().await.is_err() {
        tokio::time::sleep(LEDGER_RETRY_DELAY).await;
    }
}

/// Proposes a command for a locked machine. The reconciler then skips the machine until the local ledger replica has
/// applied the command.
async fn submit(cluster: &Cluster, lock: &MachineGuard, command: Command) -> Result<(), Refusal> {
    let applied = cluster.propose(command).await?;
    lock.require_index(applied.index);
    Ok(())
}

/// Reports to the ledger that this node gives up ownership of the machine.
///
/// The machine stays locked while the outcome is unknown, because the local replica still names this node as owner
/// although another may have started it. There is no timeout: after a shutdown, the next daemon finds `marker` and
/// retries. `in_doubt` means that an earlier daemon may have proposed the same command.
async fn give_up(
    agent: &Agent,
    lock: &MachineGuard,
    command: Command,
    (marker, mut in_doubt): (Option<MarkerV1>, bool),
) -> Result<(), Refusal> {
    // Use one key for all attempts, so that a retry gets the first attempt's outcome.
    let key = IdempotencyKey(random_bytes(&*agent.cluster.seams().entropy));
    loop {
        let result = agent.cluster.ledger().write(Actor::system(agent.cluster.me()), Some(key), command.clone()).await;
        let index = match classify_write(&result, in_doubt) {
            WriteOutcome::Committed(index) => Some(index),
            WriteOutcome::NotCommitted => None,
            WriteOutcome::NeedsRead if agent.cluster.ledger().linearizable().await.is_ok() => {
                Some(agent.cluster.ledger().read_at(|index, _| index))
            }
            WriteOutcome::NeedsRead | WriteOutcome::Unknown => {
                in_doubt = true;
                tokio::select! {
                    biased;
                    () = agent.cluster.shutdown().cancelled() => {
                        lock.require_index(u64::MAX);
                        return result.map(drop).map_err(Refusal::from);
                    }
                    () = tokio::time::sleep(LEDGER_RETRY_DELAY) => continue,
                }
            }
        };
        index.into_iter().for_each(|index| lock.require_index(index));
        if let Ok(applied) = &result {
            agent.cluster.catch_up(applied.index).await;
        }
        if let Some(marker) = marker
            && agent.cluster.wait_for_index(index.unwrap_or(0)).await
            && let Err(error) = agent.markers.given_up.remove(marker)
        {
            tracing::warn!(%error, "failed to remove the local record of a request to reschedule a machine; retrying at the next daemon \
             start");
        }
        return result.map(drop).map_err(Refusal::from);
    }
}

/// Whether the ledger shows the machine as confirmed on this node in the marker's epoch. If so, it was not given up:
/// this node starts a machine only after verifying that it is still the owner. `None` on shutdown.
async fn is_confirmed_here(cluster: &Cluster, marker: MarkerV1) -> Option<bool> {
    cluster.unless_shutdown(wait_until_caught_up(cluster.clone())).await?;
    let placement =
        cluster.ledger().read(|state| state.machines.get(&marker.machine).and_then(|record| record.placement));
    Some(placement.is_some_and(|now| now.node == cluster.me() && now.epoch == marker.epoch && now.confirmed))
}

/// At startup, resubmits the previous daemon's unfinished [`give_up`] commands. The original commands may still commit,
/// so each machine stays locked until the outcome is known.
///
/// # Errors
/// Fails if the markers cannot be read. No machine may be started then.
pub(crate) fn resume_giving_up(agent: &Agent) -> std::io::Result<()> {
    for marker in agent.markers.given_up.load()? {
        let Some(lock) = agent.locks.lock_for_move(marker.machine) else { continue };
        let agent = agent.shared();
        tokio::spawn(async move {
            let (machine, epoch) = (marker.machine, marker.epoch);
            match is_confirmed_here(&agent.cluster, marker).await {
                None => return lock.leak(),
                Some(false) => {}
                Some(true) => {
                    // The machine was not given up; only the marker's removal had failed.
                    let removed = agent.markers.given_up.remove(marker);
                    return tracing::info!(machine = %machine.short(), ?removed, "found a stale record of a request to reschedule a machine; the machine is still assigned to \
                     this node");
                }
            }
            let reason = "the daemon exited while releasing the machine".to_owned();
            let back_off_ms = INITIAL_BACKOFF.as_millis() as u64;
            let failed = Command::Failed { machine, epoch, reason, back_off_ms, keep_on_node: false };
            let result = give_up(&agent, &lock, failed, (Some(marker), true)).await;
            tracing::info!(machine = %machine.short(), ?result, "finished an interrupted request to reschedule a machine");
        });
    }
    Ok(())
}

/// Runs one action. Returns true if it verified that the ledger has no record of the machine for this node.
pub(crate) async fn perform(
    agent: &Agent,
    lock: &MachineGuard,
    action: &Action,
    record: Option<MachineRecord>,
) -> Result<bool, Refusal> {
    let runtime = &agent.runtime;
    match *action {
        Action::Start { machine, epoch, fresh_disk: clean } => {
            let Some(record) = record else { return Ok(false) };
            if clean {
                runtime.quarantine(machine, quarantine_time(&agent.cluster)).await?;
            }
            start(agent, lock, &record, epoch).await?;
        }
        Action::Restart(machine) => {
            let Some(record) = record else { return Ok(false) };
            let epoch = record.placement.map_or(record.epoch, |placement| placement.epoch);
            stop_machine(agent, machine).await?;
            start(agent, lock, &record, epoch).await?;
        }
        Action::Resize(machine) => {
            let Some(record) = record else { return Ok(false) };
            runtime.resize(machine, effective_limits(&record.spec, agent.offered_capacity)).await?;
        }
        Action::Confirm(machine, epoch) => {
            confirm(agent, lock, machine, epoch, record).await?;
        }
        Action::RecordExit { machine, epoch, restarts, code } => {
            submit(&agent.cluster, lock, Command::Ended { machine, epoch, restarts, code }).await?;
        }
        Action::Stop(machine) => stop_machine(agent, machine).await?,
        Action::Destroy(machine, epoch) | Action::Retire(machine, epoch) => {
            stop_machine(agent, machine).await?;
            agent.telemetry()?.flush_logs(machine).await;
            match action {
                Action::Retire(..) => runtime.retire(machine, quarantine_time(&agent.cluster)).await?,
                _ => runtime.destroy(machine).await?,
            }
            forget(agent, lock, machine, epoch).await?;
        }
        Action::Forget(machine, epoch) => forget(agent, lock, machine, epoch).await?,
        Action::Quarantine(machine) => {
            runtime.quarantine(machine, quarantine_time(&agent.cluster)).await?;
            agent.lease.drop_waiver(machine).await?;
        }
        Action::Discard(machine) => {
            agent.telemetry()?.flush_logs(machine).await;
            runtime.destroy(machine).await?;
        }
        Action::VerifyAbsent(machine) => return agent.cluster.is_machine_absent(machine).await,
        Action::Thaw(machine) => agent.lease.thaw(machine).await?,
        Action::Waiver(_, step) => {
            let Some(record) = record else { return Ok(false) };
            update_waiver(agent, lock, &record, step).await?;
        }
    }
    Ok(false)
}

async fn confirm(
    agent: &Agent,
    lock: &MachineGuard,
    machine: MachineId,
    epoch: u64,
    record: Option<MachineRecord>,
) -> Result<(), Refusal> {
    // A machine that was moved while stopped must adopt its disk now, since the source destroys its copy after
    // the confirmation.
    if let Some(record) = record.filter(|record| record.desired == Desired::Stopped) {
        let stays = raft_store::state::may_have_run(&record) && has_disk(agent, &record, epoch).await;
        match prepare(agent, &record, epoch).await {
            Ok(_) => logs::import(agent, &record).await,
            Err(failure) if is_premature(&failure) => return Err(failure),
            Err(failure) => return Err(report_failure(agent, lock, (&record, epoch), failure, stays).await),
        }
    }
    // Make the local disk durable first: the source of a move destroys its copy after the confirmation.
    persist_disk(agent, machine).await?;
    submit(&agent.cluster, lock, Command::Confirm { machine, epoch }).await?;
    agent.migration()?.clear_markers(machine, epoch)?;
    Ok(())
}

/// Syncs the machine's disk, if it has one. A machine that was stopped before its first start has none.
async fn persist_disk(agent: &Agent, machine: MachineId) -> Result<(), RuntimeError> {
    match agent.runtime.status(machine).await {
        Err(RuntimeError::NotFound(_)) => Ok(()),
        _ => agent.runtime.persist(machine).await,
    }
}

async fn forget(agent: &Agent, lock: &MachineGuard, machine: MachineId, epoch: u64) -> Result<(), Refusal> {
    agent.lease.drop_waiver(machine).await?;
    submit(&agent.cluster, lock, Command::Forget { machine, epoch }).await
}

async fn update_waiver(
    agent: &Agent,
    lock: &MachineGuard,
    record: &MachineRecord,
    step: WaiverStep,
) -> Result<(), Refusal> {
    let (machine, epoch) = (record.id, record.epoch);
    match step {
        WaiverStep::Request => {
            let applied = agent.cluster.propose(Command::SetLeaseWaiver { machine, epoch, returned: None }).await?;
            lock.require_index(applied.index);
            // The grant does not protect volumes that an earlier update detached. After such an update, `record` must
            // not start without a lease, so the next pass repeats the request.
            if !matches!(applied.outcome, Outcome::Done { revision } if revision == record.revision) {
                return Ok(());
            }
            let saved = agent.lease.waivers.add(record);
            saved.map_err(|error| Refusal::internal(format!("failed to save a lease waiver: {error}")))?;
        }
        WaiverStep::Apply => agent.runtime.renew(machine, LEASE_WAIVED_DEADLINE, true).await?,
        WaiverStep::Return => {
            agent.lease.drop_waiver(machine).await?;
            let Some(waiver) = &record.spec.options.history.lease_waiver else { return Ok(()) };
            submit(&agent.cluster, lock, Command::SetLeaseWaiver { machine, epoch, returned: Some(waiver.id) }).await?;
            tracing::info!(name: "waiver-returned", machine = %record.name, "returned a machine's lease waiver");
        }
    }
    Ok(())
}

async fn start(agent: &Agent, lock: &MachineGuard, record: &MachineRecord, epoch: u64) -> Result<(), Refusal> {
    let has_data = has_disk(agent, record, epoch).await;
    match launch(agent, record, epoch).await {
        Ok(()) => Ok(()),
        Err(failure) if is_premature(&failure) => Err(failure),
        Err(failure) if failure.code == Code::StartInDoubt => {
            agent.runtime.persist(record.id).await?;
            Err(report_failure(agent, lock, (record, epoch), failure, true).await)
        }
        Err(failure) => {
            // Stop the machine before giving it up. If it was only slow to start, it would otherwise run on two nodes.
            if !has_data
                && let Err(error) = agent.runtime.stop(record.id, Duration::ZERO).await
                && !matches!(error, RuntimeError::NotFound(_))
            {
                return Err(error.into());
            }
            Err(report_failure(agent, lock, (record, epoch), failure, has_data).await)
        }
    }
}

/// Whether this node has a disk that may hold the machine's data. That is the case if the placement is confirmed or the
/// disk was prepared in this epoch. A disk that is still waiting for a move's data does not count.
async fn has_disk(agent: &Agent, record: &MachineRecord, epoch: u64) -> bool {
    let confirmed = record.placement.is_some_and(|placement| placement.epoch == epoch && placement.confirmed);
    match agent.runtime.status(record.id).await {
        Ok(status) => confirmed || (status.epoch == epoch && !awaits_disk(agent, record.id)),
        Err(RuntimeError::NotFound(_)) => false,
        Err(_) => confirmed,
    }
}

/// Whether a move has staged a disk that is not adopted yet. Also true if unknown.
fn awaits_disk(agent: &Agent, machine: MachineId) -> bool {
    let is_staged = |marker: &MarkerV1| agent.layers.is_prepared(marker.id).unwrap_or(true);
    let markers = agent.markers.incoming.load();
    markers.map_or(true, |markers| markers.iter().any(|marker| marker.machine == machine && is_staged(marker)))
}

/// Reports a failed start to the ledger. The machine is retried with exponential backoff: on this node if `stays_here`,
/// otherwise on another.
async fn report_failure(
    agent: &Agent,
    lock: &MachineGuard,
    (record, epoch): (&MachineRecord, u64),
    failure: Refusal,
    stays_here: bool,
) -> Refusal {
    // If a volume is lost during a move, the source node has no usable copy either. Keep the machine here until it
    // fails over to another copy.
    let has_moved = record.placement.is_some_and(|placement| raft_store::state::unsettled_move(&placement).is_some());
    let fails_over = has_moved && failure.code == Code::VolumeLost;
    let stays_here = stays_here || (fails_over && agent.runtime.persist(record.id).await.is_ok());
    if !stays_here && let Err(refusal) = agent.lease.drop_waiver(record.id).await {
        return refusal;
    }
    let back_off_ms = Backoff::new(INITIAL_BACKOFF, BACKOFF_MAX).delay_at(record.failures).as_millis() as u64;
    let reason = failure_reason(&failure, agent.cluster.name().as_str());
    let reason = agent.cluster.ledger().read(|state| state.encode_reason(&reason));
    let failed = Command::Failed { machine: record.id, epoch, reason, back_off_ms, keep_on_node: stays_here };
    // A machine that stays here needs no marker, since starting it again is always safe.
    let marker = (!stays_here).then_some(MarkerV1 { machine: record.id, id: MoveId([0; 16]), epoch });
    if let Some(Err(error)) = marker.map(|marker| agent.markers.given_up.add(marker)) {
        return Refusal::internal(format!(
            "failed to record the request to reschedule machine {}: {error}",
            record.name
        ));
    }
    give_up(agent, lock, failed, (marker, false)).await.err().unwrap_or(failure)
}

fn failure_reason(failure: &Refusal, node: &str) -> fabric::Reason {
    if let Some(MissingRequirement(message)) = MissingRequirement::from_refusal(failure) {
        return MissingRequirement(with_node_name(&message, node)).reason();
    }
    match fabric::ReasonCode::NoExecutable.parameters_in(&failure.message).as_deref() {
        Some(&[executable]) => fabric::reason!(NoExecutable, executable),
        _ => with_node_name(&failure.message, node).into(),
    }
}

/// Names the node in a replicated failure reason, whose readers cannot tell which node "this node" is. Further lines
/// can come from the machine's spec, and a tenant may receive them unredacted.
fn with_node_name(message: &str, node: &str) -> String {
    let (first_line, rest) = message.split_at(message.find('\n').unwrap_or(message.len()));
    first_line.replace("this node", node).replace("this host", node) + rest
}
