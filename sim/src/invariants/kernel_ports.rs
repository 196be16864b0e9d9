//! Invariant I23: the kernel forwards an open port to exactly the local machines that publish it, are ready and listen.
//! They get only their share of the turns, under their own tenant's connection limit.
//!
//! Reads the machine records, so that it does not depend on the ledger's port index or the node's view.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use fabric::model::{Desired, MachineRecord};
use netvirt::switch::{HostPort, PortTable};
use raft_store::state::State;
use smartnode_network::ListenAddr;
use smartnode_network::kernel_ports::Facts;

/// The machines on all nodes that take turns at a port.
fn ready_machines<'a>(state: &'a State, facts: &Facts<'_>, (protocol, address): ListenAddr) -> Vec<&'a MachineRecord> {
    let takes_turns = |machine: &&MachineRecord| {
        machine.spec.ports().any(|(kind, port)| kind.host_protocol() == protocol && port.host_port == address.port())
            && machine.desired == Desired::Running
            && !state.is_machine_draining(machine.id)
            && machine.placement.is_some_and(|placement| (facts.is_ready)(placement.node, machine.id))
    };
    state.machines.values().filter(takes_turns).collect()
}

fn local_socket(machine: &MachineRecord, facts: &Facts<'_>, (protocol, address): ListenAddr) -> Option<SocketAddr> {
    machine.placement.filter(|placement| placement.node == facts.me)?;
    let (_, port) = machine.spec.ports().find(|(kind, port)| *kind == protocol && port.host_port == address.port())?;
    let wanted = (machine.id, protocol, port.machine_port);
    facts.backends.iter().find(|it| (it.machine, it.kind, it.address.port()) == wanted).map(|it| it.address)
}

fn check_port(state: &State, facts: &Facts<'_>, listen: ListenAddr, rule: Option<&HostPort>) -> Option<String> {
    let ready = ready_machines(state, facts, listen);
    let mut expected: BTreeSet<SocketAddr> = ready.iter().filter_map(|it| local_socket(it, facts, listen)).collect();
    // Behind an input firewall, the kernel cannot share a port with the proxy.
    if (facts.has_input_firewall && expected.len() < ready.len()) || facts.proxied.contains(&listen) {
        expected.clear();
    }
    let forwarded: BTreeSet<SocketAddr> = rule.iter().flat_map(|rule| &rule.backends).copied().collect();
    if forwarded != expected {
        return Some(format!("I23: port {listen:?} is forwarded to {forwarded:?}, expected {expected:?}"));
    }
    let rule = rule.filter(|_| !forwarded.is_empty())?;
    if rule.turns != ready.len() {
        return Some(format!("I23: port {listen:?} has {} turns for {} ready machines", rule.turns, ready.len()));
    }
    let (charged, owner) = (&rule.limit.as_ref()?.owner, state.root_tenant(&ready.first()?.tenant));
    (charged != owner.as_str()).then(|| format!("I23: port {listen:?} of tenant {owner} uses the limit of {charged}"))
}

/// Describes the first violation. The view in `facts` must derive from `state`.
pub fn check(state: &State, facts: &Facts<'_>, table: &PortTable) -> Option<String> {
    if let Some(rule) = table.ports.iter().find(|rule| !facts.open.contains(&rule.listen)) {
        return Some(format!("I23: port {:?} has a rule, but another process holds it", rule.listen));
    }
    let rule_of = |listen: ListenAddr| table.ports.iter().find(|rule| rule.listen == listen);
    facts.open.iter().find_map(|&listen| check_port(state, facts, listen, rule_of(listen)))
}

#[cfg(test)]
mod tests {
    use fabric::MachineId;
    use fabric::model::PortKind;
    use raft_store::feed::FeedView;
    use smartnode_network::kernel_ports::Backend;

    use super::*;
    use crate::invariants::fixtures::{machine, node, state};

    #[test]
    fn only_the_local_machine_may_get_its_share_of_the_turns() {
        let state = state([1, 2].map(|n| MachineRecord { desired: Desired::Running, ..machine(n, n) }));
        let socket = |n: u8| SocketAddr::from(([240, 0, 0, n], 80));
        let listen: ListenAddr = (PortKind::Tcp, "[::]:8000".parse().unwrap());
        let facts = Facts {
            me: node(1),
            view: &FeedView::default(),
            open: &[listen],
            proxied: &[],
            backends: &[1, 2].map(|n| Backend { machine: MachineId([n; 16]), kind: PortKind::Tcp, address: socket(n) }),
            addresses: &[],
            is_ready: &|_, _| true,
            has_input_firewall: false,
        };
        let violation = |backend, turns| {
            let ports = vec![HostPort { listen, limit: None, turns, backends: vec![socket(backend)] }];
            check(&state, &facts, &PortTable { ports, ..PortTable::default() })
        };
        assert_eq!(violation(1, 2), None);
        assert!(violation(2, 2).unwrap().contains("forwarded to {240.0.0.2:80}"));
        assert!(violation(1, 1).unwrap().contains("for 2 ready machines"));
    }
}
