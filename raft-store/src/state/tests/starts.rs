use super::*;

fn writer() -> MachineSpec {
    let mut spec = spec(GIB);
    (spec.options.volumes, spec.options.on_loss) = (vec!["data:/srv".into()], fabric::model::OnLoss::Restart);
    spec
}

fn starting(n: u8, epoch: u64) -> Command {
    Command::Starting { machine: machine_id(n), epoch }
}

fn failed(epoch: u64) -> Command {
    Command::Failed { machine: machine_id(1), epoch, reason: "broken".into(), back_off_ms: 0, keep_on_node: false }
}

fn holders(world: &World) -> Vec<NodeId> {
    let volume = world.state.volume_by_name(&name("default"), &name("data")).unwrap();
    world.state.nodes_with_good_copy(volume).into_iter().collect()
}

fn current_world() -> World {
    World::at_level(6)
}

/// `count` machines have just switched from node 2 to node 3.
fn switched(spec: &MachineSpec, count: u8) -> World {
    let mut world = current_world();
    (1..=count).for_each(|n| world.run(n, spec.clone(), 2));
    world.ok(move_begin(1, 1, 1, 3));
    world.ok_from(2, move_switch(1, 1, 1));
    assert!(world.state.must_announce_start(world.machine(1)));
    world
}

#[test]
fn a_move_is_rolled_back_and_reported_before_the_start() {
    let mut world = switched(&writer(), 1);
    world.takeover(1, 3, &[2], 1).unwrap();
    assert_eq!(world.placement(1).node, node_id(2));
    let result = &world.state.audit.back().unwrap().result;
    assert!(result.contains("returned to n2"), "{result}");
    assert_eq!(world.err_from(3, starting(1, 2)), Code::StaleEpoch);
}

#[test]
fn a_started_move_waits_for_its_destination() {
    let mut with_disk = spec(GIB);
    with_disk.options.on_loss = fabric::model::OnLoss::Wait;
    for (spec, count) in [(writer(), 1), (writer(), 2), (with_disk, 1)] {
        let mut world = switched(&spec, count);
        world.ok_from(3, starting(count, 2));
        assert!(matches!(world.takeover(1, 3, &[2, 1], 1), Ok(PlaceResult::Refused { .. })));
        world.ok_from(3, Command::Confirm { machine: machine_id(count), epoch: 2 });
        assert_eq!(world.machine(count).spec.options.history.starting_epoch, None);
    }
}

#[test]
fn removing_the_destination_of_a_started_move_reports_the_volume_as_lost() {
    let mut world = switched(&writer(), 1);
    let lost = |world: &World| world.state.removal_impact(&[node_id(3)].into()).lost_volumes;
    assert!(lost(&world).is_empty());
    world.ok_from(3, starting(1, 2));
    assert_eq!(holders(&world), [node_id(3)]);
    assert!(lost(&world).iter().eq(["default/data"]));
}

#[test]
fn a_failed_start_returns_to_the_source_unless_its_data_is_obsolete() {
    for (was_unreachable, owner) in [(false, 2), (true, 3)] {
        let mut world = switched(&writer(), 1);
        world.ok_from(3, starting(1, 2));
        if was_unreachable {
            world.takeover(1, 3, &[2], 1).unwrap();
        }
        world.ok_from(3, failed(2));
        assert_eq!(world.placement(1).node, node_id(owner));
    }
}

#[test]
fn a_new_volume_keeps_the_writes_of_an_unconfirmed_machine() {
    let endings: [fn(&mut World); 4] = [
        |world| drop(world.takeover(1, 2, &[3], 1).unwrap()),
        |world| drop(world.ok_from(2, Command::Release { machine: machine_id(1), epoch: 1 })),
        |world| drop(world.ok(update(1, spec(GIB), world.machine(1).revision))),
        |world| {
            world.ok(set_desired(1, Desired::Deleted));
            world.ok_from(2, Command::Forget { machine: machine_id(1), epoch: 1 });
        },
    ];
    for end in endings {
        let mut world = current_world();
        world.create(1, writer());
        world.place(1, &[2]);
        world.ok_from(2, starting(1, 1));
        end(&mut world);
        assert_eq!(holders(&world), [node_id(2)]);
    }
}
