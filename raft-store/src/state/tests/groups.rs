//! Placement groups: machines that share volumes are placed, moved and failed over together.

use super::*;

fn spec_with_mounts(mounts: &[&str], gib: u64) -> MachineSpec {
    let volumes = mounts.iter().map(|mount| (*mount).to_owned()).collect();
    MachineSpec { options: MachineOptions { volumes, ..MachineOptions::default() }, ..spec(gib * GIB) }
}

fn set_level(level: u32) -> Command {
    Command::SetFeatureLevel { level }
}

/// Machines 1 and 2 write to the volume `up` on node 2, and machine 3 reads it there. Machine 2 is stopped.
fn shared_volume_world() -> World {
    let mut world = World::new();
    world.ok(set_level(4));
    world.run(1, spec_with_mounts(&["up:/srv"], 1), 2);
    world.run(2, spec_with_mounts(&["up:/data"], 1), 2);
    world.run(3, spec_with_mounts(&["up:/srv:ro"], 1), 2);
    world.ok(set_desired(2, Desired::Stopped));
    world
}

fn confirm(world: &mut World, n: u8) {
    let (epoch, machine) = (world.machine(n).epoch, machine_id(n));
    let owner = world.placement(n).node;
    world.apply_as(Actor::system(owner), None, Command::Confirm { machine, epoch }).unwrap();
}

fn volume_primary(world: &World) -> (NodeId, u64, bool) {
    let primary = world.state.volume_by_name(&name("default"), &name("up")).unwrap().primary.unwrap();
    (primary.node, primary.epoch, primary.settled)
}

/// Reports that these nodes have good copies of `up`.
fn report_copies(world: &mut World, nodes: &[u8]) {
    let (owner, epoch, _) = volume_primary(world);
    let volume = world.state.volume_by_name(&name("default"), &name("up")).unwrap().id;
    let copies = nodes.iter().map(|n| node_id(*n)).collect();
    let report = volume_command(VolumeCommand::ReportCopies { volume, epoch, copies });
    world.apply_as(Actor::system(owner), None, report).unwrap();
}

fn owners(world: &World, machines: [u8; 3]) -> [Option<NodeId>; 3] {
    machines.map(|n| world.machine(n).placement.map(|placement| placement.node))
}

#[test]
fn reader_that_starts_during_a_move_keeps_its_volume() {
    let mut world = World::at_level(crate::limits::SAFE_DEFAULTS_LEVEL);
    world.run(1, spec_with_mounts(&["up:/srv:ro"], 1), 2);
    world.run(2, spec_with_mounts(&["up:/srv:ro"], 1), 2);
    world.ok(set_desired(2, Desired::Stopped));
    world.ok(move_begin(1, 1, 7, 3));
    world.ok(set_desired(2, Desired::Running));
    let refusal = world.apply_as(Actor::system(node_id(2)), None, move_switch(1, 1, 7)).unwrap_err();
    assert_eq!(refusal.message, "machine m2 shares volumes with machine m1 but is not part of the move");
    assert_eq!(volume_primary(&world).0, node_id(2));

    world.ok(set_desired(2, Desired::Stopped));
    world.ok_from(2, move_switch(1, 1, 7));
    assert_eq!(volume_primary(&world).0, node_id(3));
}

#[test]
fn volume_writers_wait_for_a_node_that_fits_all() {
    let mut world = World::new();
    world.ok(set_level(3));
    world.create(1, spec_with_mounts(&["up:/srv"], 3));
    let refusal = world.apply(create(2, spec_with_mounts(&["up:/srv"], 3))).unwrap_err();
    assert_eq!(refusal.message, "machine m1 writes to the volume up, and only one machine can");
    world.ok(set_level(4));
    world.create(2, spec_with_mounts(&["up:/srv"], 3));
    world.create(3, spec_with_mounts(&["up:/srv:ro"], 3));
    let message = "needs 9 GiB for 3 machines that share the volume up; the freest node n2 has 8 GiB";
    assert_eq!(refusal_message(world.place(2, &[2, 3])), message);
    for n in 1..=3 {
        assert_eq!(world.machine(n).wait_reason.as_deref(), Some(message));
    }
    world.ok(set_desired(3, Desired::Deleted));
    let Outcome::Placed { items } =
        world.ok(Command::Place { items: vec![place_item(2, 0, &[3]), place_item(1, 0, &[2])] })
    else {
        panic!("no result");
    };
    let placed = |n| PlaceResult::Placed { machine: machine_id(n), node: node_id(3), epoch: 1 };
    assert_eq!(items, [placed(2), placed(1)]);
    // Later machines join the group if there is capacity.
    world.create(4, spec_with_mounts(&["up:/srv"], 3));
    assert_eq!(refusal_message(world.place(4, &[3])), "needs 3 GiB guaranteed, the freest node n3 has 2 GiB");
    assert!(refusal_message(world.place(4, &[1, 2])).contains("waits for n3, which has its volume up"));
}

#[test]
fn service_replicas_can_share_a_writable_volume() {
    let mut world = World::new();
    world.ok(set_level(3));
    let service = |replicas, every_node| {
        let spec = ServiceSpec { machine: spec_with_mounts(&["up:/srv"], 1), every_node, ..service_spec(replicas) };
        service_command("web", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false })))
    };
    let refusal = world.apply(service(2, false)).unwrap_err();
    assert!(refusal.message.contains("only one can write to a volume"), "{refusal:?}");
    world.ok(set_level(4));
    let refusal = world.apply(service(1, true)).unwrap_err();
    assert!(refusal.message.contains("write to a volume run on one node"), "{refusal:?}");
    world.ok(service(2, false));
}

#[test]
fn group_move_includes_running_and_stopped_members() {
    let mut world = shared_volume_world();
    world.ok(move_begin(1, 1, 1, 3));
    assert_eq!(world.err(move_begin(2, 1, 9, 3)), Code::Moving);
    world.create(4, spec_with_mounts(&["up:/srv"], 1));
    let waits = "waits for the move of machine m1, with which it shares volumes";
    assert_eq!(refusal_message(world.place(4, &[2, 3])), waits);
    world.ok_from(2, move_switch(1, 1, 1));
    assert_eq!(owners(&world, [1, 2, 3]), [Some(node_id(3)); 3]);
    assert_eq!(volume_primary(&world), (node_id(3), 2, false));
    assert_eq!(refusal_message(world.place(4, &[2, 3])), waits, "it may still go back");
    (1..=3).for_each(|n| confirm(&mut world, n));
    assert!(matches!(world.place(4, &[2, 3]), PlaceResult::Placed { node, .. } if node == node_id(3)));

    // Each member has its own move id, and any of them identifies the whole move.
    confirm(&mut world, 4);
    world.ok(move_begin(1, 2, 1, 1));
    world.ok(move_abort(2, 2, 2));
    assert!((1..=4).all(|n| world.placement(n).active_move.is_none()));

    // A machine deleted during the move stays on the source and does not block the others.
    world.ok(move_begin(1, 2, 1, 1));
    world.ok(set_desired(4, Desired::Deleted));
    world.ok_from(3, move_switch(1, 2, 1));
    assert_eq!(owners(&world, [1, 2, 4]), [Some(node_id(1)), Some(node_id(1)), Some(node_id(3))]);
    assert_eq!(volume_primary(&world).0, node_id(1));
    world.ok_from(3, Command::Forget { machine: machine_id(4), epoch: 1 });
}

#[test]
fn member_that_fails_after_a_move_stays_with_its_group() {
    let mut world = shared_volume_world();
    world.ok(move_begin(1, 1, 1, 3));
    world.ok_from(2, move_switch(1, 1, 1));
    let (machine, reason) = (machine_id(1), "no such program".to_owned());
    world.ok_from(3, Command::Failed { machine, epoch: 2, reason, back_off_ms: 0, keep_on_node: false });
    assert_eq!(owners(&world, [1, 2, 3]), [Some(node_id(3)); 3]);
    assert_eq!(volume_primary(&world).0, node_id(3));
}

#[test]
fn takeover_moves_the_whole_group() {
    let mut world = shared_volume_world();
    assert_eq!(refusal_message(world.takeover(3, 2, &[1, 3], 1).unwrap()), "waits for n2, which has the volume up");
    report_copies(&mut world, &[3]);
    let early = world.takeover(3, 2, &[1, 3], 99).unwrap_err();
    assert_eq!(early.code, Code::OtherTerm, "it only reads, but others write under the lease of that node");
    assert!(matches!(world.takeover(3, 2, &[1, 3], 1), Ok(PlaceResult::Placed { .. })));
    assert_eq!(owners(&world, [1, 2, 3]), [Some(node_id(3)), None, Some(node_id(3))]);
    assert_eq!(volume_primary(&world), (node_id(3), 2, false));
    assert_eq!(world.err(takeover(1, 1, 2, &[1], 1)), Code::StaleEpoch);
    // The stopped machine was released from the dead node, and joins the group when started.
    assert!(world.machine(2).spec.options.history.abandoned_disk_in(1));
    (1..=3).filter(|n| *n != 2).for_each(|n| confirm(&mut world, n));
    world.ok(set_desired(2, Desired::Running));
    assert!(matches!(world.place(2, &[1, 2, 3]), PlaceResult::Placed { node, .. } if node == node_id(3)));
}

#[test]
fn stopped_machine_on_a_dead_node_does_not_block_its_volume() {
    let mut world = World::new();
    world.ok(set_level(4));
    world.run(1, spec_with_mounts(&["up:/srv"], 1), 2);
    report_copies(&mut world, &[3]);
    world.ok(set_desired(1, Desired::Stopped));
    assert_eq!(world.takeover(1, 2, &[3], 1).unwrap_err().code, Code::NotWanted);
    world.create(2, spec_with_mounts(&["up:/srv"], 1));
    assert_eq!(refusal_message(world.place(2, &[1, 3])), "waits for n2, which has its volume up");
    assert_eq!(world.state.group_anchor(world.machine(2)).unwrap().id, machine_id(1));
    let placed = PlaceResult::Placed { machine: machine_id(2), node: node_id(3), epoch: 1 };
    assert_eq!(world.takeover(1, 2, &[1, 3], 1), Ok(placed));
    assert_eq!((world.machine(1).placement, volume_primary(&world).0), (None, node_id(3)));
}

#[test]
fn run_once_machine_does_not_block_group_failover() {
    let mut world = shared_volume_world();
    let base = spec_with_mounts(&["up:/srv"], 1);
    let options = MachineOptions { on_loss: OnLoss::Wait, ..base.options.clone() };
    let once = MachineSpec { restart: Restart::Never, options, ..base };
    world.run(4, once.clone(), 2);
    report_copies(&mut world, &[3]);
    assert!(matches!(world.takeover(4, 2, &[3], 1), Ok(PlaceResult::Placed { .. })));
    assert_eq!(owners(&world, [1, 3, 4]), [Some(node_id(3)), Some(node_id(3)), None]);
    assert_eq!(world.machine(4).desired, Desired::Stopped, "it does not begin again");
    // Without a group, a run-once machine waits for its dead node.
    let mut world = World::new();
    world.ok(set_level(4));
    world.run(4, once, 2);
    report_copies(&mut world, &[3]);
    assert!(refusal_message(world.takeover(4, 2, &[3], 1).unwrap()).contains("waits for n2, which has its disk"));
    assert_eq!(owners(&world, [4; 3]), [Some(node_id(2)); 3]);
}

#[test]
fn abandoning_a_stopped_members_disk_unblocks_the_group() {
    let mut world = World::new();
    world.ok(set_level(4));
    let base = spec_with_mounts(&["up:/srv"], 1);
    world.run(1, base.clone(), 2);
    let options = MachineOptions { on_loss: OnLoss::Wait, ..base.options.clone() };
    world.run(2, MachineSpec { options, ..base }, 2);
    world.ok(set_desired(2, Desired::Stopped));
    report_copies(&mut world, &[3]);
    let abandon = || Command::UseDisk { machine: machine_id(2), restore: false, expected_revision: None };
    assert_eq!(world.err(abandon()), Code::NotWaiting, "no machine waits for it");
    let message = refusal_message(world.takeover(1, 2, &[3], 1).unwrap());
    assert!(message.starts_with("machine m2, with which it shares volumes, waits for n2"), "{message}");
    assert!(message.ends_with("smartnode disk abandon m2"), "{message}");
    world.ok(abandon());
    assert_eq!(world.machine(2).wait_reason, None);
    assert!(matches!(world.takeover(1, 2, &[3], 1), Ok(PlaceResult::Placed { .. })));
    assert_eq!(owners(&world, [1, 1, 2]), [Some(node_id(3)), Some(node_id(3)), None]);
}

#[test]
fn unsettled_move_reverts_unless_the_destination_has_written() {
    let mut world = shared_volume_world();
    world.ok(move_begin(1, 1, 1, 3));
    world.ok_from(2, move_switch(1, 1, 1));
    let elsewhere = refusal_message(world.takeover(1, 3, &[1], 1).unwrap());
    assert_eq!(elsewhere, "its move from n2 to n3 is not settled: waiting for either");
    assert!(matches!(world.takeover(1, 3, &[2], 1), Ok(PlaceResult::Placed { .. })));
    assert_eq!(owners(&world, [1, 2, 3]), [Some(node_id(2)); 3]);
    assert!((1..=3).all(|n| !world.placement(n).needs_new_disk), "their disks are there");

    let mut world = shared_volume_world();
    world.ok(move_begin(1, 1, 1, 3));
    world.ok_from(2, move_switch(1, 1, 1));
    confirm(&mut world, 3);
    assert_eq!(refusal_message(world.takeover(1, 3, &[2, 1], 1).unwrap()), "waits for n3, which has the volume up");
    report_copies(&mut world, &[1]);
    assert!(matches!(world.takeover(1, 3, &[2, 1], 1), Ok(PlaceResult::Placed { .. })));
    assert_eq!(owners(&world, [1, 2, 3]), [Some(node_id(1)), None, Some(node_id(1))]);
}

#[test]
fn sharing_is_rejected_if_machines_cannot_be_colocated() {
    let mut world = World::new();
    world.ok(set_level(4));
    world.run(1, spec_with_mounts(&["a:/a"], 1), 2);
    world.run(2, spec_with_mounts(&["b:/b"], 1), 3);
    let apart = world.apply(create(3, spec_with_mounts(&["a:/a", "b:/b"], 1))).unwrap_err();
    let message = "m1 and m2 would share volumes, and have to be on one node for that: m1 is on n2, m2 is on n3";
    assert_eq!((apart.message.as_str(), apart.hint.as_deref()), (message, Some("smartnode machine move m2 --to n2")));
    let pinned = MachineSpec { pinned: Some(node_id(1)), ..spec_with_mounts(&["a:/a:ro"], 1) };
    let refusal = world.apply(create(3, pinned)).unwrap_err();
    assert_eq!(refusal.code, Code::Pinned);
    assert!(refusal.message.ends_with("m3 is pinned to n1, m1 is on n2"), "{refusal:?}");
    let revision = world.machine(2).revision;
    assert_eq!(world.err(update(2, spec_with_mounts(&["b:/b", "a:/a"], 1), revision)), Code::InUse);

    world.create(4, spec_with_mounts(&["own:/"], 1));
    let refusal = world.apply(create(5, spec_with_mounts(&["own:/srv"], 1))).unwrap_err();
    assert_eq!(refusal.message, "the volume own is the disk of machine m4");
    assert_eq!(world.err(create(5, spec_with_mounts(&["a:/"], 1))), Code::InUse);

    for n in 100..100 + GROUP_MACHINES_MAX as u8 {
        world.create(n, spec_with_mounts(&["many:/srv"], 1));
    }
    let refusal = world.apply(create(5, spec_with_mounts(&["many:/srv:ro"], 1))).unwrap_err();
    assert_eq!(
        (&refusal.code, &*refusal.message),
        (&Code::Limit, "65 machines would share volumes, and at most 64 can")
    );
}
