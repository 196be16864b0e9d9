use crate::fixtures;
use crate::placement::Candidate;
use fabric::model::{MoveV1, Placement, PreviousOwnerV1};

use super::*;

const ME: NodeId = NodeId([1; 32]);
const OWNER: NodeId = NodeId([2; 32]);

fn machine(number: u8, owner: Option<NodeId>) -> MachineRecord {
    fixtures::machine(number, owner.map(|node| fixtures::placement_on(node, 4)))
}

fn run_sweep(machines: &[MachineRecord], owner: OwnerState) -> SweepPlan {
    sweep(0, 1000, machines.iter(), |_| true, &BTreeMap::from([(OWNER, owner)]))
}

#[test]
fn takeover_requires_confirmed_death() {
    let machines = [machine(1, Some(OWNER))];
    assert_eq!(run_sweep(&machines, OwnerState::Alive), SweepPlan::default());
    assert_eq!(run_sweep(&machines, OwnerState::Away), SweepPlan::default());
    assert_eq!(run_sweep(&machines, OwnerState::Dead).take_over, [(MachineId([1; 16]), OWNER, 4)]);
}

#[test]
fn unplaceable_machines_do_not_starve_others() {
    let machines: Vec<_> = (0..=u8::MAX).map(|number| machine(number, Some(OWNER))).collect();
    let owners = BTreeMap::from([(OWNER, OwnerState::Dead)]);
    let passes = machines.len().div_ceil(TAKEOVERS_IN_FLIGHT_MAX);
    let taken: BTreeSet<_> = (7..7 + passes)
        .flat_map(|pass| sweep(pass, 1000, machines.iter(), |_| true, &owners).next_batch().unwrap())
        .collect();
    assert_eq!(taken.len(), machines.len());
}

#[test]
fn unplaced_machine_is_placed_after_backoff() {
    let mut waiting = machine(1, None);
    waiting.not_before_ms = 1001;
    assert_eq!(run_sweep(&[waiting.clone()], OwnerState::Alive), SweepPlan::default());
    waiting.not_before_ms = 1000;
    assert_eq!(run_sweep(&[waiting], OwnerState::Alive).place, [MachineId([1; 16])]);
}

#[test]
fn deleted_machine_is_forgotten_only_without_live_owner() {
    let mut deleted = machine(1, Some(OWNER));
    deleted.desired = Desired::Deleted;
    for owner in [OwnerState::Alive, OwnerState::Away] {
        assert_eq!(
            run_sweep(std::slice::from_ref(&deleted), owner),
            SweepPlan::default(),
            "{owner:?} destroys it itself"
        );
    }
    assert_eq!(
        run_sweep(std::slice::from_ref(&deleted), OwnerState::Dead).forget_lost,
        [(MachineId([1; 16]), OWNER, 4)]
    );
    deleted.placement = None;
    assert_eq!(run_sweep(&[deleted], OwnerState::Dead).forget, [(MachineId([1; 16]), 4)]);
}

#[test]
fn move_of_stopped_machine_is_aborted_when_owner_dies() {
    let moving = MoveV1 { id: MoveId([7; 16]), to: ME, since_ms: 0 };
    let placement = Placement { active_move: Some(moving), ..fixtures::placement_on(OWNER, 4) };
    let stopped = MachineRecord { desired: Desired::Stopped, ..fixtures::machine(1, Some(placement)) };
    assert_eq!(run_sweep(std::slice::from_ref(&stopped), OwnerState::Dead).abort, [(MachineId([1; 16]), moving.id, 4)]);
    assert_eq!(run_sweep(&[stopped], OwnerState::Away), SweepPlan::default());
}

#[test]
fn node_where_machine_failed_is_tried_last() {
    let mut nodes: Inventory = (1..=3).map(|number| (NodeId([number; 32]), fixtures::candidate(number))).collect();
    let failing = machine(1, None);
    for rank in 1..=3 {
        let first = candidate_nodes(&failing, &nodes).0[0];
        nodes.get_mut(&first).unwrap().failure_rank = rank;
        assert_eq!(candidate_nodes(&failing, &nodes).0.last(), Some(&first));
    }
}

#[test]
fn stopped_machine_is_never_taken_over() {
    let mut stopped = machine(1, Some(OWNER));
    stopped.desired = Desired::Stopped;
    for owner in [OwnerState::Alive, OwnerState::Away, OwnerState::Dead, OwnerState::Removed] {
        assert_eq!(run_sweep(&[stopped.clone()], owner), SweepPlan::default());
    }
}

#[test]
fn concurrent_takeovers_are_limited() {
    let machines: Vec<_> = (0..=255).map(|number| machine(number, Some(OWNER))).collect();
    let mut plan = run_sweep(&machines, OwnerState::Dead);
    let batches: Vec<usize> = std::iter::from_fn(|| plan.next_batch()).map(|batch| batch.len()).collect();
    assert_eq!(batches, [TAKEOVERS_IN_FLIGHT_MAX; 4]);
}

#[test]
fn sweep_examines_only_machines_without_a_live_owner() {
    let stopped = MachineRecord { desired: Desired::Stopped, ..machine(5, None) };
    let on_removed_node = machine(3, Some(NodeId([3; 32])));
    let mut state = State::default();
    for record in [machine(1, Some(ME)), machine(2, Some(OWNER)), on_removed_node, machine(4, None), stopped] {
        state.machines.insert(record.id, record);
    }
    state.rebuild_index();
    let owners = BTreeMap::from([(ME, OwnerState::Alive), (OWNER, OwnerState::Dead)]);
    assert_eq!(ownerless_machines(&state, &owners).map(|machine| machine.id.0[0]).collect::<Vec<_>>(), [2, 3, 4]);
}

#[test]
fn machines_are_spread_over_reschedulers() {
    let reschedulers: BTreeSet<_> = (1..=3).map(|number| NodeId([number; 32])).collect();
    let mut shares = BTreeMap::new();
    for number in 0..=255 {
        *shares.entry(rescheduler_of(MachineId([number; 16]), &reschedulers).unwrap()).or_insert(0) += 1;
    }
    assert!(shares.len() == 3 && shares.values().all(|share| *share > 40), "{shares:?}");
}

#[test]
fn unsettled_move_proposes_its_nodes_even_if_unschedulable() {
    let source = NodeId([3; 32]);
    let node = |id: NodeId, alive, full: bool| {
        let closed = full.then_some(crate::placement::Unschedulable::NoInbound);
        Candidate { alive, disk_full: full, unschedulable: closed, ..fixtures::candidate(id.0[0]) }
    };
    let mut nodes = Inventory::from([
        (ME, node(ME, true, false)),
        (OWNER, node(OWNER, false, false)),
        (source, node(source, true, true)),
    ]);
    let switched = Placement {
        confirmed: false,
        previous: Some(PreviousOwnerV1 { node: source, epoch: 3 }),
        ..fixtures::placement_on(OWNER, 4)
    };
    let moved = fixtures::machine(1, Some(switched));
    assert_eq!(
        candidate_nodes(&moved, &nodes),
        (vec![source], None),
        "draining, its disk nearly full, and alone in having it"
    );
    assert_eq!(candidate_nodes(&machine(1, Some(OWNER)), &nodes).0, [ME], "a settled one goes where there is room");
    let fresh = fixtures::machine(1, Some(Placement { needs_new_disk: true, ..switched }));
    assert_eq!(candidate_nodes(&fresh, &nodes).0, [ME], "its disk is lost");
    nodes.get_mut(&source).unwrap().alive = false;
    assert_eq!(candidate_nodes(&moved, &nodes), (vec![], None));
    nodes.remove(&source);
    assert_eq!(candidate_nodes(&moved, &nodes).0, [ME], "a removed source does not restrict placement");
}
