use super::*;

fn free_gib(world: &World, n: u8) -> u64 {
    world.state.free_capacity(node_id(n)).memory_bytes / GIB
}

fn confirm(n: u8, epoch: u64) -> Command {
    Command::Confirm { machine: machine_id(n), epoch }
}

/// A 5 GiB machine is moving from node 2 to node 3, and `MoveSwitch` has been applied.
fn world_after_switch() -> World {
    let mut world = World::new();
    world.run(1, spec(5 * GIB), 2);
    world.ok(move_begin(1, 1, 1, 3));
    world.ok_from(2, move_switch(1, 1, 1));
    world
}

#[test]
fn both_ends_reserve_capacity_until_the_destination_runs() {
    let mut world = World::new();
    world.run(1, spec(5 * GIB), 2);
    world.ok(move_begin(1, 1, 1, 3));
    assert_eq!((free_gib(&world, 2), free_gib(&world, 3)), (3, 3));
    assert_eq!(world.state.machines_reserved_on(node_id(3)).count(), 1);
    world.create(2, spec(5 * GIB));
    assert!(matches!(world.place(2, &[3]), PlaceResult::Refused { .. }), "the room is taken");
    world.ok_from(2, move_switch(1, 1, 1));
    assert_eq!((free_gib(&world, 2), free_gib(&world, 3)), (3, 3), "the way back stays open");
    let placement = world.placement(1);
    assert_eq!((placement.node, placement.epoch, placement.needs_new_disk), (node_id(3), 2, false));
    assert_eq!(placement.previous.map(|p| (p.node, p.epoch)), Some((node_id(2), 1)));
    world.ok_from(3, confirm(1, 2));
    assert_eq!((free_gib(&world, 2), free_gib(&world, 3)), (8, 3));
}

#[test]
fn move_begin_is_idempotent_and_checks_the_destination() {
    let mut world = World::new();
    world.run(1, spec(5 * GIB), 2);
    world.run(2, spec(5 * GIB), 1);
    assert_eq!(world.err(move_begin(1, 2, 1, 3)), Code::StaleEpoch);
    assert_eq!(world.err(move_begin(1, 1, 1, 2)), Code::Placed);
    assert_eq!(world.err(move_begin(1, 1, 1, 9)), Code::NotFound);
    assert_eq!(world.err(move_begin(1, 1, 1, 1)), Code::Capacity);
    world.ok(cordon(4));
    assert_eq!(world.err(move_begin(1, 1, 1, 4)), Code::NoNode);
    let outcome = world.ok(move_begin(1, 1, 1, 3));
    assert_eq!(world.ok(move_begin(1, 1, 1, 3)), outcome, "idempotent");
    assert_eq!(world.err(move_begin(1, 1, 2, 3)), Code::Moving);
    world.run(3, MachineSpec { pinned: Some(node_id(2)), ..spec(GIB) }, 2);
    assert_eq!(world.err(move_begin(3, 1, 3, 3)), Code::Pinned);
}

#[test]
fn move_switch_and_abort_are_mutually_exclusive() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    world.ok(move_begin(1, 1, 1, 3));
    assert_eq!(world.err_from(2, move_switch(1, 1, 2)), Code::NoMove);
    assert_eq!(world.err_from(3, move_switch(1, 1, 1)), Code::Denied, "only the source says so");
    world.ok_from(3, move_abort(1, 1, 1));
    world.ok_from(2, move_abort(1, 1, 1));
    assert_eq!(world.err_from(2, move_switch(1, 1, 1)), Code::NoMove);
    assert_eq!(world.placement(1).epoch, 1);
    world.ok(move_begin(1, 1, 2, 3));
    assert_eq!(world.err_from(2, move_abort(1, 1, 1)), Code::NoMove, "of an earlier move");
    world.ok_from(2, move_switch(1, 1, 2));
    let refusal = world.apply_from(2, move_abort(1, 1, 2)).unwrap_err();
    assert_eq!((&refusal.code, &*refusal.message), (&Code::StaleEpoch, "machine m1 is owned by n3 in epoch 2"));
}

#[test]
fn a_move_ends_when_the_machine_is_deleted_or_taken_over() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    world.ok(move_begin(1, 1, 1, 3));
    world.ok(set_desired(1, Desired::Deleted));
    assert_eq!(world.err_from(2, move_switch(1, 1, 1)), Code::NoMove);
    world.run(2, spec(GIB), 2);
    world.ok(move_begin(2, 1, 2, 3));
    assert!(matches!(world.takeover(2, 2, &[1], 1), Ok(PlaceResult::Placed { .. })));
    assert_eq!(free_gib(&world, 3), 8);
    assert_eq!(world.err_from(2, move_switch(2, 1, 2)), Code::StaleEpoch);
}

#[test]
fn an_unsettled_move_goes_back_to_its_source_when_the_destination_fails() {
    let mut world = world_after_switch();
    let reason = String::from("the disk is full");
    world.ok_from(3, Command::Failed { machine: machine_id(1), epoch: 2, reason, back_off_ms: 0, keep_on_node: false });
    let placement = world.placement(1);
    assert_eq!((placement.node, placement.epoch, placement.needs_new_disk), (node_id(2), 3, false));
    world.ok_from(2, confirm(1, 3));
    assert_eq!((free_gib(&world, 2), free_gib(&world, 3)), (3, 8));
}

#[test]
fn only_source_or_destination_can_take_over_an_unsettled_move() {
    let mut world = world_after_switch();
    let elsewhere = world.takeover(1, 3, &[1, 4], 1).unwrap();
    assert!(matches!(elsewhere, PlaceResult::Refused { refusal, .. } if refusal.code == Code::NoNode));
    assert_eq!(
        world.machine(1).wait_reason.as_deref(),
        Some("its move from n2 to n3 is not settled: waiting for either")
    );
    assert_eq!(world.err_from(3, Command::Release { machine: machine_id(1), epoch: 2 }), Code::Moving);
    assert_eq!(world.err(move_begin(1, 2, 2, 1)), Code::Moving);
    // The source qualifies even when cordoned, because it has the disk.
    world.ok(cordon(2));
    let back = world.takeover(1, 3, &[1, 2], 1).unwrap();
    assert_eq!(back, PlaceResult::Placed { machine: machine_id(1), node: node_id(2), epoch: 3 });
    assert_eq!(world.placement(1).previous.map(|p| (p.node, p.epoch)), Some((node_id(3), 2)));
    assert!(!world.placement(1).needs_new_disk);
    // The original destination can take the machine over again.
    assert!(matches!(world.takeover(1, 2, &[1, 3], 1), Ok(PlaceResult::Placed { epoch: 4, .. })));
    assert_eq!(world.placement(1).node, node_id(3));
}

#[test]
fn the_destination_itself_may_take_over_again() {
    let mut world = world_after_switch();
    assert!(matches!(world.takeover(1, 3, &[3], 1), Ok(PlaceResult::Placed { epoch: 3, .. })));
    assert_eq!(
        world.placement(1).previous.map(|p| (p.node, p.epoch)),
        Some((node_id(2), 1)),
        "the source's copy counts"
    );
}

#[test]
fn removed_source_does_not_restrict_takeover() {
    let mut world = world_after_switch();
    world.ok(remove_node(2, true));
    assert!(matches!(world.takeover(1, 3, &[1], 1), Ok(PlaceResult::Placed { .. })));
    assert!(world.placement(1).needs_new_disk);
}

#[test]
fn placement_revision_changes_only_for_involved_nodes() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    let revisions = |world: &World| [2, 3, 4].map(|n| world.state.placement_revision(node_id(n)));
    let initial = revisions(&world);
    assert_eq!((initial[1], initial[2]), (0, 0));
    // Creating another machine or changing labels does not raise the revisions.
    world.create(2, spec(GIB));
    let labels = LabelPatch { set: Labels::from([("a".into(), "b".into())]), ..LabelPatch::default() };
    world.ok(Command::UpdateLabels { machine: machine_id(1), patch: labels, expected_revision: None });
    world.err(move_begin(1, 7, 1, 3));
    assert_eq!(revisions(&world), initial);
    // Each step of a move raises the revisions of the source and the destination only.
    let steps: [(u8, Command); 5] = [
        (1, move_begin(1, 1, 1, 3)),
        (1, move_abort(1, 1, 1)),
        (1, move_begin(1, 1, 2, 3)),
        (2, move_switch(1, 1, 2)),
        (3, confirm(1, 2)),
    ];
    for (from, step) in steps {
        world.ok_from(from, step);
        assert_eq!(revisions(&world), [world.index, world.index, 0]);
    }
    // A takeover also raises the revision of the node that loses the machine.
    assert!(matches!(world.takeover(1, 3, &[4], 1), Ok(PlaceResult::Placed { .. })));
    let taken = world.index;
    assert_eq!(revisions(&world)[1..], [taken, taken]);
    world.ok_from(4, confirm(1, 3));
    assert_eq!(revisions(&world)[1..], [world.index, world.index], "the former owner is named no more");
    world.ok_from(4, Command::Release { machine: machine_id(1), epoch: 3 });
    assert_eq!(revisions(&world)[1..], [world.index - 1, world.index]);
    let records: Vec<_> = crate::snapshot::to_records(&world.state, crate::snapshot::CaKeys::With).collect();
    assert_eq!(crate::snapshot::from_records(records).unwrap().placement_revisions, world.state.placement_revisions);
    world.ok(remove_node(4, true));
    assert!(!world.state.placement_revisions.contains_key(&node_id(4)));
}

/// Applies a move command from node `n` with the idempotency key [`KEY`].
fn apply_with_key(world: &mut World, n: u8, command: Command) -> Result<Outcome, Refusal> {
    world.apply_as(Actor::system(node_id(n)), Some(KEY), command)
}

const KEY: IdempotencyKey = IdempotencyKey([7; 16]);

fn move_state(world: &World) -> Option<KeyedMoveStatus> {
    world.state.move_status_by_key(machine_id(1), KEY)
}

fn move_started(id: u8, epoch: u64) -> Result<Outcome, Refusal> {
    Ok(Outcome::Moving { id: MoveId([id; 16]), epoch })
}

#[test]
fn repeated_move_request_is_recognized_by_every_owner() {
    let mut world = World::new();
    // Start on a worker, whose idempotency keys are normally scoped to the node, then move to a voter and back.
    world.run(1, spec(GIB), 4);
    assert_eq!(move_state(&world), None);
    assert_eq!(apply_with_key(&mut world, 4, move_begin(1, 1, 1, 3)), move_started(1, 1));
    assert_eq!(
        apply_with_key(&mut world, 4, move_begin(1, 1, 2, 3)),
        move_started(1, 1),
        "another id, the move of before"
    );
    assert_eq!(move_state(&world), Some(KeyedMoveStatus::InProgress));
    apply_with_key(&mut world, 4, move_switch(1, 1, 1)).unwrap();
    assert_eq!(move_state(&world), Some(KeyedMoveStatus::Switched));
    assert!(apply_with_key(&mut world, 4, move_switch(1, 1, 1)).is_ok(), "the answer was lost");
    world.ok_from(3, confirm(1, 2));
    assert_eq!(move_state(&world), Some(KeyedMoveStatus::Done));
    let epoch = world.machine(1).epoch;
    assert_eq!(
        apply_with_key(&mut world, 3, move_begin(1, 2, 3, 2)),
        move_started(1, 1),
        "its next owner begins no other"
    );
    assert_eq!((world.machine(1).epoch, world.placement(1).active_move), (epoch, None));
    // Later moves do not change the status of this one.
    world.ok(move_begin(1, 2, 4, 4));
    world.ok_from(3, move_switch(1, 2, 4));
    assert_eq!(move_state(&world), Some(KeyedMoveStatus::Done));
    assert_eq!(world.state.move_status_by_key(machine_id(1), IdempotencyKey([8; 16])), None);
    assert_eq!(world.state.move_status_by_key(machine_id(2), KEY), None);
}

#[test]
fn aborted_or_rejected_move_is_not_restarted_on_retry() {
    let mut world = World::new();
    world.run(1, spec(5 * GIB), 2);
    apply_with_key(&mut world, 2, move_begin(1, 1, 1, 3)).unwrap();
    world.ok(move_abort(1, 1, 1));
    assert_eq!(move_state(&world), Some(KeyedMoveStatus::Aborted));
    assert_eq!(apply_with_key(&mut world, 2, move_begin(1, 1, 2, 3)), move_started(1, 1));
    assert_eq!(world.placement(1).active_move, None);
    // `MoveSwitch` is rejected after the abort.
    assert_eq!(apply_with_key(&mut world, 2, move_switch(1, 1, 1)).unwrap_err().code, Code::NoMove);
    assert_eq!(move_state(&world), Some(KeyedMoveStatus::Aborted));

    let mut world = World::new();
    world.run(1, spec(5 * GIB), 2);
    world.run(2, spec(5 * GIB), 3);
    let refusal = apply_with_key(&mut world, 2, move_begin(1, 1, 1, 3)).unwrap_err();
    assert_eq!(move_state(&world), Some(KeyedMoveStatus::Refused(refusal)));
}

#[test]
fn only_the_owner_can_record_a_keyed_move() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    assert_eq!(apply_with_key(&mut world, 4, move_begin(1, 1, 1, 3)).unwrap_err().code, Code::Denied);
    assert_eq!(move_state(&world), None, "a worker's word");
    assert_eq!(apply_with_key(&mut world, 2, move_begin(1, 1, 2, 3)), move_started(2, 1));
    // A takeover aborts the move, even if the machine goes to the move's destination.
    assert!(matches!(world.takeover(1, 2, &[3], 1), Ok(PlaceResult::Placed { .. })));
    assert_eq!(move_state(&world), Some(KeyedMoveStatus::Aborted));
    world.at_ms += 24 * 3_600_000;
    assert_eq!(move_state(&world), Some(KeyedMoveStatus::Aborted), "time advances with entries");
    world.ok_from(3, confirm(1, 2));
    assert_eq!(move_state(&world), None, "keys are kept for a day");
}

fn report_move_timing(epoch: u64) -> Command {
    Command::MoveMeasured { machine: machine_id(1), epoch, outage_ms: 120, sync_ms: 20 }
}

#[test]
fn machine_history_records_moves_and_downtime() {
    let mut world = world_after_switch();
    assert_eq!(world.machine(1).spec.options.history.moves, [], "earlier programs apply it alike");
    assert_eq!(world.err_from(2, report_move_timing(2)), Code::FeatureLevel);
    world.ok_from(3, confirm(1, 2));
    world.ok(Command::SetFeatureLevel { level: 3 });
    world.ok(move_begin(1, 2, 2, 4));
    world.ok_from(3, move_switch(1, 2, 2));
    world.ok_from(4, confirm(1, 3));
    let last = |world: &World| {
        let past = world.machine(1).spec.options.history.moves.last().unwrap().clone();
        (past.from, past.to, past.epoch, past.outage_ms)
    };
    assert_eq!(last(&world), ("n3".into(), "n4".into(), 3, None));
    assert_eq!(world.err_from(2, report_move_timing(3)), Code::NoMove, "it was not that node's move");
    assert_eq!(world.err_from(4, report_move_timing(3)), Code::Denied, "a worker speaks of its own moves alone");
    world.ok_from(3, report_move_timing(3));
    assert_eq!(last(&world), ("n3".into(), "n4".into(), 3, Some(120)));
    assert_eq!(world.state.audit.back().unwrap().result, "ok: has moved from n3 to n4 and was down for 120 ms");
    // A worker reports its own move.
    world.ok_from(4, move_begin(1, 3, 3, 1));
    world.ok_from(4, move_switch(1, 3, 3));
    world.ok_from(4, report_move_timing(4));
    assert_eq!(last(&world), ("n4".into(), "n1".into(), 4, Some(120)));
    // An update of the machine keeps its history.
    let changed = update(1, spec(GIB), world.machine(1).revision);
    world.ok(changed);
    assert_eq!(world.machine(1).spec.options.history.moves.len(), 2);
}
