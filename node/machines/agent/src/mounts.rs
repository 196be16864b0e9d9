//! Reads a machine's volume mounts from the ledger, and defines the volume failures that affect its start.

use fabric::model::{EpochOrigin, MachineRecord, VolumeMount, VolumeRecord};
use raft_store::state::State;
use smartnode_api_types::backend::Liveness;
use smartnode_cluster::{Cluster, liveness};

/// The machine's mounts, each with its volume record.
pub fn mounted_volumes(cluster: &Cluster, record: &MachineRecord) -> Vec<(VolumeMount, VolumeRecord)> {
    if record.spec.options.volumes.is_empty() {
        return Vec::new();
    }
    cluster.ledger().read(|state| state.mounts_of(record).map(|(mount, volume)| (mount, volume.clone())).collect())
}

/// Whether a restore is replacing one of the machine's volumes on its node. A new clone is still in its first epoch.
pub(crate) fn awaits_restore(state: &State, record: &MachineRecord) -> bool {
    let Some(placement) = record.placement else { return false };
    state.mounts_of(record).filter_map(|(_, volume)| volume.primary).any(|primary| {
        let is_restore = primary.epoch > 1 && matches!(primary.origin, EpochOrigin::Volume(_));
        is_restore && !primary.settled && primary.node == placement.node
    })
}

/// Returns a wait reason if the machine writes to a strict volume without an in-sync copy on a live node.
pub(crate) fn strict_wait_reason(cluster: &Cluster, record: &MachineRecord) -> Option<String> {
    let is_down = |node| liveness(cluster, node).0 == Liveness::Down;
    let mut written = mounted_volumes(cluster, record).into_iter().filter(|(mount, _)| !mount.read_only);
    let (_, volume) = written.find(|(_, volume)| {
        volume.current_sync().is_some_and(|sync| sync.set.is_strict && sync.set.in_sync().all(is_down))
    })?;
    Some(format!("waiting for an in-sync copy of strict volume {}", volume.name))
}

/// Returns a wait reason if one of the machine's volumes is still being filled from another volume.
pub fn volume_wait_reason(state: &State, record: &MachineRecord) -> Option<String> {
    let owner = record.placement?.node;
    state.mounts_of(record).find_map(|(_, volume)| {
        let primary = volume.primary.filter(|primary| !primary.settled && primary.node == owner)?;
        let EpochOrigin::Volume(source) = primary.origin else { return None };
        let source = state.volumes.get(&source).map_or_else(|| source.short(), |source| source.name.to_string());
        Some(match primary.lost && volume.copies.is_empty() {
            true => format!("volume {} has no data: failed to populate it from {source}", volume.name),
            false => format!("waiting for volume {} to be populated from {source}", volume.name),
        })
    })
}
