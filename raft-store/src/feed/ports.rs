//! Ownership of the cluster's host ports. Every node listens on every published port, so each needs the owner's limit.

use fabric::model::{Bound, MachineRecord, Name};
use fabric::{MachineId, NodeId, records};
use rkyv::{Archive, Deserialize, Serialize};

use crate::state::State;

/// A tenant that publishes ports.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PortOwnerV1 {
    pub tenant: Name,
    /// The top-level ancestor, or the tenant itself. All tenants under one root share its limit.
    pub root: Name,
    pub is_restricted: bool,
    /// The [`Bound::Connections`] limit of `root`; `None` means unlimited.
    pub connections: Option<u64>,
    /// The machines that publish ports, sorted.
    pub machines: Vec<MachineId>,
}
pub type PortOwner = PortOwnerV1;

/// The ports of all ingress nodes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct IngressListenersV1(pub(super) Vec<(NodeId, u16)>);

records!(PortOwnerV1 = (740, 1), IngressListenersV1 = (741, 1));

/// Lists the tenants that publish ports, sorted by name.
pub(crate) fn port_owners(state: &State) -> Vec<PortOwner> {
    owners_of(state, &mut state.port_holders().filter_map(|(_, id, _)| state.machines.get(&id)))
}

/// Groups machines that publish ports by tenant.
pub(super) fn owners_of(state: &State, machines: &mut dyn Iterator<Item = &MachineRecord>) -> Vec<PortOwner> {
    let mut owners: Vec<PortOwner> = Vec::new();
    for machine in machines {
        let tenant = &machine.tenant;
        let at = owners.binary_search_by(|owner| owner.tenant.cmp(tenant)).unwrap_or_else(|at| {
            let root = state.root_tenant(tenant);
            let is_restricted = state.bounds_of(tenant).is_some_and(|bounds| bounds.is_restricted);
            // Anyone can open connections, so the default limit also applies to unrestricted tenants.
            let connections = state.limit_of(&root, Bound::Connections, true);
            owners.insert(at, PortOwner { tenant: tenant.clone(), root, is_restricted, connections, machines: vec![] });
            at
        });
        owners[at].machines.push(machine.id);
    }
    for owner in &mut owners {
        owner.machines.sort();
        owner.machines.dedup();
    }
    owners
}

pub(super) fn ingress_listeners(state: &State) -> Vec<(NodeId, u16)> {
    let nodes = state.settings.extension.ingress_ports.iter().filter(|(node, _)| state.nodes.contains_key(*node));
    let mut listeners: Vec<_> = nodes.flat_map(|(node, ports)| ports.iter().map(|port| (*node, *port))).collect();
    listeners.sort();
    listeners.dedup();
    listeners
}
