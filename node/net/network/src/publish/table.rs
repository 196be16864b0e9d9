//! Builds the proxy's table of published ports. Pure.

use fabric::model::{CONNECTIONS_DEFAULT, PortKind};
use fabric::{MachineId, NodeId};
use raft_store::feed::PortOwner;
use smartnode_port_proxy::{PortRoute, PortTable, PortTarget};

use super::ports::to_listener;
use super::{ListenAddr, PortRoutes, Target};

/// The inputs that decide the order of a port's machines.
pub(super) struct Balancing<'a> {
    pub is_up: &'a dyn Fn(NodeId) -> bool,
    pub is_ready: &'a dyn Fn(NodeId, MachineId) -> bool,
    /// Whether the kernel forwards the port's IPv4 (`false`) or IPv6 (`true`) clients to the machine.
    pub has_dnat: &'a dyn Fn(ListenAddr, MachineId, bool) -> bool,
}

pub(super) fn build(routes: &PortRoutes, owners: &[PortOwner], balancing: &Balancing<'_>) -> PortTable {
    let mut by_machine: Vec<(MachineId, &PortOwner)> =
        owners.iter().flat_map(|owner| owner.machines.iter().map(move |machine| (*machine, owner))).collect();
    by_machine.sort_by_key(|(machine, _)| *machine);
    let owner_of = |target: &Target| by_machine.binary_search_by_key(&target.machine, |(machine, _)| *machine).ok();
    let route = |listen: ListenAddr, targets: &[Target]| {
        // A port's only machine is tried in any state, so its entry need not change.
        let is_alone = targets.len() == 1;
        let placed = targets.iter().filter_map(|target| {
            let (node, machine) = (target.node?, target.machine);
            Some(PortTarget {
                machine,
                node,
                port: target.port,
                expects_proxy_header: target.kind == PortKind::Proxy,
                is_node_up: is_alone || (balancing.is_up)(node),
                is_ready: is_alone || (balancing.is_ready)(node, machine),
                has_dnat_v4: !is_alone && (balancing.has_dnat)(listen, machine, false),
                has_dnat_v6: !is_alone && (balancing.has_dnat)(listen, machine, true),
            })
        });
        let owner = targets.iter().find_map(owner_of).map(|at| by_machine[at].1);
        let limit = owner.map_or(Some(CONNECTIONS_DEFAULT), |owner| owner.connections);
        PortRoute {
            targets: placed.collect(),
            owner: owner.map_or_else(|| listen.1.to_string(), |owner| owner.root.to_string()),
            connections_max: limit.and_then(|limit| limit.try_into().ok()).unwrap_or(u32::MAX),
            payer: owner.filter(|owner| owner.is_restricted).map(|owner| owner.root.clone()),
        }
    };
    routes.iter().map(|(listen, targets)| (to_listener(*listen), route(*listen, targets))).collect()
}
