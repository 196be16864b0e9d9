//! Receives the synchronous copy of another node's volume.

use std::time::Duration;

use fabric::model::{SyncState, VolumeRecord};
use fabric::{Code, NodeId, Refusal, RpcKind, StreamRequest, VolumeId, records};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_cluster::{Starting, accept_or_refuse, decode_message, require_started, wait_for_ledger};
use smartnode_data_io::space::usable_bytes;
use tokio::time::{sleep, timeout};

use super::{checked_store, store};
use crate::lookup::served_by;
use crate::manager::VolumeManager;
use crate::retained::{self, LEFT_BEHIND};
use crate::sets::new_stamp;

/// Opens a stream that carries the protocol of `smartnode_sync_volumes`.
pub(crate) const BLOCK_STREAM: RpcKind = 1411;
/// How long to wait for the local replica to show the sender's set.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockStreamRequestV1 {
    pub volume: VolumeId,
    /// The version of the sender's set.
    pub version: u64,
}

records!(BlockStreamRequestV1 = (1411, 1));

/// The volume, if `primary` may write to its copy on `me`.
fn find_volume(state: &State, request: BlockStreamRequestV1, (primary, me): (NodeId, NodeId)) -> Option<&VolumeRecord> {
    let volume = state.volumes.get(&request.volume)?;
    let sync = served_by(volume, primary)?;
    // Until the new primary commits to an older copy, the old one may take the volume back.
    let is_reversible = volume.promoted_failover().is_some_and(|pending| pending.resumed_epoch != Some(sync.epoch));
    (sync.set.version >= request.version && sync.set.copies.contains_key(&me) && !is_reversible).then_some(volume)
}

fn check_space(manager: &VolumeManager) -> Result<(), Refusal> {
    match manager.agent.host().disk().is_some_and(|disk| usable_bytes(disk) == 0) {
        true => Err(Refusal::new(Code::DiskFull, "the disk is full")),
        false => Ok(()),
    }
}

/// Retains content with writes that the sender lacks.
async fn retain_lost_writes(manager: &VolumeManager, volume: &VolumeRecord, sync: &SyncState) -> Result<(), Refusal> {
    let me = manager.cluster.me();
    if !store(manager)?.has_store(volume.id) && sync.store_of(me).is_none() {
        return retained::retain_unique(manager, volume.id).await;
    }
    let is_newer = |synced_ms: u64| sync.dropped_ms.get(&me).is_none_or(|dropped_ms| *dropped_ms > synced_ms);
    let is_pending = volume.promoted_failover().is_some_and(|pending| is_newer(pending.synced_ms));
    let mut losses = volume.options.losses.iter().filter(|loss| is_newer(loss.synced_ms));
    if sync.is_in_sync(me) || (!is_pending && losses.clone().next().is_none()) {
        return Ok(());
    }
    let epoch = manager.store.list_local().await?.get(&volume.id).map_or(0, |stored| stored.epoch);
    if (1..sync.epoch).contains(&epoch) && (is_pending || losses.any(|loss| loss.epoch == epoch)) {
        manager.store.retain(volume.id, retained::new_retention(manager, LEFT_BEHIND), false).await?;
    }
    Ok(())
}

pub(crate) async fn serve(starting: Starting<VolumeManager>, request: StreamRequest) {
    let primary = request.peer.id;
    let prepared = async {
        let manager = require_started(&starting)?;
        let params: BlockStreamRequestV1 = decode_message(&request.header)?;
        checked_store(&manager)?;
        check_space(&manager)?;
        let (cluster, nodes) = (&manager.cluster, (primary, manager.cluster.me()));
        let is_known = move |state: &State| find_volume(state, params, nodes).is_some();
        let _ = timeout(CATCH_UP_TIMEOUT, wait_for_ledger(cluster, is_known)).await;
        let volume = cluster.ledger().read(|state| find_volume(state, params, nodes).cloned());
        let found = volume.and_then(|volume| Some((volume.current_sync()?.clone(), volume)));
        let (sync, volume) =
            found.ok_or_else(|| Refusal::new(Code::NotHome, "this node has no copy of the volume yet"))?;
        retain_lost_writes(&manager, &volume, &sync).await?;
        Ok::<_, Refusal>((manager, params, sync))
    };
    let prepared = prepared.await;
    let Some((stream, (manager, params, sync))) = accept_or_refuse(request, prepared).await else { return };
    let Ok(volumes) = store(&manager) else { return };
    let _incoming = manager.replication.mark_incoming(params.volume);
    let copy = volumes.open_copy(params.volume, sync, manager.cluster.me()).await;
    let is_open = copy.is_ok();
    tokio::select! {
        biased;
        result = volumes.receive(copy, stream.into()) => if let Err(error) = result {
            tracing::debug!(volume = %params.volume.short(), %error, "lost the primary of a synchronous copy");
        },
        Err(refusal) = watch(&manager, params, primary), if is_open => {
            tracing::info!(volume = %params.volume.short(), reason = %refusal, "stopped receiving a synchronous copy");
        }
    }
}

/// Records when the copy is complete, and returns the reason to end the connection.
async fn watch(manager: &VolumeManager, request: BlockStreamRequestV1, primary: NodeId) -> Result<(), Refusal> {
    let (me, mut is_marked) = (manager.cluster.me(), false);
    loop {
        check_space(manager)?;
        let found = manager.cluster.ledger().read(|state| {
            let volume = find_volume(state, request, (primary, me))?;
            let sync = volume.current_sync()?;
            let store = sync.store_of(me).filter(|_| !is_marked && sync.is_in_sync(me));
            Some(store.map(|store| (store, sync.epoch, retained::identity_of(volume))))
        });
        let admitted = found.ok_or_else(|| Refusal::new(Code::NotHome, "the sender no longer has a copy here"))?;
        if let Some((id, epoch, identity)) = admitted {
            store(manager)?.mark_complete(request.volume, id, new_stamp(manager, epoch)).await?;
            manager.store.save_identity(request.volume, identity).await?;
            is_marked = true;
        }
        sleep(POLL_INTERVAL).await;
    }
}
