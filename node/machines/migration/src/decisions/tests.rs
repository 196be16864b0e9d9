use fabric::model::{MachineState, MoveV1, Placement};
use smartnode_cluster::fixtures;

use super::*;

const ME: NodeId = NodeId([1; 32]);
const TARGET: NodeId = NodeId([2; 32]);
const MOVE: MoveId = MoveId([3; 16]);

fn record(node: NodeId, epoch: u64, moving: Option<MoveId>) -> MachineRecord {
    let moving = moving.map(|id| MoveV1 { id, to: TARGET, since_ms: 0 });
    fixtures::machine(9, Some(Placement { active_move: moving, ..fixtures::placement_on(node, epoch) }))
}

#[test]
fn the_first_of_switch_and_abort_decides() {
    let verdict = |record: &MachineRecord| super::verdict(Some(record), ME, MOVE, 4);
    assert_eq!(verdict(&record(ME, 4, Some(MOVE))), Verdict::Open);
    assert_eq!(verdict(&record(ME, 4, None)), Verdict::Aborted);
    assert_eq!(verdict(&record(ME, 4, Some(MoveId([8; 16])))), Verdict::Aborted);
    assert_eq!(verdict(&record(TARGET, 5, None)), Verdict::Switched);
}

#[test]
fn a_source_that_lost_its_epoch_never_starts_the_machine() {
    assert_eq!(verdict(Some(&record(ME, 6, None)), ME, MOVE, 4), Verdict::Switched);
    assert_eq!(verdict(None, ME, MOVE, 4), Verdict::Switched);
}

#[test]
fn only_a_switch_of_the_source_moves_a_machine_away() {
    let from = |node, epoch| Some(fabric::model::PreviousOwnerV1 { node, epoch });
    let with = |placement| super::was_moved_away(Some(&fixtures::machine(9, Some(placement))), ME, 4);
    let switched = Placement { confirmed: false, previous: from(ME, 4), ..fixtures::placement_on(TARGET, 5) };
    assert!(with(switched));
    assert!(!with(Placement { needs_new_disk: true, ..switched }), "taken over");
    assert!(!with(Placement { previous: None, confirmed: true, ..switched }), "the state is no longer known");
    assert!(!with(Placement { previous: from(TARGET, 4), ..switched }));
    assert!(!with(Placement { epoch: 6, ..switched }));
    assert!(!super::was_moved_away(None, ME, 4));
}

#[test]
fn disk_is_located_at_each_stage_of_a_move() {
    let marker = MarkerV1 { machine: fabric::MachineId([9; 16]), id: MOVE, epoch: 4 };
    assert_eq!(locate_disk(Some(&marker), true, None, 5), DiskLocation::Staged);
    assert_eq!(locate_disk(Some(&marker), true, Some(2), 5), DiskLocation::Staged, "beside an old copy");
    assert_eq!(locate_disk(Some(&marker), true, Some(5), 5), DiskLocation::Staged, "cut short while it was adopted");
    assert_eq!(locate_disk(Some(&marker), false, Some(5), 5), DiskLocation::InPlace, "cut short after that");
    assert_eq!(
        locate_disk(Some(&marker), false, Some(2), 5),
        DiskLocation::Lost,
        "an old copy is not the machine's disk"
    );
    assert_eq!(locate_disk(Some(&marker), false, None, 5), DiskLocation::Lost);
    assert_eq!(locate_disk(None, false, None, 5), DiskLocation::Lost);
    assert_eq!(locate_disk(None, false, Some(4), 6), DiskLocation::InPlace, "back at the source");
    assert_eq!(
        locate_disk(Some(&MarkerV1 { epoch: 1, ..marker }), true, Some(4), 6),
        DiskLocation::InPlace,
        "a note of long ago"
    );
    assert_eq!(locate_disk(None, false, Some(5), 7), DiskLocation::InPlace, "and back again");
}

/// Guards against sending an outdated disk (the former mutant `old-copy-travels`), which the simulator's seeds no
/// longer catch.
#[test]
fn disk_from_an_earlier_epoch_is_stale() {
    let id = MachineId([9; 16]);
    let stopped = fixtures::observed(fixtures::status(id, MachineState::Stopped));
    let copy = |epoch| ObservedMachine { image: Some(fabric::Digest([7; 32])), epoch, ..stopped.clone() };
    let now = fixtures::placement_on(ME, 4);
    assert!(has_stale_disk(&[copy(3)], id, &now));
    assert!(!has_stale_disk(&[copy(4)], id, &now) && !has_stale_disk(&[], id, &now));
    assert!(!has_stale_disk(&[copy(3)], MachineId([8; 16]), &now), "another machine's");
    // Without a launch record the epoch is unknown, so the placement's confirmation decides.
    let damaged = ObservedMachine { image: None, ..copy(0) };
    assert!(!has_stale_disk(std::slice::from_ref(&damaged), id, &now));
    assert!(has_stale_disk(&[damaged], id, &Placement { confirmed: false, ..now }));
}

#[test]
fn machine_that_never_started_in_its_placement_lacks_a_disk() {
    let id = MachineId([9; 16]);
    let stopped = fixtures::observed(fixtures::status(id, MachineState::Stopped));
    let copy = |epoch| ObservedMachine { image: Some(fabric::Digest([7; 32])), epoch, ..stopped.clone() };
    let moved = fixtures::placement_on(ME, 4);
    let fresh = Placement { needs_new_disk: true, ..moved };
    assert!(lacks_disk(&[], id, &moved) && lacks_disk(&[copy(3)], id, &fresh));
    assert!(!lacks_disk(&[copy(4)], id, &fresh));
    assert!(!lacks_disk(&[copy(3)], id, &moved), "the disk may have returned from a failed move");
    assert!(!lacks_disk(&[ObservedMachine { image: None, ..copy(0) }], id, &fresh), "a damaged disk may be current");
}

#[test]
fn reservation_with_a_marker_is_not_stale() {
    let marker = |number| MarkerV1 { machine: fabric::MachineId([number; 16]), id: MOVE, epoch: 4 };
    assert_eq!(stale_reservations(vec![marker(1), marker(2)], &[marker(2)]), [marker(1)]);
    assert_eq!(stale_reservations(vec![marker(1)], &[]), [marker(1)]);
}
