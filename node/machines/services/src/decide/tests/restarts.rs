//! Restarts in place.

use super::*;

/// A settled service whose restart has just been requested, with a new version of a secret.
fn restarting(spec: ServiceSpec) -> World {
    let mut world = World::new(spec);
    world.settle();
    let service = &mut world.service;
    let mut machine = service.spec.machine.clone();
    machine.options.secrets.insert("/run/secrets/db".into(), "db@2".into());
    service.set_template(machine, service.image, world.now_ms);
    service.options.restarting = service.members.keys().copied().collect();
    service.rollout = Rollout { state: RolloutState::Running, since_ms: world.now_ms, reason: None };
    world.extremes = (usize::MAX, 0);
    world
}

fn restart_counts(world: &World) -> Vec<u64> {
    world.machines.values().map(|facts| facts.record.restarts).collect()
}

#[test]
fn each_machine_restarts_once_while_the_others_serve() {
    for (spec, count) in [(spec(3), 3), (ServiceSpec { every_node: true, ..spec(1) }, 4)] {
        let mut world = restarting(spec);
        assert!(matches!(world.decide()[..], [ServiceStep::Withdraw { is_withdrawn: true, .. }]));
        world.settle();
        assert_eq!(restart_counts(&world), vec![1; count]);
        assert_eq!((usize::from(world.created), world.extremes), (count, (count - 1, count)));
        assert_eq!(world.service.rollout.state, RolloutState::Done);
    }
}

#[test]
fn only_replica_restarts_without_a_drain() {
    let world = restarting(spec(1));
    assert!(matches!(world.decide()[..], [ServiceStep::Restart { .. }]));
}

#[test]
fn failed_restart_is_rolled_back_in_place() {
    let mut world = restarting(spec(3));
    world.broken.insert(2);
    world.settle();
    assert_eq!((world.templates(), world.created), (vec![1; 3], 3));
    assert_eq!((restart_counts(&world), world.extremes.0), (vec![2, 0, 0], 2));
}

#[test]
fn broken_machine_restarts_first() {
    let mut world = restarting(spec(3));
    let (&machine, facts) = world.machines.iter_mut().next_back().unwrap();
    facts.condition = Condition::Broken("exited with code 3".into());
    assert_eq!(world.decide(), [ServiceStep::Restart { machine }]);
}

#[test]
fn service_scales_and_updates_during_a_restart() {
    let mut world = restarting(spec(3));
    world.tick();
    world.service.spec.replicas = 4;
    world.tick();
    assert_eq!(world.created, 4);
    world.start_update();
    world.settle();
    assert_eq!((world.templates(), restart_counts(&world)), (vec![3; 4], vec![0; 4]));
}
