//! Decides which networks a node needs, with which machines and rules. Pure.

use std::collections::{BTreeMap, BTreeSet};

use fabric::compact::CompactCollect;
use fabric::ids::{MachineId, NodeId};
pub(crate) use fabric::model::MTU;
use fabric::model::{Labels, Mac, MachineRecord, SERVICE_LABEL, Vni};
use netvirt::directory::{Endpoint, Network, RoutedEndpoint, Routes, Tenant};
use netvirt::dns::{DnsZone, HostTable, TASKS_LABEL};
use netvirt::switch::{EgressPolicy, LabelsByAddress, MachineFirewall, Port, Service, ServiceMachine};
use raft_store::feed::{FeedView, Neighbour, NetworkService, NetworkView};
use smartnode_settings::ALIASES_LABEL;

/// A machine's service name and aliases, in lower case.
pub(crate) fn service_aliases(labels: &Labels) -> impl Iterator<Item = String> {
    let aliases = labels.get(ALIASES_LABEL).into_iter().flat_map(|aliases| aliases.split(','));
    let names = labels.get(SERVICE_LABEL).map(String::as_str).into_iter().chain(aliases);
    names.map(|name| name.trim().to_ascii_lowercase()).filter(|name| !name.is_empty())
}

/// The desired state of one network on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NetworkPlan {
    pub network: Network,
    /// All machines in the network, on any node.
    pub endpoints: Vec<Endpoint>,
    /// Local machines and VPN clients, with their firewall rules.
    pub local_ports: Vec<MachineFirewall>,
    /// Machine labels by address, for rules that match labels.
    pub labels_by_address: LabelsByAddress,
    /// Services that have their own addresses in the network.
    pub services: Vec<Service>,
    pub routes: Routes,
    /// The DNS names that machines can resolve.
    pub dns_zone: DnsZone,
    /// Whether any local machine may use the API.
    pub serves_api: bool,
    /// Egress restrictions.
    pub egress: EgressPolicy,
}

impl NetworkPlan {
    fn from_view(view: &NetworkView, me: NodeId, local: &BTreeMap<MachineId, &MachineRecord>) -> Self {
        let mut plan = Self::without_routes(view, me, local);
        plan.network.lan_interface.clone_from(&view.extras.lan);
        for other in &view.routed {
            let peer = Self::without_routes(other, me, &BTreeMap::new());
            let (vni, same_tenant) = (other.network.vni, other.network.tenant == view.network.tenant);
            plan.routes.subnets.extend(&other.network.subnets);
            for Endpoint { addresses, mac, node, epoch, .. } in peer.endpoints {
                plan.routes
                    .endpoints
                    .extend(addresses.into_iter().map(|ip| (ip, RoutedEndpoint { vni, mac, node, epoch })));
            }
            plan.services.extend(peer.services);
            // Import DNS names and labels only from the same tenant. Another tenant could otherwise inject names, or
            // labels that match this network's firewall rules.
            if same_tenant {
                plan.labels_by_address.extend(peer.labels_by_address);
                peer.dns_zone
                    .hosts
                    .into_iter()
                    .for_each(|(name, ips)| _ = plan.dns_zone.hosts.entry(name).or_insert(ips));
            }
        }
        plan
    }

    fn without_routes(view: &NetworkView, me: NodeId, local: &BTreeMap<MachineId, &MachineRecord>) -> Self {
        let NetworkView { network, neighbours, services, extras: extension, .. } = view;
        let vni = network.vni;
        let endpoint = |neighbour: &Neighbour| Endpoint {
            machine: neighbour.machine,
            mac: Mac::for_interface(neighbour.machine, vni),
            addresses: neighbour.addresses.clone(),
            node: neighbour.node,
            epoch: neighbour.epoch,
            previous: neighbour.previous,
        };
        let endpoints: Vec<Endpoint> = neighbours.iter().map(endpoint).collect();
        let local_ports =
            endpoints.iter().filter(|it| it.node == me).map(|Endpoint { machine, mac, addresses, .. }| {
                let own = local.get(machine).into_iter().flat_map(|machine| &machine.spec.firewall);
                let port = Port { machine: *machine, mac: *mac, addresses: addresses.clone() };
                MachineFirewall { port, rules: own.chain(&network.firewall).cloned().collect() }
            });
        let floating = extension.floating.iter().map(|(name, it)| (name.clone(), it.addresses.clone()));
        let labels = |n: &Neighbour| {
            let labels = n.labels.clone();
            let own = Mac::for_interface(n.machine, vni).link_local().into();
            n.addresses.iter().copied().chain([own]).map(move |address| (address, labels.clone())).collect::<Vec<_>>()
        };
        let machine_names = |n: &Neighbour| {
            let name = n.name.to_string();
            n.addresses.iter().map(move |address| (*address, name.clone())).collect::<Vec<_>>()
        };
        let service_names = |service: &NetworkService| {
            let name = service.name.to_string();
            service.addresses.iter().map(move |address| (*address, name.clone())).collect::<Vec<_>>()
        };
        NetworkPlan {
            network: Network::new(
                vni,
                Tenant::from_name(network.tenant.as_str()),
                network.subnets.clone(),
                network.mtu.unwrap_or(MTU),
            ),
            local_ports: local_ports.collect(),
            labels_by_address: neighbours.iter().flat_map(labels).compact_collect(),
            services: services_with_backends(services, neighbours).into_iter().chain(floating_services(view)).collect(),
            routes: Routes::default(),
            dns_zone: DnsZone {
                tenant: network.tenant.to_string(),
                subnets: network.subnets.clone(),
                hosts: floating.chain(dns_records(services, neighbours)).compact_collect(),
                names_by_ip: neighbours
                    .iter()
                    .flat_map(machine_names)
                    .chain(services.iter().flat_map(service_names))
                    .compact_collect(),
                other_networks: BTreeMap::new(),
            },
            serves_api: endpoints
                .iter()
                .any(|it| local.get(&it.machine).is_some_and(|machine| machine.spec.options.api)),
            egress: EgressPolicy { tenant: Some(network.tenant.clone()), ..EgressPolicy::default() },
            endpoints,
        }
    }

    pub(crate) fn empty(network: Network) -> Self {
        let (endpoints, local_ports, tagged, services, routes, names, egress) = Default::default();
        NetworkPlan {
            network,
            endpoints,
            local_ports,
            labels_by_address: tagged,
            services,
            routes,
            dns_zone: names,
            serves_api: false,
            egress,
        }
    }

    /// The ports of this node's machines.
    pub(crate) fn ports(&self) -> Vec<Port> {
        self.local_ports.iter().map(|firewall| firewall.port.clone()).collect()
    }

    /// The network with the addresses of its services, and its routes.
    pub(crate) fn full_network(&self) -> Network {
        let mut network = self.network.clone();
        network.service_ips = self.services.iter().flat_map(|service| &service.addresses).copied().compact_collect();
        network.routes.clone_from(&self.routes);
        network
    }

    /// Fallback for a host that cannot load-balance: service names resolve to machine addresses.
    pub(crate) fn fallback_dns_zone(&self) -> DnsZone {
        let (mut names, service_ips) = (self.dns_zone.clone(), self.full_network().service_ips);
        for (name, addresses) in &mut names.hosts {
            if addresses.iter().any(|address| service_ips.contains(address)) {
                *addresses = self.dns_zone.hosts.get(&format!("{TASKS_LABEL}.{name}")).cloned().unwrap_or_default();
            }
        }
        names.hosts.retain(|_, addresses| !addresses.is_empty());
        names
    }
}

/// The service that a machine belongs to by its label, in lower case.
fn service_of(neighbour: &Neighbour) -> Option<String> {
    Some(neighbour.labels.get(SERVICE_LABEL)?.trim().to_ascii_lowercase())
}

/// Pairs each service with its machines in the network. Stopped and unready machines are included but get no new
/// connections.
fn services_with_backends(services: &[NetworkService], neighbours: &[Neighbour]) -> Vec<Service> {
    let mut machines: BTreeMap<String, Vec<ServiceMachine>> =
        services.iter().map(|service| (service.name.to_string(), Vec::new())).compact_collect();
    for neighbour in neighbours {
        if let Some(machines) = service_of(neighbour).and_then(|service| machines.get_mut(&service)) {
            let (machine, addresses, is_open) = (neighbour.machine, neighbour.addresses.clone(), neighbour.is_running);
            machines.push(ServiceMachine { machine, addresses, is_accepting: is_open });
        }
    }
    let build = |service: &NetworkService| Service {
        addresses: service.addresses.clone(),
        machines: machines.remove(service.name.as_str()).unwrap_or_default(),
    };
    services.iter().map(build).collect()
}

/// Models each floating address as a service whose only backend is the first running machine on its list. Connections
/// to the other machines are closed, so that only one serves the address at a time.
fn floating_services(view: &NetworkView) -> impl Iterator<Item = Service> {
    view.extras.floating.iter().map(|(_, floating)| {
        let running = |name: &fabric::model::Name| view.neighbours.iter().find(|it| it.name == *name && it.is_running);
        let first = floating.machines.iter().find_map(running);
        let machine = first.map(|it| {
            let mut id = it.machine;
            let digest = fabric::ids::Digest::of(format!("{id} {:?}", floating.addresses).as_bytes());
            id.0.copy_from_slice(&digest.0[..16]);
            ServiceMachine { machine: id, addresses: it.addresses.clone(), is_accepting: true }
        });
        Service { addresses: floating.addresses.clone(), machines: machine.into_iter().collect() }
    })
}

/// Builds the DNS records. A service's names resolve to its own address, or to its running machines if it has none. A
/// machine name takes precedence over a service name.
fn dns_records(services: &[NetworkService], neighbours: &[Neighbour]) -> HostTable {
    let (mut records, mut names_of) = (HostTable::new(), BTreeMap::new());
    for service in services {
        let names: BTreeSet<String> = service_aliases(&service.labels).collect();
        for name in &names {
            records.entry(name.clone()).or_default().extend(&service.addresses);
        }
        names_of.insert(service.name.to_string(), names);
    }
    for neighbour in neighbours.iter().filter(|neighbour| neighbour.is_running) {
        let service_names = service_of(neighbour).and_then(|service| names_of.get(&service));
        for name in service_aliases(&neighbour.labels).collect::<BTreeSet<_>>() {
            records.entry(format!("{TASKS_LABEL}.{name}")).or_default().extend(&neighbour.addresses);
            if service_names.is_none_or(|names| !names.contains(&name)) {
                records.entry(name).or_default().extend(&neighbour.addresses);
            }
        }
    }
    records.extend(neighbours.iter().map(|neighbour| (neighbour.name.to_string(), neighbour.addresses.clone())));
    records
}

/// Plans the networks in which `me` owns machines or serves VPN clients.
pub(crate) fn plan_networks(view: &FeedView, me: NodeId) -> BTreeMap<Vni, NetworkPlan> {
    let owned = |machine: &&MachineRecord| machine.placement.is_some_and(|placement| placement.node == me);
    let local: BTreeMap<_, _> =
        view.machines.iter().filter(owned).map(|machine| (machine.id, machine)).compact_collect();
    let plans = view.networks.iter().map(|network| (network.network.vni, NetworkPlan::from_view(network, me, &local)));
    // A migrating VM is paused while it is attached at the destination, so open its networks in advance.
    let is_incoming = |it: &&MachineRecord| {
        it.spec.options.is_vm()
            && it.placement.and_then(|placement| placement.active_move).is_some_and(|to| to.to == me)
    };
    let incoming: BTreeSet<Vni> =
        view.machines.iter().filter(is_incoming).flat_map(|it| &it.interfaces).map(|it| it.vni).compact_collect();
    let mut plans: BTreeMap<Vni, NetworkPlan> =
        plans.filter(|(vni, wanted)| !wanted.local_ports.is_empty() || incoming.contains(vni)).compact_collect();
    for bounds in view.bounds.values() {
        let mut own: Vec<_> =
            plans.values_mut().filter(|plan| plan.dns_zone.tenant == bounds.tenant.as_str()).collect();
        let traffic_bytes = bounds.traffic_bytes.and_then(|bytes| bytes.checked_div(own.len() as u64));
        let egress = EgressPolicy {
            tenant: Some(bounds.tenant.clone()),
            is_restricted: bounds.is_restricted,
            allowed_ranges: bounds.allowed_ranges.clone(),
            traffic_bytes,
        };
        own.iter_mut().for_each(|plan| plan.egress = egress.clone());
    }
    // A machine in several networks can resolve names from all of them, whichever network's DNS server it queries.
    for machine in local.values().filter(|machine| machine.interfaces.len() > 1) {
        for interface in &machine.interfaces {
            let others = machine.interfaces.iter().filter(|other| other.vni != interface.vni);
            let other_names: HostTable = others
                .filter_map(|other| plans.get(&other.vni))
                .flat_map(|it| it.dns_zone.hosts.clone())
                .compact_collect();
            let Some(wanted) = plans.get_mut(&interface.vni) else { continue };
            wanted
                .dns_zone
                .other_networks
                .extend(interface.addresses.iter().map(|address| (*address, other_names.clone())));
        }
    }
    plans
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
            is_running: runs,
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
            last_assigned: vec![0],
            created_ms: 0,
            revision: 1,
        };
        let labels = neighbour(0, &[("service", "web"), ("aliases", "www")], true).labels;
        let services =
            vec![NetworkService { name: "web".parse().unwrap(), labels, addresses: vec![[10, 0, 0, 200].into()] }];
        NetworkPlan::from_view(
            &NetworkView { neighbours, services, ..NetworkView::empty(network) },
            NodeId([2; 32]),
            &BTreeMap::new(),
        )
    }

    #[test]
    fn service_names_resolve_to_service_address() {
        let web = [("service", "Web"), ("aliases", "www,old")];
        let db = neighbour(4, &[("service", "db")], true);
        let plan = plan(vec![neighbour(2, &web, true), neighbour(3, &web, false), db]);
        let resolve = |names: &DnsZone, name: &str| -> Vec<String> {
            names.hosts.get(name).into_iter().flatten().map(IpAddr::to_string).collect()
        };
        let names = ["web", "www", "old", "tasks.web", "db", "tasks.db", "m3"];
        let expected = ["10.0.0.200", "10.0.0.200", "10.0.0.2", "10.0.0.2", "10.0.0.4", "10.0.0.4", "10.0.0.3"];
        assert_eq!(names.map(|name| resolve(&plan.dns_zone, name)), expected.map(|ip| vec![ip.to_owned()]));
        let own = IpAddr::from([10, 0, 0, 200]);
        assert_eq!(plan.dns_zone.names_by_ip[&own], "web");
        assert!(plan.full_network().service_ips.contains(&own));
        let machines = plan.services[0].machines.iter().map(|it| (it.machine.0[0], it.is_accepting));
        assert_eq!(machines.collect::<Vec<_>>(), [(2, true), (3, false)]);
        assert_eq!(resolve(&plan.fallback_dns_zone(), "web"), ["10.0.0.2"], "where the host cannot lead there");
    }

    #[test]
    fn a_service_has_its_address_while_it_has_no_machines() {
        let plan = plan(vec![]);
        assert_eq!((plan.dns_zone.hosts.len(), plan.services[0].machines.len()), (2, 0));
        assert!(plan.fallback_dns_zone().hosts.is_empty());
    }
}
