//! The virtual machines among the operators' machines. They move live.

use fabric::model::{MachineKind, MachineOptions, MachineSpec, Name};

/// The options of a machine, changed if it is a virtual one. `draw` is a number that follows from its name.
pub fn options(mut options: MachineOptions, machine: &Name, draw: u64) -> MachineOptions {
    if let (2 | 6, Some(first)) = (draw % 16, options.volumes.first_mut()) {
        (*first, options.kind) = (format!("{machine}:/"), MachineKind::Vm);
    }
    options
}

/// The spec of a machine, with what a virtual one needs.
pub fn adjust_spec(mut spec: MachineSpec) -> MachineSpec {
    if spec.options.is_vm() {
        spec.resources.memory_bytes = 128 << 20;
        spec.publish.retain(|_| !spec.networks.is_empty());
    }
    spec
}

/// The phase of a move as kills name it: a guest's memory is sent where a container is stopped.
pub fn phase(phase: &str) -> &str {
    if phase == "memory" { "stop" } else { phase }
}
