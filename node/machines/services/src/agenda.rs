//! Selects the services that a reconcile pass visits. A service that is stable costs nothing. Pure.

use std::collections::{BTreeMap, BTreeSet};

use fabric::NodeId;
use fabric::model::Name;
use raft_store::state::State;

/// Tenant and name of a service.
pub(crate) type ServiceKey = (Name, Name);

/// When a service needs another visit, even if neither it nor one of its machines changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Revisit {
    pub every_pass: bool,
    pub every_sweep: bool,
    /// Whenever the eligibility of nodes may have changed.
    pub on_node_change: bool,
    /// In the first pass from this cluster time.
    pub at_ms: Option<u64>,
}

impl Revisit {
    fn triggers(self) -> impl Iterator<Item = Trigger> {
        let (pass, sweep) = (self.every_pass.then_some(Trigger::Pass), self.every_sweep.then_some(Trigger::Sweep));
        [pass, sweep, self.on_node_change.then_some(Trigger::Nodes), self.at_ms.map(Trigger::Time)]
            .into_iter()
            .flatten()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Trigger {
    Pass,
    Sweep,
    Nodes,
    Time(u64),
}

/// The inputs of a pass, besides the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Pass {
    /// The nodes that share the services.
    pub controllers: BTreeSet<NodeId>,
    /// The revision of the records that decide which nodes are eligible.
    pub nodes_revision: u64,
    pub is_sweep: bool,
    pub now_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Agenda {
    previous: Box<(State, Pass)>,
    revisits: BTreeMap<ServiceKey, Revisit>,
    waiting: BTreeMap<Trigger, BTreeSet<ServiceKey>>,
}

impl Agenda {
    /// The services to visit, including deleted ones. The caller must [`Agenda::schedule`] each of them.
    pub(crate) fn due(&mut self, state: &State, pass: &Pass) -> BTreeSet<ServiceKey> {
        let (before, last) = std::mem::replace(&mut *self.previous, (state.baseline(), pass.clone()));
        let mut due = BTreeSet::new();
        due.extend(state.members_changed_since(&before).services);
        if last.controllers != pass.controllers {
            due.extend(state.services.keys().cloned());
        }
        for (trigger, services) in self.waiting.range(..=Trigger::Time(pass.now_ms)) {
            let has_fired = match trigger {
                Trigger::Pass | Trigger::Time(_) => true,
                Trigger::Sweep => pass.is_sweep,
                Trigger::Nodes => last.nodes_revision != pass.nodes_revision,
            };
            if has_fired {
                due.extend(services.iter().cloned());
            }
        }
        due
    }

    /// Replaces the conditions for a service's next visit.
    pub(crate) fn schedule(&mut self, key: &ServiceKey, revisit: Revisit) {
        for trigger in self.revisits.remove(key).unwrap_or_default().triggers() {
            if self.waiting.get_mut(&trigger).is_some_and(|services| services.remove(key) && services.is_empty()) {
                self.waiting.remove(&trigger);
            }
        }
        for trigger in revisit.triggers() {
            self.waiting.entry(trigger).or_default().insert(key.clone());
            self.revisits.insert(key.clone(), revisit);
        }
    }
}

#[cfg(test)]
mod tests {
    use fabric::model::ServiceSpec;
    use smartnode_cluster::fixtures;

    use super::*;

    fn key(number: usize) -> ServiceKey {
        ("default".parse().unwrap(), format!("s{number}").parse().unwrap())
    }

    /// A state with `count` services, and an agenda that has visited them.
    fn visited(count: usize) -> (State, Agenda) {
        let (mut state, mut agenda) = (State::default(), Agenda::default());
        let mut service = fixtures::service(ServiceSpec::new(fixtures::machine(1, None).spec));
        for number in 0..count {
            service.name = key(number).1;
            state.services.insert(key(number), service.clone());
        }
        assert_eq!(agenda.due(&state, &Pass::default()).len(), count);
        (state, agenda)
    }

    #[test]
    fn a_pass_visits_only_changed_services() {
        for count in [10, 5_000] {
            let (mut state, mut agenda) = visited(count);
            let pass = Pass { is_sweep: true, nodes_revision: 1, now_ms: 1_000, ..Pass::default() };
            assert!(agenda.due(&state, &pass).is_empty());
            state.services.get_mut(&key(3)).unwrap().spec.replicas += 1;
            state.services.remove(&key(7));
            assert_eq!(agenda.due(&state, &pass), BTreeSet::from([key(3), key(7)]));
            let takeover = Pass { controllers: [NodeId([1; 32])].into(), ..pass };
            assert_eq!(agenda.due(&state, &takeover).len(), count - 1);
        }
    }

    #[test]
    fn each_trigger_selects_its_own_services() {
        let (state, mut agenda) = visited(5);
        agenda.schedule(&key(0), Revisit { every_pass: true, ..Revisit::default() });
        agenda.schedule(&key(1), Revisit { every_sweep: true, ..Revisit::default() });
        agenda.schedule(&key(2), Revisit { on_node_change: true, ..Revisit::default() });
        agenda.schedule(&key(3), Revisit { at_ms: Some(50), ..Revisit::default() });
        for (pass, number) in [
            (Pass { now_ms: 49, ..Pass::default() }, 0),
            (Pass { is_sweep: true, ..Pass::default() }, 1),
            (Pass { now_ms: 50, ..Pass::default() }, 3),
            (Pass { nodes_revision: 1, ..Pass::default() }, 2),
        ] {
            assert_eq!(agenda.due(&state, &pass), BTreeSet::from([key(0), key(number)]));
        }
        (0..5).for_each(|number| agenda.schedule(&key(number), Revisit::default()));
        assert!(agenda.waiting.is_empty() && agenda.revisits.is_empty());
    }
}
