//! Restarting, stopping and starting services, and forced stops.

use super::*;

const RESTART: ServiceChange = ServiceChange::Restart { update_secrets: true };
const STOP: ServiceChange = ServiceChange::Stop { force: false };

fn web(world: &World) -> &ServiceRecord {
    world.state.service(&name("default"), &name("web")).unwrap()
}

fn replica(world: &World) -> &MachineRecord {
    world.state.machine_by_name(&name("default"), &name("web-1")).unwrap()
}

fn secret_in_use(world: &World) -> &str {
    web(world).spec.machine.options.secrets.values().next().unwrap()
}

fn step(world: &World, step: ServiceStep) -> Command {
    reconcile("web", web(world).step_count, vec![step])
}

fn deployed(level: u32) -> World {
    let (mut world, mut spec) = (World::new(), service_spec(1));
    world.ok(Command::SetFeatureLevel { level });
    world.ok(set_secret("default", "db", 0));
    spec.machine.options.secrets.insert("/run/secrets/db:ro".into(), "db".into());
    world.ok(service_command("web", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }))));
    world.ok(step(&world, ServiceStep::Add { number: 1, template: 1, node: None, run: 0 }));
    world.ok(step(&world, ServiceStep::FinishUpdate { failure: None }));
    world
}

#[test]
fn restart_without_changes_replaces_machines_and_adds_no_version() {
    let mut world = deployed(5);
    world.ok(set_secret("default", "db", 0));
    world.ok(change_service("web", ServiceChange::Restart { update_secrets: false }));
    let service = web(&world);
    assert_eq!((secret_in_use(&world), service.template, service.rollout.state), ("db@1", 1, RolloutState::Running));
    assert_ne!(service.members[&replica(&world).id].template, 1);
}

#[test]
fn failed_restart_returns_to_the_previous_secret_and_machines() {
    let mut world = deployed(5);
    world.ok(set_secret("default", "db", 0));
    world.ok(change_service("web", RESTART));
    assert_eq!(secret_in_use(&world), "db@2");
    world.ok(step(&world, ServiceStep::FinishUpdate { failure: Some("wrong password".into()) }));
    assert_eq!(secret_in_use(&world), "db@1");
    assert_eq!(web(&world).members[&replica(&world).id].template, web(&world).template);
}

#[test]
fn stopped_service_runs_nothing_until_it_is_started() {
    let mut world = deployed(5);
    let machine = replica(&world).id;
    world.ok(change_service("web", STOP));
    assert_eq!((replica(&world).desired, replica(&world).spec.options.history.killed_run), (Desired::Stopped, None));
    for command in [
        change_service("web", RESTART),
        step(&world, ServiceStep::Add { number: 2, template: 1, node: None, run: 0 }),
        Command::SetDesired { machine, desired: Desired::Running, exited_run: None, expected_revision: None },
    ] {
        assert_eq!(world.err(command), Code::NotWanted);
    }
    world.ok(change_service("web", ServiceChange::Start));
    assert_eq!((replica(&world).id, replica(&world).desired), (machine, Desired::Running));
}

#[test]
fn forced_stop_escalates_a_graceful_stop_and_spares_the_next_run() {
    let mut world = deployed(5);
    for change in [STOP, ServiceChange::Stop { force: true }, ServiceChange::Start] {
        world.ok(change_service("web", change));
    }
    assert_eq!((replica(&world).spec.options.history.killed_run, replica(&world).restarts), (Some(0), 1));
}

#[test]
fn start_after_an_update_does_not_run_the_old_version() {
    let mut world = deployed(5);
    let update = ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec: service_spec(1), pull: false }));
    for change in [STOP, update, ServiceChange::Start] {
        world.ok(change_service("web", change));
    }
    assert!(web(&world).members.is_empty());
}

#[test]
fn lifecycle_changes_wait_for_the_feature_level() {
    let mut world = deployed(4);
    for change in [RESTART, STOP, ServiceChange::Start] {
        assert_eq!(world.err(change_service("web", change)), Code::FeatureLevel);
    }
}

const IN_PLACE: ServiceChange = ServiceChange::RestartInPlace { update_secrets: true };

/// The replica's secret and number of requested restarts.
fn current_run(world: &World) -> (&str, u64) {
    (replica(world).spec.options.secrets.values().next().unwrap().as_str(), replica(world).restarts)
}

#[test]
fn restart_in_place_and_its_rollback_keep_the_machine() {
    let mut world = deployed(7);
    let machine = replica(&world).id;
    world.ok(set_secret("default", "db", 0));
    world.ok(change_service("web", IN_PLACE));
    world.ok(step(&world, ServiceStep::Withdraw { machine, is_withdrawn: true }));
    assert!(world.state.is_machine_draining(machine) && !web(&world).is_leaving(machine));
    for _ in 0..2 {
        world.ok(step(&world, ServiceStep::Restart { machine }));
        assert_eq!(current_run(&world), ("db@2", 1));
    }
    world.ok(step(&world, ServiceStep::FinishUpdate { failure: Some("wrong password".into()) }));
    world.ok(step(&world, ServiceStep::Restart { machine }));
    assert_eq!(current_run(&world), ("db@1", 2));
    world.ok(step(&world, ServiceStep::FinishUpdate { failure: None }));
    assert!(web(&world).options.restarting.is_empty() && !world.state.is_machine_draining(machine));
}

#[test]
fn stop_during_a_restart_keeps_the_machine() {
    let mut world = deployed(7);
    let machine = replica(&world).id;
    world.ok(set_secret("default", "db", 0));
    world.ok(change_service("web", IN_PLACE));
    world.ok(step(&world, ServiceStep::Withdraw { machine, is_withdrawn: true }));
    world.ok(change_service("web", STOP));
    world.ok(change_service("web", ServiceChange::Start));
    assert_eq!((replica(&world).id, replica(&world).desired), (machine, Desired::Running));
    assert_eq!(current_run(&world), ("db@2", 1));
}

#[test]
fn update_during_a_restart_replaces_the_machine() {
    let mut world = deployed(7);
    let machine = replica(&world).id;
    world.ok(change_service("web", IN_PLACE));
    let mut spec = web(&world).spec.clone();
    spec.machine.command.push("next".into());
    world.ok(change_service("web", ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false }))));
    world.ok(change_service("web", IN_PLACE));
    assert!(!web(&world).awaits_restart(machine));
}

#[test]
fn only_a_replica_that_its_service_removes_is_retired() {
    let is_retired = |level: u32, is_service_deleted: bool| {
        let mut world = deployed(level);
        let machine = replica(&world).id;
        world.ok(step(&world, ServiceStep::Place { number: 1, candidates: vec![node_id(2)] }));
        world.ok(match is_service_deleted {
            true => service_command("web", ServiceCommand::Delete { expected_revision: None }),
            false => step(&world, ServiceStep::Remove { machine }),
        });
        world.state.machines[&machine].spec.options.history.retired
    };
    assert_eq!([is_retired(7, false), is_retired(7, true), is_retired(6, false)], [true, false, false]);
}
