use fabric::model::{ServiceMember, ServiceSpec};
use smartnode_cluster::fixtures;

use super::*;

const SOURCE: NodeId = NodeId([1; 32]);
const TARGET: NodeId = NodeId([2; 32]);

/// A service whose replicas are all ready on one node. Each is evicted by a different operation.
struct World {
    service: ServiceRecord,
    machines: Vec<MachineRecord>,
    statuses: BTreeMap<MachineId, MachineStatus>,
    request: EvictionRequestV1,
    now_ms: u64,
    steps: Vec<ServiceStep>,
}

impl World {
    fn new(replicas: u32, order: UpdateOrder, budget: u32) -> Self {
        let mut spec = ServiceSpec { replicas, ..ServiceSpec::new(fixtures::machine(1, None).spec) };
        (spec.update.order, spec.options.max_unavailable) = (Some(order), Some(budget));
        let (machines, statuses, now_ms, steps) = Default::default();
        let request = EvictionRequestV1 { from: SOURCE, ..Default::default() };
        let mut world = World { service: fixtures::service(spec), machines, statuses, request, now_ms, steps };
        (0..replicas).for_each(|_| world.add(SOURCE, true));
        world
    }

    fn add(&mut self, node: NodeId, ready: bool) {
        let (number, template) = (self.machines.len() as u32 + 1, self.service.template);
        let machine = fixtures::machine(number as u8, Some(fixtures::placement_on(node, 1)));
        let member = ServiceMember { number, template, node: None, run_number: 0, drain_start_ms: None };
        self.service.members.insert(machine.id, member);
        self.machines.push(machine);
        self.set_ready(number as usize - 1, ready);
    }

    fn set_ready(&mut self, index: usize, ready: bool) {
        let mut status = fixtures::status(self.machines[index].id, MachineState::Running);
        status.details.ready = Some(ready);
        self.statuses.insert(status.id, status);
    }

    fn advance(&mut self, index: usize, stage: StageV1) -> EvictionStatusV1 {
        let machine = self.machines[index].id;
        let Decision { status, steps } = decide(&Facts {
            request: &EvictionRequestV1 { machine, stage, operation: OperationId(machine.0), ..self.request },
            service: &self.service,
            machines: &self.machines,
            group: &[machine],
            statuses: &self.statuses,
            destination: &Ok(TARGET),
            free_number: self.machines.len() as u32 + 1,
            now_ms: self.now_ms,
        });
        for step in &steps {
            match step {
                ServiceStep::Evict(eviction) => self.service.options.evictions.push(**eviction),
                ServiceStep::EndEviction { .. } => self.service.options.evictions.retain(|it| it.machine != machine),
                ServiceStep::Add { .. } => self.add(TARGET, false),
                _ => {}
            }
        }
        self.steps = steps;
        status
    }

    fn is_blocked(&mut self, index: usize) -> bool {
        matches!(self.advance(index, StageV1::Prepare), Blocked(_))
    }
}

#[test]
fn next_replica_waits_until_the_moved_one_has_settled() {
    let mut world = World::new(2, UpdateOrder::StartFirst, 1);
    assert_eq!([0, 1].map(|index| world.is_blocked(index)), [false, true]);
    assert!(matches!(world.advance(0, StageV1::Prepare), Pending(_)), "requests are still open");
    world.now_ms = 10_000;
    assert_eq!(world.advance(0, StageV1::Prepare), Proceed);
    assert_eq!(world.advance(0, StageV1::Moved), Settling);
    world.request.force = true;
    assert!(world.is_blocked(1), "a forced drain still moves one replica at a time");
    world.request.settled_ms = 5_000;
    assert_eq!(world.advance(0, StageV1::Moved), Proceed);
    assert!(!world.is_blocked(1));
}

#[test]
fn budget_is_shared_and_never_covers_the_last_replica() {
    for (budget, allowed) in [(0, 0), (1, 1), (2, 2), (9, 3)] {
        let mut world = World::new(4, UpdateOrder::StopFirst, budget);
        assert_eq!((0..4).filter(|index| !world.is_blocked(*index)).count(), allowed);
    }
}

#[test]
fn unready_replica_uses_the_budget_but_may_move() {
    let mut world = World::new(3, UpdateOrder::StopFirst, 1);
    assert!(!world.is_blocked(0));
    world.set_ready(2, false);
    assert!(world.is_blocked(0) && world.service.options.evictions.is_empty());
    assert!(!world.is_blocked(2));
}

#[test]
fn last_replica_without_a_status_needs_force() {
    let mut world = World::new(1, UpdateOrder::StopFirst, 1);
    world.statuses.clear();
    assert!(world.is_blocked(0));
    world.request.force = true;
    assert!(!world.is_blocked(0) && !world.service.options.evictions[0].is_withdrawn);
    assert_eq!(world.advance(0, StageV1::Prepare), Proceed);
}

#[test]
fn app_with_a_volume_moves_without_force_unless_its_budget_is_zero() {
    for (is_app, budget, is_blocked) in [(true, 1, false), (true, 0, true), (false, 1, true)] {
        let mut world = World::new(1, UpdateOrder::StopFirst, budget);
        let machine = &mut world.service.spec.machine;
        machine.command = vec!["app-server".into(), "--packed".into()];
        (machine.options.engine, machine.options.volumes) = (is_app, vec!["shop-db:/data".into()]);
        assert_eq!(world.is_blocked(0), is_blocked);
        assert_eq!(world.advance(0, StageV1::Prepare) == Proceed, !is_blocked);
        assert!(world.service.options.evictions.iter().all(|it| !it.is_withdrawn), "it serves during the transfer");
    }
}

#[test]
fn single_replica_retires_after_its_replacement_is_ready() {
    let mut world = World::new(1, UpdateOrder::StartFirst, 1);
    world.request.settled_ms = 5_000;
    assert!(!world.is_blocked(0) && world.is_blocked(1));
    assert!(matches!(world.advance(0, StageV1::Prepare), Pending(_)));
    world.set_ready(1, true);
    assert!(matches!(world.advance(0, StageV1::Prepare), Replaced { node: TARGET, .. }));
    assert_eq!(world.steps[0], ServiceStep::Retire { machine: world.machines[0].id });
}

#[test]
fn labelled_one_shot_service_counts_as_a_job() {
    let mut service = World::new(1, UpdateOrder::StartFirst, 1).service;
    assert!(!runs_to_completion(&service));
    service.spec.machine.labels.insert(ONE_SHOT_LABEL.into(), "true".into());
    assert!(runs_to_completion(&service));
}

#[test]
fn unlabelled_one_shot_service_gets_no_replacement() {
    for (force, exit_code) in [(true, None), (false, Some(0))] {
        let mut world = World::new(1, UpdateOrder::StartFirst, 1);
        world.machines[0].spec.restart = Restart::Never;
        world.machines[0].spec.labels.insert(ALIASES_LABEL.into(), "migrate".into());
        assert!(world.is_blocked(0));
        (world.request.force, world.machines[0].exit_code) = (force, exit_code);
        assert!(!world.is_blocked(0));
        assert_eq!((world.advance(0, StageV1::Prepare), world.machines.len()), (Proceed, 1));
    }
}

#[test]
fn overdue_replacement_is_deleted() {
    let mut world = World::new(1, UpdateOrder::StartFirst, 1);
    assert!(!world.is_blocked(0));
    world.now_ms = 300_000;
    assert!(matches!(world.advance(0, StageV1::Prepare), Failed(_)));
    assert_eq!(world.steps[0], ServiceStep::Remove { machine: world.machines[1].id });
}

#[test]
fn move_of_a_stopped_replica_stays_on_record_when_its_service_starts() {
    let mut world = World::new(2, UpdateOrder::StopFirst, 1);
    (world.service.options.stopped, world.machines[0].desired) = (true, Desired::Stopped);
    assert_eq!(world.advance(0, StageV1::Prepare), Proceed);
    (world.service.options.stopped, world.machines[0].desired) = (false, Desired::Running);
    assert!(world.is_blocked(1));
    assert_eq!(world.advance(0, StageV1::Moved), Proceed);
    assert!(!world.is_blocked(1));
}
