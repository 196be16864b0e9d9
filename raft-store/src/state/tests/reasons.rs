use fabric::{Reason, ReasonCode, reason};

use super::*;

fn world_at(level: u32) -> World {
    World::at_level(level)
}

/// Sends a command twice with the same idempotency key. Returns the rejection, both as returned and as stored.
fn reject_twice(world: &mut World, command: &Command) -> (Refusal, Refusal) {
    let mut send = || world.apply_as(Actor::system(node_id(1)), Some(IdempotencyKey([1; 16])), command.clone());
    let response = send();
    assert_eq!(send(), response);
    let stored: Result<Outcome, Refusal> = world.state.idempotency_records().last().unwrap().response.clone().into();
    (response.unwrap_err(), stored.unwrap_err())
}

#[test]
fn rejections_use_legacy_text_below_level_5() {
    let command = create(1, MachineSpec { command: vec![String::new()], ..spec(GIB) });
    let (response, stored) = reject_twice(&mut world_at(4), &command);
    assert_eq!(stored.message, "command is empty: the program needs a name");
    assert_eq!(response, stored);
}

#[test]
fn rejections_are_stored_as_codes_and_returned_as_text() {
    let command = create(1, MachineSpec { image: name("other"), ..spec(GIB) });
    let (response, stored) = reject_twice(&mut world_at(5), &command);
    assert_eq!(response.message, "image other not found in tenant default");
    assert_eq!(response.hint.unwrap(), "list images: smartnode image list");
    assert_eq!(Reason::decode(&stored.message), reason!(ImageNotFound, "default", "other"));
    assert_eq!(Reason::decode(&stored.hint.unwrap()).code(), Some(ReasonCode::ListImages));
}

#[test]
fn wait_reason_is_stored_verbatim_and_rendered_as_text() {
    for level in [4, 5] {
        let mut world = world_at(level);
        world.create(1, spec(GIB));
        let reason = reason!(NoCapacity, "9 GiB", "n1", "8 GiB");
        let proposed = Some(world.state.encode_reason(&reason));
        world.ok(Command::Place { items: vec![PlaceItem { reason: proposed.clone(), ..place_item(1, 0, &[]) }] });
        assert_eq!(world.machine(1).wait_reason, proposed, "the scheduler would propose it again");
        assert_eq!(world.machine(1).wait_message(), Some(reason.to_string()));
    }
}

#[test]
fn an_encoded_reason_below_level_5_violates_an_invariant() {
    let mut world = world_at(5);
    world.create(1, spec(GIB));
    world.place(1, &[]);
    world.state.settings.feature_level = 4;
    assert_eq!(world.state.check_reasons().unwrap_err().invariant, Invariant::Reasons);
}
