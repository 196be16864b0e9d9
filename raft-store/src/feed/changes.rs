//! The keys that differ between two states. Computed once, and shared by the deltas of all nodes.

use fabric::model::{Desired, MachineRecord, Name, Vni};
use fabric::{MachineId, NodeId};

use super::{FeedView, LedgerMember};
use crate::command::PolicyKind;
use crate::state::{State, Topic, changed_records};

/// The input of all views at one log position. It shares unchanged records with the live state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Checkpoint {
    /// Cluster epoch and log index.
    pub(crate) at: (u64, u64),
    pub(crate) state: State,
    pub(crate) members: Vec<LedgerMember>,
    pub(crate) witnesses: Vec<NodeId>,
}

impl Checkpoint {
    pub(crate) fn view(&self, node: NodeId) -> FeedView {
        let view = FeedView::from_state(&self.state, node, self.at, self.members.clone());
        FeedView { witnesses: self.witnesses.clone(), ..view }
    }

    /// Whether a delta can lead to `newer`. A new epoch replaces the log, and a new feature level changes the views.
    pub(crate) fn precedes(&self, newer: &Checkpoint) -> bool {
        self.at.0 == newer.at.0
            && self.at.1 <= newer.at.1
            && self.state.settings.feature_level == newer.state.settings.feature_level
    }
}

/// All lists are sorted.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    topics: Vec<Topic>,
    /// Changed machines, and those whose service has changed the traffic that they get.
    pub(super) machines: Vec<MachineId>,
    /// `machines` by network.
    interfaces: Vec<(Vni, MachineId)>,
    /// Changed services, and the services of changed machines.
    pub(super) services: Vec<(Name, Name)>,
    /// Whether the bounds of any tenant may differ.
    pub(super) affects_bounds: bool,
    /// Whether a setting differs that all views contain.
    pub(super) affects_all: bool,
}

impl Changes {
    pub(crate) fn between(base: &Checkpoint, head: &Checkpoint) -> Self {
        let (old, new) = (&base.state, &head.state);
        let (before, after) = (&old.settings.extension, &new.settings.extension);
        let mut changes = Changes {
            topics: new.topics_since(old),
            affects_bounds: old.tenant_policies != new.tenant_policies || policies_differ(old, new, PolicyKind::Budget),
            affects_all: before.roles != after.roles || before.time_corrections != after.time_corrections,
            ..Changes::default()
        };
        for topic in &changes.topics {
            let Topic::Machine(id) = topic else { continue };
            changes.machines.push(*id);
            let service = new.index.machine_services.get(id).or_else(|| old.index.machine_services.get(id));
            changes.services.extend(service.cloned());
        }
        for (before, after) in changed_records(&old.services, &new.services) {
            let Some(service) = after.or(before) else { continue };
            changes.services.push((service.tenant.clone(), service.name.clone()));
            let is_same_share = before.map(|it| it.spec.options.share) == after.map(|it| it.spec.options.share);
            for service in [before, after].into_iter().flatten() {
                let members = service.members.iter().filter(|(_, it)| !is_same_share || it.drain_start_ms.is_some());
                changes.machines.extend(members.map(|(id, _)| *id));
                // The routes of a deleted replica depend on whether its service is dormant.
                let replicas = service.members.keys().filter_map(|id| new.machines.get(id));
                changes.machines.extend(replicas.filter(|it| it.desired == Desired::Deleted).map(|it| it.id));
                changes.machines.extend(service.options.evictions.iter().map(|it| it.machine));
            }
        }
        changes.machines.sort();
        changes.machines.dedup();
        changes.services.sort();
        changes.services.dedup();
        let mut interfaces = Vec::new();
        for machine in changes.machines_of(old).chain(changes.machines_of(new)) {
            interfaces.extend(machine.interfaces.iter().map(|interface| (interface.vni, machine.id)));
        }
        interfaces.sort();
        interfaces.dedup();
        Changes { interfaces, ..changes }
    }

    pub(super) fn contains(&self, topic: Topic) -> bool {
        self.topics.binary_search(&topic).is_ok()
    }

    pub(super) fn affects_networks(&self) -> bool {
        self.topics.iter().any(|topic| matches!(topic, Topic::Network(_)))
    }

    /// The records that the changed machines have in `state`.
    pub(super) fn machines_of<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a MachineRecord> {
        self.machines.iter().filter_map(|id| state.machines.get(id))
    }

    /// The changed machines that are or were attached to a network.
    pub(super) fn machines_in(&self, vni: Vni) -> impl Iterator<Item = &MachineId> {
        let first = self.interfaces.partition_point(|(other, _)| *other < vni);
        self.interfaces[first..].iter().take_while(move |(other, _)| *other == vni).map(|(_, id)| id)
    }
}

pub(super) fn policies_differ(old: &State, new: &State, kind: PolicyKind) -> bool {
    changed_records(&old.policies, &new.policies).any(|(old, new)| new.or(old).is_some_and(|it| it.key.kind == kind))
}
