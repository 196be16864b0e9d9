//! Contents of volumes that this node keeps aside for seven days: those of deleted volumes, its last writes as the
//! former home of a volume, and the earlier content of volumes that were given another one.
//!
//! Only this node knows them, as with disks that are kept aside: the ledger learns of one only when a volume is
//! restored from it. When the disk is nearly full, the oldest are removed first.

use std::collections::BTreeSet;
use std::time::Duration;

use fabric::events::Happening;
use fabric::ids::{NodeId, VolumeId};
use fabric::limits::CALL_TIMEOUT;
use fabric::model::{Beginning, VolumeRecord};
use fabric::rpc::{Kind, Peer, Refusal, Router};
use fabric::seams::draw;
use fabric::{extension, records, wire};
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::State;
use rkyv::{Archive, Deserialize, Serialize};
use smartnode_member::asks;
use smartnode_member::cluster::Cluster;
use smartnode_runtime::Moment;
use smartnode_storage::volumes::{About, Aside, Held, Kept, KeptV1, VolumeError};

use crate::cleanup::driver::{QUARANTINE, moment};
use crate::context::{Context, Starting, started};
use crate::hosting::Hosting;

/// Ask a node which contents it keeps aside.
pub const KEPT: Kind = 326;
/// Ask a node to remove one.
pub const REMOVE_KEPT: Kind = 327;
/// Requests the record saved with retained content. The response is that record, or empty.
pub const KEPT_RECORD: Kind = 387;

/// An older ledger replica may have missed a failover.
const LEDGER_AGE_MAX: Duration = Duration::from_secs(2);
/// Longest delay of a listing. Nodes of version 0.4 wait one second for the response.
const ORPHANS_TIMEOUT: Duration = Duration::from_millis(800);

/// The volume was deleted.
pub const DELETED: &str = "deleted";
/// The volume continued on another node, with a copy, while this one was down.
pub const LEFT_BEHIND: &str = "left-behind";
/// The volume was given another content.
pub const REPLACED: &str = "replaced";
/// It was in the data directory of a node that is no member any more.
pub const ADOPTED: &str = "adopted";
/// It comes out of a backup.
pub const RESTORED: &str = "restored";

/// The answer to [`KEPT`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct KeptAnswerV1 {
    /// All of them, oldest first.
    pub kept: Vec<KeptV1>,
}

/// [`REMOVE_KEPT`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoveKeptAskV1 {
    /// The content.
    pub kept: VolumeId,
}

/// [`KEPT_RECORD`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeptRecordRequestV1 {
    /// The retained content.
    pub kept: VolumeId,
}

records!(KeptAnswerV1 = (536, 1), RemoveKeptAskV1 = (537, 1), KeptRecordRequestV1 = (611, 1));

/// Serves peers' requests about them.
pub fn register(router: &mut Router, starting: &Starting) {
    let here = starting.clone();
    router.on(KEPT, move |peer, _| serve_list(here.clone(), peer));
    let here = starting.clone();
    router.on(REMOVE_KEPT, move |peer, body| serve_remove(here.clone(), peer, body));
    let here = starting.clone();
    router.on(KEPT_RECORD, move |peer, body| serve_record(here.clone(), peer, body));
}

async fn serve_record(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    asks::operator(peer)?;
    let request: KeptRecordRequestV1 = asks::read(&body)?;
    let record = started(&starting)?.hosting.volumes.kept_record(request.kept).await;
    Ok(record.as_ref().map(extension::encode).unwrap_or_default())
}

async fn serve_list(starting: Starting, peer: Peer) -> Result<Vec<u8>, Refusal> {
    asks::operator(peer)?;
    let context = started(&starting)?;
    let kept = list(&context).await?;
    Ok(wire::encode(&KeptAnswerV1 { kept }))
}

async fn serve_remove(starting: Starting, peer: Peer, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    asks::operator(peer)?;
    let ask: RemoveKeptAskV1 = asks::read(&body)?;
    started(&starting)?.hosting.volumes.remove_kept(ask.kept).await?;
    tracing::info!(kept = %ask.kept.short(), by = %peer.id.short(), "a content that was kept aside is deleted");
    Ok(Vec::new())
}

/// The note for content that is kept aside from now on, with the reason.
pub fn aside(context: &Context, why: &str) -> Aside {
    let Moment { host, ledger } = moment(&context.cluster);
    let [host_ms, since_ms] = [host, ledger].map(|clock| clock.as_millis() as u64);
    Aside { id: VolumeId(draw(&*context.seams.entropy)), why: why.to_owned(), since_ms, host_ms }
}

/// A volume's tenant and name, to be noted beside its content.
pub fn about(volume: &VolumeRecord) -> About {
    About { tenant: volume.tenant.clone(), name: volume.name.clone() }
}

/// Keeps aside the content of a volume that only this node has: another node is the volume's home by now, and is about
/// to send a copy.
///
/// # Errors
/// When the disk refuses: the copy must not begin then.
pub(crate) async fn keep_last(context: &Context, volume: VolumeId) -> Result<(), Refusal> {
    if context.hosting.volumes.keep(volume, aside(context, LEFT_BEHIND), true).await? {
        tracing::info!(volume = %volume.short(), "what was written here last is kept aside: a copy comes in its place");
    }
    Ok(())
}

/// The volumes that the ledger assigns to this node, and those being received.
pub(crate) fn assigned(context: &Context) -> BTreeSet<VolumeId> {
    let cluster = &context.cluster;
    // Read first: an import leaves this set only after its ledger write.
    let mut ids = context.hosting.copying.coming();
    cluster.ledger.read(|state| ids.extend(state.volumes_on(cluster.me).map(|volume| volume.id)));
    ids
}

/// Whether only this node has the content: that is what a home wrote last before it was taken for dead.
pub(crate) fn is_last(held: &Held) -> bool {
    held.epoch > 0 && held.stamp.is_none()
}

/// Whether the ledger knows no good copy of the volume.
pub(crate) fn is_lost(context: &Context, id: VolumeId) -> bool {
    context.cluster.ledger.read(|state| state.volumes.get(&id).is_some_and(|volume| state.is_lost(volume)))
}

/// Retains content that is no longer assigned to this node and exists nowhere else: the last writes of a former primary,
/// or an outdated copy of a lost volume.
///
/// # Errors
/// If the ledger is unavailable, the disk fails, or a machine still has the volume mounted.
pub(crate) async fn retain_orphans(context: &Context) -> Result<(), Refusal> {
    let (ledger, volumes) = (&context.cluster.ledger, &context.hosting.volumes);
    let held = volumes.held().await?;
    let orphans = || -> Vec<VolumeId> {
        let assigned = assigned(context);
        let unassigned = held.iter().filter(|(id, held)| held.epoch > 0 && !assigned.contains(id));
        unassigned.filter(|(id, held)| is_last(held) || is_lost(context, **id)).map(|(id, _)| *id).collect()
    };
    let is_current = ledger.state_age().is_some_and(|age| age < LEDGER_AGE_MAX);
    if held.is_empty() || (is_current && orphans().is_empty()) {
        return Ok(());
    }
    ledger.linearizable().await?;
    let mut result = Ok(());
    for id in orphans() {
        if assigned(context).contains(&id) {
            continue;
        }
        match volumes.keep(id, aside(context, LEFT_BEHIND), !is_lost(context, id)).await {
            Ok(true) => tracing::info!(volume = %id.short(), "retained volume content that no other node has"),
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
pub async fn list(context: &Context) -> Result<Vec<Kept>, Refusal> {
    // Listing must also work without a quorum. The volume controller retries after a failure.
    let _ = tokio::time::timeout(ORPHANS_TIMEOUT, retain_orphans(context)).await;
    Ok(context.hosting.volumes.kept().await?)
}

/// Fetches the record that a node saved with the content of a deleted volume. Needs feature level 5.
///
/// # Errors
/// If the node does not respond.
pub async fn saved_record(context: &Context, node: NodeId, kept: VolumeId) -> Result<Option<VolumeRecord>, Refusal> {
    if node == context.cluster.me {
        return Ok(context.hosting.volumes.kept_record(kept).await);
    }
    let request = wire::encode(&KeptRecordRequestV1 { kept });
    let response = context.cluster.call(node, KEPT_RECORD, request, CALL_TIMEOUT).await?;
    Ok(extension::decode(&response).ok())
}

/// Restores a volume from content that its home keeps aside. If that was removed meanwhile, the volume continues with
/// its own.
///
/// # Errors
/// When it has neither, or the disk refuses.
pub(crate) async fn put_back(
    context: &Context,
    volume: VolumeId,
    (kept, epoch): (VolumeId, u64),
) -> Result<(), Refusal> {
    let volumes = &context.hosting.volumes;
    match volumes.restore(kept, (volume, epoch), aside(context, REPLACED)).await {
        Err(VolumeError::NotKept) => {}
        restored => return Ok(restored?),
    }
    if volumes.held().await?.get(&volume).is_some_and(|held| held.epoch > 0) {
        tracing::warn!(volume = %volume.short(), "the content that it was to get is gone: it goes on with its own");
        return Ok(volumes.own(volume, epoch).await?);
    }
    let lost = Command::Volume(Box::new(VolumeCommand::Lost { volume, epoch }));
    context.cluster.submit(lost).await?;
    Err(VolumeError::NotKept.into())
}

/// Whether a volume is about to be restored from this content.
fn wanted(state: &State, kept: VolumeId) -> bool {
    state.volumes.values().any(|volume| {
        volume.home.is_some_and(|home| !home.settled && !home.lost && home.begins == Beginning::Volume(kept))
    })
}

fn name_of(kept: &Kept) -> String {
    kept.about.as_ref().map_or_else(|| kept.volume.short(), |about| format!("{}/{}", about.tenant, about.name))
}

/// Removes the contents whose time is over.
pub async fn sweep(context: &Context) {
    let (cluster, volumes) = (&context.cluster, &context.hosting.volumes);
    let (now, Ok(kept)) = (moment(cluster), volumes.kept().await) else { return };
    for kept in kept {
        let since = Moment {
            host: Duration::from_millis(kept.aside.host_ms),
            ledger: Duration::from_millis(kept.aside.since_ms),
        };
        let id = kept.aside.id;
        if !now.is_past(since, QUARANTINE) || cluster.ledger.read(|state| wanted(state, id)) {
            continue;
        }
        match volumes.remove_kept(id).await {
            Ok(()) => tracing::info!(volume = name_of(&kept), "removed a content that was kept long enough"),
            Err(error) => tracing::warn!(volume = name_of(&kept), %error, "a content that was kept long enough stays"),
        }
    }
}

/// Removes the oldest content to free disk space; gives the event to record, or none if nothing was removed.
pub(crate) async fn end_oldest(cluster: &Cluster, hosting: &Hosting) -> Option<Happening> {
    let all = hosting.volumes.kept().await.ok()?;
    let free = |kept: &Kept| !cluster.ledger.read(|state| wanted(state, kept.aside.id));
    let oldest = all.into_iter().find(free)?;
    if let Err(error) = hosting.volumes.remove_kept(oldest.aside.id).await {
        tracing::warn!(volume = name_of(&oldest), %error, "a content that is kept aside could not be removed");
        return None;
    }
    let subject = name_of(&oldest);
    let message = format!(
        "the old content of volume {subject} on {} was removed before its time: the disk is nearly full",
        cluster.name
    );
    Some(Happening { kind: "kept-volume-removed", subject, message, data: vec![] })
}
