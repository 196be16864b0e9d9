//! Ledger lookups shared by the volume tasks.

use fabric::NodeId;
use fabric::model::{Desired, MachineRecord, SyncState, VolumePrimary, VolumeRecord};
use raft_store::state::State;
use smartnode_cluster::Cluster;

/// The volumes of a machine's placement group.
pub fn group_volumes(cluster: &Cluster, record: &MachineRecord) -> Vec<VolumeRecord> {
    cluster.ledger().read(|state| state.scheduling_group(record).volumes().cloned().collect())
}

/// The volume's primary, if it is this node. A standby has none, since its content belongs to another site.
pub(crate) fn local_primary(cluster: &Cluster, volume: &VolumeRecord) -> Option<VolumePrimary> {
    volume.primary.filter(|primary| primary.node == cluster.me() && !volume.deleted && !volume.options.is_standby())
}

/// The volumes whose own, complete content is on `node`.
pub(crate) fn settled_primaries(state: &State, node: NodeId) -> impl Iterator<Item = &VolumeRecord> {
    state.volumes_on(node).filter(move |volume| {
        let is_here = volume.primary.is_some_and(|primary| primary.node == node && primary.settled && !primary.lost);
        is_here && !volume.deleted && !volume.options.is_standby()
    })
}

/// The settled primaries on `node` that a machine writes to, unless they are moving.
pub(crate) fn written_primaries(state: &State, node: NodeId) -> impl Iterator<Item = &VolumeRecord> {
    settled_primaries(state, node).filter(move |it| !running_writers(state, it).is_empty() && !is_moving(state, it))
}

/// The machines that write to a volume and are meant to run on its primary.
pub(crate) fn running_writers<'a>(state: &'a State, volume: &VolumeRecord) -> Vec<&'a MachineRecord> {
    let mut users = state.users_of(volume);
    users.retain(|user| {
        let is_on_primary = user.placement.zip(volume.primary).is_some_and(|(at, primary)| at.node == primary.node);
        is_on_primary && user.desired == Desired::Running && user.spec.options.writes_to(Some(&volume.name))
    });
    users
}

/// Whether a machine that uses the volume is moving.
pub(crate) fn is_moving(state: &State, volume: &VolumeRecord) -> bool {
    state.users_of(volume).iter().any(|user| user.placement.is_some_and(|at| at.active_move.is_some()))
}

/// The set of a volume that `node` has to serve.
pub(crate) fn served_by(volume: &VolumeRecord, node: NodeId) -> Option<&SyncState> {
    volume.current_sync().filter(|sync| sync.set.primary == node)
}
