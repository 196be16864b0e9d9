//! Tests service decisions against a model of the ledger with scripted machines.

use fabric::model::{Attachment, Job, JobRun, Publish, Rollout, ServiceSpec};
use smartnode_cluster::fixtures;

use super::*;

mod restarts;

const SECOND: u64 = 1_000;

/// A service on nodes that accept every machine.
struct World {
    service: ServiceRecord,
    machines: BTreeMap<MachineId, MachineFacts>,
    nodes: BTreeMap<NodeId, NodeFacts>,
    /// Machines of these templates never get ready.
    broken: BTreeSet<u64>,
    /// Machines of these templates run, and never pass their health check.
    unhealthy: BTreeSet<u64>,
    /// Whether clients have open connections to draining machines, if known.
    in_use: Option<bool>,
    blocked: BTreeSet<MachineId>,
    /// The numbers of a deleted service's machines that are still stopping.
    deleting: BTreeSet<u32>,
    /// Applies while an update runs.
    error_rate: ErrorRate,
    awaits_responses: bool,
    due_ms: Option<u64>,
    now_ms: u64,
    /// Total number of machines created.
    created: u8,
    /// The lowest number of ready machines and the highest number of machines seen since the update started.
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
        let facts = |n: u8| NodeFacts { zone: format!("z{}", n % 2), can_run_machines: true, schedulable: true };
        World {
            service: fixtures::service(spec),
            machines: BTreeMap::new(),
            nodes: (1..=4).map(|n| (node(n), facts(n))).collect(),
            broken: BTreeSet::new(),
            unhealthy: BTreeSet::new(),
            in_use: None,
            blocked: BTreeSet::new(),
            deleting: BTreeSet::new(),
            error_rate: ErrorRate::Normal,
            awaits_responses: false,
            due_ms: None,
            now_ms: SECOND,
            created: 0,
            extremes: (usize::MAX, 0),
        }
    }

    fn decide(&self) -> Vec<ServiceStep> {
        let taken = self.service.members.values().map(|member| member.number).chain(self.deleting.clone()).collect();
        let World { service, machines, nodes, .. } = self;
        let (due_ms, now_ms) = (self.due_ms, self.now_ms);
        decide(&Facts {
            service,
            machines,
            used_numbers: &taken,
            deleting_numbers: &self.deleting,
            nodes,
            blocked: &self.blocked,
            error_rate: if service.rollout.state == RolloutState::Running {
                self.error_rate
            } else {
                ErrorRate::Normal
            },
            awaits_responses: self.awaits_responses && service.rollout.state == RolloutState::Running,
            due_ms,
            now_ms,
            can_keep_numbers: true,
        })
    }

    fn ready_count(&self) -> usize {
        self.machines.values().filter(|facts| facts.condition == Condition::Ready).count()
    }

    fn add(&mut self, member: ServiceMember) {
        let ServiceMember { node, run_number: run, .. } = member;
        let exempt: BTreeSet<MachineId> = self.service.surplus_draining(&BTreeSet::new()).into_iter().collect();
        assert!(!self.service.is_full(true, &exempt, node) || run > 0, "more machines than allowed");
        self.created += 1;
        let owner = node.unwrap_or(self::node(1 + self.created % 4));
        let mut record = fixtures::machine(self.created, Some(fixtures::placement_on(owner, 1)));
        (record.created_ms, record.spec) = (self.now_ms, self.service.spec.machine.clone());
        let id = record.id;
        let facts = MachineFacts {
            record,
            condition: Condition::Starting,
            ready_for: Duration::ZERO,
            up_for: Duration::ZERO,
            in_use: None,
            last_lines: vec![],
        };
        self.machines.insert(id, facts);
        self.service.members.insert(id, member);
        if let Some(run) = self.service.runs.iter_mut().find(|it| it.number == run) {
            run.attempts += 1;
        }
    }

    /// Applies a step as the ledger does.
    fn apply(&mut self, step: ServiceStep) {
        let now_ms = self.now_ms;
        match step {
            ServiceStep::Add { number, template, node, run } => {
                self.add(ServiceMember { number, template, node, run_number: run, drain_start_ms: None });
            }
            ServiceStep::Stop { machine } => {
                self.machines.get_mut(&machine).unwrap().record.desired = fabric::model::Desired::Stopped
            }
            ServiceStep::Retire { machine } => {
                self.service.members.get_mut(&machine).unwrap().drain_start_ms = Some(now_ms);
            }
            ServiceStep::Remove { machine } | ServiceStep::Retry { machine, .. } => {
                self.service.members.remove(&machine);
                self.machines.remove(&machine);
            }
            ServiceStep::FinishUpdate { failure: None } => {
                self.service.last_good_template = Some(self.service.template);
                self.service.rollout.state = RolloutState::Done;
            }
            ServiceStep::FinishUpdate { failure } => {
                let rolls_back =
                    self.service.last_good_template.is_some_and(|proven| self.service.roll_back_to(proven, now_ms));
                let state = if rolls_back { RolloutState::RollingBack } else { RolloutState::Paused };
                self.service.rollout = Rollout { state, since_ms: now_ms, reason: failure };
            }
            ServiceStep::Scale { replicas } => self.service.scaled_replicas = replicas,
            ServiceStep::StartRun { due_ms, skipped } => {
                let ended_ms = skipped.then_some(now_ms);
                self.service.add_run(JobRun { due_ms, started_ms: now_ms, ended_ms, ..JobRun::default() });
            }
            ServiceStep::EndRun { run, failure, .. } => {
                let run = self.service.runs.iter_mut().find(|it| it.number == run).unwrap();
                (run.ended_ms, run.failure) = (Some(now_ms), failure);
            }
            ServiceStep::Restart { machine } => {
                self.service.members.get_mut(&machine).unwrap().template = self.service.template;
                let facts = self.machines.get_mut(&machine).unwrap();
                facts.record.restarts += 1;
                facts.condition = Condition::Starting;
                facts.ready_for = Duration::ZERO;
                facts.up_for = Duration::ZERO;
            }
            ServiceStep::Withdraw { machine, is_withdrawn } => {
                self.service.members.get_mut(&machine).unwrap().drain_start_ms = is_withdrawn.then_some(now_ms);
            }
            // All machines have a node from the start.
            ServiceStep::EndEviction { .. } => self.service.options.evictions.clear(),
            ServiceStep::Place { .. } | ServiceStep::Evict(_) => {}
        }
    }

    /// Advances one second: machines become ready and the controller runs one pass.
    fn tick(&mut self) {
        for (id, facts) in &mut self.machines {
            let template = self.service.members[id].template;
            (facts.up_for, facts.in_use) = (facts.up_for + Duration::from_millis(SECOND), self.in_use);
            if self.unhealthy.contains(&template) {
                facts.condition = Condition::Unhealthy("no answer".into());
            } else if self.broken.contains(&template) {
                facts.condition = Condition::Broken("exited with code 3".into());
                facts.last_lines = vec!["no such table".into(), String::new()];
            } else if facts.condition == Condition::Ready {
                facts.ready_for += Duration::from_millis(SECOND);
            } else {
                facts.condition = Condition::Ready;
            }
        }
        self.now_ms += SECOND;
        self.decide().into_iter().for_each(|step| self.apply(step));
        let serving =
            self.service.members.iter().filter(|(id, member)| {
                member.drain_start_ms.is_none() && self.machines[id].condition == Condition::Ready
            });
        let (min, max) = self.extremes;
        self.extremes = (min.min(serving.count()), max.max(self.machines.len()));
    }

    /// Ticks until the service has converged. Returns the seconds taken.
    fn settle(&mut self) -> u64 {
        for seconds in 1..1_000 {
            self.tick();
            let is_stable = self.service.members.values().all(|member| member.drain_start_ms.is_none())
                && self.machines.values().all(|facts| facts.condition != Condition::Starting)
                && !matches!(self.service.rollout.state, RolloutState::Running | RolloutState::RollingBack);
            if is_stable && self.decide().is_empty() {
                return seconds;
            }
        }
        panic!("it never ends: {:?}", self.service);
    }

    fn start_update(&mut self) {
        let mut machine = self.service.spec.machine.clone();
        machine.command.push("next".into());
        self.service.set_template(machine, Default::default(), self.now_ms);
        self.service.rollout = Rollout { state: RolloutState::Running, since_ms: self.now_ms, reason: None };
        self.extremes = (usize::MAX, 0);
    }

    fn numbers(&self) -> BTreeSet<u32> {
        self.service.members.values().map(|member| member.number).collect()
    }

    fn templates(&self) -> Vec<u64> {
        self.service.members.values().map(|member| member.template).collect()
    }
}

#[test]
fn converges_to_desired_replica_count() {
    let mut world = World::new(spec(3));
    world.settle();
    assert_eq!((world.ready_count(), world.service.rollout.state), (3, RolloutState::Done));
    // One machine was deleted manually, and another is being deleted.
    let ids: Vec<MachineId> = world.machines.keys().copied().collect();
    world.apply(ServiceStep::Remove { machine: ids[0] });
    world.machines.get_mut(&ids[1]).unwrap().record.desired = Desired::Deleted;
    assert_eq!(world.decide().len(), 2);
    world.apply(ServiceStep::Remove { machine: ids[1] });
    world.settle();
    assert_eq!(world.ready_count(), 3);
    world.service.spec.replicas = 1;
    world.settle();
    assert_eq!(world.machines.len(), 1);
}

#[test]
fn update_keeps_availability_and_limits_surge() {
    let mut world = World::new(spec(3));
    world.settle();
    world.start_update();
    world.settle();
    assert_eq!((world.templates(), world.service.rollout.state), (vec![2; 3], RolloutState::Done));
    assert_eq!(world.extremes, (3, 5), "always three that serve, and at most one new and one draining");
    world.service.spec.update.parallelism = 3;
    world.start_update();
    let seconds = world.settle();
    assert!(seconds < 30 && world.extremes.0 == 3, "{seconds} s, {:?}", world.extremes);
}

#[test]
fn update_completes_only_after_traffic_is_rerouted() {
    let mut world = World::new(spec(1));
    world.settle();
    world.start_update();
    let is_draining = (0..30).any(|_| {
        world.tick();
        world.service.members.values().any(|member| member.drain_start_ms.is_some())
    });
    assert!(is_draining);
    assert_eq!(world.decide(), []);
    world.tick();
    assert_eq!((world.service.rollout.state, world.machines.len()), (RolloutState::Done, 2));
}

#[test]
fn exclusive_and_stop_first_updates_stop_old_machine_first() {
    let mut exclusive = spec(1);
    exclusive.machine.exclusive = true;
    let mut world = World::new(exclusive);
    world.settle();
    world.start_update();
    world.settle();
    assert_eq!((world.templates(), world.extremes), (vec![2], (0, 1)));
    let mut several = spec(3);
    several.update.order = Some(UpdateOrder::StopFirst);
    let mut world = World::new(several);
    world.settle();
    world.start_update();
    world.settle();
    assert_eq!((world.templates(), world.extremes), (vec![2; 3], (2, 3)), "one after the other");
}

#[test]
fn replacement_reuses_number_of_per_replica_volume() {
    let mut spec = spec(2);
    spec.machine.options.volumes = vec!["data-#:/data".into()];
    spec.update.order = Some(UpdateOrder::StartFirst);
    let mut world = World::new(spec);
    world.settle();
    world.start_update();
    world.settle();
    let numbers: BTreeSet<u32> = world.service.members.values().map(|member| member.number).collect();
    assert_eq!((world.templates(), numbers), (vec![2; 2], [1, 2].into()));
}

fn with_replica_volumes(replicas: u32) -> World {
    let mut spec = spec(replicas);
    spec.machine.options.volumes = vec!["data-#:/data".into()];
    World::new(spec)
}

#[test]
fn recreated_service_waits_for_the_numbers_of_its_volumes() {
    let mut world = World { deleting: [1].into(), ..with_replica_volumes(2) };
    (0..5).for_each(|_| world.tick());
    assert_eq!(world.numbers(), BTreeSet::from([2]));
    world.deleting.clear();
    world.settle();
    assert_eq!(world.numbers(), BTreeSet::from([1, 2]));
    let mut stateless = World { deleting: [1].into(), ..World::new(spec(1)) };
    stateless.tick();
    assert_eq!(stateless.numbers(), BTreeSet::from([2]));
}

#[test]
fn scale_in_keeps_the_first_volume_even_if_its_machine_is_not_ready() {
    let mut world = with_replica_volumes(2);
    world.settle();
    let first = *world.service.members.iter().find(|(_, member)| member.number == 1).unwrap().0;
    world.machines.get_mut(&first).unwrap().condition = Condition::Starting;
    world.service.spec.replicas = 1;
    world.decide().into_iter().for_each(|step| world.apply(step));
    world.settle();
    assert_eq!(world.numbers(), BTreeSet::from([1]));
}

#[test]
fn failed_update_rolls_back_without_downtime() {
    let mut world = World::new(spec(3));
    world.settle();
    world.start_update();
    world.broken = [2].into();
    world.settle();
    let reason = world.service.rollout.reason.clone().unwrap();
    assert!(reason.contains("exited with code 3; its last output: no such table"), "{reason}");
    assert_eq!((world.templates(), world.service.template), (vec![1; 3], 1));
    assert_eq!(world.extremes, (3, 4));
}

#[test]
fn update_with_more_errors_keeps_the_old_machines_and_rolls_back() {
    let mut world = World::new(spec(2));
    world.settle();
    world.start_update();
    world.error_rate = ErrorRate::Undecided;
    (0..20).for_each(|_| world.tick());
    assert_eq!(world.templates(), [1, 1, 2]);
    assert!(world.service.members.values().all(|member| member.drain_start_ms.is_none()));
    world.error_rate = ErrorRate::Worse { errors: 12, responses: 12, previous_percent: Some(0) };
    world.settle();
    assert_eq!((world.templates(), world.extremes.0), (vec![1; 2], 2));
    assert!(world.service.rollout.reason.as_ref().is_some_and(|reason| reason.contains("12 of 12 requests")));
}

#[test]
fn single_replica_rolls_back_if_its_first_error_is_reported_after_the_monitoring_period() {
    // The new machine is ready after 2 s, and the old one leaves 10 s later.
    for (first_error_s, is_old_serving) in [(9, true), (14, false)] {
        let mut world = World::new(spec(1));
        world.settle();
        world.start_update();
        world.awaits_responses = true;
        (0..first_error_s).for_each(|_| world.tick());
        (world.awaits_responses, world.error_rate) = (false, ErrorRate::Undecided);
        (0..10).for_each(|_| world.tick());
        assert_eq!(world.service.rollout.state, RolloutState::Running);
        let mut serving = world.service.members.values().filter(|member| member.drain_start_ms.is_none());
        assert_eq!(serving.any(|member| member.template == 1), is_old_serving);
        world.error_rate = ErrorRate::Worse { errors: 10, responses: 10, previous_percent: Some(0) };
        world.tick();
        assert_eq!((world.service.template, world.service.rollout.state), (1, RolloutState::RollingBack));
    }
}

#[test]
fn version_without_responses_delays_an_update_but_does_not_block_it() {
    let mut world = World::new(spec(1));
    world.settle();
    world.start_update();
    world.awaits_responses = true;
    (0..16).for_each(|_| world.tick());
    assert_eq!((world.service.template, world.service.rollout.state), (2, RolloutState::Done));
}

#[test]
fn too_few_requests_delay_an_update_but_do_not_block_it() {
    let mut world = World::new(spec(1));
    world.settle();
    world.start_update();
    world.error_rate = ErrorRate::Undecided;
    assert!((35..60).contains(&world.settle()));
    assert_eq!((world.templates(), world.service.rollout.state), (vec![2], RolloutState::Done));
}

#[test]
fn first_version_is_never_rolled_back() {
    let mut world = World::new(spec(2));
    world.broken = [1].into();
    (0..20).for_each(|_| world.tick());
    assert_eq!((world.machines.len(), world.service.rollout.state), (2, RolloutState::Running));
    world.broken.clear();
    world.settle();
    assert_eq!(world.service.rollout.state, RolloutState::Done);
}

#[test]
fn new_version_replaces_one_that_never_worked() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        let mut spec = spec(3);
        spec.update.order = Some(order);
        let mut world = World::new(spec);
        (world.broken, world.unhealthy) = ([1].into(), [2].into());
        (0..10).for_each(|_| world.tick());
        world.start_update();
        (0..60).for_each(|_| world.tick());
        assert_eq!((world.templates(), world.service.rollout.state), (vec![2; 3], RolloutState::Running), "{order:?}");
        world.unhealthy.clear();
        world.settle();
        assert_eq!(world.service.rollout.state, RolloutState::Done);
    }
}

#[test]
fn ready_first_version_survives_failed_update() {
    let mut world = World::new(spec(1));
    // The machine is ready, but its monitoring period has not ended.
    (0..3).for_each(|_| world.tick());
    assert_eq!((world.ready_count(), world.service.last_good_template), (1, None));
    world.start_update();
    world.broken = [2].into();
    world.settle();
    assert_eq!((world.templates(), world.service.rollout.state), (vec![1], RolloutState::Paused));
    assert!(world.service.rollout.reason.as_ref().is_some_and(|reason| reason.contains("no such table")));
}

#[test]
fn update_proceeds_when_health_checks_are_ignored() {
    let mut unchecked = spec(2);
    unchecked.options.ignores_health = true;
    let mut world = World::new(unchecked);
    world.unhealthy = [1, 2].into();
    world.settle();
    assert_eq!(world.service.rollout.state, RolloutState::Done);
    // No old machine is healthy, so the update does not wait for the new machines' health checks.
    world.start_update();
    assert!(world.settle() < 40);
    assert_eq!((world.templates(), world.service.rollout.state), (vec![2; 2], RolloutState::Done));
    // A version that crashes is still rolled back.
    world.start_update();
    world.broken = [3].into();
    world.settle();
    assert_eq!(world.templates(), vec![2; 2]);
    assert!(world.service.rollout.reason.as_ref().is_some_and(|reason| reason.contains("exited with code 3")));
}

#[test]
fn healthy_old_machine_waits_for_new_health_check() {
    let mut unchecked = spec(1);
    unchecked.options.ignores_health = true;
    let mut world = World::new(unchecked);
    world.settle();
    world.start_update();
    world.tick();
    let new = *world.machines.keys().max().unwrap();
    let run = |world: &mut World, condition: Condition| {
        let facts = world.machines.get_mut(&new).unwrap();
        (facts.condition, facts.up_for) = (condition, Duration::from_secs(60));
        world.decide()
    };
    assert_eq!(run(&mut world, Condition::Starting), [], "its check may pass yet");
    let failed = run(&mut world, Condition::Unhealthy("no answer".into()));
    assert!(matches!(failed[..], [ServiceStep::Retire { machine }] if machine != new), "{failed:?}");
    // A machine whose process never started counts as a failure.
    world.now_ms += world.service.spec.update.ready_within_ms;
    world.machines.get_mut(&new).unwrap().record.placement = None;
    let late = run(&mut world, Condition::Starting);
    assert!(
        matches!(&late[..], [ServiceStep::FinishUpdate { failure: Some(reason) }] if reason.contains("did not become ready within 5m"))
    );
}

#[test]
fn idle_and_overlapping_drains_speed_up_updates() {
    let update_secs = |in_use| {
        let mut several = spec(4);
        several.update.monitor_ms = SECOND;
        let mut world = World::new(several);
        world.settle();
        world.in_use = in_use;
        world.start_update();
        let seconds = world.settle();
        assert_eq!((world.templates(), world.extremes.0), (vec![2; 4], 4), "always four that serve");
        assert!(world.extremes.1 <= 6, "{:?}", world.extremes);
        seconds
    };
    let drained = update_secs(Some(true));
    let unused = update_secs(Some(false));
    assert!(drained < 40, "four drains of 10 s overlap: {drained} s");
    assert!(unused + 6 <= drained, "{drained} s, {unused} s");
    assert_eq!(update_secs(None), drained, "clients are not known");
}

#[test]
fn drain_waits_for_dns_caches_and_udp_clients() {
    let mut world = World::new(spec(1));
    world.settle();
    let id = *world.machines.keys().next().unwrap();
    world.apply(ServiceStep::Retire { machine: id });
    let facts = world.machines.get_mut(&id).unwrap();
    facts.in_use = Some(false);
    let drain_secs = |world: &mut World| {
        let since_ms = world.now_ms;
        let is_removed = |seconds: &u64| {
            world.now_ms = since_ms + seconds * SECOND;
            world.decide().contains(&ServiceStep::Remove { machine: id })
        };
        let seconds = (0..60).find(is_removed);
        world.now_ms = since_ms;
        seconds
    };
    assert_eq!(drain_secs(&mut world), Some(6), "clients keep the addresses behind its name");
    world.machines.get_mut(&id).unwrap().record.spec.networks.clear();
    assert_eq!(drain_secs(&mut world), Some(2));
    let port = Publish { ip: None, host_port: 53, machine_port: 53 };
    world.machines.get_mut(&id).unwrap().record.spec.options.publish_udp = vec![port];
    assert_eq!(drain_secs(&mut world), Some(10), "clients of UDP have no connections");
}

#[test]
fn paused_update_only_maintains_replica_count() {
    let mut world = World::new(spec(3));
    world.settle();
    world.start_update();
    world.tick();
    assert_eq!(world.templates(), [1, 1, 1, 2]);
    world.service.rollout.state = RolloutState::Paused;
    let removed = *world.machines.keys().next().unwrap();
    world.apply(ServiceStep::Remove { machine: removed });
    assert!(world.decide().is_empty(), "three are left");
    let removed = *world.machines.keys().next().unwrap();
    world.apply(ServiceStep::Remove { machine: removed });
    assert_eq!(world.decide(), [ServiceStep::Add { number: 1, template: 1, node: None, run: 0 }]);
}

#[test]
fn scale_down_keeps_machines_spread() {
    let mut world = World::new(spec(4));
    world.settle();
    for (index, facts) in world.machines.values_mut().enumerate() {
        // Put three machines on the first node.
        facts.record.placement = Some(fixtures::placement_on(node(if index < 3 { 1 } else { 2 }), 1));
    }
    world.service.spec.replicas = 2;
    world.settle();
    let nodes: BTreeSet<_> = world.machines.values().map(|facts| facts.record.placement.unwrap().node).collect();
    assert_eq!(nodes.len(), 2);
}

#[test]
fn every_node_service_follows_updates_and_node_changes() {
    let mut everywhere = spec(1);
    everywhere.every_node = true;
    let mut world = World::new(everywhere);
    world.settle();
    let nodes =
        |world: &World| world.service.members.values().filter_map(|member| member.node).collect::<BTreeSet<_>>();
    assert_eq!((world.machines.len(), nodes(&world).len()), (4, 4));
    world.start_update();
    world.settle();
    assert_eq!((world.templates(), world.extremes.0), (vec![2; 4], 4));
    world.nodes.get_mut(&node(4)).unwrap().can_run_machines = false;
    world.nodes.insert(node(5), NodeFacts { zone: String::new(), can_run_machines: true, schedulable: true });
    world.settle();
    assert_eq!(nodes(&world), BTreeSet::from([1, 2, 3, 5].map(node)));
}

#[test]
fn job_runs_when_due_without_overlap() {
    let mut job = spec(1);
    job.job = Some(Job { retries: 1, deadline_ms: Some(60 * SECOND), ..Job::default() });
    let mut world = World::new(job);
    world.service.rollout.state = RolloutState::Done;
    assert!(world.decide().is_empty());
    world.due_ms = Some(5 * SECOND);
    world.now_ms = 5 * SECOND;
    world.decide().into_iter().for_each(|step| world.apply(step));
    world.due_ms = Some(6 * SECOND);
    world.now_ms = 6 * SECOND;
    world.decide().into_iter().for_each(|step| world.apply(step));
    world.due_ms = None;
    assert_eq!((world.machines.len(), world.service.runs.len()), (1, 2));
    assert!(world.service.runs[1].ended_ms.is_some(), "the first one continues");
    // The run fails, is retried once, and fails again.
    for tries in [1, 2] {
        assert_eq!(world.service.runs[0].attempts, tries);
        let facts = world.machines.values_mut().next().unwrap();
        (facts.record.exit_code, facts.condition) = (Some(3), Condition::Broken("exited with code 3".into()));
        world.decide().into_iter().for_each(|step| world.apply(step));
        world.decide().into_iter().for_each(|step| world.apply(step));
    }
    assert_eq!(world.service.runs[0].failure.as_deref(), Some("exited with code 3"));
    assert_eq!(world.machines.len(), 1, "its log can be read");
    world.now_ms += 2 * 3_600 * SECOND;
    world.decide().into_iter().for_each(|step| world.apply(step));
    assert!(world.machines.is_empty());
}

#[test]
fn new_run_removes_machine_of_previous_run() {
    let mut job = spec(1);
    job.job = Some(Job::default());
    let mut world = World::new(job);
    for due_ms in [Some(1), None] {
        world.due_ms = due_ms;
        world.decide().into_iter().for_each(|step| world.apply(step));
    }
    let (machine, facts) = world.machines.iter_mut().next().unwrap();
    facts.record.exit_code = Some(0);
    let remove = ServiceStep::Remove { machine: *machine };
    world.decide().into_iter().for_each(|step| world.apply(step));
    assert!(world.decide().is_empty(), "its log can be read");
    world.due_ms = Some(2);
    world.decide().into_iter().for_each(|step| world.apply(step));
    world.due_ms = None;
    assert!(world.decide().contains(&remove));
}

#[test]
fn each_run_of_a_job_gets_the_first_volume() {
    let mut world = with_replica_volumes(1);
    world.service.spec.job = Some(Job::default());
    for run in [1, 2] {
        for due_ms in [Some(run), None, None] {
            world.due_ms = due_ms;
            world.decide().into_iter().for_each(|step| world.apply(step));
        }
        assert_eq!((u64::from(world.created), world.numbers()), (run, BTreeSet::from([1])));
        world.machines.values_mut().next().unwrap().record.exit_code = Some(0);
        world.decide().into_iter().for_each(|step| world.apply(step));
    }
}

#[test]
fn job_run_fails_at_its_deadline() {
    let mut job = spec(1);
    job.job = Some(Job { deadline_ms: Some(60 * SECOND), ..Job::default() });
    let mut world = World::new(job);
    world.due_ms = Some(1);
    world.decide().into_iter().for_each(|step| world.apply(step));
    world.due_ms = None;
    world.tick();
    assert_eq!(world.machines.len(), 1);
    world.now_ms += 60 * SECOND;
    world.tick();
    let run = &world.service.runs[0];
    assert!(run.failure.as_ref().unwrap().contains("1m"), "{run:?}");
    assert_eq!(world.machines.values().next().unwrap().record.desired, fabric::model::Desired::Stopped);
    assert!(world.decide().is_empty(), "the machine is retained for its log");
}

#[test]
fn an_update_keeps_a_machine_until_its_replacement_can_be_placed() {
    for mut spec in [spec(3), ServiceSpec { every_node: true, ..spec(1) }] {
        spec.update.order = Some(UpdateOrder::StopFirst);
        let mut world = World::new(spec);
        world.settle();
        let (blocked, ready) = (*world.machines.keys().next().unwrap(), world.ready_count());
        world.blocked.insert(blocked);
        world.start_update();
        (0..200).for_each(|_| world.tick());
        assert!(world.machines.contains_key(&blocked));
        assert_eq!((world.ready_count(), world.service.rollout.state), (ready, RolloutState::Running));
        world.blocked.clear();
        world.settle();
        assert_eq!(world.templates(), vec![world.service.template; ready]);
    }
}

#[test]
fn eviction_holds_back_removals_until_it_expires() {
    let mut world = World::new(spec(2));
    world.settle();
    let machine = *world.machines.keys().next().unwrap();
    let eviction = fabric::model::ReplicaEviction { machine, renewed_ms: world.now_ms, ..Default::default() };
    (world.service.options.evictions, world.service.spec.replicas) = (vec![eviction], 1);
    assert_eq!(world.decide(), []);
    world.now_ms += fabric::model::EVICTION_TTL_MS;
    assert_eq!(world.decide(), [ServiceStep::EndEviction { machine }]);
}

#[test]
fn a_replacement_above_the_quota_is_removed_after_15_minutes() {
    let mut world = World::new(spec(1));
    world.tick();
    let machine = *world.machines.keys().next().unwrap();
    world.service.options.surge = Some(machine);
    assert!(!world.decide().contains(&ServiceStep::Remove { machine }));
    world.now_ms += 900 * SECOND;
    assert!(matches!(world.decide()[..], [ServiceStep::Remove { .. }, ServiceStep::FinishUpdate { failure: Some(_) }]));
}

#[test]
fn failure_quotes_the_error_instead_of_its_stack_trace() {
    let lines = ["starting", "Error: not today", "    at main (main.js:1:11)", ""].map(str::to_owned);
    assert_eq!(last_message(&lines), Some("Error: not today"));
    assert_eq!(last_message(&lines[2..]), Some("at main (main.js:1:11)"));
    assert_eq!(last_message(&lines[3..]), None);
}
