//! Damaged volumes in the admin API.

use fabric::NodeId;
use fabric::model::VolumeRecord;
use raft_store::state::State;
use smartnode_api_types::backend::Liveness;
use smartnode_api_types::types::VolumeDamage;
use smartnode_cluster::liveness;

use crate::locality;
use crate::manager::VolumeManager;

/// Describes a volume's damage, and which volumes would be rolled back or lack a copy if it resumed from a copy.
pub(crate) fn damage_view(state: &State, volume: &VolumeRecord) -> Option<VolumeDamage> {
    let (damage, plan) = (volume.damage_or_loss()?, state.resume_plan(volume));
    let names = |volumes: Vec<&VolumeRecord>| volumes.iter().map(|volume| volume.name.to_string()).collect();
    Some(VolumeDamage {
        reason: damage.reason,
        mountable: damage.is_mountable,
        rolled_back: names(plan.rolled_back),
        uncopied: names(plan.without_copy),
    })
}

/// The live node with the newest copy from which the volume's group can resume.
pub(crate) async fn best_copy_node(manager: &VolumeManager, volume: Option<&VolumeRecord>) -> Option<NodeId> {
    let cluster = &manager.cluster;
    let volume = volume?;
    let mut nodes = cluster.ledger().read(|state| state.resume_plan(volume).nodes);
    nodes.retain(|node| *node == cluster.me() || liveness(cluster, *node).0 != Liveness::Down);
    locality::newest_copy_node(manager, volume.id, nodes).await
}
