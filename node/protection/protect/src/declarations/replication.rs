//! Gives each copied volume of a unit the replication mode that its rules ask for.
//!
//! The controller only configures the mode, and never restarts a machine to put it into effect.

use std::collections::{BTreeMap, BTreeSet};

use fabric::VolumeId;
use fabric::model::{Name, Replication, VolumeRecord, VolumeSettings};
use raft_store::command::{Command, ConfigureVolume, MaintenanceCommand};
use raft_store::policies::protection::stronger_mode;
use raft_store::policies::units::Unit;
use raft_store::state::State;
use smartnode_api_types::backend::Result;

use crate::handle::Protect;

pub(super) struct ModeChange {
    pub tenant: Name,
    /// The volume's constraints, if it becomes synchronous and so needs suitable hosts.
    pub constraints: Option<Vec<String>>,
    pub command: Command,
}

/// Whether a volume can take `mode` now. A stronger mode waits for a usable copy. Otherwise `strict` would block
/// writes, also after a user has left that mode to unblock them.
fn is_ready(volume: &VolumeRecord, mode: Replication) -> bool {
    let is_stronger = stronger_mode(volume.options.replication, mode) != volume.options.replication;
    !is_stronger || volume.primary.is_none_or(|primary| primary.settled && !primary.lost && !volume.copies.is_empty())
}

fn change(volume: &VolumeRecord, mode: Replication) -> ModeChange {
    let request = Box::new(ConfigureVolume {
        new_id: None,
        tenant: volume.tenant.clone(),
        name: volume.name.clone(),
        size_bytes: None,
        copies: None,
        sync_interval_ms: None,
        constraints: None,
        preferences: None,
        expected_revision: Some(volume.revision),
    });
    let settings = VolumeSettings { replication: Some(mode), ..VolumeSettings::default() };
    ModeChange {
        tenant: volume.tenant.clone(),
        constraints: volume.options.replication.is_async().then(|| volume.options.constraints.clone()),
        command: MaintenanceCommand::Configure { request, settings }.into(),
    }
}

pub(super) fn plan(state: &State) -> Vec<ModeChange> {
    if state.stored_protections().all(|it| it.value.replication.is_none()) {
        return Vec::new();
    }
    let mut goals: BTreeMap<VolumeId, (&VolumeRecord, Replication)> = BTreeMap::new();
    for (unit, members) in state.tenants.keys().flat_map(|tenant| state.units_with_members(tenant)) {
        for volume in members.volumes {
            let Some(goal) = state.replication_goal(&unit, volume) else { continue };
            let strongest = &mut goals.entry(volume.id).or_insert((volume, goal)).1;
            *strongest = stronger_mode(*strongest, goal);
        }
    }
    let mut changes = Vec::new();
    for (volume, mode) in goals.into_values() {
        // The command also changes the peers.
        let are_peers_ready = || state.replication_peers(volume).into_iter().all(|peer| is_ready(peer, mode));
        if volume.options.replication != mode && is_ready(volume, mode) && are_peers_ready() {
            changes.push(change(volume, mode));
        }
    }
    changes
}

impl Protect {
    /// Fails if too few of the nodes that match `constraints` can store a synchronous volume.
    pub(super) async fn check_sync_hosts(&self, constraints: &[String]) -> Result<()> {
        Ok(self.cluster.check_sync_volume_hosts(&**self.parts.agent.host(), constraints).await?)
    }

    /// Like [`Protect::check_sync_hosts`], for each volume of a unit. A default has no unit.
    pub(super) async fn check_unit_hosts(&self, unit: Option<&Unit>) -> Result<()> {
        let mut lists: BTreeSet<Vec<String>> = self.read(|state| {
            let volumes = unit.map(|unit| state.unit_members(unit).volumes).unwrap_or_default();
            volumes.into_iter().map(|volume| volume.options.constraints.clone()).collect()
        });
        if lists.is_empty() {
            lists.insert(Vec::new());
        }
        for constraints in lists {
            self.check_sync_hosts(&constraints).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;
    use smartnode_cluster::fixtures::replicated_volume;

    use super::*;

    #[test]
    fn only_a_stronger_mode_waits_for_a_copy() {
        assert!(is_ready(&replicated_volume([NodeId([2; 32])], 1, 10_000), Replication::Strict));
        let mut volume = replicated_volume(Vec::new(), 1, 10_000);
        volume.options.replication = Replication::Sync;
        assert!(!is_ready(&volume, Replication::Strict));
        assert!(is_ready(&volume, Replication::Async));
        volume.primary = None;
        assert!(is_ready(&volume, Replication::Strict), "an unused volume has no copies yet");
    }
}
