//! Safe defaults of existing machines.

use fabric::MachineId;
use fabric::model::{Desired, MachineRecord, MachineSpec, OnLoss};

use super::State;

/// The feature level that introduced the policy for node failures.
const ON_LOSS_LEVEL: u32 = 3;

/// Whether the machine has no stated policy for node failures, and all of its data is on its disk. A builder's disk is
/// a cache.
fn waits_by_default(spec: &MachineSpec) -> bool {
    let options = &spec.options;
    options.stated_on_loss().is_none() && spec.service().is_none() && options.volumes.is_empty() && !options.builder
}

impl State {
    /// Sets the policy for node failures in the requested spec of a standalone machine, if the request leaves it open.
    pub fn resolve_on_loss(&self, spec: &mut MachineSpec) {
        if self.has_safe_defaults() && waits_by_default(spec) {
            spec.options.on_loss = OnLoss::Wait;
        }
        if self.settings.feature_level < ON_LOSS_LEVEL {
            spec.options.restart_on_loss_stated = false;
        }
    }
}

pub(super) fn convert(state: &mut State) {
    let is_affected = |machine: &&MachineRecord| machine.desired != Desired::Deleted && waits_by_default(&machine.spec);
    let affected: Vec<MachineId> = state.machines.values().filter(is_affected).map(|machine| machine.id).collect();
    for id in affected {
        state.change_machine(id, |machine| machine.spec.options.on_loss = OnLoss::Wait);
    }
}
