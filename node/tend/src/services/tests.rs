//! Decisions about services, carried out as the ledger does it on machines that behave as they are told.

use fabric::model::{Attachment, Job, JobRun, Publish, Rollout, ServiceSpec};
use smartnode_member::fixtures;

use super::*;

const SECOND: u64 = 1_000;

/// A service on nodes that accept every machine.
struct World {
    service: ServiceRecord,
    machines: BTreeMap<MachineId, MachineFacts>,
    nodes: BTreeMap<NodeId, Place>,
    /// Machines of these templates never get ready.
    bad: BTreeSet<u64>,
    /// Machines of these templates run, and never pass their health check.
    sick: BTreeSet<u64>,
    /// Whether clients have connections to machines that leave open; none when that is unknown.
    in_use: Option<bool>,
    blocked: BTreeSet<MachineId>,
    sets_aside: bool,
    due_ms: Option<u64>,
    now_ms: u64,
    /// Number of machines that were ever made.
    made: u8,
    /// Fewest machines that were ready at once, and most that were there.
    extremes: (usize, usize),
}

fn node(n: u8) -> NodeId {
    NodeId([n; 32])
}

fn spec(replicas: u32) -> ServiceSpec {
    let mut machine = fixtures::machine(1, None).spec;
    machine.networks = vec![Attachment { network: "lan".parse().unwrap(), addresses: vec![] }];
    ServiceSpec { replicas, ..ServiceSpec::new(machine) }
}

impl World {
    fn new(spec: ServiceSpec) -> Self {
        let place = |n: u8| Place { zone: format!("z{}", n % 2), stays: true, open: true };
        World {
            service: fixtures::service(spec),
            machines: BTreeMap::new(),
            nodes: (1..=4).map(|n| (node(n), place(n))).collect(),
            bad: BTreeSet::new(),
            sick: BTreeSet::new(),
            in_use: None,
            blocked: BTreeSet::new(),
            sets_aside: false,
            due_ms: None,
            now_ms: SECOND,
            made: 0,
            extremes: (usize::MAX, 0),
        }
    }

    fn decide(&self) -> Vec<ServiceStep> {
        let taken = self.service.members.values().map(|member| member.number).collect();
        let World { service, machines, nodes, .. } = self;
        let (due_ms, now_ms, sets_aside) = (self.due_ms, self.now_ms, self.sets_aside);
        decide(&Facts { service, machines, taken: &taken, nodes, blocked: &self.blocked, due_ms, now_ms, sets_aside })
    }

    fn ready(&self) -> usize {
        self.machines.values().filter(|known| known.condition == Condition::Ready).count()
    }

    /// Applies a step as the ledger does.
    fn take(&mut self, step: ServiceStep) {
        let now_ms = self.now_ms;
        match step {
            ServiceStep::Add { number, template, node, run } => {
                let aside = if self.sets_aside { self.service.set_aside(&BTreeSet::new()) } else { vec![] };
                let aside: BTreeSet<MachineId> = aside.into_iter().collect();
                assert!(!self.service.is_full(self.sets_aside, &aside, node) || run > 0, "more machines than allowed");
                self.made += 1;
                let home = node.unwrap_or(self::node(1 + self.made % 4));
                let mut record = fixtures::machine(self.made, Some(fixtures::placed(home, 1)));
                (record.created_ms, record.spec) = (now_ms, self.service.spec.machine.clone());
                let id = record.id;
                let known = MachineFacts {
                    record,
                    condition: Condition::Starting,
                    ready_for: Duration::ZERO,
                    up_for: Duration::ZERO,
                    in_use: None,
                    last_lines: vec![],
                };
                self.machines.insert(id, known);
                self.service.members.insert(id, ServiceMember { number, template, node, run, leaving_ms: None });
                if let Some(run) = self.service.runs.iter_mut().find(|it| it.number == run) {
                    run.tries += 1;
                }
            }
            ServiceStep::Retire { machine } => {
                self.service.members.get_mut(&machine).unwrap().leaving_ms = Some(now_ms);
            }
            ServiceStep::Remove { machine } | ServiceStep::Retry { machine, .. } => {
                self.service.members.remove(&machine);
                self.machines.remove(&machine);
            }
            ServiceStep::Settle { failure: None } => {
                self.service.proven = Some(self.service.template);
                self.service.rollout.state = RolloutState::Done;
            }
            ServiceStep::Settle { failure } => {
                let returns = self.service.proven.is_some_and(|proven| self.service.return_to(proven, now_ms));
                let state = if returns { RolloutState::RollingBack } else { RolloutState::Paused };
                self.service.rollout = Rollout { state, since_ms: now_ms, reason: failure };
            }
            ServiceStep::Scale { replicas } => self.service.scaled = replicas,
            ServiceStep::Begin { due_ms, skipped } => {
                let ended_ms = skipped.then_some(now_ms);
                self.service.add_run(JobRun { due_ms, begun_ms: now_ms, ended_ms, ..JobRun::default() });
            }
            ServiceStep::End { run, failure, .. } => {
                let run = self.service.runs.iter_mut().find(|it| it.number == run).unwrap();
                (run.ended_ms, run.failure) = (Some(now_ms), failure);
            }
            // All machines have a node from the start.
            ServiceStep::Place { .. } => {}
        }
    }

    /// A second passes: machines get ready, and the caretaker looks.
    fn second(&mut self) {
        for (id, known) in &mut self.machines {
            let template = self.service.members[id].template;
            (known.up_for, known.in_use) = (known.up_for + Duration::from_millis(SECOND), self.in_use);
            if self.sick.contains(&template) {
                known.condition = Condition::Unhealthy("no answer".into());
            } else if self.bad.contains(&template) {
                known.condition = Condition::Broken("its program ended with 3".into());
                known.last_lines = vec!["no such table".into(), String::new()];
            } else if known.condition == Condition::Ready {
                known.ready_for += Duration::from_millis(SECOND);
            } else {
                known.condition = Condition::Ready;
            }
        }
        self.now_ms += SECOND;
        self.decide().into_iter().for_each(|step| self.take(step));
        let serving = self
            .service
            .members
            .iter()
            .filter(|(id, member)| member.leaving_ms.is_none() && self.machines[id].condition == Condition::Ready);
        let (least, most) = self.extremes;
        self.extremes = (least.min(serving.count()), most.max(self.machines.len()));
    }

    /// Seconds pass until nothing is left to do.
    fn settle(&mut self) -> u64 {
        for seconds in 1..1_000 {
            self.second();
            let is_calm = self.service.members.values().all(|member| member.leaving_ms.is_none())
                && self.machines.values().all(|known| known.condition != Condition::Starting)
                && !matches!(self.service.rollout.state, RolloutState::Running | RolloutState::RollingBack);
            if is_calm && self.decide().is_empty() {
                return seconds;
            }
        }
        panic!("it never ends: {:?}", self.service);
    }

    fn update(&mut self) {
        let mut machine = self.service.spec.machine.clone();
        machine.command.push("next".into());
        self.service.adopt(machine, Default::default(), self.now_ms);
        self.service.rollout = Rollout { state: RolloutState::Running, since_ms: self.now_ms, reason: None };
        self.extremes = (usize::MAX, 0);
    }

    fn templates(&self) -> Vec<u64> {
        self.service.members.values().map(|member| member.template).collect()
    }
}

#[test]
fn there_are_as_many_as_asked_for_again_and_again() {
    let mut world = World::new(spec(3));
    world.settle();
    assert_eq!((world.ready(), world.service.rollout.state), (3, RolloutState::Done));
    // One is deleted by hand, another one is about to be.
    let ids: Vec<MachineId> = world.machines.keys().copied().collect();
    world.take(ServiceStep::Remove { machine: ids[0] });
    world.machines.get_mut(&ids[1]).unwrap().record.desired = Desired::Deleted;
    assert_eq!(world.decide().len(), 2);
    world.take(ServiceStep::Remove { machine: ids[1] });
    world.settle();
    assert_eq!(world.ready(), 3);
    world.service.spec.replicas = 1;
    world.settle();
    assert_eq!(world.machines.len(), 1);
}

#[test]
fn an_update_leaves_no_gap_and_is_not_greedy() {
    let mut world = World::new(spec(3));
    world.settle();
    world.update();
    world.settle();
    assert_eq!((world.templates(), world.service.rollout.state), (vec![2; 3], RolloutState::Done));
    assert_eq!(world.extremes, (3, 4), "always three that serve, and one more at most");
    world.service.spec.update.parallelism = 3;
    world.update();
    let seconds = world.settle();
    assert!(seconds < 30 && world.extremes.0 == 3, "{seconds} s, {:?}", world.extremes);
}

#[test]
fn the_old_one_goes_first_where_there_may_be_one_alone() {
    let mut alone = spec(1);
    alone.machine.exclusive = true;
    let mut world = World::new(alone);
    world.settle();
    world.update();
    world.settle();
    assert_eq!((world.templates(), world.extremes), (vec![2], (0, 1)));
    let mut several = spec(3);
    several.update.order = Some(UpdateOrder::StopFirst);
    let mut world = World::new(several);
    world.settle();
    world.update();
    world.settle();
    assert_eq!((world.templates(), world.extremes), (vec![2; 3], (2, 3)), "one after the other");
}

#[test]
fn a_new_machine_has_the_number_of_the_one_whose_volume_it_gets() {
    let mut spec = spec(2);
    spec.machine.options.volumes = vec!["data-#:/data".into()];
    spec.update.order = Some(UpdateOrder::StartFirst);
    let mut world = World { sets_aside: true, ..World::new(spec) };
    world.settle();
    world.update();
    world.settle();
    let numbers: BTreeSet<u32> = world.service.members.values().map(|member| member.number).collect();
    assert_eq!((world.templates(), numbers), (vec![2; 2], [1, 2].into()));
}

#[test]
fn a_bad_update_goes_back_and_costs_nobody_anything() {
    let mut world = World::new(spec(3));
    world.settle();
    world.update();
    world.bad = [2].into();
    world.settle();
    let reason = world.service.rollout.reason.clone().unwrap();
    assert!(reason.contains("its program ended with 3; its last output: no such table"), "{reason}");
    assert_eq!((world.templates(), world.service.template), (vec![1; 3], 1));
    assert_eq!(world.extremes, (3, 4));
}

#[test]
fn the_first_machines_have_nothing_to_go_back_to() {
    let mut world = World::new(spec(2));
    world.bad = [1].into();
    (0..20).for_each(|_| world.second());
    assert_eq!((world.machines.len(), world.service.rollout.state), (2, RolloutState::Running));
    world.bad.clear();
    world.settle();
    assert_eq!(world.service.rollout.state, RolloutState::Done);
}

#[test]
fn a_new_version_takes_the_place_of_one_that_never_worked() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        let mut spec = spec(3);
        spec.update.order = Some(order);
        let mut world = World::new(spec);
        (world.bad, world.sick) = ([1].into(), [2].into());
        (0..10).for_each(|_| world.second());
        world.update();
        (0..60).for_each(|_| world.second());
        assert_eq!((world.templates(), world.service.rollout.state), (vec![2; 3], RolloutState::Running), "{order:?}");
        world.sick.clear();
        world.settle();
        assert_eq!(world.service.rollout.state, RolloutState::Done);
    }
}

#[test]
fn a_first_version_that_is_ready_is_not_lost_to_one_that_fails() {
    let mut world = World::new(spec(1));
    // It is ready, and has not been watched for long enough.
    (0..3).for_each(|_| world.second());
    assert_eq!((world.ready(), world.service.proven), (1, None));
    world.update();
    world.bad = [2].into();
    world.settle();
    assert_eq!((world.templates(), world.service.rollout.state), (vec![1], RolloutState::Paused));
    assert!(world.service.rollout.reason.as_ref().is_some_and(|why| why.contains("no such table")));
}

#[test]
fn a_service_that_ignores_health_checks_is_updated_whatever_they_say() {
    let mut ignores = spec(2);
    ignores.options.ignores_health = true;
    let mut world = World::new(ignores);
    world.sick = [1, 2].into();
    world.settle();
    assert_eq!(world.service.rollout.state, RolloutState::Done);
    // No check has passed before, so the new version has nothing to wait for.
    world.update();
    assert!(world.settle() < 40);
    assert_eq!((world.templates(), world.service.rollout.state), (vec![2; 2], RolloutState::Done));
    // A program that does not stay up is undone all the same.
    world.update();
    world.bad = [3].into();
    world.settle();
    assert_eq!(world.templates(), vec![2; 2]);
    assert!(world.service.rollout.reason.as_ref().is_some_and(|why| why.contains("its program ended with 3")));
}

#[test]
fn an_old_machine_that_serves_well_waits_for_the_verdict_on_the_new_one() {
    let mut ignores = spec(1);
    ignores.options.ignores_health = true;
    let mut world = World::new(ignores);
    world.settle();
    world.update();
    world.second();
    let new = *world.machines.keys().max().unwrap();
    let run = |world: &mut World, condition: Condition| {
        let known = world.machines.get_mut(&new).unwrap();
        (known.condition, known.up_for) = (condition, Duration::from_secs(60));
        world.decide()
    };
    assert_eq!(run(&mut world, Condition::Starting), [], "its check may pass yet");
    let failed = run(&mut world, Condition::Unhealthy("no answer".into()));
    assert!(matches!(failed[..], [ServiceStep::Retire { machine }] if machine != new), "{failed:?}");
    // One whose program has not started counts as a failure.
    world.now_ms += world.service.spec.update.ready_within_ms;
    world.machines.get_mut(&new).unwrap().record.placement = None;
    let late = run(&mut world, Condition::Starting);
    assert!(matches!(&late[..], [ServiceStep::Settle { failure: Some(why) }] if why.contains("not ready after 5m")));
}

#[test]
fn machines_without_clients_go_early_and_others_hold_up_none() {
    let took = |in_use, sets_aside| {
        let mut several = spec(4);
        several.update.monitor_ms = SECOND;
        let mut world = World::new(several);
        world.settle();
        (world.in_use, world.sets_aside) = (in_use, sets_aside);
        world.update();
        let seconds = world.settle();
        assert_eq!((world.templates(), world.extremes.0), (vec![2; 4], 4), "always four that serve");
        assert!(world.extremes.1 <= 6, "{:?}", world.extremes);
        seconds
    };
    let (drained, unused, aside) = (took(Some(true), false), took(Some(false), false), took(Some(true), true));
    assert!(unused + 12 <= drained && aside + 12 <= drained, "{drained} s, {unused} s, {aside} s");
    assert!(took(Some(false), true) < unused);
    assert_eq!(took(None, false), drained, "clients are not known");
}

#[test]
fn an_old_machine_stays_for_clients_that_nobody_counts() {
    let mut world = World::new(spec(1));
    world.settle();
    let id = *world.machines.keys().next().unwrap();
    world.take(ServiceStep::Retire { machine: id });
    let known = world.machines.get_mut(&id).unwrap();
    known.in_use = Some(false);
    let goes_after = |world: &mut World| {
        let since_ms = world.now_ms;
        let gone = |seconds: &u64| {
            world.now_ms = since_ms + seconds * SECOND;
            world.decide().contains(&ServiceStep::Remove { machine: id })
        };
        let seconds = (0..60).find(gone);
        world.now_ms = since_ms;
        seconds
    };
    assert_eq!(goes_after(&mut world), Some(6), "clients keep the addresses behind its name");
    world.machines.get_mut(&id).unwrap().record.spec.networks.clear();
    assert_eq!(goes_after(&mut world), Some(2));
    let port = Publish { ip: None, host_port: 53, machine_port: 53 };
    world.machines.get_mut(&id).unwrap().record.spec.options.publish_udp = vec![port];
    assert_eq!(goes_after(&mut world), Some(10), "clients of UDP have no connections");
}

#[test]
fn a_paused_update_stays_as_it_is_and_keeps_the_number() {
    let mut world = World::new(spec(3));
    world.settle();
    world.update();
    world.second();
    assert_eq!(world.templates(), [1, 1, 1, 2]);
    world.service.rollout.state = RolloutState::Paused;
    let removed = *world.machines.keys().next().unwrap();
    world.take(ServiceStep::Remove { machine: removed });
    assert!(world.decide().is_empty(), "three are left");
    let removed = *world.machines.keys().next().unwrap();
    world.take(ServiceStep::Remove { machine: removed });
    assert_eq!(world.decide(), [ServiceStep::Add { number: 1, template: 1, node: None, run: 0 }]);
}

#[test]
fn those_that_are_left_stay_spread() {
    let mut world = World::new(spec(4));
    world.settle();
    for (at, known) in world.machines.values_mut().enumerate() {
        // Three on the first node.
        known.record.placement = Some(fixtures::placed(node(if at < 3 { 1 } else { 2 }), 1));
    }
    world.service.spec.replicas = 2;
    world.settle();
    let homes: BTreeSet<_> = world.machines.values().map(|known| known.record.placement.unwrap().node).collect();
    assert_eq!(homes.len(), 2);
}

#[test]
fn every_node_has_one_and_each_is_replaced_in_its_turn() {
    let mut everywhere = spec(1);
    everywhere.every_node = true;
    let mut world = World::new(everywhere);
    world.settle();
    let homes =
        |world: &World| world.service.members.values().filter_map(|member| member.node).collect::<BTreeSet<_>>();
    assert_eq!((world.machines.len(), homes(&world).len()), (4, 4));
    world.update();
    world.settle();
    assert_eq!((world.templates(), world.extremes.0), (vec![2; 4], 4));
    world.nodes.get_mut(&node(4)).unwrap().stays = false;
    world.nodes.insert(node(5), Place { zone: String::new(), stays: true, open: true });
    world.settle();
    assert_eq!(homes(&world), BTreeSet::from([1, 2, 3, 5].map(node)));
}

#[test]
fn a_job_runs_when_it_is_due_and_not_over_itself() {
    let mut job = spec(1);
    job.job = Some(Job { retries: 1, deadline_ms: Some(60 * SECOND), ..Job::default() });
    let mut world = World::new(job);
    world.service.rollout.state = RolloutState::Done;
    assert!(world.decide().is_empty());
    world.due_ms = Some(5 * SECOND);
    world.now_ms = 5 * SECOND;
    world.decide().into_iter().for_each(|step| world.take(step));
    world.due_ms = Some(6 * SECOND);
    world.now_ms = 6 * SECOND;
    world.decide().into_iter().for_each(|step| world.take(step));
    world.due_ms = None;
    assert_eq!((world.machines.len(), world.service.runs.len()), (1, 2));
    assert!(world.service.runs[1].ended_ms.is_some(), "the first one goes on");
    // It fails, is tried once more, and fails again.
    for tries in [1, 2] {
        assert_eq!(world.service.runs[0].tries, tries);
        let known = world.machines.values_mut().next().unwrap();
        (known.record.ended, known.condition) = (Some(3), Condition::Broken("its program ended with 3".into()));
        world.decide().into_iter().for_each(|step| world.take(step));
        world.decide().into_iter().for_each(|step| world.take(step));
    }
    assert_eq!(world.service.runs[0].failure.as_deref(), Some("its program ended with 3"));
    assert_eq!(world.machines.len(), 1, "its log can be read");
    world.now_ms += 2 * 3_600 * SECOND;
    world.decide().into_iter().for_each(|step| world.take(step));
    assert!(world.machines.is_empty());
}

#[test]
fn the_machine_of_the_last_run_makes_room_for_the_next() {
    let mut job = spec(1);
    job.job = Some(Job::default());
    let mut world = World::new(job);
    for due_ms in [Some(1), None] {
        world.due_ms = due_ms;
        world.decide().into_iter().for_each(|step| world.take(step));
    }
    let (machine, known) = world.machines.iter_mut().next().unwrap();
    known.record.ended = Some(0);
    let remove = ServiceStep::Remove { machine: *machine };
    world.decide().into_iter().for_each(|step| world.take(step));
    assert!(world.decide().is_empty(), "its log can be read");
    world.due_ms = Some(2);
    world.decide().into_iter().for_each(|step| world.take(step));
    world.due_ms = None;
    assert!(world.decide().contains(&remove));
}

#[test]
fn a_run_that_takes_too_long_is_ended() {
    let mut job = spec(1);
    job.job = Some(Job { deadline_ms: Some(60 * SECOND), ..Job::default() });
    let mut world = World::new(job);
    world.due_ms = Some(1);
    world.decide().into_iter().for_each(|step| world.take(step));
    world.due_ms = None;
    world.second();
    assert_eq!(world.machines.len(), 1);
    world.now_ms += 60 * SECOND;
    world.second();
    let run = &world.service.runs[0];
    assert!(world.machines.is_empty() && run.failure.as_ref().unwrap().contains("longer than 1m"), "{run:?}");
}

#[test]
fn an_update_keeps_a_machine_until_its_replacement_can_be_placed() {
    for mut spec in [spec(3), ServiceSpec { every_node: true, ..spec(1) }] {
        spec.update.order = Some(UpdateOrder::StopFirst);
        let mut world = World::new(spec);
        world.settle();
        let (blocked, ready) = (*world.machines.keys().next().unwrap(), world.ready());
        world.blocked.insert(blocked);
        world.update();
        (0..200).for_each(|_| world.second());
        assert!(world.machines.contains_key(&blocked));
        assert_eq!((world.ready(), world.service.rollout.state), (ready, RolloutState::Running));
        world.blocked.clear();
        world.settle();
        assert_eq!(world.templates(), vec![world.service.template; ready]);
    }
}
