use fabric::model::{MoveV1, Placement, PreviousOwnerV1};
use fabric::{MachineId, MoveId};
use smartnode_cluster::fixtures;

use super::*;

const ME: NodeId = NodeId([1; 32]);
const OTHER: NodeId = NodeId([2; 32]);
const MARKER: MarkerV1 = MarkerV1 { machine: MachineId([9; 16]), id: MoveId([3; 16]), epoch: 4 };

fn needed(placement: Placement) -> bool {
    is_layer_needed(&MARKER, Some(&fixtures::machine(9, Some(placement))), ME)
}

#[test]
fn a_staged_layer_is_kept_while_its_move_is_open() {
    let moving = |id| Some(MoveV1 { id, to: ME, since_ms: 0 });
    assert!(needed(Placement { active_move: moving(MARKER.id), ..fixtures::placement_on(OTHER, 4) }));
    assert!(
        !needed(Placement { active_move: moving(MoveId([8; 16])), ..fixtures::placement_on(OTHER, 4) }),
        "another move"
    );
    assert!(!needed(fixtures::placement_on(OTHER, 4)), "given up");
    assert!(!is_layer_needed(&MARKER, None, ME), "the machine is deleted");
    assert!(!is_layer_needed(&MARKER, Some(&fixtures::machine(9, None)), ME));
}

#[test]
fn a_staged_layer_is_kept_until_the_machine_runs_somewhere() {
    let from = |node| Some(PreviousOwnerV1 { node, epoch: 4 });
    let here = Placement { confirmed: false, previous: from(OTHER), ..fixtures::placement_on(ME, 5) };
    assert!(needed(here), "switched, not yet adopted");
    assert!(!needed(Placement { confirmed: true, ..here }), "it runs here, on the adopted disk");
    // The machine failed to start here and was handed back to the source. If the source dies now, only this node can
    // run it.
    let back = Placement { confirmed: false, previous: from(ME), ..fixtures::placement_on(OTHER, 6) };
    assert!(needed(back));
    assert!(!needed(Placement { needs_new_disk: true, ..back }), "its disk was given up");
}
