//! The balancer's view of a machine.

use fabric::model::{Capacity, Desired, MachineRecord, MachineStatus, Name};
use fabric::{MachineId, NodeId};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineLoad {
    pub machine: MachineId,
    pub node: NodeId,
    /// The larger of the CPU guarantee and the average usage, in millicores.
    pub cpu_millis: u64,
    /// The larger of the memory guarantee and the current usage.
    pub memory_bytes: u64,
    /// Resources that must be free on the destination.
    pub guaranteed: Capacity,
    /// Tenant and service. A service's machines are spread over nodes and zones.
    pub service: Option<(Name, String)>,
    /// Exclusive machines move last, since their outage is more costly.
    pub exclusive: bool,
    /// VMs move only to nodes with an identical hypervisor, so that they can migrate live.
    pub is_vm: bool,
    /// Nodes that the machine's constraints rule out, in order.
    pub barred: Vec<NodeId>,
    /// Nodes that meet the machine's constraints better than its current node.
    pub preferred: Vec<NodeId>,
    /// The machine must not move.
    pub immovable: bool,
}

impl MachineLoad {
    /// Computes the load from a machine's record and observed status. `None` if it is not placed.
    pub fn from_record(record: &MachineRecord, status: Option<&MachineStatus>, now_ms: u64) -> Option<Self> {
        let placement = record.placement?;
        let (spec, resources) = (&record.spec, &record.spec.resources);
        let used_cpu = status.and_then(|status| {
            let uptime_ms = now_ms.saturating_sub(status.started_ms?);
            status.cpu_micros.checked_div(uptime_ms)
        });
        let settled = placement.confirmed && placement.active_move.is_none() && placement.previous.is_none();
        let stays = spec.pinned.is_some() || record.desired == Desired::Deleted;
        Some(MachineLoad {
            machine: record.id,
            node: placement.node,
            cpu_millis: u64::from(resources.cpu_millis).max(used_cpu.unwrap_or(0)),
            memory_bytes: resources.memory_bytes.max(status.map_or(0, |status| status.memory_bytes)),
            guaranteed: Capacity {
                cpu_millis: resources.cpu_millis,
                memory_bytes: resources.memory_bytes,
                ..Capacity::default()
            },
            service: spec
                .service()
                .filter(|_| record.desired == Desired::Running)
                .map(|service| (record.tenant.clone(), service.to_owned())),
            exclusive: spec.exclusive,
            is_vm: spec.options.is_vm(),
            barred: Vec::new(),
            preferred: Vec::new(),
            // Without a status, the machine's node is not responding and could not perform a move.
            immovable: stays || !settled || status.is_none(),
        })
    }
}

/// Sums the loads of machines that must move together, under the first machine's ID.
pub fn combine_loads(machines: impl Iterator<Item = MachineLoad>) -> Option<MachineLoad> {
    machines.reduce(|sum, next| MachineLoad {
        cpu_millis: sum.cpu_millis.saturating_add(next.cpu_millis),
        memory_bytes: sum.memory_bytes.saturating_add(next.memory_bytes),
        guaranteed: Capacity {
            cpu_millis: sum.guaranteed.cpu_millis.saturating_add(next.guaranteed.cpu_millis),
            memory_bytes: sum.guaranteed.memory_bytes.saturating_add(next.guaranteed.memory_bytes),
            ..Capacity::default()
        },
        // Machines that share volumes cannot be spread.
        service: None,
        exclusive: sum.exclusive || next.exclusive,
        immovable: sum.immovable || next.immovable,
        ..sum
    })
}
