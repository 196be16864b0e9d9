//! Alerts for machines and volume copies on nodes that no longer match their required constraints.

use fabric::model::{Desired, MachineRecord, VolumeRecord};
use raft_store::state::{Mismatch, State};

use super::Alert;
use crate::state::watchlist::Watchlist;

/// Needs the full ledger, since a worker's part has no approvals.
pub(super) fn alerts(state: &State, watchlist: &Watchlist) -> Vec<Alert> {
    let machines = watchlist.machines.iter().filter_map(|id| machine_alert(state, state.machines.get(id)?));
    machines.chain(watchlist.volumes.iter().filter_map(|id| volume_alert(state, state.volumes.get(id)?))).collect()
}

pub(super) fn machine_alert(state: &State, machine: &MachineRecord) -> Option<Alert> {
    let placement =
        machine.placement.filter(|it| machine.desired != Desired::Deleted && state.nodes.contains_key(&it.node))?;
    let mismatch = state.find_mismatch(placement.node, &machine.spec.options.constraints)?;
    let reason = format!("misplaced: the machine's node {}", mismatch.reason());
    Some(Alert::for_machine(machine, "constraint-unmet", reason, &format!("machine move {}", machine.name)))
}

/// A copy on a node that cannot run the machines' images. If that is true of all, `no-usable-copy` reports it instead.
fn foreign_copy(state: &State, volume: &VolumeRecord) -> Option<Mismatch> {
    let mismatches = || volume.copies.iter().map(|copy| state.copy_architecture_mismatch(copy.node, volume));
    mismatches().flatten().next().filter(|_| !volume.deleted && mismatches().any(|it| it.is_none()))
}

pub(super) fn volume_alert(state: &State, volume: &VolumeRecord) -> Option<Alert> {
    let mut copies = volume.copies.iter().filter(|_| !volume.deleted);
    let mismatch = copies.find_map(|copy| state.find_mismatch(copy.node, &volume.options.constraints));
    let mismatch = mismatch.or_else(|| foreign_copy(state, volume))?;
    let reason = format!("misplaced: the node of a copy {}", mismatch.reason());
    Some(Alert::for_volume(volume, "constraint-unmet", reason, &format!("volume inspect {}", volume.name)))
}
