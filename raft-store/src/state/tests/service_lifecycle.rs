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
        assert_eq!(world.err(command), codes::NOT_WANTED);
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
        assert_eq!(world.err(change_service("web", change)), fabric::codes::FEATURE_LEVEL);
    }
}
