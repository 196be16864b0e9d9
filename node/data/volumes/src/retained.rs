//! Volume data that this node retains for seven days: deleted volumes, unsynced writes left after a failover, and
//! content replaced by a restore.
//!
//! Like quarantined disks, retained data is tracked only by this node. It appears in the ledger only when a volume is
//! restored from it. A nearly full disk ends the retention early: see `eviction`.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::limits::CALL_TIMEOUT;
use fabric::model::{EpochOrigin, Role, VolumeRecord};
use fabric::{
    Code, Digest, NodeId, Peer, Refusal, RpcKind, RpcRouter, VolumeId, extension, random_bytes, records, wire,
};
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_agent::{QUARANTINE, quarantine_time};
use smartnode_cluster::{Starting, decode_message, require_started, require_voter};
use smartnode_runtime::DualTimestamp;
use smartnode_volume_store::{
    LocalVolume, RetainedContent, RetainedContentV1, RetentionInfo, VolumeError, VolumeIdentity,
};

use crate::activity::verification;
use crate::manager::VolumeManager;

/// Lists a node's retained volumes.
pub(crate) const LIST_RETAINED: RpcKind = 326;
/// Removes one retained volume.
pub(crate) const REMOVE_RETAINED: RpcKind = 327;
/// Requests the record saved with retained content. The response is that record, or empty.
pub(crate) const RETAINED_RECORD: RpcKind = 387;
/// Asks a voter whether to retain a copy that is no longer assigned to the calling worker.
const CHECK_UNUSED_COPY: RpcKind = 967;

/// A ledger replica older than this may have missed a failover, and is refreshed before checking for orphaned content.
const LEDGER_AGE_MAX: Duration = Duration::from_secs(2);
/// How long a listing waits for [`retain_orphans`].
const ORPHANS_TIMEOUT: Duration = Duration::from_millis(800);

/// Released text: the retention reason of a deleted volume, stored on disk and sent to peers.
pub(crate) const DELETED: &str = "deleted";
/// Retention reason: the volume failed over to another node while this one was down.
pub(crate) const LEFT_BEHIND: &str = "left-behind";
/// Retention reason: the volume's content was replaced.
pub(crate) const REPLACED: &str = "replaced";
/// Retention reason: the content was adopted from a former node's data directory.
pub(crate) const ADOPTED: &str = "adopted";
/// Retention reason: the content was restored from a backup.
pub(crate) const RESTORED: &str = "restored";
/// Retention reason: a standby's checkpoints from before its promotion.
pub(crate) const PROMOTED: &str = "promoted";

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ListRetainedResponseV1 {
    /// Oldest first.
    pub retained: Vec<RetainedContentV1>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoveRetainedRequestV1 {
    pub retained: VolumeId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetainedRecordRequestV1 {
    pub retained: VolumeId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnusedCopyRequestV1 {
    pub volume: VolumeId,
    /// The epoch of the copy's checkpoint.
    pub epoch: u64,
    /// The cluster time of the copy's checkpoint.
    pub at_ms: u64,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnusedCopyResponseV1 {
    pub is_needed: bool,
}

records!(UnusedCopyRequestV1 = (963, 1), UnusedCopyResponseV1 = (964, 1));
records!(ListRetainedResponseV1 = (536, 1), RemoveRetainedRequestV1 = (537, 1), RetainedRecordRequestV1 = (611, 1));

/// Registers the RPC handlers for retained content.
pub(crate) fn register(router: &mut RpcRouter, starting: &Starting<VolumeManager>) {
    router.on_with(LIST_RETAINED, starting, |handle, peer, _| serve_list(handle, peer));
    router.on_with(REMOVE_RETAINED, starting, serve_remove);
    router.on_with(RETAINED_RECORD, starting, serve_record);
    router.on_with(CHECK_UNUSED_COPY, starting, |handle, _, body| serve_unused_copy(handle, body));
}

async fn serve_unused_copy(starting: Starting<VolumeManager>, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    let manager = require_started(&starting)?;
    let request: UnusedCopyRequestV1 = decode_message(&body)?;
    let ledger = manager.cluster.ledger();
    if manager.cluster.role() == Role::Worker || ledger.linearizable().await.is_err() {
        return Err(Refusal::new(Code::NotReady, "this node has no current ledger replica"));
    }
    let has_newer_writes = |volume: &VolumeRecord| is_discarded(volume, request.epoch, request.at_ms);
    let is_needed = ledger.read(|state| {
        may_need_restore(state, request.volume) || state.volumes.get(&request.volume).is_some_and(has_newer_writes)
    });
    Ok(wire::encode(&UnusedCopyResponseV1 { is_needed }))
}

async fn serve_record(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let request: RetainedRecordRequestV1 = decode_message(&body)?;
    let record = require_started(&starting)?.store.retained_record(request.retained).await;
    Ok(record.as_ref().map(extension::encode).unwrap_or_default())
}

async fn serve_list(starting: Starting<VolumeManager>, peer: Peer) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let manager = require_started(&starting)?;
    let retained = list(&manager).await?;
    Ok(wire::encode(&ListRetainedResponseV1 { retained }))
}

async fn serve_remove(starting: Starting<VolumeManager>, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    require_voter(peer)?;
    let request: RemoveRetainedRequestV1 = decode_message(&body)?;
    require_started(&starting)?.store.remove_retained(request.retained).await?;
    tracing::info!(retained = %request.retained.short(), by = %peer.id.short(), "deleted retained volume data");
    Ok(Vec::new())
}

/// Creates the metadata for content that is retained from now on.
pub(crate) fn new_retention(manager: &VolumeManager, reason: &str) -> RetentionInfo {
    let DualTimestamp { host, ledger } = quarantine_time(&manager.cluster);
    let [host_ms, since_ms] = [host, ledger].map(|clock| clock.as_millis() as u64);
    RetentionInfo {
        id: VolumeId(random_bytes(&*manager.cluster.seams().entropy)),
        reason: reason.to_owned(),
        since_ms,
        host_ms,
    }
}

/// A volume's tenant and name, stored next to its content.
pub(crate) fn identity_of(volume: &VolumeRecord) -> VolumeIdentity {
    VolumeIdentity { tenant: volume.tenant.clone(), name: volume.name.clone() }
}

/// Removes the empty file system of a machine that never ran here. Returns whether the content was of that kind.
async fn remove_unstarted(manager: &VolumeManager, id: VolumeId) -> Result<bool, Refusal> {
    let cluster = &manager.cluster;
    let applies = |test: &dyn Fn(&VolumeRecord) -> bool| {
        let is_elsewhere = |volume: &VolumeRecord| volume.primary.is_some_and(|it| it.node != cluster.me());
        cluster.ledger().read(|state| state.volumes.get(&id).is_some_and(|it| is_elsewhere(it) && test(it)))
    };
    if !applies(&|volume| !volume.options.unstarted_epochs.is_empty()) {
        return Ok(false);
    }
    let stored = manager.store.list_local().await?.remove(&id).unwrap_or_default();
    let is_unstarted = applies(&|volume| volume.is_unstarted(stored.epoch));
    if is_unstarted {
        manager.store.remove(id).await?;
    }
    Ok(is_unstarted)
}

/// Retains content that only this node has, before the new primary overwrites it with a copy.
///
/// # Errors
/// After an error the copy must not start.
pub(crate) async fn retain_unique(manager: &VolumeManager, volume: VolumeId) -> Result<(), Refusal> {
    // Listing reads every volume, so skip it in the regular sync of a current copy.
    let is_listed = manager.cluster.ledger().read(|state| {
        state.volumes.get(&volume).is_some_and(|it| state.secondary_nodes(it).contains(&manager.cluster.me()))
    });
    if !is_listed && remove_unstarted(manager, volume).await? {
        return Ok(());
    }
    let stored = if is_listed { None } else { manager.store.list_local().await?.remove(&volume) };
    let is_newer = stored.is_some_and(|stored| has_discarded_checkpoint(manager, volume, &stored));
    if manager.store.retain(volume, new_retention(manager, LEFT_BEHIND), !is_newer).await? {
        tracing::info!(volume = %volume.short(), "saved unreplicated data as a retained volume before resyncing from the primary");
    }
    Ok(())
}

/// Retains a volume's content before the snapshot restore that was requested at `since_ms`.
///
/// # Errors
/// After an error the restore must not start.
pub(crate) async fn retain_replaced(
    manager: &VolumeManager,
    volume: &VolumeRecord,
    since_ms: u64,
) -> Result<(), Refusal> {
    // The id is the same in each attempt, so that a retry does not also retain the snapshot's data.
    let mut id = VolumeId::default();
    id.0.copy_from_slice(&Digest::of(&[&volume.id.0[..], &since_ms.to_le_bytes()[..]].concat()).0[..16]);
    if manager.store.list_retained().await?.iter().all(|retained| retained.retention.id != id) {
        manager.store.save_identity(volume.id, identity_of(volume)).await?;
        manager.store.retain(volume.id, RetentionInfo { id, ..new_retention(manager, REPLACED) }, false).await?;
    }
    Ok(())
}

/// The volumes that the ledger assigns to this node, and those being received.
pub(crate) fn assigned_volumes(manager: &VolumeManager) -> BTreeSet<VolumeId> {
    let cluster = &manager.cluster;
    // Read the incoming set before the ledger. An imported volume leaves that set only after its ledger write, so it
    // appears in at least one of the two.
    let mut ids = manager.replication.incoming();
    cluster.ledger().read(|state| ids.extend(state.volumes_on(cluster.me()).map(|volume| volume.id)));
    ids
}

/// Whether only this node has the content: a primary's last writes before it was declared dead.
pub(crate) fn has_unsynced_writes(stored: &LocalVolume) -> bool {
    stored.epoch > 0 && stored.stamp.is_none()
}

/// Whether a checkpoint of `epoch`, taken at cluster time `at_ms`, has writes that the volume has discarded since: a
/// failover used an older copy, or a restore replaced a damaged primary, whose retained data is damaged too.
fn is_discarded(volume: &VolumeRecord, epoch: u64, at_ms: u64) -> bool {
    let Some(primary) = volume.primary.filter(|primary| primary.epoch > epoch) else { return false };
    let was_damaged = volume.options.damage.as_ref().is_some_and(|damage| damage.epoch == epoch);
    (was_damaged && matches!(primary.origin, EpochOrigin::Volume(_)))
        || volume.options.losses.iter().any(|loss| loss.epoch == epoch && loss.synced_ms < at_ms)
}

fn has_discarded_checkpoint(manager: &VolumeManager, id: VolumeId, stored: &LocalVolume) -> bool {
    let (ledger, Some(stamp)) = (manager.cluster.ledger(), stored.stamp) else { return false };
    // A synchronous copy has writes from long after its stamp.
    let is_synchronous = manager.store.synchronous().is_some_and(|volumes| volumes.has_store(id));
    let at_ms = if is_synchronous { u64::MAX } else { ledger.time_of(stamp.at_ms) };
    ledger.read(|state| state.volumes.get(&id).is_some_and(|volume| is_discarded(volume, stamp.epoch, at_ms)))
}

/// Whether the ledger lists no good copy of the volume, or only a damaged primary.
pub(crate) fn is_lost(manager: &VolumeManager, id: VolumeId) -> bool {
    manager.cluster.ledger().read(|state| {
        let Some(volume) = state.volumes.get(&id).filter(|volume| !volume.deleted) else { return false };
        state.is_lost(volume) || (volume.damage().is_some() && state.secondary_nodes(volume).is_empty())
    })
}

/// Retains an unused copy on a worker, unless a voter confirms that it is not needed. A worker's view omits the volume,
/// so [`retain_orphans`] cannot tell whether the volume is lost or has discarded the copy's writes.
///
/// # Errors
/// After an error the copy must not be removed.
pub(crate) async fn retain_on_worker(manager: &VolumeManager, id: VolumeId) -> Result<(), Refusal> {
    let (cluster, ledger) = (&manager.cluster, manager.cluster.ledger());
    if cluster.role() != Role::Worker || ledger.read(|state| state.volumes.contains_key(&id)) {
        return Ok(());
    }
    let Some(stored) = manager.store.list_local().await?.remove(&id).filter(|it| it.epoch > 0) else { return Ok(()) };
    if let Some(stamp) = stored.stamp {
        let request = UnusedCopyRequestV1 { volume: id, epoch: stamp.epoch, at_ms: ledger.time_of(stamp.at_ms) };
        let response = cluster.call_voters::<UnusedCopyResponseV1>(CHECK_UNUSED_COPY, wire::encode(&request)).await;
        if response.is_ok_and(|it| !it.is_needed) {
            return Ok(());
        }
    }
    if !assigned_volumes(manager).contains(&id)
        && manager.store.retain(id, new_retention(manager, LEFT_BEHIND), false).await?
    {
        tracing::info!(volume = %id.short(), "retained an unused volume copy because it may be the last one");
    }
    Ok(())
}

/// Retains content that is no longer assigned to this node and exists nowhere else: the last writes of a former primary,
/// or an outdated copy of a lost volume.
///
/// # Errors
/// If the ledger is unavailable, the disk fails, or a machine still has the volume mounted.
pub(crate) async fn retain_orphans(manager: &VolumeManager) -> Result<(), Refusal> {
    let (ledger, volumes) = (manager.cluster.ledger(), &manager.store);
    let stored = volumes.list_local().await?;
    let is_needed = |id: VolumeId| is_lost(manager, id) || has_discarded_checkpoint(manager, id, &stored[&id]);
    let orphans = || -> Vec<VolumeId> {
        let assigned = assigned_volumes(manager);
        let unassigned = stored.iter().filter(|(id, stored)| stored.epoch > 0 && !assigned.contains(id));
        unassigned.filter(|(id, stored)| has_unsynced_writes(stored) || is_needed(**id)).map(|(id, _)| *id).collect()
    };
    let is_current = ledger.state_age().is_some_and(|age| age < LEDGER_AGE_MAX);
    if stored.is_empty() || (is_current && orphans().is_empty()) {
        return Ok(());
    }
    ledger.linearizable().await?;
    let mut result = Ok(());
    for id in orphans() {
        if remove_unstarted(manager, id).await.unwrap_or(false) || assigned_volumes(manager).contains(&id) {
            continue;
        }
        match volumes.retain(id, new_retention(manager, LEFT_BEHIND), !is_needed(id)).await {
            Ok(true) => {
                tracing::info!(volume = %id.short(), "retained this node's volume data because no other node has a copy")
            }
            Ok(false) => {}
            Err(error) => result = Err(error.into()),
        }
    }
    result
}

/// Lists this node's retained content, including content that a failover has only just orphaned.
///
/// # Errors
/// If the disk cannot be read.
pub(crate) async fn list(manager: &VolumeManager) -> Result<Vec<RetainedContent>, Refusal> {
    // Listing must also work without a quorum. The volume controller retries after a failure.
    let _ = tokio::time::timeout(ORPHANS_TIMEOUT, retain_orphans(manager)).await;
    Ok(manager.store.list_retained().await?)
}

/// Fetches the record that a node saved with the content of a deleted volume.
///
/// # Errors
/// If the node does not respond.
pub(crate) async fn fetch_saved_record(
    manager: &VolumeManager,
    node: NodeId,
    retained: VolumeId,
) -> Result<Option<VolumeRecord>, Refusal> {
    if node == manager.cluster.me() {
        return Ok(manager.store.retained_record(retained).await);
    }
    let request = wire::encode(&RetainedRecordRequestV1 { retained });
    let response = manager.cluster.call(node, RETAINED_RECORD, request, CALL_TIMEOUT).await?;
    Ok(extension::decode(&response).ok())
}

/// Restores a volume from content retained on its primary. If the retained content no longer exists, the volume keeps
/// its current content. Fails on disk errors, or if the volume has no content either.
pub(crate) async fn restore(
    manager: &VolumeManager,
    volume: VolumeId,
    (retained, epoch): (VolumeId, u64),
) -> Result<(), Refusal> {
    let volumes = &manager.store;
    match volumes.restore(retained, (volume, epoch), new_retention(manager, REPLACED)).await {
        Err(VolumeError::NotRetained) => {}
        restored => return Ok(restored?),
    }
    if volumes.list_local().await?.get(&volume).is_some_and(|stored| stored.epoch > 0) {
        tracing::warn!(volume = %volume.short(), "failed to restore a retained volume because its data is missing; keeping the volume's current data");
        return Ok(volumes.promote_clone(volume, epoch).await?);
    }
    let lost = Command::Volume(Box::new(VolumeCommand::Lost { volume, epoch }));
    manager.cluster.submit(lost).await?;
    Err(VolumeError::NotRetained.into())
}

/// Whether a volume is about to be restored from this content.
pub(crate) fn is_restore_source(state: &State, retained: VolumeId) -> bool {
    state.volumes.values().any(|volume| {
        volume
            .primary
            .is_some_and(|primary| !primary.settled && !primary.lost && primary.origin == EpochOrigin::Volume(retained))
    })
}

/// Whether a volume of the placement group is damaged or lost. Its copies are verified only when a repair uses them,
/// and a consistent restore needs the data of every sibling.
fn may_need_restore(state: &State, id: VolumeId) -> bool {
    let Some(volume) = state.volumes.get(&id).filter(|volume| !volume.deleted) else { return false };
    let mut group = std::iter::once(volume).chain(state.sibling_volumes(volume));
    group.any(|member| state.is_lost(member) || member.damage_or_loss().is_some())
}

/// Whether the content must outlast its retention period and a full disk: a restore may need it, or the primary that
/// replaced it is still being verified. `None` if a node that could tell does not respond.
pub(crate) async fn is_protected(manager: &VolumeManager, content: &RetainedContent) -> Option<bool> {
    match is_needed_for_restore(manager, content).await {
        Some(false) if content.retention.reason == LEFT_BEHIND => {
            verification::is_verifying(manager, content.volume).await
        }
        is_needed => is_needed,
    }
}

/// Whether the content may be its group's last good data, or a restore is about to use it. `None` on a worker whose
/// view omits the volume, if no voter responds.
async fn is_needed_for_restore(manager: &VolumeManager, content: &RetainedContent) -> Option<bool> {
    let (cluster, ledger, volume) = (&manager.cluster, manager.cluster.ledger(), content.volume);
    if ledger.read(|state| may_need_restore(state, volume) || is_restore_source(state, content.retention.id)) {
        return Some(true);
    }
    let is_known = cluster.role() != Role::Worker || ledger.read(|state| state.volumes.contains_key(&volume));
    if is_known || content.retention.reason == DELETED {
        return Some(false);
    }
    // Discarded writes do expire, and no failover has discarded those of this epoch.
    let request = UnusedCopyRequestV1 { volume, epoch: u64::MAX, at_ms: 0 };
    let call = cluster.call_voters::<UnusedCopyResponseV1>(CHECK_UNUSED_COPY, wire::encode(&request));
    Some(tokio::time::timeout(CALL_TIMEOUT, call).await.ok()?.ok()?.is_needed)
}

pub(crate) fn name_of(retained: &RetainedContent) -> String {
    retained.identity.as_ref().map_or_else(|| retained.volume.short(), |meta| format!("{}/{}", meta.tenant, meta.name))
}

/// Removes the undo logs of promoted standbys, which only their retained duplicates can still use.
async fn discard_promoted_checkpoints(manager: &VolumeManager) {
    let promoted: Vec<VolumeId> = manager.cluster.ledger().read(|state| {
        state.volumes_on(manager.cluster.me()).filter(|it| !it.options.is_standby()).map(|it| it.id).collect()
    });
    for id in promoted {
        if let Err(error) = manager.store.discard_checkpoints(id).await {
            tracing::warn!(volume = %id.short(), %error, "failed to remove a former standby's checkpoints");
        }
    }
}

/// Removes expired contents, and the earlier checkpoints of promoted standbys.
pub(crate) async fn remove_expired(manager: &VolumeManager) {
    discard_promoted_checkpoints(manager).await;
    let (cluster, volumes) = (&manager.cluster, &manager.store);
    let (now, Ok(retained)) = (quarantine_time(cluster), volumes.list_retained().await) else { return };
    for retained in retained {
        let since = DualTimestamp {
            host: Duration::from_millis(retained.retention.host_ms),
            ledger: Duration::from_millis(retained.retention.since_ms),
        };
        let id = retained.retention.id;
        if !now.has_elapsed(since, QUARANTINE) || is_protected(manager, &retained).await.unwrap_or(true) {
            continue;
        }
        match volumes.remove_retained(id).await {
            Ok(()) => tracing::info!(
                volume = name_of(&retained),
                "deleted retained volume data because its retention period has ended"
            ),
            Err(error) => {
                tracing::warn!(volume = name_of(&retained), %error, "failed to remove volume data whose retention period has expired")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::{VolumeDamage, VolumeLoss, VolumePrimary};
    use smartnode_cluster::fixtures;

    use super::*;

    fn volume(origin: EpochOrigin) -> VolumeRecord {
        let node = NodeId([1; 32]);
        let primary =
            VolumePrimary { node, epoch: 2, origin, previous_node: None, settled: true, lost: false, since_ms: 0 };
        fixtures::volume("data", Some(primary))
    }

    #[test]
    fn a_copy_newer_than_the_promoted_one_is_retained() {
        let mut volume = volume(EpochOrigin::Epoch(1));
        assert!(!is_discarded(&volume, 1, 60), "a move discards nothing");
        volume.options.losses.push(VolumeLoss {
            epoch: 1,
            from: NodeId([2; 32]),
            to: NodeId([1; 32]),
            synced_ms: 50,
            until_ms: 70,
            at_ms: 80,
            is_accepted: false,
            is_acknowledged: false,
            retained: None,
        });
        assert!(is_discarded(&volume, 1, 60) && !is_discarded(&volume, 1, 50) && !is_discarded(&volume, 2, 90));
    }

    #[test]
    fn the_copy_of_a_damaged_primary_is_retained_after_a_restore() {
        let mut volume = volume(EpochOrigin::Volume(VolumeId([9; 16])));
        assert!(!is_discarded(&volume, 1, 0));
        volume.options.damage =
            Some(VolumeDamage { epoch: 1, reason: String::new(), is_mountable: true, repair: None });
        assert!(is_discarded(&volume, 1, 0));
    }
}
