use super::*;

/// A cluster at feature level 3, with a service `web` that wants `replicas` machines.
fn world(replicas: u32) -> World {
    let mut world = World::at_level(3);
    world.ok(create_service("web", replicas));
    world
}

pub(super) fn web_service(world: &World) -> &ServiceRecord {
    world.state.service(&name("default"), &name("web")).unwrap()
}

fn add_step(number: u32, template: u64) -> ServiceStep {
    ServiceStep::Add { number, template, node: None, run: 0 }
}

/// Applies reconcile steps, using the service's current step counter.
fn apply_steps(world: &mut World, steps: Vec<ServiceStep>) -> Result<Outcome, Refusal> {
    let after = web_service(world).step_count;
    world.apply(reconcile("web", after, steps))
}

/// The id of the service's replica `number`.
fn member(world: &World, number: u32) -> MachineId {
    *web_service(world).members.iter().find(|(_, member)| member.number == number).unwrap().0
}

fn machine_names(world: &World) -> Vec<String> {
    let names = web_service(world).members.keys().map(|id| world.state.machines[id].name.to_string());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

/// A service update that makes its machines run `/bin/sh` with `argument`.
fn change_shell_argument(world: &World, argument: &str) -> Command {
    let mut spec = web_service(world).spec.clone();
    spec.machine.command = vec!["/bin/sh".into(), argument.into()];
    change_service("web", ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false })))
}

#[test]
fn only_one_of_two_concurrent_plans_applies() {
    let mut world = world(2);
    world.ok(reconcile("web", 0, vec![add_step(1, 1), add_step(2, 1)]));
    assert_eq!(world.err(reconcile("web", 0, vec![add_step(3, 1), add_step(4, 1)])), Code::Revision);
    assert_eq!(machine_names(&world), ["web-1", "web-2"]);
    let machine = &world.state.machines[&member(&world, 1)];
    assert_eq!((machine.desired, machine.spec.service()), (Desired::Running, Some("web")));
    assert_eq!(world.state.service_of(machine.id).map(|service| service.name.as_str()), Some("web"));
}

#[test]
fn ledger_enforces_the_replica_limit() {
    let mut world = world(2);
    apply_steps(&mut world, (1..=5).map(|number| add_step(number, 1)).collect()).unwrap();
    assert_eq!(machine_names(&world).len(), 3, "one more while they are replaced");
    let service = web_service(&world);
    assert!(
        service.wait_reason.as_ref().is_some_and(|why| why.contains("as many")) && service.not_before_ms > world.at_ms
    );
    let last = member(&world, 3);
    apply_steps(&mut world, vec![ServiceStep::Remove { machine: last }]).unwrap();
    assert_eq!(
        (machine_names(&world).len(), &web_service(&world).wait_reason),
        (2, &None),
        "it had no node, and is gone at once"
    );
}

#[test]
fn draining_machine_does_not_block_its_replacement() {
    let mut world = world(2);
    apply_steps(&mut world, vec![add_step(1, 1), add_step(2, 1), add_step(3, 1)]).unwrap();
    let machine = member(&world, 1);
    apply_steps(&mut world, vec![ServiceStep::Retire { machine }, add_step(4, 1)]).unwrap();
    assert_eq!(machine_names(&world).len(), 3, "nodes of the last release count it");
    world.ok(Command::SetFeatureLevel { level: 4 });
    apply_steps(&mut world, vec![add_step(4, 1), add_step(5, 1)]).unwrap();
    assert_eq!(machine_names(&world), ["web-1", "web-2", "web-3", "web-4"]);
}

#[test]
fn service_label_alone_does_not_make_a_member() {
    let mut world = world(1);
    let labels = Labels::from([(SERVICE_LABEL.to_owned(), "web".to_owned())]);
    world.create(1, MachineSpec { labels, ..spec(GIB) });
    assert!(world.state.service_of(machine_id(1)).is_none());
    apply_steps(&mut world, vec![add_step(1, 1), ServiceStep::Remove { machine: machine_id(1) }]).unwrap();
    assert_eq!(world.machine(1).desired, Desired::Running, "it is its owner's");
    world.ok(set_desired(1, Desired::Stopped));
    let own = member(&world, 1);
    let stop =
        Command::SetDesired { machine: own, desired: Desired::Stopped, exited_run: None, expected_revision: None };
    let refusal = world.apply(stop).unwrap_err();
    assert!(refusal.message.contains("belongs to service web"), "{refusal}");
}

#[test]
fn service_and_machine_cannot_share_a_name() {
    let mut world = world(2);
    let create_named = |n: u8, machine_name: &str, service: Option<&str>| {
        let labels = service.map(|service| (SERVICE_LABEL.to_owned(), service.to_owned())).into_iter().collect();
        let (tenant, name, spec) = (name("default"), name(machine_name), Box::new(MachineSpec { labels, ..spec(GIB) }));
        Command::CreateMachine { id: machine_id(n), tenant, name, spec, desired: Desired::Running }
    };
    assert_eq!(world.err(create_named(1, "web", None)), Code::Exists);
    world.ok(create_named(1, "web", Some("web")));
    world.ok(create_named(2, "db", None));
    assert_eq!(world.err(create_service("db", 1)), Code::Exists);
    world.ok(create_named(3, "api", Some("api")));
    world.ok(create_service("api", 1));

    // Replica names such as `web-2` must not collide with service names either.
    world.ok(create_service("web-2", 1));
    apply_steps(&mut world, vec![add_step(1, 1), add_step(2, 1)]).unwrap();
    assert!(
        web_service(&world).wait_reason.as_ref().is_some_and(|why| why.contains("has a service web-2")),
        "{:?}",
        web_service(&world)
    );
    assert!(world.state.taken_replica_numbers(web_service(&world)).into_iter().eq([1, 2]));
    assert_eq!(world.err(create_service("web-1", 1)), Code::Exists);

    // A service may reuse the name of a machine that is being deleted.
    assert!(matches!(world.place(2, &[1]), PlaceResult::Placed { .. }));
    world.ok(set_desired(2, Desired::Deleted));
    world.ok(create_service("db", 1));
}

#[test]
fn retired_machine_is_removed_from_published_ports() {
    let mut world = World::at_level(3);
    let mut spec = service_spec(2);
    spec.machine.publish = vec![Publish { ip: None, host_port: 8080, machine_port: 80 }];
    let command = ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }));
    world.ok(Command::Service { tenant: name("default"), name: name("web"), command: Box::new(command) });
    apply_steps(&mut world, vec![add_step(1, 1), add_step(2, 1)]).unwrap();
    assert_eq!(crate::feed::published_ports(&world.state).len(), 2);
    let machine = member(&world, 1);
    apply_steps(&mut world, vec![ServiceStep::Retire { machine }]).unwrap();
    let left = crate::feed::published_ports(&world.state);
    assert!(left.len() == 1 && left[0].machine != machine && world.state.is_machine_draining(machine));
    assert_eq!(world.state.machines[&machine].desired, Desired::Running, "it finishes its open requests");
}

#[test]
fn failed_update_rolls_back_to_the_last_good_template() {
    let mut world = world(1);
    apply_steps(&mut world, vec![add_step(1, 1)]).unwrap();
    apply_steps(&mut world, vec![ServiceStep::FinishUpdate { failure: None }]).unwrap();
    assert_eq!(
        (web_service(&world).rollout.state, web_service(&world).last_good_template),
        (RolloutState::Done, Some(1))
    );
    let update = change_shell_argument(&world, "bad");
    world.ok(update);
    let service = web_service(&world);
    assert_eq!((service.template, service.rollout.state), (2, RolloutState::Running));
    let revision = service.revision;
    apply_steps(&mut world, vec![ServiceStep::FinishUpdate { failure: Some("it ended with 3".into()) }]).unwrap();
    let service = web_service(&world);
    assert_eq!((service.template, service.rollout.state), (1, RolloutState::RollingBack));
    assert!(service.revision > revision && service.spec.machine.command.len() == 1);
    apply_steps(&mut world, vec![ServiceStep::FinishUpdate { failure: None }]).unwrap();
    let rollout = &web_service(&world).rollout;
    assert_eq!((rollout.state, rollout.reason.as_deref()), (RolloutState::RolledBack, Some("it ended with 3")));
    // Any spec change clears the failed rollout.
    let mut spec = web_service(&world).spec.clone();
    spec.replicas = 2;
    world.ok(change_service("web", ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false }))));
    assert_eq!((web_service(&world).rollout.state, &web_service(&world).rollout.reason), (RolloutState::Done, &None));
    // A user may try the failed template again.
    world.ok(change_service("web", ServiceChange::RollBack(Some(2))));
    assert_eq!((web_service(&world).template, web_service(&world).rollout.state), (2, RolloutState::Running));
    assert_eq!(world.err(change_service("web", ServiceChange::RollBack(Some(9)))), Code::NotFound);
}

#[test]
fn scaling_keeps_the_template_and_invalidates_plans() {
    let mut world = world(1);
    let mut spec = web_service(&world).spec.clone();
    spec.replicas = 3;
    world.ok(change_service("web", ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false }))));
    assert_eq!((web_service(&world).template, web_service(&world).replicas()), (1, 3));
    assert_eq!(world.err(reconcile("web", 0, vec![add_step(1, 1)])), Code::Revision);
    let revision = web_service(&world).revision;
    let same = ServiceSpecUpdate { spec: web_service(&world).spec.clone(), pull: false };
    assert_eq!(
        world.ok(change_service("web", ServiceChange::Spec(Box::new(same)))),
        Outcome::Done { revision },
        "nothing changes"
    );
}

#[test]
fn job_run_starts_once_per_scheduled_time() {
    let mut world = World::at_level(3);
    let mut spec = service_spec(1);
    spec.machine.restart = Restart::Never;
    spec.job = Some(Job { schedule: Some("0 3 * * *".into()), ..Job::default() });
    let command = ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }));
    world.ok(Command::Service { tenant: name("default"), name: name("web"), command: Box::new(command) });
    let begin = |due_ms| ServiceStep::StartRun { due_ms, skipped: false };
    apply_steps(&mut world, vec![begin(5)]).unwrap();
    apply_steps(&mut world, vec![begin(5)]).unwrap();
    assert_eq!(web_service(&world).runs.len(), 1);
    let run = |number| ServiceStep::Add { number, template: 1, node: None, run: 1 };
    apply_steps(&mut world, vec![run(1), run(2)]).unwrap();
    assert_eq!(
        (machine_names(&world), web_service(&world).runs[0].attempts),
        (vec!["web-1".to_owned()], 1),
        "one machine a run"
    );
    assert_eq!(world.err(change_service("web", ServiceChange::Run)), Code::InUse);
    let end = ServiceStep::EndRun { run: 1, failure: None, last_lines: vec!["done".into(); 30] };
    apply_steps(&mut world, vec![end]).unwrap();
    let run = &web_service(&world).runs[0];
    assert!(run.ended_ms.is_some() && run.failure.is_none() && run.last_lines.len() == 20);
}

#[test]
fn service_blocks_image_deletion_and_deletes_its_machines() {
    let mut world = world(1);
    apply_steps(&mut world, vec![add_step(1, 1)]).unwrap();
    let machine = member(&world, 1);
    let (tenant, image) = (name("default"), name("shell"));
    let delete_image = Command::DeleteImage { tenant: tenant.clone(), name: image, expected_revision: None };
    assert_eq!(world.err(delete_image.clone()), Code::InUse);
    apply_steps(&mut world, vec![ServiceStep::Remove { machine }]).unwrap();
    assert_eq!(world.err(delete_image), Code::InUse);
    assert_eq!(world.err(create_service("web", 1)), Code::Exists);
    apply_steps(&mut world, vec![add_step(1, 1)]).unwrap();
    let command = Box::new(ServiceCommand::Delete { expected_revision: None });
    world.ok(Command::Service { tenant, name: name("web"), command });
    assert!(world.state.services.is_empty() && world.state.machines.is_empty());
}

#[test]
fn concurrently_placed_replicas_are_spread() {
    let mut world = world(3);
    apply_steps(&mut world, (1..=3).map(|number| add_step(number, 1)).collect()).unwrap();
    // Identical candidate lists, as concurrent schedulers would propose them.
    let candidates: Vec<NodeId> = (1..=3).map(node_id).collect();
    let item = |number| crate::command::PlaceItem {
        machine: member(&world, number),
        expected_epoch: 0,
        candidates: candidates.clone(),
        reason: None,
    };
    let items = (1..=3).map(item).collect();
    world.ok(Command::Place { items });
    let owner = |id: &MachineId| world.state.machines[id].placement.unwrap().node;
    let owners: std::collections::BTreeSet<NodeId> = web_service(&world).members.keys().map(owner).collect();
    assert_eq!(owners, candidates.into_iter().collect());
}

#[test]
fn one_entry_can_create_and_place_a_machine() {
    let mut world = world(3);
    let place = |number, nodes: &[u8]| {
        let candidates = nodes.iter().copied().map(node_id).collect();
        ServiceStep::Place { number, candidates }
    };
    apply_steps(&mut world, vec![add_step(1, 1), place(1, &[9, 2]), add_step(2, 1), place(2, &[9]), place(7, &[1])])
        .unwrap();
    let owner = |number| world.state.machines[&member(&world, number)].placement.map(|placement| placement.node);
    assert_eq!((owner(1), owner(2)), (Some(node_id(2)), None), "node 9 is unknown");
    let waiting: Vec<_> = world.state.unplaced().map(|machine| machine.name.as_str()).collect();
    assert_eq!((waiting, &web_service(&world).wait_reason), (vec!["web-2"], &None), "its caretaker sees to that");
}
