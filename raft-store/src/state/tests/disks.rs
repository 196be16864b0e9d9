use super::*;

/// Machine 1 runs on node 2 with `OnLoss::Wait`.
fn world_with_waiting_machine() -> World {
    let mut world = World::at_level(3);
    let options = MachineOptions { on_loss: OnLoss::Wait, ..MachineOptions::default() };
    world.run(1, MachineSpec { options, ..spec(GIB) }, 2);
    world
}

fn use_disk(own: bool) -> Command {
    Command::UseDisk { machine: machine_id(1), restore: own, expected_revision: None }
}

fn abandoned_disk(world: &World) -> Option<(String, u64)> {
    let left = world.machine(1).spec.options.history.left_disk.clone();
    left.map(|left| (left.node, left.epoch))
}

fn last_audit_result(world: &World) -> &str {
    &world.state.audit.back().unwrap().result
}

#[test]
fn a_machine_that_waits_for_its_disk_stays_with_its_dead_node() {
    let mut world = world_with_waiting_machine();
    assert_eq!(world.err(use_disk(false)), Code::NotWaiting, "it runs");
    let refused = world.takeover(1, 2, &[3], 1).unwrap();
    assert!(matches!(refused, PlaceResult::Refused { refusal, .. } if refusal.code == Code::DiskAway));
    let waits = "waits for n2, which has its disk; to start it without: smartnode disk abandon m1";
    assert_eq!(
        (world.machine(1).wait_reason.as_deref(), last_audit_result(&world)),
        (Some(waits), Code::DiskAway.as_str())
    );
    assert!(world.state.waits_for_disk(world.machine(1)));
    assert_eq!(world.placement(1).node, node_id(2));
    world.ok_from(2, Command::Confirm { machine: machine_id(1), epoch: 1 });
    assert_eq!((world.machine(1).wait_reason.clone(), abandoned_disk(&world)), (None, None), "its node is back");
    // Removing the node loses the disk permanently.
    world.ok(remove_node(2, true));
    world.takeover(1, 2, &[3], 1).unwrap();
    assert!(
        world.machine(1).wait_reason.as_ref().unwrap().contains("was removed from the cluster; to start it without")
    );
}

#[test]
fn abandoning_a_disk_is_undone_if_its_node_returns_first() {
    let mut world = world_with_waiting_machine();
    world.takeover(1, 2, &[3], 1).unwrap();
    world.ok(use_disk(false));
    world.ok_from(2, Command::Confirm { machine: machine_id(1), epoch: 1 });
    assert_eq!(abandoned_disk(&world), None);
    let again = world.takeover(1, 2, &[3], 1).unwrap();
    assert!(matches!(again, PlaceResult::Refused { .. }), "abandoning applies only once");
    world.ok(use_disk(false));
    assert!(matches!(world.takeover(1, 2, &[3], 1), Ok(PlaceResult::Placed { .. })));
    assert_eq!(last_audit_result(&world), "ok: starts on n3 without its disk, which is on n2");
    world.ok_from(3, Command::Confirm { machine: machine_id(1), epoch: 2 });
    assert_eq!(abandoned_disk(&world), Some(("n2".into(), 1)), "the record persists");
    assert!(matches!(world.takeover(1, 3, &[1], 1), Ok(PlaceResult::Refused { .. })), "it waits for its new one");
    world.ok(use_disk(true));
    assert_eq!(abandoned_disk(&world), None);
}

#[test]
fn takeover_records_only_a_disk_that_was_in_use() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    world.takeover(1, 2, &[3], 1).unwrap();
    assert_eq!((last_audit_result(&world), abandoned_disk(&world)), ("ok", None), "earlier programs apply it alike");
    world.ok(Command::SetFeatureLevel { level: 3 });
    world.takeover(1, 3, &[1], 1).unwrap();
    assert_eq!((last_audit_result(&world), abandoned_disk(&world)), ("ok", None), "the start was never confirmed");
    world.ok_from(1, Command::Confirm { machine: machine_id(1), epoch: 3 });
    world.takeover(1, 1, &[2], 1).unwrap();
    assert_eq!(last_audit_result(&world), "ok: starts on n2 without its disk, which is on n1");
    assert_eq!(abandoned_disk(&world), Some(("n1".into(), 3)));
}

#[test]
fn volume_backed_disk_is_not_abandoned() {
    let mut world = World::at_level(3);
    let volumes = vec!["disk:/".to_owned()];
    let options = MachineOptions { on_loss: OnLoss::Wait, volumes, ..MachineOptions::default() };
    world.run(1, MachineSpec { options, ..spec(GIB) }, 2);
    let volume = world.state.volume_by_name(&name("default"), &name("disk")).unwrap().id;
    let settle = VolumeCommand::ReportCopies { volume, epoch: 1, copies: vec![node_id(3)] };
    world.ok_from(2, Command::Volume(Box::new(settle)));
    assert!(matches!(world.takeover(1, 2, &[3], 1), Ok(PlaceResult::Placed { .. })));
    assert_eq!((last_audit_result(&world), abandoned_disk(&world)), ("ok", None));
}

#[test]
fn deleted_machine_on_a_dead_node_is_removed_after_lease_check() {
    let mut world = World::new();
    world.run(1, MachineSpec { exclusive: true, ..spec(GIB) }, 2);
    assert_eq!(world.err(forget_lost(1, 1, 2, 1)), Code::FeatureLevel);
    world.ok(Command::SetFeatureLevel { level: 3 });
    assert_eq!(world.err(forget_lost(1, 1, 2, 1)), Code::NotDeleted);
    world.ok(set_desired(1, Desired::Deleted));
    assert_eq!(world.err(create(1, spec(GIB))), Code::Exists, "its name is taken until then");
    assert_eq!(world.err(forget_lost(1, 1, 3, 1)), Code::Denied, "not the owner");
    assert_eq!(world.err(forget_lost(1, 1, 2, 9)), Code::OtherTerm);
    world.ok(Command::PlanAbsence { node: node_id(2), for_ms: 60_000 });
    assert_eq!(world.err(forget_lost(1, 1, 2, 1)), Code::Absent);
    world.ok(Command::EndAbsence { node: node_id(2) });
    assert_eq!(world.ok(forget_lost(1, 1, 2, 1)), Outcome::Removed);
    assert_eq!(world.ok(forget_lost(1, 1, 2, 1)), Outcome::Removed, "again");
    world.create(1, spec(GIB));
}

#[test]
fn upgrade_makes_standalone_machines_wait_unless_their_owner_chose() {
    let mut world = World::at_level(6);
    let mut stated = spec(GIB);
    stated.options.set_on_loss(Some(OnLoss::Restart));
    let mut with_volume = spec(GIB);
    with_volume.options.volumes = vec!["data:/data".into()];
    let mut replica = spec(GIB);
    replica.labels.insert(fabric::model::SERVICE_LABEL.into(), "web".into());
    world.run(1, spec(GIB), 2);
    for (number, spec) in [(2, stated), (3, with_volume), (4, replica)] {
        world.ok(create(number, spec));
    }
    let waiting = |world: &World| [1, 2, 3, 4].map(|number| world.machine(number).spec.options.on_loss == OnLoss::Wait);
    assert_eq!(waiting(&world), [false; 4]);
    world.ok(Command::SetFeatureLevel { level: 7 });
    assert_eq!(waiting(&world), [true, false, false, false]);
    assert_eq!(world.machine(1).restarts, 0);
}
