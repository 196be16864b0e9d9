//! Ledger records and machine statuses shared by unit tests.

use fabric::model::{
    EpochOrigin, MachineRecord, MachineSpec, MachineState, MachineStatus, Placement, Rollout, ServiceRecord,
    ServiceSpec, VolumeCopy, VolumePrimary, VolumeRecord,
};
use fabric::{Digest, MachineId, NodeId, VolumeId};
use smartnode_runtime::{FreezeReasons, ObservedMachine};

/// A confirmed placement.
pub fn placement_on(node: NodeId, epoch: u64) -> Placement {
    Placement { node, epoch, since_ms: 0, confirmed: true, needs_new_disk: false, previous: None, active_move: None }
}

/// A default machine whose desired state is running.
pub fn machine(number: u8, placement: Option<Placement>) -> MachineRecord {
    let key = (MachineId([number; 16]), "default".parse().unwrap(), format!("m{number}").parse().unwrap());
    let base = MachineRecord::new(key, MachineSpec::new("shell".parse().unwrap()), Digest([0; 32]), 0);
    MachineRecord { epoch: placement.map_or(0, |placement| placement.epoch), placement, revision: 1, ..base }
}

/// A service without machines yet.
pub fn service(spec: ServiceSpec) -> ServiceRecord {
    let key = ("default".parse().unwrap(), "web".parse().unwrap());
    let rollout = Rollout::default();
    ServiceRecord { rollout, created_ms: 1, revision: 1, ..ServiceRecord::new(key, spec, Digest::default(), 0) }
}

/// A volume without copies.
pub fn volume(name: &str, primary: Option<VolumePrimary>) -> VolumeRecord {
    let mut id = VolumeId::default();
    id.0.copy_from_slice(&Digest::of(name.as_bytes()).0[..16]);
    let key = (id, "default".parse().unwrap(), name.parse().unwrap());
    VolumeRecord { primary, revision: 1, ..VolumeRecord::new(key, 1 << 30, (0, 10_000), 0) }
}

/// The volume `data`, whose settled primary is on the node `[1; 32]`.
pub fn replicated_volume(copies: impl IntoIterator<Item = NodeId>, wanted: u32, interval_ms: u64) -> VolumeRecord {
    let (node, origin) = (NodeId([1; 32]), EpochOrigin::Empty);
    let primary =
        VolumePrimary { node, epoch: 1, origin, previous_node: None, settled: true, lost: false, since_ms: 0 };
    let key = (VolumeId([1; 16]), "default".parse().unwrap(), "data".parse().unwrap());
    let base = VolumeRecord::new(key, 1 << 30, (wanted, interval_ms), 0);
    let copies = copies.into_iter().map(|node| VolumeCopy { node, epoch: 1 }).collect();
    VolumeRecord { primary: Some(primary), copies, revision: 1, ..base }
}

/// The status of a machine that has never exited.
pub fn status(id: MachineId, state: MachineState) -> MachineStatus {
    MachineStatus::new(id, 1, state)
}

/// A runtime's view of a machine with this status.
pub fn observed(status: MachineStatus) -> ObservedMachine {
    ObservedMachine {
        engine: None,
        folders: Vec::new(),
        id: status.id,
        image: None,
        epoch: 1,
        requested_restarts: 0,
        exclusive: false,
        frozen: FreezeReasons::default(),
        lease_deadline: None,
        lost: false,
        limits: None,
        status,
    }
}
