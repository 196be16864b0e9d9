//! Finds what differs between two states, so that each background loop wakes only for the records that it reads.
//!
//! Commands do not report their changes, so none can forget one. States share their unchanged tree nodes, which makes a
//! comparison cost O(log n) per changed record. A topic may be reported without a change, but never the reverse.

use fabric::model::{Desired, MachineRecord, Name, NetworkRecord, ServiceRecord, Vni, VolumeRecord};
use fabric::{MachineId, NodeId};

use super::index::reserved_nodes;
use super::table::changed_records;
use super::volumes::holder_nodes;
use super::{PolicyRecord, Settings, State};
use crate::command::PolicyKind;

/// A part of the ledger that has its own revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// Every entry, even one that changes no record.
    Any,
    /// Excludes the log position, the time and the counters.
    Settings,
    Cas,
    /// Includes absences, former nodes and Raft membership.
    Nodes,
    Tombstones,
    Tokens,
    /// Includes tenant policies and budgets.
    Tenants,
    Images,
    Networks,
    Machines,
    Services,
    Volumes,
    /// Includes ACME accounts.
    Certificates,
    Secrets,
    Alerts,
    /// Members and API tokens.
    Access,
    Deployments,
    Domains,
    Policies,
    Metering,
    Audit,
    /// All machines except those that are stopped and have no node.
    Placements,
    /// The machines that belong to a service.
    Replicas,
    /// Published ports, their owners, and the ports of the ingress.
    Ports,
    /// See [`crate::feed::IngressView`].
    Ingress,
    /// See [`super::ImageUses`].
    ImageUse,
    /// A node's record, its machines and VPN clients, the volumes that it stores or mounts, and their users.
    Node(NodeId),
    /// A network's [`crate::feed::NetworkView`].
    Network(Vni),
    Machine(MachineId),
}

/// The machines and services that differ between two states, sorted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangedMembers {
    /// Includes VPN clients, and replicas that began or ceased to drain.
    pub machines: Vec<MachineId>,
    /// By (tenant, name). Includes the services of changed machines.
    pub services: Vec<(Name, Name)>,
}

impl ChangedMembers {
    pub(crate) fn sorted(mut self) -> Self {
        self.machines.sort();
        self.machines.dedup();
        self.services.sort();
        self.services.dedup();
        self
    }
}

impl State {
    /// A clone for later comparisons. Omits the audit and idempotency records, which each write would have to copy.
    pub fn baseline(&self) -> State {
        State { index: self.index.clone(), ..self.clone_tables() }
    }

    /// The topics that differ from `before`, sorted. Excludes [`Topic::Any`] and [`Topic::ImageUse`].
    pub fn topics_since(&self, before: &State) -> Vec<Topic> {
        let mut topics = changed_tables(before, self);
        if [Topic::Settings, Topic::Nodes, Topic::Tenants].iter().any(|topic| topics.contains(topic)) {
            topics.push(Topic::Ports);
        }
        if [Topic::Settings, Topic::Tenants, Topic::Certificates, Topic::Domains].iter().any(|it| topics.contains(it)) {
            topics.push(Topic::Ingress);
        }
        if before.settings.feature_level != self.settings.feature_level {
            // The layout of a network's view depends on the feature level.
            topics.extend(self.networks.keys().copied().map(Topic::Network));
        }
        let states = [before, self];
        // The old and the new record are each looked up in their own state.
        macro_rules! visit {
            ($changes:expr, |$state:pat_param, $record:ident| $body:expr) => {
                for (old, new) in $changes {
                    for ($state, record) in [(before, old), (self, new)] {
                        if let Some($record) = record {
                            $body;
                        }
                    }
                }
            };
        }
        visit!(changed_records(&before.nodes, &self.nodes), |_, it| topics.push(Topic::Node(it.id)));
        visit!(changed_records(&before.tombstones, &self.tombstones), |_, it| topics.push(Topic::Node(it.node)));
        let placements = changed_records(&before.placement_revisions, &self.placement_revisions);
        visit!(placements, |_, it| topics.push(Topic::Node(it.node)));
        visit!(self.machines.changes_since(&before.machines), |state, it| machine_topics(state, it, &mut topics));
        visit!(changed_records(&before.volumes, &self.volumes), |state, it| volume_topics(state, it, &mut topics));
        visit!(changed_records(&before.policies, &self.policies), |state, it| policy_topics(state, it, &mut topics));
        visit!(changed_records(&before.services, &self.services), |state, service| {
            topics.extend(service.options.addresses.keys().copied().map(Topic::Network));
            // Machines of an earlier version may have domains, which the service's traffic share also applies to.
            topics.extend((has_domains(service) || service.spec.options.share.is_some()).then_some(Topic::Ingress));
            if !self.services.contains_key(&(service.tenant.clone(), service.name.clone())) {
                // Machines that were already being deleted are unchanged, but lose the service's sources and sites.
                let members = service.members.keys().filter_map(|id| state.machines.get(id));
                topics.extend(members.filter(|it| !it.spec.options.domains.is_empty()).map(|_| Topic::Ingress));
            }
            for machine in drain_changes(states, service).filter_map(|id| state.machines.get(&id)) {
                traffic_topics(machine, true, &mut topics);
            }
        });
        for (old, new) in changed_records(&before.networks, &self.networks) {
            if !old.zip(new).is_some_and(|(old, new)| has_same_config(old, new)) {
                topics.extend(old.or(new).map(|network| Topic::Network(network.vni)));
            }
        }
        sort_topics(&mut topics);
        for at in 0..topics.len() {
            let Topic::Network(vni) = topics[at] else { continue };
            for state in states {
                let Some(network) = state.networks.get(&vni) else { continue };
                topics.extend(state.peered_networks(network).map(|peer| Topic::Network(peer.vni)));
            }
        }
        sort_topics(&mut topics);
        topics
    }

    /// The machines and services that differ from `before`.
    pub fn members_changed_since(&self, before: &State) -> ChangedMembers {
        let (mut changed, states) = (ChangedMembers::default(), [before, self]);
        for machine in self.machines.changes_since(&before.machines).filter_map(|(old, new)| old.or(new)) {
            changed.machines.push(machine.id);
            changed.services.extend(self.index.machine_services.get(&machine.id).cloned());
        }
        for service in changed_records(&before.services, &self.services).flat_map(|(old, new)| [old, new]).flatten() {
            changed.services.push((service.tenant.clone(), service.name.clone()));
            changed.machines.extend(drain_changes(states, service));
        }
        for policy in changed_records(&before.policies, &self.policies).flat_map(|(old, new)| [old, new]).flatten() {
            changed.machines.extend(policy.client().map(|client| client.id()));
        }
        changed.sorted()
    }
}

fn sort_topics(topics: &mut Vec<Topic>) {
    topics.sort();
    topics.dedup();
}

fn changed_tables(before: &State, after: &State) -> Vec<Topic> {
    let mut topics = Vec::new();
    macro_rules! compare {
        ($($topic:ident: $($table:ident),+;)*) => {
            // Every field is listed, so that a new table does not compile until it has a topic.
            let State {
                $($($table,)+)*
                settings: _, metering: _, audit: _, placement_revisions: _,
                idempotency: _, idempotency_order: _, index: _,
            } = after;
            $(if $(!$table.ptr_eq(&before.$table))||+ {
                topics.push(Topic::$topic);
            })*
        };
    }
    compare! {
        Cas: cas;
        Nodes: nodes, absences, former_nodes;
        Tombstones: tombstones;
        Tokens: tokens;
        Tenants: tenants, tenant_policies;
        Images: images, image_variants;
        Networks: networks;
        Machines: machines;
        Services: services;
        Volumes: volumes, volume_origins;
        Certificates: certificates, acme_accounts;
        Secrets: secrets, secret_keys;
        Alerts: alerts;
        Access: members, api_tokens;
        Deployments: deployments;
        Domains: domains;
        Policies: policies;
    }
    let (old, new) = (&before.settings, &after.settings);
    let identity = |settings: &Settings| (settings.cluster_id, settings.epoch, settings.feature_level);
    topics.extend((identity(old) != identity(new) || old.extension != new.extension).then_some(Topic::Settings));
    topics.extend((old.extension.architectures != new.extension.architectures).then_some(Topic::Nodes));
    topics.extend((old.audit_head != new.audit_head).then_some(Topic::Audit));
    let (old, new) = (&before.metering, &after.metering);
    let is_same = old.lines.ptr_eq(&new.lines)
        && old.last_batches.ptr_eq(&new.last_batches)
        && old.payers.ptr_eq(&new.payers)
        && old.undelivered.len() == new.undelivered.len()
        && old.acme_orders == new.acme_orders;
    topics.extend((!is_same).then_some(Topic::Metering));
    topics
}

/// Ignores the address allocator, which advances with every new machine.
fn has_same_config(old: &NetworkRecord, new: &NetworkRecord) -> bool {
    let NetworkRecord { vni, tenant, name, subnets, mtu, firewall, created_ms, revision, last_assigned: _ } = old;
    (vni, tenant, name, created_ms) == (&new.vni, &new.tenant, &new.name, &new.created_ms)
        && (subnets, mtu, firewall, revision) == (&new.subnets, &new.mtu, &new.firewall, &new.revision)
}

/// The draining machines of `service` that drain in only one of the states.
fn drain_changes<'a>(states: [&'a State; 2], service: &'a ServiceRecord) -> impl Iterator<Item = MachineId> + 'a {
    let retired = service.members.iter().filter(|(_, member)| member.drain_start_ms.is_some()).map(|(id, _)| *id);
    let candidates = retired.chain(service.options.evictions.iter().map(|eviction| eviction.machine));
    candidates.filter(move |id| states[0].is_machine_draining(*id) != states[1].is_machine_draining(*id))
}

fn has_domains(service: &ServiceRecord) -> bool {
    !service.spec.machine.options.domains.is_empty()
}

fn machine_topics(state: &State, machine: &MachineRecord, topics: &mut Vec<Topic>) {
    let service = state.service_of(machine.id);
    let (is_placed, is_replica) = (machine.placement.is_some(), service.is_some());
    topics.extend(service.is_some_and(has_domains).then_some(Topic::Ingress));
    topics.push(Topic::Machine(machine.id));
    topics.extend((is_placed || machine.desired != Desired::Stopped).then_some(Topic::Placements));
    topics.extend(is_replica.then_some(Topic::Replicas));
    owner_topics(machine, topics);
    // A replica without a node still keeps its service attached to a network.
    traffic_topics(machine, is_placed || is_replica, topics);
    // A machine uses a detached volume until it returns its lease waiver.
    let detached = machine.spec.options.history.detached_volumes().iter();
    let detached = detached.filter_map(|name| state.volume_by_name(&machine.tenant, name));
    for volume in state.mounts_of(machine).map(|(_, volume)| volume).chain(detached) {
        topics.extend(holder_nodes(volume).map(Topic::Node));
    }
}

fn owner_topics(machine: &MachineRecord, topics: &mut Vec<Topic>) {
    if let Some(placement) = &machine.placement {
        topics.extend(reserved_nodes(placement).chain([placement.node]).map(Topic::Node));
    }
}

fn traffic_topics(machine: &MachineRecord, affects_networks: bool, topics: &mut Vec<Topic>) {
    topics.extend(machine.spec.ports().next().map(|_| Topic::Ports));
    topics.extend(machine.spec.options.domains.first().map(|_| Topic::Ingress));
    if affects_networks {
        topics.extend(machine.interfaces.iter().map(|interface| Topic::Network(interface.vni)));
    }
}

fn volume_topics(state: &State, volume: &VolumeRecord, topics: &mut Vec<Topic>) {
    topics.extend(holder_nodes(volume).map(Topic::Node));
    for user in state.users_of(volume) {
        owner_topics(user, topics);
    }
}

fn policy_topics(state: &State, record: &PolicyRecord, topics: &mut Vec<Topic>) {
    topics.extend((record.key.kind == PolicyKind::Budget).then_some(Topic::Tenants));
    topics.extend((record.key.kind == PolicyKind::IngressLogin || record.key.kind.is_site()).then_some(Topic::Ingress));
    topics.extend(record.client().and_then(|client| client.gateways.first()).copied().map(Topic::Node));
    let network: Option<Name> = match record.key.kind {
        PolicyKind::Routes | PolicyKind::Lan => record.key.name.parse().ok(),
        _ => record.attachment().map(|(network, _)| network.clone()),
    };
    if let (Some(tenant), Some(name)) = (&record.key.tenant, &network) {
        topics.extend(state.network_by_name(tenant, name).map(|network| Topic::Network(network.vni)));
    }
}
