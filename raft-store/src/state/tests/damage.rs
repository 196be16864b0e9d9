use super::*;
use crate::feed::FeedView;

fn volume<'a>(world: &'a World, volume_name: &str) -> &'a VolumeRecord {
    world.state.volume_by_name(&name("default"), &name(volume_name)).unwrap()
}

fn primaries(world: &World) -> [(NodeId, EpochOrigin, bool); 2] {
    ["data", "wal"]
        .map(|volume_name| volume(world, volume_name).primary.unwrap())
        .map(|primary| (primary.node, primary.origin, primary.lost))
}

/// Applies a volume report from `node`, with the volume's current id and epoch.
fn send_report(world: &mut World, node: u8, volume_name: &str, command: impl FnOnce(VolumeId, u64) -> VolumeCommand) {
    let record = volume(world, volume_name);
    let command = command(record.id, record.primary.unwrap().epoch);
    world.ok_from(node, Command::Volume(Box::new(command)));
}

/// Machine 1 runs on node 2 with the volumes `data` and `wal`. Node 3 has copies of the volumes listed in `copied`.
fn database_world(level: u32, copied: &[&str]) -> World {
    let mut world = World::at_level(level);
    let options = MachineOptions { volumes: vec!["data:/data".into(), "wal:/wal".into()], ..MachineOptions::default() };
    world.run(1, MachineSpec { options, ..spec(GIB) }, 2);
    for volume_name in copied {
        send_report(&mut world, 2, volume_name, |volume, epoch| VolumeCommand::ReportCopies {
            volume,
            epoch,
            copies: vec![node_id(3)],
        });
    }
    world
}

fn report_damage(world: &mut World, is_mountable: bool) {
    let reason = Some("corrupt blocks".to_owned());
    send_report(world, 2, "data", |volume, epoch| VolumeCommand::Damaged { volume, epoch, reason, is_mountable });
}

fn report_loss(world: &mut World, node: u8, keep_on_node: bool) {
    send_report(world, node, "data", |volume, epoch| VolumeCommand::Lost { volume, epoch });
    let (machine, epoch) = (machine_id(1), world.machine(1).epoch);
    world.ok_from(node, Command::Failed { machine, epoch, reason: "damaged".into(), back_off_ms: 0, keep_on_node });
}

fn repair(accept_damage: bool, to: u8) -> Command {
    let (tenant, name, to) = (name("default"), name("data"), Some(node_id(to)));
    volume_command(VolumeCommand::Repair { tenant, name, accept_damage, to, expected_revision: None })
}

#[test]
fn repair_moves_the_whole_group_to_its_copies() {
    let mut world = database_world(5, &["data", "wal"]);
    assert_eq!(world.err(repair(false, 3)), Code::InUse);
    report_damage(&mut world, true);
    assert_eq!(world.state.stranded_machines(node_id(2)).count(), 0, "nothing is rolled back without a request");
    assert_eq!(world.state.last_copies_on(node_id(3)).count(), 1, "the copy is the last good one");
    assert_eq!(world.err(repair(false, 1)), Code::NoNode);
    world.ok(repair(false, 3));
    assert_eq!(primaries(&world), [(node_id(2), EpochOrigin::Empty, true); 2]);
    assert_eq!(world.state.stranded_machines(node_id(2)).count(), 1);
    world.ok(move_begin(1, 1, 1, 3));
    world.ok_from(2, move_switch(1, 1, 1));
    assert_eq!(primaries(&world), [(node_id(3), EpochOrigin::Epoch(1), false); 2]);
    assert_eq!(volume(&world, "data").damage(), None);
}

#[test]
fn repair_resets_the_start_backoff() {
    for (level, accept_damage, expected) in
        [(6, false, (1, false)), (6, true, (1, false)), (5, false, (4, false)), (5, true, (4, true))]
    {
        let mut world = database_world(level, &["data", "wal"]);
        report_damage(&mut world, true);
        for _ in 0..4 {
            let (machine, reason) = (machine_id(1), String::from("damaged"));
            world.ok_from(2, Command::Failed { machine, epoch: 1, reason, back_off_ms: 60_000, keep_on_node: true });
        }
        world.ok(repair(accept_damage, 3));
        if !accept_damage {
            world.ok(move_begin(1, 1, 1, 3));
            world.ok_from(2, move_switch(1, 1, 1));
        }
        let machine = world.machine(1);
        assert_eq!((machine.failures, machine.not_before_ms > 0), expected, "level {level}, accept {accept_damage}");
    }
}

#[test]
fn a_worker_counts_copies_on_nodes_that_its_view_omits() {
    for (copied, is_manual) in [(&["data", "wal"][..], false), (&["data"][..], true)] {
        let mut world = database_world(6, copied);
        report_damage(&mut world, false);
        let mut view = FeedView::from_state(&world.state, node_id(2), (1, 99), vec![]);
        view.node.as_mut().unwrap().role = Role::Worker;
        let (on_worker, data) = (view.to_state(&Default::default()), volume(&world, "data"));
        assert_eq!(on_worker.resume_plan(data).nodes, [node_id(3)].into());
        assert_eq!(on_worker.nodes_with_good_copy(data), [node_id(3)].into());
        assert_eq!(on_worker.needs_manual_repair(data), is_manual);
    }
}

#[test]
fn a_delayed_settlement_keeps_the_last_good_copy() {
    let mut world = database_world(6, &["data", "wal"]);
    send_report(&mut world, 2, "data", |volume, epoch| VolumeCommand::Settle { volume, epoch });
    report_damage(&mut world, true);
    for volume_name in ["data", "wal"] {
        let no_copies = |volume, epoch| VolumeCommand::ReportCopies { volume, epoch, copies: Vec::new() };
        send_report(&mut world, 2, volume_name, no_copies);
        assert_eq!(world.state.secondary_nodes(volume(&world, volume_name)), [node_id(3)].into());
    }
    world.ok(repair(false, 3));
}

#[test]
fn copies_that_a_repair_needs_cannot_be_removed() {
    let set_copies = |volume_name: &str, copies| volume_command(change_copies(volume_name, copies));
    let mut world = database_world(6, &["data", "wal"]);
    report_damage(&mut world, true);
    for volume_name in ["data", "wal"] {
        world.ok(set_copies(volume_name, 2));
        world.ok(set_copies(volume_name, 1));
        assert_eq!(world.err(set_copies(volume_name, 0)), Code::LastCopy);
    }
    let repaired = |volume, epoch| VolumeCommand::Damaged { volume, epoch, reason: None, is_mountable: true };
    send_report(&mut world, 2, "data", repaired);
    world.ok(set_copies("data", 0));
}

#[test]
fn copies_of_unused_volumes_are_promoted_together_or_not_at_all() {
    let promote_data = |copied: &[&str], is_primary_removed: bool| {
        let mut world = database_world(5, copied);
        if !copied.contains(&"wal") {
            let report = |volume, epoch| VolumeCommand::ReportCopies { volume, epoch, copies: Vec::new() };
            send_report(&mut world, 2, "wal", report);
        }
        world.ok(set_desired(1, Desired::Deleted));
        world.ok_from(2, Command::Forget { machine: machine_id(1), epoch: 1 });
        if is_primary_removed {
            world.ok(remove_node(2, true));
        }
        let command = VolumeCommand::SetPrimary { volume: volume(&world, "data").id, epoch: 1, to: node_id(3) };
        (world.apply(Command::Volume(Box::new(command))).is_ok(), primaries(&world).map(|(node, ..)| node))
    };
    assert_eq!(promote_data(&["data", "wal"], false), (true, [3, 3].map(node_id)));
    assert_eq!(promote_data(&["data"], false), (false, [2, 2].map(node_id)));
    assert_eq!(promote_data(&["data"], true), (true, [3, 2].map(node_id)));
}

#[test]
fn volumes_without_a_placed_machine_resume_at_once() {
    let mut world = database_world(5, &["data", "wal"]);
    report_loss(&mut world, 2, false);
    world.ok(repair(false, 3));
    assert_eq!(primaries(&world), [(node_id(3), EpochOrigin::Epoch(1), false); 2]);
}

#[test]
fn group_returns_to_its_former_primary_if_the_copy_is_damaged() {
    let mut world = database_world(5, &["data", "wal"]);
    world.takeover(1, 2, &[3], 1).unwrap();
    report_loss(&mut world, 3, false);
    assert!(matches!(world.place(1, &[1, 3]), PlaceResult::Refused { .. }));
    world.place(1, &[1, 3, 2]);
    assert_eq!(primaries(&world), [(node_id(2), EpochOrigin::Epoch(1), false); 2]);
}

#[test]
fn partly_copied_group_resumes_only_on_request() {
    let mut world = database_world(5, &["data"]);
    report_loss(&mut world, 2, true);
    assert_eq!(world.state.stranded_machines(node_id(2)).count(), 0);
    world.ok(repair(false, 3));
    assert_eq!(world.state.stranded_machines(node_id(2)).count(), 1);
}

#[test]
fn partly_copied_group_cannot_move_to_its_copy_without_a_request() {
    let lost_world = |level, copied: &[&str]| {
        let mut world = database_world(level, copied);
        report_loss(&mut world, 2, true);
        world
    };
    let mut world = lost_world(6, &["data"]);
    assert_eq!(world.err(move_begin(1, 1, 1, 3)), Code::InUse);
    world.ok(repair(false, 3));
    world.ok(move_begin(1, 1, 1, 3));
    lost_world(6, &["data", "wal"]).ok(move_begin(1, 1, 1, 3));
    lost_world(5, &["data"]).ok(move_begin(1, 1, 1, 3));
}

#[test]
fn group_split_across_nodes_resumes_only_on_request() {
    let mut world = database_world(5, &["data", "wal"]);
    assert!(!world.state.needs_manual_repair(volume(&world, "data")));
    let mut wal = volume(&world, "wal").clone();
    wal.primary.as_mut().unwrap().node = node_id(1);
    world.state.volumes.insert(wal.id, wal.clone());
    assert_eq!(world.state.resume_plan(volume(&world, "data")).without_copy, [&wal]);
    assert!(world.state.needs_manual_repair(volume(&world, "data")));
}

#[test]
fn only_complete_copy_of_a_damaged_group_is_a_last_copy() {
    for (level, expected) in [(5, 0), (6, 1)] {
        let mut world = database_world(level, &["wal"]);
        let copies = vec![node_id(1), node_id(3)];
        send_report(&mut world, 2, "data", |volume, epoch| VolumeCommand::ReportCopies { volume, epoch, copies });
        assert_eq!(world.state.last_copies_on(node_id(3)).count(), 0);
        report_damage(&mut world, true);
        assert_eq!([1, 3].map(|node| world.state.last_copies_on(node_id(node)).count()), [0, expected]);
    }
}

#[test]
fn only_mountable_damage_can_be_accepted() {
    let mut world = database_world(5, &["data", "wal"]);
    report_damage(&mut world, true);
    world.ok(repair(false, 3));
    world.ok(repair(true, 3));
    assert_eq!(primaries(&world), [(node_id(2), EpochOrigin::Empty, false); 2]);
    report_damage(&mut world, false);
    assert_eq!(volume(&world, "data").repair(), None);
    assert_eq!(world.err(repair(true, 3)), Code::InUse);
}

#[test]
fn loss_affects_one_volume_below_level_5() {
    let mut world = database_world(4, &["data", "wal"]);
    report_loss(&mut world, 2, true);
    assert_eq!(primaries(&world).map(|(.., lost)| lost), [true, false]);
}

#[test]
fn volumes_of_a_deleted_machine_are_repaired_together() {
    let mut world = database_world(5, &["data", "wal"]);
    for volume_name in ["data", "wal"] {
        world.ok(volume_command(change_copies(volume_name, 1)));
    }
    let (machine, epoch) = (machine_id(1), world.machine(1).epoch);
    world.ok(Command::SetDesired { machine, desired: Desired::Deleted, exited_run: None, expected_revision: None });
    world.ok_from(2, Command::Forget { machine, epoch });
    assert!(world.state.users_of(volume(&world, "data")).is_empty());
    report_damage(&mut world, true);
    world.ok(repair(false, 3));
    assert_eq!(primaries(&world), [(node_id(3), EpochOrigin::Epoch(1), false); 2]);
}
