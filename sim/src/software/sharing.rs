//! Machines that share a volume. Some of each tenant's machines mount the same one, so they are placed, moved and taken
//! over together.

use std::collections::BTreeSet;

use fabric::model::{MachineRecord, MachineSpec};
use fabric::{MachineId, NodeId};
use raft_store::state::State;

use crate::invariants::migrated_disks::DiskEvent;
use crate::invariants::takeovers::Takeover;

const VOLUME: &str = "shared";
const MOUNT_PATH: &str = "/srv";
/// CPU guarantee of each such machine, small enough for several to fit on one host.
const CPU_MILLIS: u32 = 500;

/// Selects from `name_hash` whether a machine mounts the shared volume read-write, read-only or not at all.
pub fn shared_mount(name_hash: u64) -> Option<String> {
    match name_hash % 16 {
        3 | 7 | 11 => Some(format!("{VOLUME}:{MOUNT_PATH}")),
        15 => Some(format!("{VOLUME}:{MOUNT_PATH}:ro")),
        _ => None,
    }
}

/// Shrinks a machine that uses the shared volume and removes its ports, since several must fit on one host.
pub fn adjust_spec(mut spec: MachineSpec) -> MachineSpec {
    if spec.options.mounts().any(|mount| mount.path == MOUNT_PATH) {
        (spec.publish, spec.resources.cpu_millis) = (Vec::new(), CPU_MILLIS);
    }
    spec
}

/// Whether all nodes that have the volumes of a machine's placement group are down or full.
pub fn lacks_volumes(state: &State, record: &MachineRecord, alive: &BTreeSet<NodeId>) -> bool {
    let group = state.scheduling_group(record);
    let needed = group.spec().resources.cpu_millis;
    let has_volumes =
        |node: &&NodeId| group.missing_volume_reason(**node, |primary| !alive.contains(&primary)).is_none();
    let runs_images = |node: NodeId| {
        group.machines().iter().all(|it| state.architecture_mismatch(node, &it.tenant, &it.spec, it.image).is_none())
    };
    let fits = |node: &NodeId| {
        record.placement.is_some_and(|placement| placement.node == *node)
            || (state.free_capacity(*node).cpu_millis >= needed && runs_images(*node))
    };
    !record.spec.options.volumes.is_empty() && !alive.iter().filter(has_volumes).any(fits)
}

/// A `MovedAway` event for every past move of every machine. All machines are scanned because the ledger entry of a
/// group move names only one member.
pub fn move_events(state: &State) -> Vec<DiskEvent> {
    let moves = state.machines.values().flat_map(|record| {
        let moves = record.spec.options.history.moves.iter();
        moves.map(|past_move| DiskEvent::MovedAway(record.id, past_move.epoch.saturating_sub(1)))
    });
    moves.collect()
}

/// All machines taken over together with `machine`. A running group member is recognized by having the same new owner
/// and placement time, and a stopped one by having no owner.
pub fn takeovers(state: &State, machine: MachineId) -> Vec<Takeover> {
    let Some(named) = state.machines.get(&machine) else { return Vec::new() };
    let owner_and_time =
        |record: &MachineRecord| record.placement.map(|placement| (placement.node, placement.since_ms));
    let origin = |record: &MachineRecord| Some(record.placement.filter(|at| at.needs_new_disk)?.previous?.node);
    // A takeover can dissolve the group, for example by forgetting its deleted writer.
    let was_member = |other: &&MachineRecord| {
        let is_shared = |id| state.mounts_of(named).any(|(_, volume)| volume.id == id);
        origin(named).is_some_and(|node| origin(other) == Some(node))
            && state.mounts_of(other).any(|(_, volume)| is_shared(volume.id))
    };
    let mut members = state.group_members(named);
    members.extend(state.machines.values().filter(was_member));
    members.sort_by_key(|member| member.id);
    members.dedup_by_key(|member| member.id);
    let taken_over = members.into_iter().filter_map(|other| {
        let epoch = match other.placement {
            Some(own) if named.placement.is_none() => own.needs_new_disk.then_some(other.epoch),
            Some(_) => (owner_and_time(other) == owner_and_time(named)).then_some(other.epoch),
            None => other.spec.options.history.left_disk.as_ref().map(|left| left.epoch + 1),
        };
        Some(Takeover { machine: other.id, epoch: epoch? })
    });
    taken_over.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::fixtures::{machine, state};

    #[test]
    fn move_events_include_machines_not_named_by_switch() {
        let mut moved = machine(1, 2);
        let (from, to) = ("n1".to_owned(), "n2".to_owned());
        let past_move = fabric::model::PastMove { from, to, epoch: 3, at_ms: 0, outage_ms: None, sync_ms: 0 };
        moved.spec.options.history.record_move(past_move);
        assert_eq!(move_events(&state([moved, machine(2, 2)])), [DiskEvent::MovedAway(MachineId([1; 16]), 2)]);
    }
}
