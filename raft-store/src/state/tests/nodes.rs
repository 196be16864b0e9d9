use super::*;

#[test]
fn join_token_sets_the_role_and_counts_one_use() {
    let mut world = World::new();
    assert_eq!(world.state.nodes[&node_id(4)].role, Role::Worker);
    let before = world.state.tokens[&TokenId([1; 8])].admitted.len();
    // A joining node retries if it did not receive its certificate.
    assert!(matches!(world.ok(admit(1, 2)), Outcome::Admitted { node } if node.id == node_id(2)));
    assert_eq!(world.state.tokens[&TokenId([1; 8])].admitted.len(), before);
    // Retrying with another token does not consume a use of it.
    world.ok(admit(2, 2));
    assert_eq!(world.state.nodes[&node_id(2)].role, Role::Voter);
    assert!(!world.state.tokens[&TokenId([2; 8])].admitted.contains(&node_id(2)));
}

#[test]
fn wrong_used_up_and_expired_tokens_have_distinct_errors() {
    let mut world = World::new();
    world.ok(create_join_token(5, Role::Voter, 1, 60_000));
    assert_eq!(world.err(admit(6, 5)), Code::TokenWrong);
    let mut wrong = admit(5, 5);
    if let Command::AdmitNode { secret_hash, .. } = &mut wrong {
        *secret_hash = Digest([6; 32]);
    }
    assert_eq!(world.err(wrong), Code::TokenWrong);
    world.ok(admit(5, 5));
    assert_eq!(world.err(admit(5, 6)), Code::TokenUsedUp);
    world.at_ms += 60_000;
    assert_eq!(world.err(admit(5, 6)), Code::TokenExpired);
    world.ok(admit(5, 5));
}

#[test]
fn invalid_node_records_are_rejected() {
    let mut world = World::new();
    type Corruption = fn(&mut NodeRecord);
    let cases: [(&str, Code, Corruption); 6] = [
        ("name", Code::Exists, |n| n.name = name("n2")),
        ("id", Code::Invalid, |n| n.id = node_id(9)),
        ("zone", Code::Invalid, |n| n.zone = "bad zone".into()),
        ("address", Code::Invalid, |n| n.address = "n5:7420".into()),
        ("labels", Code::Invalid, |n| drop(n.labels.insert("bad key".into(), String::new()))),
        ("capacity", Code::Invalid, |n| n.capacity.memory_bytes = u64::MAX),
    ];
    for (field, code, corrupt) in cases {
        let mut record = node(5);
        corrupt(&mut record);
        let command =
            Command::AdmitNode { token: TokenId([1; 8]), secret_hash: Digest([1; 32]), node: Box::new(record) };
        let refusal = world.apply(command).unwrap_err();
        assert_eq!((refusal.field.as_deref(), &refusal.code), (Some(field), &code));
    }
}

#[test]
fn node_update_patches_fields_and_checks_the_revision() {
    let mut world = World::new();
    let labels = LabelPatch { set: [("disk".into(), "ssd".into())].into(), remove: vec![] };
    world.ok(patch_node(2, NodePatch { zone: Some("a".into()), labels, ..NodePatch::default() }));
    let node = &world.state.nodes[&node_id(2)];
    assert_eq!((node.zone.as_str(), node.labels["disk"].as_str(), node.cordoned), ("a", "ssd", false));
    let revision = node.revision;
    assert_eq!(world.ok(patch_node(2, NodePatch::default())), Outcome::Done { revision }, "no change, no revision");
    let stale = Command::UpdateNode { node: node_id(2), patch: Box::default(), expected_revision: Some(revision - 1) };
    assert_eq!(world.err(stale), Code::Revision);
    assert_eq!(world.err(patch_node(9, NodePatch::default())), Code::NotFound);
    let bad_address = NodePatch { address: Some("nowhere".into()), ..NodePatch::default() };
    assert_eq!(world.err(patch_node(2, bad_address)), Code::Invalid);
}

#[test]
fn capacity_cannot_drop_below_guarantees() {
    let mut world = World::new();
    world.run(1, spec(4 * GIB), 2);
    let declare = |memory_bytes| {
        let capacity = Some(Capacity { cpu_millis: 4000, memory_bytes, disk_bytes: 0 });
        patch_node(2, NodePatch { capacity, ..NodePatch::default() })
    };
    let refusal = world.apply(declare(3 * GIB)).unwrap_err();
    assert_eq!(refusal.message, "0.1 CPU and 4 GiB are guaranteed to machines on node n2");
    world.ok(declare(4 * GIB));
    assert_eq!(world.state.free_capacity(node_id(2)).memory_bytes, 0);
}

#[test]
fn planned_absence_is_bounded_and_expires() {
    let mut world = World::new();
    assert_eq!(world.err(Command::PlanAbsence { node: node_id(2), for_ms: 3_600_001 }), Code::Invalid);
    world.ok(Command::PlanAbsence { node: node_id(2), for_ms: 60_000 });
    assert!(world.state.is_absent(node_id(2)));
    assert_eq!(world.state.absences[&node_id(2)].duration_ms, 60_000);
    world.at_ms += 60_000;
    world.ok(cordon(3));
    assert!(!world.state.is_absent(node_id(2)));
    world.ok(Command::EndAbsence { node: node_id(2) });
    assert_eq!(world.state.nodes[&node_id(2)].absent_until_ms, None);
    assert!(world.state.absences.is_empty());
}

#[test]
fn a_node_with_machines_is_removed_by_force_only() {
    let mut world = World::new();
    world.run(1, spec(GIB), 2);
    world.run(2, spec(GIB), 2);
    world.run(3, spec(GIB), 3);
    world.ok(set_desired(2, Desired::Deleted));
    world.ok(move_begin(3, 1, 1, 2));
    world.ok(Command::PlanAbsence { node: node_id(2), for_ms: 60_000 });
    let refusal = world.apply(remove_node(2, false)).unwrap_err();
    assert_eq!(refusal.message, "node n2 has 3 machines");
    world.ok(remove_node(2, true));
    assert_eq!(world.placement(1).node, node_id(2), "its lease may still run: only a takeover moves it");
    assert!(world.state.absences.contains_key(&node_id(2)), "which waits for as long as it is away by plan");
    assert!(!world.state.machines.contains_key(&machine_id(2)), "no node is left to destroy it");
    assert_eq!(world.placement(3).active_move, None);
    assert_eq!(world.err(move_switch(3, 1, 1)), Code::Denied);
    assert_eq!(world.err_from(3, move_switch(3, 1, 1)), Code::NoMove);
    assert_eq!(world.ok(remove_node(2, false)), Outcome::Removed, "idempotent");
    assert_eq!(world.err(admit(1, 2)), Code::NodeRemoved);
    assert_eq!(world.err_from(2, cordon(2)), Code::Denied);
    assert!(matches!(world.takeover(1, 2, &[3], 1), Ok(PlaceResult::Placed { .. })));
}

#[test]
fn last_voter_cannot_be_removed() {
    let mut world = World::new();
    world.ok(remove_node(2, false));
    world.ok(remove_node(3, false));
    assert_eq!(world.err(remove_node(1, true)), Code::LastVoter);
    world.ok(remove_node(4, false));
    let wrong = Command::RemoveNode { node: node_id(1), tombstone: tombstone(2), force: true, expected_revision: None };
    assert_eq!(world.err(wrong), Code::Invalid);
}
