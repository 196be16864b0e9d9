//! Ledger lookups shared by the volume tasks.

use fabric::model::{MachineRecord, VolumePrimary, VolumeRecord};
use smartnode_cluster::Cluster;

/// The volumes of a machine's placement group.
pub fn group_volumes(cluster: &Cluster, record: &MachineRecord) -> Vec<VolumeRecord> {
    cluster.ledger().read(|state| state.scheduling_group(record).volumes().cloned().collect())
}

/// The volume's primary, if it is this node. A standby has none, since its content belongs to another site.
pub(crate) fn local_primary(cluster: &Cluster, volume: &VolumeRecord) -> Option<VolumePrimary> {
    volume.primary.filter(|primary| primary.node == cluster.me() && !volume.deleted && !volume.options.is_standby())
}
