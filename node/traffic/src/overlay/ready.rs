//! Services whose machines are not all ready: their names and addresses lead to those that are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fabric::ids::{MachineId, NodeId};
use fabric::model::SERVICE_LABEL;
use raft_store::feed::{Neighbour, NetworkView};
use tokio::time::Instant;

/// For this long after its start, a machine gets no connections that another one can take: its program may not listen yet.
const STARTS: Duration = Duration::from_secs(5);
/// Where all machines of a service are that new, those that have started this much after the first one get none.
const LATER: Duration = Duration::from_millis(500);

/// Machines that have started a moment ago, as far as this node can tell.
#[derive(Debug, Default)]
pub struct Newcomers {
    /// The machines that run, and since when; none for those that ran at the first look.
    running: Option<BTreeMap<MachineId, Option<Instant>>>,
}

impl Newcomers {
    /// Looks at all machines.
    fn look<'a>(&mut self, neighbours: impl Iterator<Item = &'a Neighbour>, now: Instant) {
        let before = self.running.take();
        let since = |machine: MachineId| match &before {
            None => None,
            Some(before) => before.get(&machine).copied().unwrap_or(Some(now)),
        };
        let running = neighbours.filter(|neighbour| neighbour.runs).map(|it| (it.machine, since(it.machine)));
        self.running = Some(running.collect());
    }

    /// Takes machines that are not ready out of services that have others, and then those that have just started.
    pub fn prefer_others(
        &mut self,
        networks: &mut [NetworkView],
        now: Instant,
        is_unready: impl Fn(NodeId, MachineId) -> bool,
    ) {
        let all = networks.iter().flat_map(|network| network.routed.iter().chain([network]));
        self.look(all.flat_map(|network| &network.neighbours), now);
        let prefer = |network: &mut NetworkView| {
            prefer_ready(&mut network.neighbours, &is_unready);
            prefer_ready(&mut network.neighbours, |_, machine| self.has(machine, now));
            self.prefer_first(&mut network.neighbours, now);
        };
        for network in networks {
            let mut routed = std::mem::take(&mut network.routed);
            for network in routed.iter_mut().chain([&mut *network]) {
                settle_floating(network, [&is_unready, &|_, machine| self.has(machine, now)]);
                prefer(network);
            }
            network.routed = routed;
        }
    }

    /// Since when a machine runs; none if it ran at the first look.
    fn since(&self, machine: MachineId) -> Option<Instant> {
        self.running.as_ref().and_then(|running| *running.get(&machine)?)
    }

    /// Whether a machine has just started.
    fn has(&self, machine: MachineId, now: Instant) -> bool {
        self.since(machine).is_some_and(|since| now.duration_since(since) < STARTS)
    }

    /// Leaves the first of the machines that have just started, as when one update follows another.
    fn prefer_first(&self, neighbours: &mut [Neighbour], now: Instant) {
        let new = |it: &Neighbour| {
            let since = self.since(it.machine).filter(|_| it.runs && self.has(it.machine, now));
            Some((it.labels.get(SERVICE_LABEL)?.to_ascii_lowercase(), since?))
        };
        let mut first = BTreeMap::new();
        for (service, since) in neighbours.iter().filter_map(new) {
            first.entry(service).and_modify(|first: &mut Instant| *first = since.min(*first)).or_insert(since);
        }
        for neighbour in neighbours {
            neighbour.runs &= new(neighbour).is_none_or(|(service, since)| since < first[&service] + LATER);
        }
    }
}

/// Puts those machines of floating addresses last that are not ready, and before them those that have just started.
fn settle_floating(network: &mut NetworkView, doubts: [&dyn Fn(NodeId, MachineId) -> bool; 2]) {
    for (_, floating) in &mut network.further.floating {
        floating.machines.sort_by_cached_key(|name| {
            let machine = network.neighbours.iter().find(|it| it.name == *name && it.runs);
            machine.map_or([true; 2], |it| doubts.map(|doubt| doubt(it.node, it.machine)))
        });
    }
}

/// Takes machines that are not ready out of a service that has a ready one. Without one they stay: a machine that may
/// answer is better than none.
fn prefer_ready(neighbours: &mut [Neighbour], is_unready: impl Fn(NodeId, MachineId) -> bool) {
    let service = |neighbour: &Neighbour| neighbour.labels.get(SERVICE_LABEL).map(|name| name.to_ascii_lowercase());
    let is_ready = |neighbour: &Neighbour| neighbour.runs && !is_unready(neighbour.node, neighbour.machine);
    let served: BTreeSet<String> =
        neighbours.iter().filter(|neighbour| is_ready(neighbour)).filter_map(service).collect();
    for neighbour in neighbours {
        let is_served = service(neighbour).is_some_and(|name| served.contains(&name));
        neighbour.runs = neighbour.runs && (is_ready(neighbour) || !is_served);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn neighbour(number: u8, service: &str) -> Neighbour {
        Neighbour {
            machine: MachineId([number; 16]),
            name: format!("m{number}").parse().unwrap(),
            labels: [(SERVICE_LABEL.to_owned(), service.to_owned())].into(),
            addresses: vec![],
            node: NodeId([1; 32]),
            epoch: 1,
            previous: None,
            runs: true,
        }
    }

    /// Whether machines 1, 2, ... are found by their services.
    fn found<const N: usize>(services: [&str; N], unready: &[u8]) -> [bool; N] {
        let mut number = 0;
        let mut neighbours = services.map(|service| {
            number += 1;
            neighbour(number, service)
        });
        prefer_ready(&mut neighbours, |_, machine| unready.contains(&machine.0[0]));
        neighbours.map(|neighbour| neighbour.runs)
    }

    #[test]
    fn a_service_is_where_it_is_ready_and_else_wherever_it_runs() {
        assert_eq!(found(["web", "WEB", "db"], &[]), [true; 3]);
        assert_eq!(found(["web", "WEB", "db"], &[1, 3]), [false, true, true]);
        assert_eq!(found(["web", "WEB", "db"], &[1, 2]), [true; 3]);
    }

    #[test]
    fn of_machines_that_are_all_new_the_first_ones_serve() {
        let (begin, mut machines) = (Instant::now(), [1, 2, 3].map(|number| neighbour(number, "web")));
        let mut newcomers = Newcomers::default();
        for (running, at) in [(0, begin), (1, begin), (2, begin + LATER / 2), (3, begin + LATER * 2)] {
            newcomers.look(machines[..running].iter(), at);
        }
        newcomers.prefer_first(&mut machines, begin + LATER * 3);
        assert_eq!(machines.map(|machine| machine.runs), [true, true, false]);
    }

    #[test]
    fn a_machine_is_new_for_a_while_after_it_has_started() {
        let (begin, machines) = (Instant::now(), [1, 2].map(|number| neighbour(number, "web")));
        let mut newcomers = Newcomers::default();
        let is_new = |newcomers: &Newcomers, at| [1, 2].map(|n| newcomers.has(MachineId([n; 16]), at));
        newcomers.look(machines[..1].iter(), begin);
        assert_eq!(is_new(&newcomers, begin), [false; 2], "it may have run for long");
        newcomers.look(machines.iter(), begin + STARTS);
        assert_eq!(is_new(&newcomers, begin + STARTS), [false, true]);
        newcomers.look(machines.iter(), begin + STARTS * 3 / 2);
        assert_eq!(is_new(&newcomers, begin + STARTS * 3 / 2), [false, true]);
        assert_eq!(is_new(&newcomers, begin + STARTS * 2), [false; 2]);
        newcomers.look(machines[1..].iter(), begin + STARTS * 2);
        newcomers.look(machines.iter(), begin + STARTS * 3);
        assert_eq!(is_new(&newcomers, begin + STARTS * 3), [true, false], "it has started again");
    }
}
