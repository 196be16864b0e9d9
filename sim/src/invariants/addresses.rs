//! Invariant I3: within a network, an address belongs to one machine or one service. A network number (VNI) belongs to
//! one network, and a published port to one machine or one service. Deleting the owner releases them.
//!
//! Ownership is recomputed from the records and compared with the ledger's indexes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use fabric::MachineId;
use fabric::model::{MachineRecord, PortKind, Publish, Vni};
use raft_store::state::State;

/// Whether two machines may publish the same port, because they belong to one service.
fn same_service(one: &MachineRecord, other: &MachineRecord) -> bool {
    one.spec.service().is_some() && one.tenant == other.tenant && one.spec.service() == other.spec.service()
}

/// Describes the first violation.
pub fn check(state: &State) -> Option<String> {
    check_ports(state).or_else(|| check_addresses(state))
}

fn check_addresses(state: &State) -> Option<String> {
    let mut owners: BTreeMap<(Vni, IpAddr), MachineId> = BTreeMap::new();
    for machine in state.machines.values() {
        for interface in &machine.interfaces {
            let network = state.networks.get(&interface.vni);
            if network.is_none_or(|network| network.tenant != machine.tenant) {
                return Some(format!(
                    "I3: machine {} is attached to network {}, which its tenant does not own",
                    machine.id, interface.vni
                ));
            }
            for address in interface.reserved_addresses(machine.id) {
                if let Some(other) = owners.insert((interface.vni, address), machine.id) {
                    return Some(format!("I3: {address} is assigned to both {other} and {}", machine.id));
                }
            }
        }
    }
    let mut reserved = BTreeMap::new();
    for service in state.services.values() {
        let own = service.options.addresses.iter();
        for (vni, address) in own.flat_map(|(vni, own)| own.iter().map(move |address| (*vni, *address))) {
            if let Some(machine) = owners.get(&(vni, address)) {
                return Some(format!(
                    "I3: {address} is assigned to both service {} and machine {machine}",
                    service.name
                ));
            }
            if let Some(other) = reserved.insert((vni, address), &service.name) {
                return Some(format!("I3: {address} is assigned to both service {other} and service {}", service.name));
            }
        }
    }
    let leaked = state.address_holders().find(|(vni, address, id)| owners.get(&(*vni, *address)) != Some(id));
    leaked.map(|(vni, address, id)| {
        format!("I3: {address} in network {vni} is reserved for machine {id}, which does not use it")
    })
}

fn check_ports(state: &State) -> Option<String> {
    let mut held: BTreeMap<(PortKind, u16), Vec<(Publish, &MachineRecord)>> = BTreeMap::new();
    for machine in state.machines.values() {
        for (kind, port) in machine.spec.ports() {
            held.entry((kind.host_protocol(), port.host_port)).or_default().push((port, machine));
        }
    }
    for ((kind, port), holders) in &held {
        let port = kind.format_port(*port);
        for (at, (one, first)) in holders.iter().enumerate() {
            let clashes = |(other, second): &&(Publish, &MachineRecord)| {
                fabric::model::addresses_overlap(one.ip, other.ip) && !same_service(first, second)
            };
            if let Some((_, second)) = holders[at + 1..].iter().find(clashes) {
                return Some(format!("I3: port {port} is published by {} and by {}", first.id, second.id));
            }
        }
    }
    let leaked = state.port_holders().find(|(port, id, _)| {
        !held.get(port).is_some_and(|holders| holders.iter().any(|(_, machine)| machine.id == *id))
    });
    leaked.map(|((kind, port), id, _)| {
        format!("I3: port {} is reserved for machine {id}, which does not publish it", kind.format_port(port))
    })
}

#[cfg(test)]
mod tests {
    use fabric::Digest;
    use fabric::model::{SERVICE_LABEL, ServiceRecord, ServiceSpec};

    use super::*;
    use crate::invariants::fixtures::{machine, state};

    #[test]
    fn address_shared_by_two_services_is_reported() {
        let mut state = state([machine(1, 1), machine(2, 2)]);
        let mut serve = |name: &str, last: u8| {
            let (key, spec) = (("default".parse().unwrap(), name.parse().unwrap()), machine(1, 1).spec);
            let mut service = ServiceRecord::new(key, ServiceSpec::new(spec), Digest([0; 32]), 0);
            service.options.addresses.insert(Vni::new(1).unwrap(), vec![[10, 0, 0, last].into()]);
            state.services.insert((service.tenant.clone(), service.name.clone()), service);
            check_addresses(&state)
        };
        assert_eq!((serve("web", 200), serve("db", 201)), (None, None));
        assert_eq!(
            serve("mail", 200).as_deref(),
            Some("I3: 10.0.0.200 is assigned to both service mail and service web")
        );
    }

    #[test]
    fn shared_port_is_reported_except_within_a_service() {
        let publisher = |n, service: Option<&str>, port| {
            let mut machine = machine(n, n);
            machine.spec.publish[0].host_port = port;
            machine.spec.labels.extend(service.map(|name| (SERVICE_LABEL.to_owned(), name.to_owned())));
            machine
        };
        assert_eq!(check(&state([publisher(1, None, 80), publisher(2, None, 81)])), None);
        assert_eq!(check(&state([publisher(1, Some("web"), 80), publisher(2, Some("web"), 80)])), None);
        for other in [None, Some("mail")] {
            let violation = check(&state([publisher(1, Some("web"), 80), publisher(2, other, 80)])).unwrap();
            assert!(violation.contains("is published by"), "{violation}");
        }
    }
}
