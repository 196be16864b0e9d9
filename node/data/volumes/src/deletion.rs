//! Removes deleted volumes from this node. A copy is discarded only after another node has retained the content.

use fabric::model::{VolumePrimary, VolumeRecord};
use fabric::{NodeId, Refusal};
use raft_store::command::{Command, VolumeCommand};
use smartnode_data_io::space::usable_bytes;

use crate::manager::VolumeManager;
use crate::retained;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Retain,
    Discard,
    /// The primary has not retained the content yet, and may have just died.
    Wait,
}

/// Decides what this node does with a deleted volume. `primary` is `None` once a primary has retained the content.
fn decide(primary: Option<VolumePrimary>, me: NodeId, is_alive: impl Fn(NodeId) -> bool) -> Action {
    match primary {
        None => Action::Discard,
        Some(primary) if primary.node == me || primary.previous_node == Some(me) || !is_alive(primary.node) => {
            Action::Retain
        }
        Some(_) => Action::Wait,
    }
}

fn local_action(manager: &VolumeManager, volume: &VolumeRecord) -> Action {
    if volume.is_expired_snapshot() {
        return Action::Discard;
    }
    let cluster = &manager.cluster;
    decide(volume.primary, cluster.me(), |node| cluster.membership().active().contains_key(&node))
}

/// Whether this node's content is undamaged and would not be evicted at once for lack of space.
async fn can_retain(manager: &VolumeManager, volume: &VolumeRecord) -> Result<bool, Refusal> {
    // During a failover or after damage, any of the nodes may have the best content.
    if volume.primary.is_some_and(|primary| !primary.settled) || volume.damage().is_some() {
        return Ok(false);
    }
    let id = volume.id;
    let is_full =
        manager.agent.disk_space().full || manager.agent.host().disk().is_some_and(|disk| usable_bytes(disk) == 0);
    let is_complete =
        manager.store.list_local().await?.get(&id).is_some_and(|stored| stored.epoch > 0 && stored.problem.is_none());
    Ok(!is_full && is_complete && manager.store.fs_error(id).await.is_none())
}

/// Retains or discards this node's part of a deleted volume and reports that to the ledger. Does nothing while it has
/// to wait for the primary.
///
/// # Errors
/// If the ledger is unavailable, the disk fails, or the volume is still mounted.
pub(crate) async fn remove(manager: &VolumeManager, volume: &VolumeRecord) -> Result<(), Refusal> {
    let (cluster, volumes, id) = (&manager.cluster, &manager.store, volume.id);
    if local_action(manager, volume) == Action::Wait {
        return Ok(());
    }
    // Catch up first: a stale ledger replica may not show that the volume was undeleted.
    cluster.ledger().linearizable().await?;
    let current = cluster
        .ledger()
        .read(|state| state.volumes_on(cluster.me()).find(|volume| volume.id == id && volume.deleted).cloned());
    let Some(volume) = current else { return Ok(()) };
    let mut report = VolumeCommand::Forget { volume: id };
    match local_action(manager, &volume) {
        Action::Wait => return Ok(()),
        Action::Discard => volumes.remove(id).await?,
        Action::Retain => {
            // After a crash between retaining and reporting, a second node retains the content too, which is harmless.
            if !can_retain(manager, &volume).await? {
                report = VolumeCommand::PassRetention { volume: id };
            }
            volumes.save_identity(id, retained::identity_of(&volume)).await?;
            volumes.save_record(volume).await?;
            volumes.retain(id, retained::new_retention(manager, retained::DELETED), false).await?;
        }
    }
    cluster.submit(Command::Volume(Box::new(report))).await.map(drop)
}

#[cfg(test)]
mod tests {
    use fabric::model::EpochOrigin;

    use super::*;

    #[test]
    fn a_copy_stays_until_the_primary_has_retained_the_content() {
        let [node, former, copy] = [1, 2, 3].map(|number| NodeId([number; 32]));
        let (origin, from) = (EpochOrigin::Epoch(1), Some(former));
        let primary = Some(VolumePrimary {
            node,
            epoch: 2,
            origin,
            previous_node: from,
            settled: false,
            lost: false,
            since_ms: 0,
        });
        assert_eq!(decide(primary, node, |_| true), Action::Retain);
        assert_eq!(decide(primary, former, |_| true), Action::Retain);
        assert_eq!(decide(primary, copy, |_| true), Action::Wait);
        assert_eq!(decide(primary, copy, |_| false), Action::Retain);
        assert_eq!(decide(None, copy, |_| true), Action::Discard);
    }
}
