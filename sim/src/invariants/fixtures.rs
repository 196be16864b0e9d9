//! Records for the tests of the invariants.

use fabric::model::{Capacity, MachineRecord, MachineSpec, NodeRecord, Placement, Publish, Resources, Role};
use fabric::{Digest, MachineId, NodeId};
use raft_store::state::State;

pub(crate) fn node(n: u8) -> NodeId {
    NodeId([n; 32])
}

/// A machine that publishes port 8000, owned by a node.
pub(crate) fn machine(n: u8, owner: u8) -> MachineRecord {
    let publish = vec![Publish { ip: None, host_port: 8_000, machine_port: 80 }];
    let placement = Placement {
        node: node(owner),
        epoch: 1,
        since_ms: 0,
        confirmed: true,
        needs_new_disk: false,
        previous: None,
        active_move: None,
    };
    let key = (MachineId([n; 16]), "default".parse().unwrap(), format!("m{n}").parse().unwrap());
    let spec = MachineSpec { publish, ..MachineSpec::new("shell".parse().unwrap()) };
    let record = MachineRecord::new(key, spec, Digest([0; 32]), 0);
    MachineRecord { epoch: 1, placement: Some(placement), revision: 1, ..record }
}

/// A state that contains only these machines.
pub(crate) fn state(machines: [MachineRecord; 2]) -> State {
    let mut state = State::default();
    state.machines = machines.map(|machine| (machine.id, machine)).into_iter().collect();
    state
}

/// A node with capacity for one machine.
pub(crate) fn node_record(n: u8) -> NodeRecord {
    let Resources { cpu_millis, memory_bytes, .. } = Resources::default();
    let record = NodeRecord::new((node(n), [n; 32]), format!("n{n}").parse().unwrap(), Role::Voter);
    NodeRecord { capacity: Capacity { cpu_millis, memory_bytes, disk_bytes: 0 }, revision: 1, ..record }
}
