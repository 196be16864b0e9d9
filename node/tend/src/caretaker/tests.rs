use fabric::model::{MoveV1, Placement, PreviousV1};
use smartnode_member::fixtures;
use smartnode_member::schedule::Candidate;

use super::*;

const ME: NodeId = NodeId([1; 32]);
const OWNER: NodeId = NodeId([2; 32]);

fn machine(number: u8, owner: Option<NodeId>) -> MachineRecord {
    fixtures::machine(number, owner.map(|node| fixtures::placed(node, 4)))
}

fn swept(machines: &[MachineRecord], owner: Owner) -> Sweep {
    sweep(0, 1000, machines.iter(), |_| true, &BTreeMap::from([(OWNER, owner)]))
}

#[test]
fn only_a_confirmed_death_takes_a_machine_away() {
    let machines = [machine(1, Some(OWNER))];
    assert_eq!(swept(&machines, Owner::Alive), Sweep::default());
    assert_eq!(swept(&machines, Owner::Excused), Sweep::default());
    assert_eq!(swept(&machines, Owner::Dead).take, [(MachineId([1; 16]), OWNER, 4)]);
}

#[test]
fn machines_that_find_no_place_keep_no_others_waiting() {
    let machines: Vec<_> = (0..=u8::MAX).map(|number| machine(number, Some(OWNER))).collect();
    let owners = BTreeMap::from([(OWNER, Owner::Dead)]);
    let turns = machines.len().div_ceil(TAKEOVERS_IN_FLIGHT_MAX);
    let taken: BTreeSet<_> = (7..7 + turns)
        .flat_map(|turn| sweep(turn, 1000, machines.iter(), |_| true, &owners).take)
        .map(|(machine, ..)| machine)
        .collect();
    assert_eq!(taken.len(), machines.len());
}

#[test]
fn a_homeless_machine_is_placed_when_its_back_off_is_over() {
    let mut waiting = machine(1, None);
    waiting.not_before_ms = 1001;
    assert_eq!(swept(&[waiting.clone()], Owner::Alive), Sweep::default());
    waiting.not_before_ms = 1000;
    assert_eq!(swept(&[waiting], Owner::Alive).place, [MachineId([1; 16])]);
}

#[test]
fn what_is_to_be_deleted_is_taken_from_a_dead_node_alone() {
    let mut gone = machine(1, Some(OWNER));
    gone.desired = Desired::Deleted;
    for owner in [Owner::Alive, Owner::Excused] {
        assert_eq!(swept(std::slice::from_ref(&gone), owner), Sweep::default(), "{owner:?} destroys it itself");
    }
    assert_eq!(swept(std::slice::from_ref(&gone), Owner::Dead).free, [(MachineId([1; 16]), OWNER, 4)]);
    gone.placement = None;
    assert_eq!(swept(&[gone], Owner::Dead).forget, [(MachineId([1; 16]), 4)]);
}

#[test]
fn a_dead_owner_holds_no_room_for_the_move_of_a_stopped_machine() {
    let moving = MoveV1 { id: MoveId([7; 16]), to: ME, since_ms: 0 };
    let placement = Placement { moving: Some(moving), ..fixtures::placed(OWNER, 4) };
    let stopped = MachineRecord { desired: Desired::Stopped, ..fixtures::machine(1, Some(placement)) };
    assert_eq!(swept(std::slice::from_ref(&stopped), Owner::Dead).abort, [(MachineId([1; 16]), moving.id, 4)]);
    assert_eq!(swept(&[stopped], Owner::Excused), Sweep::default());
}

#[test]
fn where_a_machine_has_failed_it_is_tried_last() {
    let nodes: Inventory = (1..=3).map(|number| (NodeId([number; 32]), fixtures::candidate(number))).collect();
    let machine = |failures| MachineRecord { failures, ..machine(1, None) };
    let first: BTreeSet<_> = (0..3).map(|failures| candidates(&machine(failures), &nodes).0[0]).collect();
    assert_eq!(first.len(), 3);
}

#[test]
fn a_stopped_machine_is_taken_from_nobody() {
    let mut stopped = machine(1, Some(OWNER));
    stopped.desired = Desired::Stopped;
    for owner in [Owner::Alive, Owner::Excused, Owner::Dead, Owner::Removed] {
        assert_eq!(swept(&[stopped.clone()], owner), Sweep::default());
    }
}

#[test]
fn a_dead_zone_does_not_stampede() {
    let machines: Vec<_> = (0..=255).map(|number| machine(number, Some(OWNER))).collect();
    assert_eq!(swept(&machines, Owner::Dead).take.len(), TAKEOVERS_IN_FLIGHT_MAX);
}

#[test]
fn every_machine_has_exactly_one_caretaker_and_they_share_the_work() {
    let caretakers: BTreeSet<_> = (1..=3).map(|number| NodeId([number; 32])).collect();
    let mut shares = BTreeMap::new();
    for number in 0..=255 {
        *shares.entry(caretaker(MachineId([number; 16]), &caretakers).unwrap()).or_insert(0) += 1;
    }
    assert!(shares.len() == 3 && shares.values().all(|share| *share > 40), "{shares:?}");
}

#[test]
fn the_ends_of_an_unsettled_move_are_proposed_whether_they_take_new_machines_or_not() {
    let source = NodeId([3; 32]);
    let node = |id: NodeId, alive, full: bool| {
        let closed = full.then_some(smartnode_member::schedule::Closed::NoInbound);
        Candidate { alive, full, closed, ..fixtures::candidate(id.0[0]) }
    };
    let mut nodes = Inventory::from([
        (ME, node(ME, true, false)),
        (OWNER, node(OWNER, false, false)),
        (source, node(source, true, true)),
    ]);
    let switched = Placement {
        confirmed: false,
        previous: Some(PreviousV1 { node: source, epoch: 3 }),
        ..fixtures::placed(OWNER, 4)
    };
    let moved = fixtures::machine(1, Some(switched));
    assert_eq!(
        candidates(&moved, &nodes),
        (vec![source], None),
        "draining, its disk nearly full, and alone in having it"
    );
    assert_eq!(candidates(&machine(1, Some(OWNER)), &nodes).0, [ME], "a settled one goes where there is room");
    let anew = fixtures::machine(1, Some(Placement { fresh: true, ..switched }));
    assert_eq!(candidates(&anew, &nodes).0, [ME], "its disk is lost");
    nodes.get_mut(&source).unwrap().alive = false;
    assert_eq!(candidates(&moved, &nodes), (vec![], None));
    nodes.remove(&source);
    assert_eq!(candidates(&moved, &nodes).0, [ME], "a removed source binds nobody");
}
