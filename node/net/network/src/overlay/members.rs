//! The machines and services of one network, indexed so that a change visits only the service that it concerns. Pure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use fabric::model::{Labels, Name, NetworkRecord, SERVICE_LABEL};
use fabric::{Digest, MachineId, NodeId};
use netvirt::dns::TASKS_LABEL;
use netvirt::switch::{Service, ServiceMachine};
use raft_store::feed::{Neighbour, NetworkExtras, NetworkService, NetworkView};
use raft_store::policies::units::IMPORTED_LABEL;
use raft_store::state::ChangedMembers;
use smartnode_cluster::Health;
use smartnode_settings::ALIASES_LABEL;
use tokio::time::Instant;

use super::readiness::{Rank, WARMUP};

/// A machine's service name and aliases, in lower case.
pub(crate) fn service_aliases(labels: &Labels) -> impl Iterator<Item = String> {
    let aliases = labels.get(ALIASES_LABEL).into_iter().flat_map(|aliases| aliases.split(','));
    let names = labels.get(SERVICE_LABEL).map(String::as_str).into_iter().chain(aliases);
    names.map(|name| name.trim().to_ascii_lowercase()).filter(|name| !name.is_empty())
}

/// The service that a machine belongs to by its label, in lower case.
fn service_of(neighbour: &Neighbour) -> Option<String> {
    Some(neighbour.labels.get(SERVICE_LABEL)?.trim().to_ascii_lowercase())
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Local,
    Address(IpAddr),
    Name(String),
    /// The name or an alias of a service.
    Alias(String),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Service(String),
    Machine(MachineId),
}

#[derive(Debug)]
struct Member {
    neighbour: Neighbour,
    /// When this node saw the machine start. `None` if it ran before the daemon did.
    started_at: Option<Instant>,
    /// Whether the machine gets new connections.
    is_serving: bool,
}

/// The inputs of an update that do not come from the ledger.
pub(super) struct Conditions<'a> {
    pub now: Instant,
    pub health: &'a Health,
    /// The start time of a machine that is first seen running.
    pub start_time: &'a dyn Fn(MachineId) -> Option<Instant>,
}

/// The old and new versions of the members that an update changed.
#[derive(Debug, Default)]
pub(super) struct MemberChanges {
    pub old_machines: Vec<Neighbour>,
    pub new_machines: Vec<Neighbour>,
    pub old_services: Vec<Service>,
    pub new_services: Vec<Service>,
}

#[derive(Debug)]
pub(super) struct Members {
    me: NodeId,
    pub network: NetworkRecord,
    pub extras: NetworkExtras,
    machines: BTreeMap<MachineId, Member>,
    /// Each service with its backends, once they are known.
    services: BTreeMap<String, (NetworkService, Option<Service>)>,
    floating: Vec<Service>,
    index: BTreeSet<(Key, Holder)>,
    /// The ends of warmups, in order.
    warmups: VecDeque<(Instant, MachineId)>,
    /// The services whose backends [`Members::settle`] must choose again.
    outdated: Vec<String>,
    changes: MemberChanges,
    /// Set whenever a DNS response may have changed.
    pub has_new_names: bool,
}

impl Members {
    pub(super) fn new(me: NodeId, network: NetworkRecord) -> Self {
        let (extras, machines, services, floating, index, warmups, outdated, changes) = Default::default();
        Members {
            me,
            network,
            extras,
            machines,
            services,
            floating,
            index,
            warmups,
            outdated,
            changes,
            has_new_names: true,
        }
    }

    /// Adds or replaces the members in `view`, and removes the other members of `changed`.
    pub(super) fn update(&mut self, mut view: NetworkView, changed: &ChangedMembers, conditions: &Conditions<'_>) {
        self.has_new_names = true;
        view.neighbours.sort_by_key(|it| it.machine);
        for id in &changed.machines {
            if view.neighbours.binary_search_by_key(id, |it| it.machine).is_err() {
                self.remove_machine(*id);
            }
        }
        for (_, name) in changed.services.iter().filter(|(tenant, _)| *tenant == view.network.tenant) {
            if view.services.binary_search_by(|it| it.name.cmp(name)).is_err() {
                self.remove_service(name.as_str());
            }
        }
        (self.network, self.extras) = (view.network, view.extras);
        view.neighbours.into_iter().for_each(|neighbour| self.put_machine(neighbour, conditions));
        for service in view.services {
            let name = service.name.to_string();
            if self.services.get(&name).is_none_or(|(known, _)| *known != service) {
                self.remove_service(&name);
                self.index.extend(service_entries(&service));
                self.outdated.push(name.clone());
                self.services.insert(name, (service, None));
            }
        }
    }

    fn put_machine(&mut self, neighbour: Neighbour, conditions: &Conditions<'_>) {
        let (id, known) = (neighbour.machine, self.machines.get(&neighbour.machine));
        let started_at = match known {
            Some(known) if known.neighbour == neighbour => return,
            Some(known) if known.neighbour.is_running => known.started_at,
            _ => (conditions.start_time)(id),
        };
        if let Some(end) = started_at.map(|at| at + WARMUP).filter(|end| neighbour.is_running && *end > conditions.now)
        {
            let at = self.warmups.partition_point(|(other, _)| *other <= end);
            self.warmups.insert(at, (end, id));
        }
        self.remove_machine(id);
        self.index.extend(machine_entries(&neighbour, self.me));
        self.outdated.extend(service_of(&neighbour));
        self.changes.new_machines.push(neighbour.clone());
        self.machines.insert(id, Member { is_serving: neighbour.is_running, neighbour, started_at });
    }

    fn remove_machine(&mut self, id: MachineId) {
        let Some(Member { neighbour, .. }) = self.machines.remove(&id) else { return };
        for entry in machine_entries(&neighbour, self.me) {
            self.index.remove(&entry);
        }
        self.outdated.extend(service_of(&neighbour));
        self.changes.old_machines.push(neighbour);
    }

    fn remove_service(&mut self, name: &str) {
        let Some((service, backends)) = self.services.remove(name) else { return };
        for entry in service_entries(&service) {
            self.index.remove(&entry);
        }
        self.changes.old_services.extend(backends);
    }

    /// Chooses the backends of each service that an update, a change of health since `before` or the end of a warmup
    /// affects. Returns all changes since the previous call.
    pub(super) fn settle(&mut self, before: &Health, conditions: &Conditions<'_>) -> MemberChanges {
        let (nodes, mut machines) = conditions.health.changes_since(before);
        let ended = self.warmups.partition_point(|(end, _)| *end <= conditions.now);
        machines.extend(self.warmups.drain(..ended).map(|(_, id)| id));
        if !nodes.is_empty() {
            machines.extend(self.neighbours().filter(|it| nodes.contains(&it.node)).map(|it| it.machine));
        }
        let mut outdated = std::mem::take(&mut self.outdated);
        outdated.extend(machines.iter().filter_map(|id| service_of(&self.machines.get(id)?.neighbour)));
        outdated.sort();
        outdated.dedup();
        self.has_new_names |= !outdated.is_empty();
        outdated.iter().for_each(|name| self.choose_backends(name, conditions));
        let floating = self.extras.floating.iter();
        let floating: Vec<Service> =
            floating.map(|(_, it)| self.floating_service(&it.addresses, &it.machines, conditions)).collect();
        if floating != self.floating {
            self.changes.new_services.extend_from_slice(&floating);
            self.changes.old_services.extend(std::mem::replace(&mut self.floating, floating));
        }
        std::mem::take(&mut self.changes)
    }

    /// Stopped and unready machines remain backends, so that they keep their connections.
    fn choose_backends(&mut self, name: &str, conditions: &Conditions<'_>) {
        let replicas = self.find_machines(Key::Alias(name.to_owned()));
        let replicas = replicas.filter(|it| service_of(&it.neighbour).as_deref() == Some(name));
        let ranks: Vec<(MachineId, Option<Rank>)> =
            replicas.map(|it| (it.neighbour.machine, it.rank(conditions))).collect();
        let (best, mut machines) = (ranks.iter().filter_map(|(_, rank)| *rank).min(), Vec::new());
        for (machine, rank) in ranks {
            let Some(member) = self.machines.get_mut(&machine) else { continue };
            member.is_serving = rank.zip(best).is_some_and(|(rank, best)| rank.serves_beside(best));
            let addresses = member.neighbour.addresses.clone();
            machines.push(ServiceMachine { machine, addresses, is_accepting: member.is_serving });
        }
        let Some((service, current)) = self.services.get_mut(name) else { return };
        let wanted = Service { addresses: service.addresses.clone(), machines };
        if current.as_ref() != Some(&wanted) {
            self.changes.new_services.push(wanted.clone());
            self.changes.old_services.extend(current.replace(wanted));
        }
    }

    /// Models a floating address as a service whose only backend is the first of the best machines on its list.
    /// Connections to the other machines are closed, so that only one serves the address at a time.
    fn floating_service(&self, addresses: &[IpAddr], names: &[Name], conditions: &Conditions<'_>) -> Service {
        let listed = names.iter().flat_map(|name| self.find_machines(Key::Name(name.to_string())));
        let first = listed.filter(|it| it.is_serving).min_by_key(|it| it.rank(conditions).map(Rank::class));
        let machine = first.map(|Member { neighbour, .. }| {
            let mut id = neighbour.machine;
            let digest = Digest::of(format!("{id} {addresses:?}").as_bytes());
            id.0.copy_from_slice(&digest.0[..16]);
            ServiceMachine { machine: id, addresses: neighbour.addresses.clone(), is_accepting: true }
        });
        Service { addresses: addresses.to_vec(), machines: machine.into_iter().collect() }
    }

    fn find(&self, key: Key) -> impl Iterator<Item = &Holder> {
        let from = self.index.range((key.clone(), Holder::Service(String::new()))..);
        from.take_while(move |(other, _)| *other == key).map(|(_, holder)| holder)
    }

    /// In the order of ids, which is the same on every node.
    fn find_machines(&self, key: Key) -> impl Iterator<Item = &Member> {
        self.find(key).filter_map(move |holder| match holder {
            Holder::Machine(id) => self.machines.get(id),
            Holder::Service(_) => None,
        })
    }

    pub(super) fn neighbours(&self) -> impl Iterator<Item = &Neighbour> {
        self.machines.values().map(|member| &member.neighbour)
    }

    /// This node's machines and VPN clients.
    pub(super) fn local(&self) -> impl Iterator<Item = &Neighbour> {
        self.find_machines(Key::Local).map(|member| &member.neighbour)
    }

    /// All services and floating addresses.
    pub(super) fn services(&self) -> impl Iterator<Item = &Service> {
        self.services.values().filter_map(|(_, backends)| backends.as_ref()).chain(&self.floating)
    }

    /// The recorded start time of a machine; `None` unless it is running.
    pub(super) fn start_time(&self, id: MachineId) -> Option<Option<Instant>> {
        self.machines.get(&id).filter(|it| it.neighbour.is_running).map(|it| it.started_at)
    }

    /// Resolves a DNS name; a machine's name takes precedence. A service's names resolve to its own address, or to its
    /// serving machines if it has none or this host cannot balance it.
    pub(super) fn addresses_of(&self, name: &str, is_balanced: bool) -> Vec<IpAddr> {
        let is_proxy = |it: &Member| it.neighbour.labels.contains_key(IMPORTED_LABEL);
        // A stopped standby yields its name to the proxy that forwards to its primary.
        let keeps_name =
            |it: &&Member| it.neighbour.is_running || !self.find_machines(Key::Alias(name.to_owned())).any(is_proxy);
        if let Some(machine) = self.find_machines(Key::Name(name.to_owned())).next().filter(keeps_name) {
            return machine.neighbour.addresses.clone();
        }
        let mut addresses = self.alias_addresses(name, is_balanced);
        if let Some(service) = name.strip_prefix(TASKS_LABEL).and_then(|rest| rest.strip_prefix('.')) {
            addresses.extend(self.alias_addresses(service, false));
        }
        match self.extras.floating.iter().find(|(own, _)| own == name) {
            Some((_, floating)) if addresses.is_empty() && is_balanced => floating.addresses.clone(),
            _ => addresses,
        }
    }

    /// All names that [`Members::addresses_of`] may resolve, and all addresses that [`Members::name_at`] does.
    pub(super) fn dns_keys(&self) -> (BTreeSet<String>, Vec<IpAddr>) {
        let mut names: BTreeSet<String> = self.extras.floating.iter().map(|(name, _)| name.clone()).collect();
        let mut addresses = Vec::new();
        for (key, _) in &self.index {
            match key {
                Key::Local => {}
                Key::Address(address) => addresses.push(*address),
                Key::Name(name) => names.extend([name.clone()]),
                Key::Alias(alias) => names.extend([alias.clone(), format!("{TASKS_LABEL}.{alias}")]),
            }
        }
        (names, addresses)
    }

    fn alias_addresses(&self, alias: &str, is_balanced: bool) -> Vec<IpAddr> {
        let (mut addresses, mut balanced) = (Vec::<IpAddr>::new(), Vec::<&String>::new());
        // Services sort before machines.
        for holder in self.find(Key::Alias(alias.to_owned())) {
            match holder {
                Holder::Service(name) if is_balanced => {
                    balanced.push(name);
                    addresses.extend_from_slice(&self.services[name].0.addresses);
                }
                Holder::Service(_) => {}
                Holder::Machine(id) => {
                    let Member { neighbour, is_serving, .. } = &self.machines[id];
                    if *is_serving && service_of(neighbour).is_none_or(|own| balanced.iter().all(|it| **it != own)) {
                        addresses.extend_from_slice(&neighbour.addresses);
                    }
                }
            }
        }
        addresses
    }

    /// The name of the machine or service at an address.
    pub(super) fn name_at(&self, address: IpAddr) -> Option<String> {
        Some(match self.find(Key::Address(address)).next()? {
            Holder::Service(name) => name.clone(),
            Holder::Machine(id) => self.machines[id].neighbour.name.to_string(),
        })
    }
}

impl Member {
    /// `None` unless the machine is running.
    fn rank(&self, conditions: &Conditions<'_>) -> Option<Rank> {
        let is_unready = conditions.health.is_unready(self.neighbour.node, self.neighbour.machine);
        self.neighbour.is_running.then(|| Rank::new(is_unready, self.started_at, conditions.now))
    }
}

fn index_entries(holder: &Holder, mut keys: Vec<Key>, labels: &Labels, addresses: &[IpAddr]) -> Vec<(Key, Holder)> {
    keys.extend(service_aliases(labels).map(Key::Alias).chain(addresses.iter().copied().map(Key::Address)));
    keys.into_iter().map(|key| (key, holder.clone())).collect()
}

fn machine_entries(neighbour: &Neighbour, me: NodeId) -> Vec<(Key, Holder)> {
    let mut keys = vec![Key::Name(neighbour.name.to_string())];
    keys.extend((neighbour.node == me).then_some(Key::Local));
    index_entries(&Holder::Machine(neighbour.machine), keys, &neighbour.labels, &neighbour.addresses)
}

fn service_entries(service: &NetworkService) -> Vec<(Key, Holder)> {
    index_entries(&Holder::Service(service.name.to_string()), Vec::new(), &service.labels, &service.addresses)
}
