//! Starts the scheduled snapshots of this node's primaries, and reports their results.
//!
//! The controller fills them like any snapshot, and the ledger deletes the expired ones. All progress is in the ledger,
//! so a restarted daemon or a new primary continues where the last one stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use fabric::model::{VolumePrimary, VolumeRecord};
use fabric::{Code, NodeId, Refusal, VolumeId};
use raft_store::command::MaintenanceCommand;
use raft_store::state::{State, Topic};
use smartnode_data_io::space::usable_bytes;
use smartnode_volume_store::shares_blocks;

use crate::lookup::{is_moving, settled_primaries};
use crate::manager::VolumeManager;

/// Longest pause between two checks, since cluster time can jump.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Pause after a step, and between checks of a snapshot in progress.
const STEP_DELAY: Duration = Duration::from_secs(1);
const NO_SPACE: &str = "the volume's node has too little disk space";
/// Refusals that a retry is unlikely to resolve at once.
const LASTING_CODES: [Code; 5] = [Code::Quota, Code::Limit, Code::InUse, Code::Exists, Code::Invalid];

#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    Wait(Duration),
    /// Snapshot these volumes.
    Start(Vec<VolumeId>),
    /// Record the result of this snapshot.
    Finish(VolumeId, Option<&'static str>),
}

/// `problems` has the snapshots that wait for disk space. `None` if the volume has no schedule.
fn next_step(
    state: &State,
    me: NodeId,
    volume: &VolumeRecord,
    problems: &BTreeMap<VolumeId, String>,
    now_ms: u64,
) -> Option<Step> {
    let schedule = volume.options.snapshot_schedule.as_deref()?;
    if let Some(id) = schedule.pending {
        let primary = state.volumes.get(&id).filter(|it| !it.deleted).and_then(|it| it.primary);
        let is_filling = primary.is_some_and(|it| it.node == me && it.epoch == 1 && !it.settled && !it.lost);
        return Some(match is_filling {
            true if problems.contains_key(&id) => Step::Finish(id, Some(NO_SPACE)),
            true => Step::Wait(STEP_DELAY),
            false => Step::Finish(id, None),
        });
    }
    let left_ms = schedule.due_ms(volume.id).saturating_sub(now_ms);
    if left_ms > 0 {
        return Some(Step::Wait(Duration::from_millis(left_ms).min(POLL_INTERVAL)));
    }
    let sources = state.snapshot_sources(volume);
    let is_busy = |source: &&VolumeRecord| is_moving(state, source) || source.primary.is_none_or(|it| !it.settled);
    Some(match sources.iter().any(is_busy) {
        true => Step::Wait(STEP_DELAY),
        false => Step::Start(sources.iter().map(|source| source.id).collect()),
    })
}

/// Whether snapshots of these volumes fit on the disk. An attempt that filled it could evict retained data.
async fn has_space(manager: &VolumeManager, sources: &[VolumeId]) -> Result<bool, Refusal> {
    let stored = manager.store.list_local().await?;
    let needed: u64 = sources.iter().filter_map(|id| stored.get(id)).map(|stored| stored.bytes).sum();
    let usable = manager.agent.host().disk().map_or(u64::MAX, usable_bytes);
    if usable >= needed {
        return Ok(true);
    }
    match sources.first().and_then(|id| manager.store.image_path(*id)).filter(|_| usable > 0) {
        Some(image) => Ok(shares_blocks(image).await),
        None => Ok(false),
    }
}

/// Starts a snapshot. Returns the problem to record if that is not possible.
async fn start(manager: &VolumeManager, epoch: u64, sources: &[VolumeId]) -> Result<Option<String>, Refusal> {
    if sources.iter().any(|id| manager.replication.outgoing_to(*id).is_some()) {
        return Ok(None);
    }
    if !has_space(manager, sources).await? {
        return Ok(Some(NO_SPACE.to_owned()));
    }
    match manager.cluster.submit(MaintenanceCommand::StartSnapshot { volume: sources[0], epoch }.into()).await {
        Err(refusal) if LASTING_CODES.contains(&refusal.code) => Ok(Some(refusal.message)),
        result => result.map(|_| None),
    }
}

/// Returns the time until the volume's next step.
async fn apply(manager: &VolumeManager, (volume, epoch): (VolumeId, u64), step: Step) -> Result<Duration, Refusal> {
    let (snapshot, problem) = match step {
        Step::Wait(delay) => return Ok(delay),
        Step::Finish(snapshot, problem) => (Some(snapshot), problem.map(str::to_owned)),
        Step::Start(sources) => match start(manager, epoch, &sources).await? {
            None => return Ok(STEP_DELAY),
            problem => (None, problem),
        },
    };
    if let Some(reason) = &problem {
        tracing::warn!(volume = %volume.short(), %reason, "failed to take a scheduled snapshot");
    }
    manager.cluster.submit(MaintenanceCommand::FinishSnapshot { volume, epoch, snapshot, problem }.into()).await?;
    Ok(STEP_DELAY)
}

/// Runs until the ledger stops. Sets no timer while no local volume has a schedule.
pub(crate) async fn run(manager: &VolumeManager) {
    let (cluster, me) = (&manager.cluster, manager.cluster.me());
    let mut ledger = cluster.ledger().watch(&[Topic::Node(me)]);
    loop {
        let (now_ms, problems) = (cluster.ledger().now_ms(), manager.replication.problems());
        let steps: Vec<(VolumeId, VolumePrimary, Step)> = cluster.ledger().read(|state| {
            let step = |it: &VolumeRecord| Some((it.id, it.primary?, next_step(state, me, it, &problems, now_ms)?));
            settled_primaries(state, me).filter_map(step).collect()
        });
        let has_acted = steps.iter().any(|(.., step)| !matches!(step, Step::Wait(_)));
        let mut delays = Vec::new();
        for (id, primary, step) in steps {
            delays.push(apply(manager, (id, primary.epoch), step).await.unwrap_or_else(|refusal| {
                tracing::info!(volume = %id.short(), reason = %refusal, "failed to run a snapshot schedule; retrying");
                STEP_DELAY
            }));
        }
        // Ledger changes must not speed up the retries of a refused step.
        if has_acted {
            tokio::time::sleep(STEP_DELAY).await;
            continue;
        }
        let changed = match delays.into_iter().min() {
            Some(delay) => tokio::time::timeout(delay, ledger.changed()).await.unwrap_or(Ok(())),
            None => ledger.changed().await,
        };
        if changed.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::{EpochOrigin, SnapshotSchedule};
    use smartnode_cluster::fixtures;

    use super::*;

    const ME: NodeId = NodeId([1; 32]);

    fn on_this_node(id: u8, settled: bool) -> VolumeRecord {
        let (node, origin) = (ME, EpochOrigin::Empty);
        let primary = VolumePrimary { node, epoch: 1, origin, previous_node: None, settled, lost: false, since_ms: 0 };
        VolumeRecord { id: VolumeId([id; 16]), ..fixtures::volume("data", Some(primary)) }
    }

    fn step(schedule: SnapshotSchedule, snapshot: Option<VolumeRecord>, is_full: bool) -> Option<Step> {
        let (mut state, mut volume) = (State::default(), on_this_node(1, true));
        volume.options.snapshot_schedule = Some(Box::new(SnapshotSchedule { interval_ms: 3_600_000, ..schedule }));
        let problems: BTreeMap<VolumeId, String> =
            snapshot.iter().filter(|_| is_full).map(|it| (it.id, String::new())).collect();
        state.volumes.extend(snapshot.map(|it| (it.id, it)));
        next_step(&state, ME, &volume, &problems, 600_000)
    }

    #[test]
    fn snapshot_starts_when_it_is_due() {
        assert_eq!(step(SnapshotSchedule::default(), None, false), Some(Step::Start(vec![VolumeId([1; 16])])));
        let recent = SnapshotSchedule { attempt_ms: Some(600_000), ..SnapshotSchedule::default() };
        assert_eq!(step(recent, None, false), Some(Step::Wait(POLL_INTERVAL)));
    }

    #[test]
    fn snapshot_finishes_when_it_is_ready_cancelled_or_out_of_space() {
        let id = VolumeId([2; 16]);
        let pending = |snapshot, is_full| {
            step(SnapshotSchedule { pending: Some(id), ..SnapshotSchedule::default() }, snapshot, is_full).unwrap()
        };
        assert_eq!(pending(Some(on_this_node(2, false)), false), Step::Wait(STEP_DELAY));
        assert_eq!(pending(Some(on_this_node(2, false)), true), Step::Finish(id, Some(NO_SPACE)));
        assert_eq!(pending(Some(on_this_node(2, true)), false), Step::Finish(id, None));
        assert_eq!(pending(None, false), Step::Finish(id, None));
    }
}
