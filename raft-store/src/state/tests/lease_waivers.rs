use super::*;

fn with_volume(volume: &str) -> MachineSpec {
    let mut spec = spec(GIB);
    spec.options.volumes = vec![format!("{volume}:/data")];
    spec
}

fn pinned(spec: MachineSpec) -> MachineSpec {
    MachineSpec { pinned: Some(node_id(4)), exclusive: true, ..spec }
}

fn request() -> Command {
    Command::SetLeaseWaiver { machine: machine_id(1), epoch: 1, returned: None }
}

fn give_back(world: &World) -> Command {
    let machine = world.machine(1);
    let id = machine.spec.options.history.lease_waiver.as_ref().unwrap().id;
    Command::SetLeaseWaiver { machine: machine.id, epoch: machine.epoch, returned: Some(id) }
}

/// Runs machine 1 with a waiver on the worker.
fn waived(spec: MachineSpec) -> World {
    let mut world = World::at_level(4);
    world.run(1, spec, 4);
    assert_eq!(world.err_from(4, request()), Code::FeatureLevel);
    world.ok(Command::SetFeatureLevel { level: 5 });
    assert_eq!(world.err_from(2, request()), Code::Denied);
    world.ok_from(4, request());
    world
}

fn change(world: &mut World, spec: MachineSpec) {
    world.ok(update(1, spec, world.machine(1).revision));
}

fn add_copy(world: &mut World) {
    let volume = world.state.volume_by_name(&name("default"), &name("data")).unwrap().id;
    let report = VolumeCommand::ReportCopies { volume, epoch: 1, copies: vec![node_id(2)] };
    world.ok_from(4, Command::Volume(Box::new(report)));
}

fn fails_over(world: &mut World, machine: u8) -> bool {
    matches!(world.takeover(machine, 4, &[2], 1).unwrap(), PlaceResult::Placed { .. })
}

#[test]
fn unpinned_machine_fails_over_only_after_its_waiver_is_returned() {
    let mut world = waived(pinned(spec(GIB)));
    world.ok(put_image("default", "other", 2));
    change(&mut world, MachineSpec { image: name("other"), ..spec(GIB) });
    assert!(!fails_over(&mut world, 1));
    assert!(world.machine(1).wait_message().unwrap().contains("m1 may still be running on n4"));
    world.ok_from(4, give_back(&world));
    assert!(fails_over(&mut world, 1));
}

#[test]
fn waiver_holds_the_whole_group_after_a_copy_is_added() {
    let mut world = waived(with_volume("data"));
    world.run(2, with_volume("data"), 4);
    add_copy(&mut world);
    assert_eq!(world.err_from(4, request()), Code::NotWanted);
    for desired in [Desired::Running, Desired::Stopped, Desired::Deleted] {
        world.ok(set_desired(1, desired));
        assert!(!fails_over(&mut world, 2), "{desired:?}");
    }
    world.ok_from(4, Command::Forget { machine: machine_id(1), epoch: 1 });
    assert!(fails_over(&mut world, 2));
}

#[test]
fn delayed_return_does_not_end_a_later_waiver() {
    let mut world = waived(pinned(spec(GIB)));
    let delayed = give_back(&world);
    world.ok_from(4, request());
    assert_eq!(world.err_from(4, delayed), Code::Revision);
}

#[test]
fn deleted_machine_stays_until_its_node_is_removed() {
    let mut world = waived(pinned(spec(GIB)));
    world.ok(set_desired(1, Desired::Deleted));
    world.ok(forget_lost(1, 1, 4, 1));
    assert!(world.state.waits_for_stop(world.machine(1)));
    assert!(world.state.removal_impact(&[node_id(4)].into()).unleased_machines.iter().eq(["default/m1"]));
    world.ok(remove_node(4, true));
    assert!(world.state.machines.is_empty());
}

#[test]
fn recreated_service_waits_for_its_predecessor() {
    let mut world = World::at_level(5);
    let deploy = |world: &mut World, node: u8| {
        let spec = ServiceSpec::new(MachineSpec { pinned: Some(node_id(node)), ..pinned(spec(GIB)) });
        world.ok(service_command("db", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }))));
        let (number, candidates) = (u32::from(node), vec![node_id(node)]);
        let add = ServiceStep::Add { number, template: 1, node: None, run: 0 };
        let step_count = world.state.service(&name("default"), &name("db")).unwrap().step_count;
        world.ok(reconcile("db", step_count, vec![add, ServiceStep::Place { number, candidates }]));
    };
    deploy(&mut world, 4);
    let machine = *world.state.machines.keys().next().unwrap();
    world.ok_from(4, Command::Confirm { machine, epoch: 1 });
    world.ok_from(4, Command::SetLeaseWaiver { machine, epoch: 1, returned: None });
    world.ok(service_command("db", ServiceCommand::Delete { expected_revision: None }));
    deploy(&mut world, 2);
    assert_eq!(world.state.machines.len(), 1);
}

#[test]
fn detached_volume_stays_on_the_node_until_the_waiver_is_returned() {
    let mut world = waived(pinned(with_volume("data")));
    add_copy(&mut world);
    let outdated = give_back(&world);
    change(&mut world, pinned(with_volume("other")));
    assert_eq!(world.err_from(4, outdated), Code::Revision);
    let delete = VolumeCommand::Delete { tenant: name("default"), name: name("data"), expected_revision: None };
    assert_eq!(world.err(Command::Volume(Box::new(delete))), Code::InUse);
    world.create(2, with_volume("data"));
    assert!(matches!(world.place(2, &[2]), PlaceResult::Refused { .. }));
    world.ok_from(4, give_back(&world));
    assert!(matches!(world.place(2, &[2]), PlaceResult::Placed { .. }));
}

#[test]
fn detached_volume_records_the_end_of_the_waiver() {
    let mut world = waived(pinned(with_volume("data")));
    world.ok(Command::SetFeatureLevel { level: 6 });
    add_copy(&mut world);
    change(&mut world, pinned(with_volume("other")));
    let until_ms = |world: &World| {
        world.state.volume_by_name(&name("default"), &name("data")).unwrap().options.uses.unleased_until_stamp_ms
    };
    assert_eq!(until_ms(&world), 0);
    world.ok_from(4, give_back(&world));
    assert_eq!(until_ms(&world), world.state.settings.at_ms);
}

#[test]
fn waiver_does_not_follow_a_machine_to_its_next_owner() {
    let mut moved = waived(with_volume("data"));
    moved.ok(move_begin(1, 1, 1, 2));
    assert_eq!(moved.err_from(4, request()), Code::NotWanted);
    moved.ok_from(4, move_switch(1, 1, 1));
    let mut removed = waived(with_volume("data"));
    add_copy(&mut removed);
    removed.ok(remove_node(4, true));
    assert!(fails_over(&mut removed, 1));
    assert!([moved, removed].iter().all(|world| !world.state.is_lease_waived(world.machine(1))));
}
