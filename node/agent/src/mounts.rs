//! Reads a machine's volume mounts from the ledger, and defines the volume failures that affect its start.

use fabric::model::{EpochOrigin, MachineRecord, VolumeMount, VolumeRecord};
use raft_store::state::State;
use smartnode_cluster::Cluster;

/// Start error code while a volume is being populated from another. Does not increase the machine's failure count.
pub const VOLUME_POPULATING: &str = "filling";
/// Failure code when a volume's data is missing on this node and the volume cannot fall back to a former primary.
pub const VOLUME_LOST: &str = "volume-lost";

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
