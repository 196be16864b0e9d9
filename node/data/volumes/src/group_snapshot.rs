//! Populates the snapshots of a group snapshot with data captured at one instant.
//!
//! Each snapshot is received as a copy, and promoted to a volume only after all have been received. After a crash, one
//! promoted snapshot therefore proves that the others hold the same instant. If none was promoted, all are received
//! again.

use fabric::model::{EpochOrigin, VolumeRecord};
use fabric::{Code, Refusal, VolumeId};
use futures_util::future::join_all;
use smartnode_data_io::space::usable_bytes;
use smartnode_data_io::stream::Pipe;
use smartnode_volume_store::pseudo_node_id;

use crate::controller::{PIPE_BYTES, report_fill_space};
use crate::lookup::local_primary;
use crate::manager::VolumeManager;
use crate::settle::settle;
use crate::{sets, unfinished_clones};

/// The epoch of a new snapshot.
const FIRST_EPOCH: u64 = 1;

/// Returns the group id (its first member's id) of a group snapshot member that still needs its data.
pub(crate) fn pending_group(snapshot: &VolumeRecord) -> Option<VolumeId> {
    let primary = snapshot
        .primary
        .filter(|primary| primary.epoch == FIRST_EPOCH && !primary.settled && !primary.lost && !snapshot.deleted)?;
    let is_new = primary.origin == EpochOrigin::Volume(snapshot.snapshot_of?);
    snapshot.options.snapshot_group.first().copied().filter(|_| is_new)
}

/// Fills and settles the pending members of a group. Returns false if there are none.
pub(crate) async fn fill(manager: &VolumeManager, group: VolumeId) -> Result<bool, Refusal> {
    let (cluster, volumes) = (&manager.cluster, &manager.store);
    let (mut pending, any_settled) = cluster.ledger().read(|state| {
        let pending = state.volumes_on(cluster.me()).filter(|volume| pending_group(volume) == Some(group));
        let pending: Vec<VolumeRecord> = pending.cloned().collect();
        let is_settled =
            |id: &VolumeId| state.volumes.get(id).and_then(|it| it.primary).is_some_and(|primary| primary.settled);
        let any_settled = pending.first().is_some_and(|member| member.options.snapshot_group.iter().any(is_settled));
        (pending, any_settled)
    });
    if pending.is_empty() {
        return Ok(false);
    }
    let stored = volumes.list_local().await?;
    let is_promoted = |it: &VolumeRecord| {
        stored.get(&it.id).is_some_and(|stored| stored.epoch == FIRST_EPOCH && stored.stamp.is_none())
    };
    if !any_settled && !pending.iter().any(is_promoted) {
        let captured = capture(manager, group, &pending).await;
        let is_full = captured.as_ref().is_err_and(|refusal| refusal.code == Code::DiskFull);
        pending.iter().for_each(|member| report_fill_space(manager, member, is_full));
        unfinished_clones::fail_if_corrupt(manager, &pending, captured).await?;
    } else if let Some(missing) = pending.iter().find(|it| stored.get(&it.id).is_none_or(|stored| stored.epoch == 0)) {
        return Err(Refusal::new(Code::Volume, format!("the data of snapshot {} is missing", missing.name)));
    }
    for member in pending.iter().filter(|member| !is_promoted(member)) {
        volumes.promote_clone(member.id, FIRST_EPOCH).await?;
    }
    // Settle the first snapshot last, because clients treat it as the signal that the group is complete.
    pending.sort_by_key(|member| member.id == group);
    for member in pending {
        settle(manager, member.id, FIRST_EPOCH).await?;
    }
    Ok(true)
}

async fn capture(manager: &VolumeManager, group: VolumeId, members: &[VolumeRecord]) -> Result<(), Refusal> {
    let cluster = &manager.cluster;
    // A stale replica could show a finished snapshot as pending.
    cluster.ledger().linearizable().await?;
    let wanted = || {
        cluster
            .ledger()
            .read(|state| members.iter().all(|it| state.volumes.get(&it.id).and_then(pending_group).is_some()))
    };
    if !wanted() {
        return Err(Refusal::new(Code::Cancelled, "the group snapshot changed while it was being created"));
    }
    let has_lost_source = cluster.ledger().read(|state| {
        // A worker has no record of a volume that has left it.
        let is_unknown = |it: &VolumeRecord| it.snapshot_of.is_some_and(|id| !state.volumes.contains_key(&id));
        members.iter().any(|member| is_unknown(member) || unfinished_clones::is_source_replaced(state, member))
    });
    if has_lost_source {
        return Err(unfinished_clones::fail(manager, members).await);
    }
    let (mut sources, mut receivers) = (Vec::new(), Vec::new());
    for member in members {
        let source = cluster.ledger().read(|state| {
            let source = state.volumes.get(&member.snapshot_of?)?;
            Some((source.id, local_primary(cluster, source).filter(|primary| primary.settled)?.epoch))
        });
        let unavailable = || {
            Refusal::new(
                Code::Volume,
                format!("the source volume of snapshot {} is not ready on this node", member.name),
            )
        };
        let (tx, rx) = tokio::io::duplex(PIPE_BYTES);
        sources.push((source.ok_or_else(unavailable)?, Pipe::split(tx)));
        receivers.push(async move {
            let _incoming = manager.replication.mark_incoming(member.id);
            let mut claim = manager.agent.incoming_bytes().claim();
            let mut reserve =
                |needed| manager.agent.host().disk().map(|disk| claim.try_reserve(needed, usable_bytes(disk)));
            manager.store.receive(member.id, Pipe::split(rx), &mut reserve).await
        });
    }
    let clones = sources.iter().zip(members).map(|(((source, epoch), _), member)| (*source, *epoch, member.id));
    let clones = Vec::from_iter(clones);
    if sets::reflink(manager, &clones, &wanted).await? {
        return Ok(());
    }
    let (sent, received) =
        tokio::join!(sets::export(manager, sources, pseudo_node_id(group.0), &wanted), join_all(receivers));
    // Return a receiver's error first, since it causes the sender's error. A full disk also interrupts other receivers.
    let failures = received.into_iter().filter_map(Result::err).map(Refusal::from);
    failures.min_by_key(|refusal| refusal.code != Code::DiskFull).map_or(sent.map(drop), Err)
}
