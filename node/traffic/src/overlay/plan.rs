//! Decides which networks a node needs, with which machines and rules. Pure.

use std::collections::{BTreeMap, BTreeSet};

use fabric::ids::{MachineId, NodeId};
pub use fabric::model::MTU;
use fabric::model::{Labels, Mac, MachineRecord, SERVICE_LABEL, Vni};
use netvirt::directory::{Distant, Endpoint, Network, Routes, Tenant};
use netvirt::names::{Known, Names, TASKS};
use netvirt::switch::{Guarded, Port, Service, ServiceMachine, Tagged, Way};
use raft_store::feed::{Mine, Neighbour, NetworkView, Served};
use smartnode_settings::ALIASES_LABEL;

/// The names that a machine shares with others, in lower case.
pub fn shared_names(labels: &Labels) -> impl Iterator<Item = String> {
    let aliases = labels.get(ALIASES_LABEL).into_iter().flat_map(|aliases| aliases.split(','));
    let names = labels.get(SERVICE_LABEL).map(String::as_str).into_iter().chain(aliases);
    names.map(|name| name.trim().to_ascii_lowercase()).filter(|name| !name.is_empty())
}

/// The plan of a network on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkPlan {
    /// The network itself.
    pub network: Network,
    /// All machines in it, on whatever node.
    pub endpoints: Vec<Endpoint>,
    /// This node's machines and VPN clients in it, with the rules that hold for them.
    pub guarded: Vec<Guarded>,
    /// Labels of the machines in it by address, for rules that name labels.
    pub tagged: Tagged,
    /// The services that have addresses of their own in it.
    pub services: Vec<Service>,
    /// Its routes to other networks.
    pub routes: Routes,
    /// The names that machines can look up in it.
    pub names: Names,
    /// Some of this node's machines may use the API.
    pub asks: bool,
    /// How far its machines get outside.
    pub way: Way,
}

impl NetworkPlan {
    fn of(view: &NetworkView, me: NodeId, here: &BTreeMap<MachineId, &MachineRecord>) -> Self {
        let mut plan = Self::alone(view, me, here);
        plan.network.lan.clone_from(&view.further.lan);
        for other in &view.routed {
            let theirs = Self::alone(other, me, &BTreeMap::new());
            let (vni, is_own) = (other.network.vni, other.network.tenant == view.network.tenant);
            plan.routes.subnets.extend(&other.network.subnets);
            for Endpoint { addresses, mac, node, epoch, .. } in theirs.endpoints {
                plan.routes.endpoints.extend(addresses.into_iter().map(|ip| (ip, Distant { vni, mac, node, epoch })));
            }
            plan.services.extend(theirs.services);
            // Another tenant must not choose names here, nor labels that open this network's firewall.
            if is_own {
                plan.tagged.extend(theirs.tagged);
                theirs.names.here.into_iter().for_each(|(name, ips)| _ = plan.names.here.entry(name).or_insert(ips));
            }
        }
        plan
    }

    /// The plan without routes.
    fn alone(view: &NetworkView, me: NodeId, here: &BTreeMap<MachineId, &MachineRecord>) -> Self {
        let NetworkView { network, neighbours, services, further, .. } = view;
        let vni = network.vni;
        let endpoint = |neighbour: &Neighbour| Endpoint {
            machine: neighbour.machine,
            mac: Mac::of(neighbour.machine, vni),
            addresses: neighbour.addresses.clone(),
            node: neighbour.node,
            epoch: neighbour.epoch,
            previous: neighbour.previous,
        };
        let endpoints: Vec<Endpoint> = neighbours.iter().map(endpoint).collect();
        let guarded =
            endpoints.iter().filter(|it| it.node == me).map(|Endpoint { machine, mac, addresses, .. }| {
                let own = here.get(machine).into_iter().flat_map(|machine| &machine.spec.firewall);
                let port = Port { machine: *machine, mac: *mac, addresses: addresses.clone() };
                Guarded { port, rules: own.chain(&network.firewall).cloned().collect() }
            });
        let floating = further.floating.iter().map(|(name, it)| (name.clone(), it.addresses.clone()));
        let labels = |n: &Neighbour| {
            let labels = n.labels.clone();
            let own = Mac::of(n.machine, vni).link_local().into();
            n.addresses.iter().copied().chain([own]).map(move |address| (address, labels.clone())).collect::<Vec<_>>()
        };
        let owned = |n: &Neighbour| {
            let name = n.name.to_string();
            n.addresses.iter().map(move |address| (*address, name.clone())).collect::<Vec<_>>()
        };
        let served = |service: &Served| {
            let name = service.name.to_string();
            service.addresses.iter().map(move |address| (*address, name.clone())).collect::<Vec<_>>()
        };
        NetworkPlan {
            network: Network::new(
                vni,
                Tenant::named(network.tenant.as_str()),
                network.subnets.clone(),
                network.mtu.unwrap_or(MTU),
            ),
            guarded: guarded.collect(),
            tagged: neighbours.iter().flat_map(labels).collect(),
            services: with_machines(services, neighbours).into_iter().chain(floats(view)).collect(),
            routes: Routes::default(),
            names: Names {
                tenant: network.tenant.to_string(),
                subnets: network.subnets.clone(),
                here: floating.chain(known(services, neighbours)).collect(),
                owners: neighbours.iter().flat_map(owned).chain(services.iter().flat_map(served)).collect(),
                beside: BTreeMap::new(),
            },
            asks: endpoints.iter().any(|it| here.get(&it.machine).is_some_and(|machine| machine.spec.options.api)),
            way: Way::default(),
            endpoints,
        }
    }

    /// A network without machines.
    pub fn nobody(network: Network) -> Self {
        let (endpoints, guarded, tagged, services, routes, names, way) = Default::default();
        NetworkPlan { network, endpoints, guarded, tagged, services, routes, names, asks: false, way }
    }

    /// The ports of this node's machines.
    pub fn ports(&self) -> Vec<Port> {
        self.guarded.iter().map(|guarded| guarded.port.clone()).collect()
    }

    /// The network with the addresses of its services, and its routes.
    pub fn serving(&self) -> Network {
        let mut network = self.network.clone();
        network.services = self.services.iter().flat_map(|service| &service.addresses).copied().collect();
        network.routes.clone_from(&self.routes);
        network
    }

    /// The names for a host that cannot lead to services: names of services stand for their machines.
    pub fn names_of_machines(&self) -> Names {
        let (mut names, served) = (self.names.clone(), self.serving().services);
        for (name, addresses) in &mut names.here {
            if addresses.iter().any(|address| served.contains(address)) {
                *addresses = self.names.here.get(&format!("{TASKS}.{name}")).cloned().unwrap_or_default();
            }
        }
        names.here.retain(|_, addresses| !addresses.is_empty());
        names
    }
}

/// The service that a machine belongs to by its label, in lower case.
fn service_of(neighbour: &Neighbour) -> Option<String> {
    Some(neighbour.labels.get(SERVICE_LABEL)?.trim().to_ascii_lowercase())
}

/// The services with their machines in the network. Those that do not run, or are not ready, get no new connections.
fn with_machines(services: &[Served], neighbours: &[Neighbour]) -> Vec<Service> {
    let mut machines: BTreeMap<String, Vec<ServiceMachine>> =
        services.iter().map(|service| (service.name.to_string(), Vec::new())).collect();
    for neighbour in neighbours {
        if let Some(machines) = service_of(neighbour).and_then(|service| machines.get_mut(&service)) {
            let (machine, addresses, is_open) = (neighbour.machine, neighbour.addresses.clone(), neighbour.runs);
            machines.push(ServiceMachine { machine, addresses, is_open });
        }
    }
    let of = |service: &Served| Service {
        addresses: service.addresses.clone(),
        machines: machines.remove(service.name.as_str()).unwrap_or_default(),
    };
    services.iter().map(of).collect()
}

/// Floating addresses as services of one machine each: the first that runs. Connections to the others end, so that no two of them
/// serve at once.
fn floats(view: &NetworkView) -> impl Iterator<Item = Service> {
    view.further.floating.iter().map(|(_, floating)| {
        let running = |name: &fabric::model::Name| view.neighbours.iter().find(|it| it.name == *name && it.runs);
        let first = floating.machines.iter().find_map(running);
        let machine = first.map(|it| {
            let mut id = it.machine;
            let both = fabric::ids::Digest::of(format!("{id} {:?}", floating.addresses).as_bytes());
            id.0.copy_from_slice(&both.0[..16]);
            ServiceMachine { machine: id, addresses: it.addresses.clone(), is_open: true }
        });
        Service { addresses: floating.addresses.clone(), machines: machine.into_iter().collect() }
    })
}

/// The addresses of names. The names of a service lead to its own address, and without one to those of its machines that
/// run. A machine's own name takes precedence over a service's.
fn known(services: &[Served], neighbours: &[Neighbour]) -> Known {
    let (mut known, mut names_of) = (Known::new(), BTreeMap::new());
    for service in services {
        let names: BTreeSet<String> = shared_names(&service.labels).collect();
        for name in &names {
            known.entry(name.clone()).or_default().extend(&service.addresses);
        }
        names_of.insert(service.name.to_string(), names);
    }
    for neighbour in neighbours.iter().filter(|neighbour| neighbour.runs) {
        let of_service = service_of(neighbour).and_then(|service| names_of.get(&service));
        for name in shared_names(&neighbour.labels).collect::<BTreeSet<_>>() {
            known.entry(format!("{TASKS}.{name}")).or_default().extend(&neighbour.addresses);
            if of_service.is_none_or(|names| !names.contains(&name)) {
                known.entry(name).or_default().extend(&neighbour.addresses);
            }
        }
    }
    known.extend(neighbours.iter().map(|neighbour| (neighbour.name.to_string(), neighbour.addresses.clone())));
    known
}

/// The networks in which `me` owns machines, or carries VPN clients.
pub fn wanted(view: &Mine, me: NodeId) -> BTreeMap<Vni, NetworkPlan> {
    let owned = |machine: &&MachineRecord| machine.placement.is_some_and(|placement| placement.node == me);
    let here: BTreeMap<_, _> = view.machines.iter().filter(owned).map(|machine| (machine.id, machine)).collect();
    let all = view.networks.iter().map(|network| (network.network.vni, NetworkPlan::of(network, me, &here)));
    // A virtual machine stands while it is plugged in at its destination, so its networks are opened before.
    let is_coming = |it: &&MachineRecord| {
        it.spec.options.is_vm() && it.placement.and_then(|placement| placement.moving).is_some_and(|to| to.to == me)
    };
    let coming: BTreeSet<Vni> =
        view.machines.iter().filter(is_coming).flat_map(|it| &it.interfaces).map(|it| it.vni).collect();
    let mut all: BTreeMap<Vni, NetworkPlan> =
        all.filter(|(vni, wanted)| !wanted.guarded.is_empty() || coming.contains(vni)).collect();
    for bounds in view.bounds.values() {
        let mut own: Vec<_> = all.values_mut().filter(|plan| plan.names.tenant == bounds.tenant.as_str()).collect();
        let traffic_bytes = bounds.traffic_bytes.and_then(|bytes| bytes.checked_div(own.len() as u64));
        let way = Way { reach: bounds.is_guarded.then(|| bounds.reach.clone()), traffic_bytes };
        own.iter_mut().for_each(|plan| plan.way = way.clone());
    }
    // A machine in several networks can look up the names of all of them, in whichever it asks.
    for machine in here.values().filter(|machine| machine.interfaces.len() > 1) {
        for interface in &machine.interfaces {
            let others = machine.interfaces.iter().filter(|other| other.vni != interface.vni);
            let beside: Known =
                others.filter_map(|other| all.get(&other.vni)).flat_map(|it| it.names.here.clone()).collect();
            let Some(wanted) = all.get_mut(&interface.vni) else { continue };
            wanted.names.beside.extend(interface.addresses.iter().map(|address| (*address, beside.clone())));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use fabric::model::NetworkRecord;

    use super::*;

    fn neighbour(n: u8, labels: &[(&str, &str)], runs: bool) -> Neighbour {
        Neighbour {
            machine: MachineId([n; 16]),
            name: format!("m{n}").parse().unwrap(),
            labels: labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            addresses: vec![[10, 0, 0, n].into()],
            node: NodeId([1; 32]),
            epoch: 1,
            previous: None,
            runs,
        }
    }

    /// A network with the service `web`, which has the address 10.0.0.200 and the alias `www`.
    fn plan(neighbours: Vec<Neighbour>) -> NetworkPlan {
        let network = NetworkRecord {
            vni: Vni::new(1).unwrap(),
            tenant: "acme".parse().unwrap(),
            name: "lan".parse().unwrap(),
            subnets: vec!["10.0.0.0/24".parse().unwrap()],
            mtu: None,
            firewall: vec![],
            assigned: vec![0],
            created_ms: 0,
            revision: 1,
        };
        let labels = neighbour(0, &[("service", "web"), ("aliases", "www")], true).labels;
        let services = vec![Served { name: "web".parse().unwrap(), labels, addresses: vec![[10, 0, 0, 200].into()] }];
        NetworkPlan::of(
            &NetworkView { neighbours, services, ..NetworkView::empty(network) },
            NodeId([2; 32]),
            &BTreeMap::new(),
        )
    }

    #[test]
    fn the_names_of_a_service_lead_to_its_own_address_and_others_to_machines() {
        let web = [("service", "Web"), ("aliases", "www,old")];
        let db = neighbour(4, &[("service", "db")], true);
        let plan = plan(vec![neighbour(2, &web, true), neighbour(3, &web, false), db]);
        let found = |names: &Names, name: &str| -> Vec<String> {
            names.here.get(name).into_iter().flatten().map(IpAddr::to_string).collect()
        };
        let names = ["web", "www", "old", "tasks.web", "db", "tasks.db", "m3"];
        let expected = ["10.0.0.200", "10.0.0.200", "10.0.0.2", "10.0.0.2", "10.0.0.4", "10.0.0.4", "10.0.0.3"];
        assert_eq!(names.map(|name| found(&plan.names, name)), expected.map(|ip| vec![ip.to_owned()]));
        let own = IpAddr::from([10, 0, 0, 200]);
        assert_eq!(plan.names.owners[&own], "web");
        assert!(plan.serving().services.contains(&own));
        let machines = plan.services[0].machines.iter().map(|it| (it.machine.0[0], it.is_open));
        assert_eq!(machines.collect::<Vec<_>>(), [(2, true), (3, false)]);
        assert_eq!(found(&plan.names_of_machines(), "web"), ["10.0.0.2"], "where the host cannot lead there");
    }

    #[test]
    fn a_service_has_its_address_while_it_has_no_machines() {
        let plan = plan(vec![]);
        assert_eq!((plan.names.here.len(), plan.services[0].machines.len()), (2, 0));
        assert!(plan.names_of_machines().here.is_empty());
    }
}
