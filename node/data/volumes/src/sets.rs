//! Volume sets: the volumes of a placement group, which are copied at the same instant.
//!
//! On any one node, all of a set's copies that the ledger lists are from the same instant, so a failover can use any
//! node that has them all. Two rules ensure this. A node commits a checkpoint only if it includes every volume with a
//! listed copy on that node. A copy is listed only after such a commit.

use std::collections::{BTreeMap, BTreeSet};

use fabric::model::VolumeRecord;
use fabric::{Code, MachineId, NodeId, Refusal, VolumeId, random_bytes};
use raft_store::state::State;
use smartnode_data_io::stream::Pipe;
use smartnode_volume_store::{CloneOf, SET_VOLUMES_MAX, SetMember, SetSync, Stamp, SyncResult, VolumeError};
use tokio::time::Instant;

use crate::manager::VolumeManager;
use crate::server_checks;
use crate::sync_times::detached::DetachedV1;
use crate::sync_times::{ConfirmedSyncV1, clocks};

/// The delay before the next sync is at least this multiple of the time for which the last sync paused writers.
pub(crate) const RUN_TO_PAUSE_RATIO: u32 = 20;

/// The volumes of the placement group that uses a volume, including that one, ordered by id. Host folders, NFS exports
/// and read-only volumes that several groups share belong to no group.
pub(crate) fn members_of<'a>(state: &'a State, volume: &'a VolumeRecord) -> Vec<&'a VolumeRecord> {
    let group = state.users_of(volume).first().map(|user| state.group_members(user)).unwrap_or_default();
    let machines: BTreeSet<MachineId> = group.iter().map(|machine| machine.id).collect();
    let mounts = group.into_iter().flat_map(|machine| state.mounts_of(machine));
    let mut members: BTreeMap<VolumeId, &VolumeRecord> = mounts.map(|(_, member)| (member.id, member)).collect();
    members.retain(|_, member| {
        member.options.outside.is_none() && state.users_of(member).iter().all(|user| machines.contains(&user.id))
    });
    if members.contains_key(&volume.id) { members.into_values().collect() } else { vec![volume] }
}

/// The members of a volume's set whose primary is `node`; empty if the volume is not among them. A group with more than
/// [`SET_VOLUMES_MAX`] volumes has several sets.
pub(crate) fn members_on_node(state: &State, id: VolumeId, node: NodeId) -> Vec<&VolumeRecord> {
    let mut members = all_members(state, id);
    members.retain(|member| !member.deleted && member.primary.is_some_and(|primary| primary.node == node));
    let set = members.chunks(SET_VOLUMES_MAX).find(|set| set.iter().any(|member| member.id == id));
    set.unwrap_or_default().to_vec()
}

/// Whether a volume is waiting to resume from a copy, and another member of its set has already left the node. A sync
/// would advance its copies beyond that member.
pub(crate) fn is_left_behind(state: &State, volume: &VolumeRecord) -> bool {
    let Some(own) = volume.primary.filter(|primary| primary.lost && !volume.copies.is_empty()) else { return false };
    let members = all_members(state, volume.id);
    members.iter().any(|member| member.primary.is_some_and(|primary| primary.node != own.node))
}

fn all_members(state: &State, id: VolumeId) -> Vec<&VolumeRecord> {
    state.with_former_peers(id, |volume| members_of(state, volume))
}

/// The nodes on which the local ledger replica lists a copy of a volume.
pub(crate) fn recorded_copies(manager: &VolumeManager, id: VolumeId) -> BTreeSet<NodeId> {
    manager.cluster.ledger().read(|state| {
        state.volumes.get(&id).into_iter().flat_map(|volume| &volume.copies).map(|copy| copy.node).collect()
    })
}

/// The nodes on which the ledger lists a copy of a volume, or may be about to.
pub(crate) fn listed_copies(manager: &VolumeManager, id: VolumeId) -> BTreeSet<NodeId> {
    &manager.replication.proposed_copies(id) | &recorded_copies(manager, id)
}

/// A volume and the copies that a sync updates.
#[derive(Debug, Clone)]
pub(crate) struct Member {
    pub volume: VolumeId,
    pub epoch: u64,
    pub nodes: Vec<NodeId>,
}

/// Stamps the members with the same time.
fn stamp_members(
    manager: &VolumeManager,
    members: &[Member],
    required: &dyn Fn(VolumeId) -> Vec<NodeId>,
) -> (u64, Vec<SetMember>) {
    let now = new_stamp(manager, 0);
    let stamp = |member: &Member| SetMember {
        volume: member.volume,
        stamp: Stamp { epoch: member.epoch, ..now },
        copies: member.nodes.clone(),
        required: required(member.volume),
    };
    (now.at_ms, members.iter().map(stamp).collect())
}

/// The period between two uses, if the volume is unmounted.
async fn find_detached(manager: &VolumeManager, member: &Member) -> Option<DetachedV1> {
    let (volume, epoch) = (member.volume, member.epoch);
    let period = manager.cluster.ledger().read(|state| DetachedV1::current(state, volume))?;
    // Listing reads every volume, so do it once per period.
    if member.nodes.iter().all(|node| manager.sync_times.detached(volume, *node, epoch) != Some(period)) {
        // Only an unmounted primary has a checkpoint.
        manager.store.list_local().await.ok()?.get(&volume)?.stamp.filter(|stamp| stamp.epoch == epoch)?;
    }
    Some(period)
}

/// Runs one sync to the copies on other nodes. Returns the checkpoint time and a result for each member. The
/// members and the commit mode of `options` are replaced.
pub(crate) async fn sync(
    manager: &VolumeManager,
    members: &[Member],
    options: SetSync<'_>,
) -> Result<(u64, Vec<SyncResult>), VolumeError> {
    let mut periods = Vec::new();
    for member in members {
        periods.push(find_detached(manager, member).await);
    }
    let (at_ms, members) =
        stamp_members(manager, members, &|volume| listed_copies(manager, volume).into_iter().collect());
    let (began, synced_ms) = (Instant::now(), at_ms.min(confirmed_stamp_ms(manager)));
    let is_newly_listed = |member: &SetMember| {
        listed_copies(manager, member.volume)
            .iter()
            .any(|node| member.copies.contains(node) && !member.required.contains(node))
    };
    let is_current = || (options.is_current)() && !members.iter().any(is_newly_listed);
    let set = SetSync { members: members.clone(), atomic: true, is_current: &is_current, ..options };
    let (results, mut syncs) = (manager.store.sync_set(&set).await?, Vec::new());
    confirm_advanced(manager, &members, &results);
    for ((member, result), detached) in members.iter().zip(&results).zip(periods) {
        let (volume, epoch) = (member.volume, member.stamp.epoch);
        let confirmed = |&node: &NodeId| ConfirmedSyncV1 { volume, node, epoch, at_ms: synced_ms, detached };
        syncs.extend(result.copies.iter().map(confirmed));
    }
    manager.sync_times.confirm(&manager.cluster, syncs, began.elapsed().as_millis() as u64);
    Ok((at_ms, results))
}

/// Confirms the checkpoints that earlier syncs took, and that have been committed only now.
fn confirm_advanced(manager: &VolumeManager, members: &[SetMember], results: &[SyncResult]) {
    for (member, result) in members.iter().zip(results) {
        for (&node, stamp) in &result.advanced {
            let Some(at_ms) = clocks::confirmed_time_ms(*stamp) else { continue };
            let sync = ConfirmedSyncV1 { volume: member.volume, node, epoch: stamp.epoch, at_ms, detached: None };
            manager.sync_times.confirm(&manager.cluster, vec![sync], confirmed_stamp_ms(manager).saturating_sub(at_ms));
        }
    }
}

/// Creates local clones that share their blocks with the sources, all as of one instant. Each is `(source, its epoch,
/// clone)`. Returns false if the host has no reflinks.
pub(crate) async fn reflink(
    manager: &VolumeManager,
    clones: &[(VolumeId, u64, VolumeId)],
    wanted: &(dyn Fn() -> bool + Sync),
) -> Result<bool, Refusal> {
    if clones.iter().any(|(source, ..)| manager.store.image_path(*source).is_none()) {
        return Ok(false);
    }
    let _incoming = Vec::from_iter(clones.iter().map(|(.., volume)| manager.replication.mark_incoming(*volume)));
    let now = new_stamp(manager, 0);
    let clones =
        clones.iter().map(|&(source, epoch, volume)| CloneOf { source, volume, stamp: Stamp { epoch, ..now } });
    Ok(manager.store.reflink_all(&Vec::from_iter(clones), wanted).await?)
}

/// Sends volumes to receivers on this node, all as of one instant, and returns that instant in Unix milliseconds. Each
/// source is `((volume, epoch), pipe)`. `copy` is the pseudo node id under which the receivers are connected.
///
/// # Errors
/// Fails if a volume cannot be read, a receiver fails, or `wanted` returns false. Some receivers may have committed by
/// then.
pub(crate) async fn export(
    manager: &VolumeManager,
    sources: Vec<((VolumeId, u64), Pipe)>,
    copy: NodeId,
    wanted: &(dyn Fn() -> bool + Sync),
) -> Result<u64, Refusal> {
    sources.iter().try_for_each(|((volume, _), _)| server_checks::check_unblocked(manager, *volume))?;
    let mut members = Vec::new();
    let sending = async {
        for ((volume, epoch), receiver) in sources {
            manager.store.connect_copy(volume, copy, receiver).await?;
            members.push(Member { volume, epoch, nodes: vec![copy] });
        }
        send_locally(manager, &members, copy, wanted).await
    };
    let sent = sending.await;
    for member in &members {
        manager.store.disconnect_copy(member.volume, copy).await;
    }
    sent
}

async fn send_locally(
    manager: &VolumeManager,
    members: &[Member],
    copy: NodeId,
    wanted: &(dyn Fn() -> bool + Sync),
) -> Result<u64, Refusal> {
    while wanted() {
        let (at_ms, members) = stamp_members(manager, members, &|_| vec![copy]);
        let set = SetSync { atomic: false, may_spool: true, ..SetSync::new(members) };
        let syncs = manager.store.sync_set(&set).await?;
        if syncs.iter().all(|result| result.copies.contains(&copy)) {
            return Ok(at_ms);
        }
        if let Some(stamp) = syncs.first().and_then(|result| result.advanced.get(&copy)) {
            return Ok(stamp.at_ms);
        }
        if !syncs.iter().all(|result| result.lagging.contains_key(&copy)) {
            return Err(Refusal::new(Code::Volume, "the copy was interrupted"));
        }
        tokio::time::sleep(max_pause(&syncs) * RUN_TO_PAUSE_RATIO).await;
    }
    Err(Refusal::new(Code::Cancelled, "copying of the volumes was cancelled"))
}

/// How long a sync paused the writers of its set.
pub(crate) fn max_pause(syncs: &[SyncResult]) -> std::time::Duration {
    syncs.iter().map(|result| result.pause).max().unwrap_or_default()
}

pub(crate) fn new_stamp(manager: &VolumeManager, epoch: u64) -> Stamp {
    let nonce = u64::from_le_bytes(random_bytes(&*manager.cluster.seams().entropy));
    let stamp = Stamp { epoch, at_ms: manager.cluster.ledger().stamp_ms(), nonce };
    clocks::marked(stamp, confirmed_stamp_ms(manager))
}

fn confirmed_stamp_ms(manager: &VolumeManager) -> u64 {
    manager.cluster.ledger().confirmed_stamp().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use fabric::model::{EpochOrigin, VolumePrimary};

    use super::*;

    #[test]
    fn lost_volume_is_left_behind_once_its_peer_has_failed_over() {
        let volume = |id: u8, node: u8, lost| {
            let key = (VolumeId([id; 16]), "default".parse().unwrap(), format!("v{id}").parse().unwrap());
            let mut volume = VolumeRecord::new(key, 1 << 30, (1, 1_000), 0);
            let (node, origin) = (NodeId([node; 32]), EpochOrigin::Empty);
            volume.primary =
                Some(VolumePrimary { node, epoch: 1, origin, previous_node: None, settled: true, lost, since_ms: 0 });
            volume.copies = vec![fabric::model::VolumeCopy { node: NodeId([2; 32]), epoch: 1 }];
            volume.options.written_with = vec![VolumeId([3 - id; 16])];
            volume
        };
        let is_held = |(lost, peer_node)| {
            let mut state = State::default();
            for member in [volume(1, 1, lost), volume(2, peer_node, false)] {
                state.volumes.insert(member.id, member);
            }
            is_left_behind(&state, &volume(1, 1, lost))
        };
        assert_eq!([(true, 2), (true, 1), (false, 2)].map(is_held), [true, false, false]);
    }
}
