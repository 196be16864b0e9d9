//! Promotion and demotion.

use super::*;
use crate::command::RoleStepV1::{Demote, Finish, Promote, StepDown};
use crate::command::{RoleCommand, RoleStep};
use crate::feed::FeedView;
use crate::snapshot::{CaKeys, from_records, to_records};

fn world() -> World {
    World::at_level(5)
}

fn role_step(node: u8, step: RoleStep) -> Command {
    RoleCommand { node: node_id(node), step, expected_revision: None }.into()
}

fn roles(world: &World, node: u8) -> (Role, Option<Role>) {
    (world.state.nodes[&node_id(node)].role, world.state.pending_role(node_id(node)))
}

#[test]
fn demotion_revokes_earlier_voter_certificates_for_good() {
    assert_eq!(World::new().err(role_step(2, Demote)), Code::FeatureLevel);
    let mut world = world();
    world.ok(role_step(2, Demote));
    world.ok(role_step(2, Finish));
    assert_eq!(roles(&world, 2), (Role::Voter, Some(Role::Worker)));
    let last_voter_revision = world.state.nodes[&node_id(2)].revision;
    world.ok(role_step(2, StepDown));
    assert_eq!(world.err(role_step(2, Promote)), Code::Conflict);
    assert_eq!(world.err_from(4, role_step(2, Finish)), Code::Denied);
    world.apply_as(Actor::system(node_id(2)), None, role_step(2, Finish)).unwrap();
    assert_eq!(roles(&world, 2), (Role::Worker, None));
    assert_eq!(world.err_from(2, role_step(2, Promote)), Code::Denied);

    world.ok(role_step(2, Promote));
    let first_valid_revision = world.state.nodes[&node_id(2)].revision;
    world.ok(role_step(2, Finish));
    let record = world.state.role_record(node_id(2)).unwrap();
    assert!((last_voter_revision + 1..first_valid_revision).contains(&record.revoked_before));
    assert_eq!(from_records(to_records(&world.state, CaKeys::With)).as_ref(), Ok(&world.state));
    let view = FeedView::from_state(&world.state, node_id(4), (1, 99), vec![]);
    let on_worker = FeedView::decode((view.at, view.at_ms), &view.encode()).unwrap().to_state(&Default::default());
    assert_eq!(on_worker.role_record(node_id(2)), Some(record));
    world.ok(remove_node(2, true));
    assert_eq!(world.state.role_record(node_id(2)), None);
}

#[test]
fn denied_request_of_a_worker_stays_denied_after_its_promotion() {
    for (level, is_applied) in [(5, true), (6, false)] {
        let mut world = World::at_level(level);
        let send = |world: &mut World, key| {
            let command =
                Command::SetQuota { name: name("default"), quota: Default::default(), expected_revision: None };
            world.apply_as(Actor::system(node_id(4)), Some(IdempotencyKey([key; 16])), command)
        };
        assert_eq!(send(&mut world, 1).unwrap_err().code, Code::Denied);
        world.ok(role_step(4, Promote));
        world.ok(role_step(4, Finish));
        assert_eq!(send(&mut world, 1).is_ok(), is_applied);
        send(&mut world, 2).unwrap();
    }
}

#[test]
fn promotion_cancels_a_demotion_until_the_node_steps_down() {
    let mut world = world();
    for step in [Demote, Promote, StepDown] {
        world.ok(role_step(2, step));
    }
    assert_eq!(roles(&world, 2), (Role::Voter, None));
}

#[test]
fn nodes_in_a_role_change_do_not_count_as_voters() {
    let mut world = world();
    for (node, step) in [(2, Demote), (3, Demote), (4, Promote)] {
        world.ok(role_step(node, step));
    }
    assert_eq!(world.err(role_step(1, Demote)), Code::LastVoter);
    assert_eq!(world.err(remove_node(1, true)), Code::LastVoter);
    world.ok(role_step(4, Finish));
    world.ok(role_step(1, Demote));
}
