//! Machines that move together because they share volumes. This node locks them all until the move is decided.

use std::time::Duration;

use fabric::model::{Desired, EpochOrigin, MachineRecord, Placement};
use fabric::{Code, MoveId, Refusal};
use raft_store::state::{State, move_id_for};
use smartnode_agent::{MachineGuard, MarkerV1};
use smartnode_cluster::{Cluster, wait_for_ledger};
use tokio::time::timeout;

use crate::migrator::Migrator;

/// How long a move waits for the reconciler's current action on one of its machines.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a move waits for machines that are being deleted and may still write to the volumes.
const DELETION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a move waits for a restore or clone to populate a volume.
const POPULATE_TIMEOUT: Duration = Duration::from_secs(60);

/// Local machines that move together. Ledger commands name the first one.
#[derive(Debug, Clone)]
pub(crate) struct MoveGroup {
    pub machines: Vec<MachineRecord>,
    /// One per machine, in the same order.
    pub markers: Vec<MarkerV1>,
}

impl MoveGroup {
    /// All machines must be assigned to a node. `id` is the move's id in the ledger.
    pub(crate) fn new(machines: Vec<MachineRecord>, id: MoveId) -> Self {
        let first = machines.first().map(|machine| machine.id).unwrap_or_default();
        let marker = |machine: &MachineRecord| {
            let epoch = machine.placement.map_or(machine.epoch, |placement| placement.epoch);
            MarkerV1 { machine: machine.id, id: move_id_for(id, first, machine.id), epoch }
        };
        let markers = machines.iter().map(marker).collect();
        MoveGroup { machines, markers }
    }
}

/// Whether `record` shares volumes with a machine on the same node that is being deleted.
fn is_shared_with_deleted(state: &State, record: &MachineRecord) -> bool {
    let owner = record.placement.map(|placement| placement.node);
    let on_same_node = |other: &&MachineRecord| other.placement.map(|placement| placement.node) == owner;
    state.group_members(record).into_iter().skip(1).filter(on_same_node).any(|other| other.desired == Desired::Deleted)
}

/// Fails with `code` if a restore or clone still has to populate a volume of the group on the machine's node. Such a
/// volume has no content to send.
pub(crate) fn check_populated(state: &State, record: &MachineRecord, code: Code) -> Result<(), Refusal> {
    let owner = record.placement.map(|placement| placement.node);
    let mut mounts = state.group_members(record).into_iter().flat_map(|machine| state.mounts_of(machine));
    let pending = mounts.find(|(_, volume)| {
        let primary = volume.primary.filter(|primary| Some(primary.node) == owner && !primary.settled && !primary.lost);
        primary.is_some_and(|primary| matches!(primary.origin, EpochOrigin::Volume(_)))
    });
    let Some((_, volume)) = pending else { return Ok(()) };
    let hint = format!("try again when `smartnode volume inspect {}` shows that it is ready", volume.name);
    Err(Refusal::new(code, format!("volume {} is still being populated", volume.name)).hint(hint))
}

/// All machines that move together with `record`, starting with `record` itself.
pub(crate) fn members(cluster: &Cluster, record: &MachineRecord) -> Vec<MachineRecord> {
    cluster.ledger().read(|state| {
        let group = state.migration_group(record);
        group.machines().iter().map(|machine| (*machine).clone()).collect()
    })
}

/// Locks a local machine and all that move with it, and returns them with `record` first.
///
/// # Errors
/// Fails if another move or a long action holds one of them, or if a volume is not populated in time.
pub(crate) async fn lock_group(
    migrator: &Migrator,
    record: &MachineRecord,
) -> Result<(Vec<MachineRecord>, Vec<MachineGuard>), Refusal> {
    let cluster = &migrator.cluster;
    // A timeout can be ignored: the ledger then rejects the move and gives the reason.
    let _ = timeout(DELETION_TIMEOUT, wait_for_ledger(cluster, |state| !is_shared_with_deleted(state, record))).await;
    // Wait before locking, because a restore may first have to stop a machine.
    let populated = |state: &State| check_populated(state, record, Code::Filling);
    let _ = timeout(POPULATE_TIMEOUT, wait_for_ledger(cluster, |state| populated(state).is_ok())).await;
    cluster.ledger().read(populated)?;
    let mut machines = members(cluster, record);
    // Lock in a fixed order, so that two moves of one group cannot deadlock.
    machines.sort_by_key(|machine| machine.id);
    let mut locks = Vec::new();
    for machine in &machines {
        let Some(guard) = migrator.agent.locks().wait_for_move_lock(machine.id, LOCK_TIMEOUT).await else {
            let message = format!("machine {} is already being moved or started", machine.name);
            return Err(Refusal::new(Code::Moving, message));
        };
        locks.push(guard);
    }
    machines.sort_by_key(|machine| machine.id != record.id);
    Ok((machines, locks))
}

/// Whether the move in the ledger covers exactly these machines and epochs. This detects a machine that joined the
/// group after it was locked, and so would not be stopped. An aborted move always matches.
pub(crate) fn matches_ledger(cluster: &Cluster, markers: &[MarkerV1]) -> bool {
    let Some(first) = markers.first() else { return true };
    let announced: Vec<MarkerV1> = cluster.ledger().read(|state| {
        let included = state.machines_on(cluster.me()).filter_map(|machine| {
            let Placement { epoch, active_move: moving, .. } = machine.placement?;
            let id = moving?.id;
            let is_included = id == move_id_for(first.id, first.machine, machine.id);
            is_included.then_some(MarkerV1 { machine: machine.id, id, epoch })
        });
        included.collect()
    });
    let is_same = announced.len() == markers.len() && announced.iter().all(|marker| markers.contains(marker));
    announced.is_empty() || is_same
}

/// Fails if a machine's volumes differ from those in the ledger. The records may come from an outdated replica, and
/// the switch would then move volumes that were not sent. The volumes cannot change after the move starts.
pub(crate) fn check_volumes_unchanged(state: &State, machines: &[MachineRecord]) -> Result<(), Refusal> {
    let has_changed = |record: &&MachineRecord| {
        state.machines.get(&record.id).is_some_and(|it| it.spec.options.volumes != record.spec.options.volumes)
    };
    let Some(record) = machines.iter().find(has_changed) else { return Ok(()) };
    let message = format!("the volumes of machine {} have just changed", record.name);
    Err(Refusal::new(Code::Moving, message).hint("try again"))
}
