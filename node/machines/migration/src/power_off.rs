//! Hands a host's machines over to other nodes at power-off. Machines move with their disks while there is time; the
//! rest are stopped and, where possible, restarted elsewhere without their disks.
//!
//! Meanwhile the node accepts no new machines. It sets only `draining` in the ledger, whereas an operator's drain also
//! sets `cordoned`. A restarted node can therefore undo its own drain and leave an operator's cordon in place.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fabric::model::{Desired, MachineRecord, NodeRecord, OnLoss};
use fabric::{Code, MachineId, Refusal, human};
use futures_util::{StreamExt, stream};
use raft_store::command::{Command, NodePatch};
use smartnode_agent::{Agent, MachineGuard};
use smartnode_cluster::{Cluster, Progress};
use smartnode_runtime::RuntimeError;
use smartnode_volume_store::transfer::limits::FLUSH_TIMEOUT;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::destination::find_destination;
use crate::drain::is_pinned;
use crate::eviction::{Eviction, PlacementLock, migration_groups, move_one};
use crate::graceful::{Pacer, Policy};
use crate::migrator::Migrator;

/// Time between SIGTERM and SIGKILL for machines that stop with their node.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// The stop timeout extension requested from systemd. When it expires, systemd kills the daemon unless another
/// extension was requested. Each step of the handover, and the daemon's exit, must fit within one extension.
const STOP_EXTENSION: Duration = Duration::from_secs(90);
/// Timeout for marking this node as draining in the ledger.
const SELF_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for all moves with disks. systemd forces the host off 30 minutes into a power-off (`JobTimeoutSec` of
/// `poweroff.target`), and other services need some of that time.
const MOVES_TIMEOUT: Duration = Duration::from_secs(1200);
/// Moves are abandoned after this long without progress. Destinations may have much to flush to slow disks.
const STALL_TIMEOUT: Duration = FLUSH_TIMEOUT;
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Reading this many bytes counts as progress.
const PROGRESS_BYTES: u64 = 1 << 20;
/// Timeout for stopping the remaining machines and unassigning them from this node. It allows for their full grace
/// period.
const STOP_TIMEOUT: Duration = Duration::from_secs(18);
/// How long to wait for an action in progress on a machine, such as a start, to finish.
const ACTION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for an unassigned machine to be placed on another node. This node may be the one responsible for
/// rescheduling it, so it must not exit at once.
const PLACE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long running jobs may take to finish.
const JOB_TIMEOUT_MS: u64 = 120_000;
/// After this time, replicas move without regard to their services. The rest of [`MOVES_TIMEOUT`] is left for them.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(600);
const MOVE_ATTEMPTS_MAX: usize = 4;
const RETRY_DELAY: Duration = Duration::from_millis(500);
const CONCURRENT_STOPS_MAX: usize = 64;
const UNDRAIN_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Whether the node drained itself for a power-off.
fn is_self_drained(node: &NodeRecord) -> bool {
    node.draining && !node.cordoned
}

impl Migrator {
    /// Spawns a task that undoes the node's own drain from a previous power-off. The task ends on success or when the
    /// node stops.
    pub fn spawn_undrain(&self) -> UndrainTask {
        UndrainTask(AbortOnDropHandle::new(tokio::spawn(undrain_with_retries(self.cluster.clone()))))
    }

    /// Stops the reconciler from changing local machines. If the daemon was started manually, a host shutdown signals
    /// the machines and the daemon together. The reconciler would then restart the machines and delay the shutdown.
    pub fn lock_all_machines(&self) {
        for machine in local_machines(&self.cluster) {
            self.agent.locks().lock_for_move(machine.id).into_iter().for_each(MachineGuard::leak);
        }
    }

    /// See [`smartnode_volumes::VolumeManager::stop_synchronous_machines`].
    pub async fn stop_synchronous_machines(&self) {
        self.lock_all_machines();
        self.volumes.stop_synchronous_machines().await;
    }

    /// Whether pinned machines remain after a handover, and no machine whose failover an absence would delay.
    pub fn has_only_pinned_machines(&self) -> bool {
        self.cluster.ledger().read(|state| {
            let remaining = || state.machines_on(self.cluster.me()).filter(|it| it.desired == Desired::Running);
            remaining().next().is_some() && remaining().all(|machine| is_pinned(state, machine))
        })
    }

    /// Hands over as many machines as possible, and stops all others. `extend_stop_timeout` requests more time from
    /// systemd.
    pub async fn hand_over(self: &Arc<Self>, undrain_task: UndrainTask, extend_stop_timeout: fn(Duration)) {
        extend_stop_timeout(STOP_EXTENSION);
        let cluster = &self.cluster;
        let drain_result = timeout(SELF_DRAIN_TIMEOUT, mark_draining(cluster, undrain_task)).await;
        let is_draining = matches!(drain_result, Ok(Ok(())));
        if is_draining {
            move_all_machines(self, extend_stop_timeout).await;
        } else {
            tracing::warn!("failed to drain the node before power-off: no leader is reachable");
        }
        extend_stop_timeout(STOP_EXTENSION);
        let mut remaining = local_machines(cluster);
        remaining.retain(|machine| machine.desired == Desired::Running);
        let stops = stream::iter(remaining)
            .for_each_concurrent(CONCURRENT_STOPS_MAX, |machine| stop_and_release(self, machine, is_draining));
        if timeout(STOP_TIMEOUT, stops).await.is_err() {
            tracing::warn!("timed out stopping machines before power-off");
        }
    }
}

/// Marks this node as draining, unless it is already cordoned or draining.
async fn mark_draining(cluster: &Cluster, undrain_task: UndrainTask) -> Result<(), Refusal> {
    // Shortly after a start, the undrain task may still be running and would undo this drain.
    let _ = undrain_task.0.await;
    cluster.ledger().linearizable().await?;
    let is_open = |node: &NodeRecord| !node.cordoned && !node.draining;
    match cluster.ledger().read(|state| state.nodes.get(&cluster.me()).is_some_and(is_open)) {
        true => set_draining(cluster, true).await,
        false => Ok(()),
    }
}

async fn set_draining(cluster: &Cluster, draining: bool) -> Result<(), Refusal> {
    let patch = NodePatch { draining: Some(draining), ..NodePatch::default() };
    let update = Command::UpdateNode { node: cluster.me(), patch: Box::new(patch), expected_revision: None };
    cluster.submit(update).await.map(drop)
}

/// The task started by [`Migrator::spawn_undrain`].
pub struct UndrainTask(AbortOnDropHandle<()>);

async fn undrain_with_retries(cluster: Cluster) {
    while let Err(refusal) = try_undrain(&cluster).await {
        tracing::debug!(reason = %refusal, "failed to check whether this node is still cordoned after a power-off, or to uncordon it; retrying");
        if cluster.unless_shutdown(tokio::time::sleep(UNDRAIN_RETRY_DELAY)).await.is_none() {
            return;
        }
    }
}

async fn try_undrain(cluster: &Cluster) -> Result<(), Refusal> {
    // A replica from before the restart may lack this node's last write.
    cluster.ledger().linearizable().await?;
    if cluster.ledger().read(|state| state.nodes.get(&cluster.me()).is_some_and(is_self_drained)) {
        set_draining(cluster, false).await?;
        tracing::info!("uncordoned this node, which had drained itself for a host shutdown");
    }
    Ok(())
}

fn local_machines(cluster: &Cluster) -> Vec<MachineRecord> {
    cluster.ledger().read(|state| state.machines_on(cluster.me()).cloned().collect())
}

/// Detects when moves have stalled or have exceeded [`MOVES_TIMEOUT`].
#[derive(Debug, Default)]
struct StallDetector {
    /// The last observed value of the progress counter.
    progress: u64,
    /// When progress was last made, relative to the start.
    last_progress_at: Duration,
}

impl StallDetector {
    fn is_expired(&mut self, now: Duration, progress: u64) -> bool {
        if progress != self.progress {
            *self = StallDetector { progress, last_progress_at: now };
        }
        now >= MOVES_TIMEOUT || now.saturating_sub(self.last_progress_at) >= STALL_TIMEOUT
    }
}

/// Total bytes read by this process. Used as a progress signal, because moves read disks both to find changes and to
/// send them.
#[expect(clippy::disallowed_methods, reason = "only a real host powers off")]
fn process_bytes_read() -> u64 {
    let stats = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    let bytes = stats.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok());
    bytes.unwrap_or_default()
}

/// Waits for the moves as long as they make progress. Returns false if they stalled or timed out.
async fn wait_for_moves(moves: impl Future<Output = ()>, agent: &Agent, extend_stop_timeout: fn(Duration)) -> bool {
    let steps = agent.requests().operations().watch();
    // Moves of small disks read few bytes, so also count operation status updates as progress.
    let progress = || process_bytes_read() / PROGRESS_BYTES + *steps.borrow();
    let mut moves = pin!(moves);
    let (start, mut detector) = (Instant::now(), StallDetector::default());
    while timeout(POLL_INTERVAL, &mut moves).await.is_err() {
        if detector.is_expired(start.elapsed(), progress()) {
            return false;
        }
        extend_stop_timeout(STOP_EXTENSION);
    }
    true
}

/// Moves machines with their disks until the timeout. Running machines go first, since a stopped machine can stay here
/// until the host is back.
async fn move_all_machines(migrator: &Arc<Migrator>, extend_stop_timeout: fn(Duration)) {
    let (cluster, agent) = (&migrator.cluster, &migrator.agent);
    let mut all = local_machines(cluster);
    all.sort_by_key(|machine| machine.desired != Desired::Running);
    tracing::info!("host is powering off; moving {}", human::count(all.len(), "machine"));
    let progress = match agent.requests().operations().begin("drain", None, cluster.name().as_str()) {
        Ok(progress) => progress,
        Err(refusal) => return tracing::warn!(reason = %refusal, "failed to start moving machines before power-off"),
    };
    // Moving one machine of a placement group moves the whole group.
    let groups = cluster.ledger().read(|state| migration_groups(state, all.iter()));
    let first: Vec<MachineRecord> = groups.into_iter().filter_map(|group| group.into_iter().next()).collect();
    let moves = async {
        let (progress, policy) = (&progress, Policy::forced(Some(JOB_TIMEOUT_MS), Some(BUDGET_TIMEOUT)));
        let pacer = &Pacer::new(migrator, progress, policy);
        let evict = |machine: MachineRecord| async move {
            let transfer = Box::pin(move_with_retries(migrator, progress, &machine));
            if let Err(refusal) = pacer.run(&machine, (cluster.me(), None), Some(transfer)).await {
                tracing::warn!(machine = %machine.name, reason = %refusal, "failed to move a machine with its disk");
            }
        };
        stream::iter(first).for_each_concurrent(None, evict).await;
    };
    let moved = wait_for_moves(moves, agent, extend_stop_timeout).await;
    match moved {
        true => progress.succeed(),
        false => progress.fail(Refusal::new(Code::Timeout, "timed out moving machines before power-off")),
    }
}

/// Moves a machine, retrying while another node has capacity: concurrent moves may choose the same node and find it
/// full.
async fn move_with_retries(
    migrator: &Arc<Migrator>,
    progress: &Progress,
    machine: &MachineRecord,
) -> Result<(), Refusal> {
    let eviction = Eviction { record: machine.clone(), from: migrator.cluster.me(), to: None };
    let mut attempts = 0;
    loop {
        attempts += 1;
        let Err(refusal) = Box::pin(move_one(migrator, &eviction, false, &PlacementLock::default(), progress)).await
        else {
            tracing::info!(machine = %machine.name, "moved a machine with its disk");
            return Ok(());
        };
        if attempts == MOVE_ATTEMPTS_MAX || !fits_elsewhere(migrator, machine).await {
            return Err(refusal);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn fits_elsewhere(migrator: &Migrator, machine: &MachineRecord) -> bool {
    find_destination(migrator, machine, migrator.cluster.me()).await.is_ok()
}

/// Stops a remaining machine so that it can save its data, then releases it if another node can start it without its
/// disk.
async fn stop_and_release(migrator: &Migrator, machine: MachineRecord, is_draining: bool) {
    let (name, cluster, agent) = (&machine.name, &migrator.cluster, &migrator.agent);
    let Some(placement) = machine.placement else { return };
    // `None` while a move holds the machine. The ledger decides that move's outcome.
    let Some(held) = agent.locks().wait_for_move_lock(machine.id, ACTION_TIMEOUT).await else { return };
    // Keep the lock so that the reconciler does not restart the machine here.
    held.leak();
    match migrator.runtime.stop(machine.id, SHUTDOWN_GRACE).await {
        Ok(()) | Err(RuntimeError::NotFound(_)) => {}
        Err(error) => return tracing::error!(machine = %name, %error, "failed to stop a machine before power-off"),
    }
    // Do not unassign machines with volumes. If a volume has a copy, they fail over to it once this node is down.
    // Otherwise they need this host's disk.
    let options = &machine.spec.options;
    let waits = options.on_loss == OnLoss::Wait || !options.volumes.is_empty();
    if !is_draining || waits || !fits_elsewhere(migrator, &machine).await {
        return tracing::info!(machine = %name, "stopped a machine until this host is back");
    }
    if let Err(error) = agent.lease().drop_waiver(machine.id).await {
        return tracing::error!(machine = %name, %error, "failed to release a machine before power-off");
    }
    match cluster.submit(Command::Release { machine: machine.id, epoch: placement.epoch }).await {
        Ok(_) => {
            tracing::info!(machine = %name, "unassigned a machine from this node; it restarts on another node with a new disk");
            let _ = timeout(PLACE_TIMEOUT, wait_until_placed(cluster, machine.id)).await;
        }
        Err(refusal) => {
            tracing::warn!(machine = %name, reason = %refusal, "failed to unassign a machine from this node")
        }
    }
}

/// Waits until an unassigned machine is placed on another node.
async fn wait_until_placed(cluster: &Cluster, machine: MachineId) {
    let mut changed = cluster.ledger().changed();
    let is_unplaced =
        || cluster.ledger().read(|state| state.machines.get(&machine).is_some_and(|record| record.placement.is_none()));
    while is_unplaced() && changed.changed().await.is_ok() {}
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;
    use fabric::model::Role;

    use super::*;

    #[test]
    fn node_undoes_only_its_own_drain() {
        let key = (NodeId([1; 32]), [0; 32]);
        let base = NodeRecord::new(key, "n1".parse().unwrap(), Role::Voter);
        let node = |cordoned, draining| NodeRecord { cordoned, draining, ..base.clone() };
        let closed = [(false, false), (true, false), (true, true), (false, true)];
        assert_eq!(
            closed.map(|(cordoned, draining)| is_self_drained(&node(cordoned, draining))),
            [false, false, false, true]
        );
    }

    #[test]
    fn steps_fit_within_the_systemd_extension() {
        assert!(SELF_DRAIN_TIMEOUT + POLL_INTERVAL < STOP_EXTENSION && STOP_TIMEOUT < STOP_EXTENSION);
        assert!(ACTION_TIMEOUT + SHUTDOWN_GRACE < STOP_TIMEOUT);
    }

    #[test]
    fn moves_continue_while_making_progress() {
        let mut slow = StallDetector::default();
        assert!(
            (1..12).all(|step| !slow.is_expired(step as u32 * MOVES_TIMEOUT / 12, step)),
            "a little more each time"
        );
        assert!(slow.is_expired(MOVES_TIMEOUT, 12), "systemd waits no longer");
        let mut stuck = StallDetector::default();
        assert!(
            !stuck.is_expired(POLL_INTERVAL, 7)
                && !stuck.is_expired(STALL_TIMEOUT, 7)
                && stuck.is_expired(POLL_INTERVAL + STALL_TIMEOUT, 7)
        );
        assert!(process_bytes_read() > 0);
    }
}
