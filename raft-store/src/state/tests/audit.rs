use super::*;

const KEY: Option<IdempotencyKey> = Some(IdempotencyKey([5; 16]));

fn create(id: u8, text: &str) -> Command {
    create_named(id, "default", text, spec(GIB))
}

fn actor(subject: &str) -> Actor {
    Actor { subject: subject.into(), ..Actor::system(node_id(1)) }
}

#[test]
fn repeated_key_returns_the_stored_response() {
    let mut world = World::new();
    let first = world.apply_as(actor("a"), KEY, create(1, "web")).unwrap();
    // A retry generates a different machine id.
    assert_eq!(world.apply_as(actor("a"), KEY, create(2, "web")), Ok(first));
    assert_eq!(world.state.machines.len(), 1);
    let other = world.apply_as(actor("a"), KEY, create(2, "db")).unwrap_err();
    assert_eq!(other.code, Code::IdempotencyKeyReused);
    // Keys are scoped per client, so another client gets no stored response.
    let tenant = Actor { tenant: Some(name("default")), ..actor("a") };
    assert_eq!(world.apply_as(tenant, KEY, create(2, "web")).unwrap_err().code, Code::Exists);
}

#[test]
fn operators_share_a_key_scope_but_workers_do_not() {
    let mut world = World::new();
    let root = |n: u8| Actor { subject: format!("root@n{n}"), ..Actor::system(node_id(n)) };
    let first = world.apply_as(root(1), KEY, create(1, "web")).unwrap();
    assert_eq!(world.apply_as(root(2), KEY, create(2, "web")), Ok(first), "the first node died before it answered");
    assert_eq!(world.state.machines.len(), 1);
    let forged = Actor { node: node_id(4), ..root(1) };
    assert_eq!(world.apply_as(forged, KEY, create(3, "web")).unwrap_err().code, Code::Denied);
}

#[test]
fn retry_from_a_removed_voter_returns_the_stored_response() {
    let mut world = World::new();
    let root = |n: u8| Actor { subject: format!("root@n{n}"), ..Actor::system(node_id(n)) };
    let first = world.apply_as(root(2), KEY, create(1, "web")).unwrap();
    world.ok(remove_node(2, true));
    assert_eq!(world.apply_as(root(2), KEY, create(2, "web")), Ok(first), "the answer was lost, and it asks again");
    let other = Some(IdempotencyKey([6; 16]));
    assert_eq!(world.apply_as(root(2), other, create(2, "db")).unwrap_err().code, Code::Denied);
    let elsewhere = world.apply_as(root(1), other, create(2, "db")).unwrap_err();
    assert_eq!(elsewhere.code, Code::Denied, "a rejected request is not applied later");
}

#[test]
fn rejections_are_stored_too() {
    let mut world = World::new();
    world.ok(create(1, "web"));
    assert_eq!(world.apply_as(actor("a"), KEY, create(2, "web")).unwrap_err().code, Code::Exists);
    world.ok(set_desired(1, Desired::Deleted));
    let again = world.apply_as(actor("a"), KEY, create(2, "web")).unwrap_err();
    assert_eq!(again.code, Code::Exists, "the client received this result");
}

#[test]
fn idempotency_records_expire_after_a_day() {
    let mut world = World::new();
    world.apply_as(actor("a"), KEY, create(1, "web")).unwrap();
    world.at_ms += 24 * 3_600_000 - 1;
    assert!(world.apply_as(actor("a"), KEY, create(2, "web")).is_ok());
    world.at_ms += 1;
    assert_eq!(world.apply_as(actor("a"), KEY, create(2, "web")).unwrap_err().code, Code::Exists);
    assert_eq!(world.state.idempotency_records().count(), 1);
}

#[test]
fn idempotency_records_are_bounded() {
    let mut state = World::new().state;
    let record = |n: u64| IdempotencyRecord {
        key: IdempotencyKey([[n.to_le_bytes(); 2].concat().try_into().unwrap()][0]),
        request_hash: [0; 8],
        at_ms: 1_000_000,
        index: n,
        response: CommandResponse::Done(Outcome::Removed),
    };
    for n in 0..fabric::limits::IDEMPOTENCY_RECORDS_MAX as u64 {
        state.push_idempotency_record(record(n));
    }
    let mut world = World { state, index: 100, term: 1, at_ms: 1_000_000 };
    world.index += 1;
    let envelope = Envelope { actor: actor("a"), idempotency: KEY, at_ms: 1_000_000, command: create(1, "web") };
    world.state.apply(EntryContext::of(world.index, 1, &envelope), &envelope).unwrap();
    assert_eq!(world.state.idempotency_records().count(), fabric::limits::IDEMPOTENCY_RECORDS_MAX);
    assert_eq!(world.state.idempotency_records().next().unwrap().index, 1, "the oldest went");
}

#[test]
fn cloned_records_produce_the_same_snapshot() {
    let mut world = World::new();
    world.apply_as(actor("a"), KEY, create(1, "web")).unwrap();
    let frames = |state: &State| crate::snapshot::to_records(state, crate::snapshot::CaKeys::With).collect::<Vec<_>>();
    let copy = world.state.clone_records();
    assert_eq!(frames(&copy), frames(&world.state));
    assert_eq!(crate::snapshot::from_records(frames(&copy)), Ok(world.state));
}

#[test]
fn audit_log_is_hash_chained() {
    let mut world = World::new();
    world.err(remove_node(9, false));
    let audit = &world.state.audit;
    for pair in audit.iter().zip(audit.iter().skip(1)) {
        assert_eq!(pair.0.hash(), pair.1.prev);
    }
    let last = audit.back().unwrap();
    assert_eq!(last.hash(), world.state.settings.audit_head);
    assert_eq!((last.verb.as_str(), last.result.as_str()), ("remove-node", Code::NotFound.as_str()));
    assert_eq!(world.state.settings.audit_count, audit.len() as u64);
}

#[test]
fn audit_entry_names_a_deleted_object() {
    let mut world = World::new();
    world.ok(create(1, "web"));
    world.ok(set_desired(1, Desired::Deleted));
    world.err(set_desired(1, Desired::Running));
    let summary =
        |entry: &AuditEntry| (entry.verb.clone(), entry.tenant.clone(), entry.target.clone(), entry.result.clone());
    let last: Vec<_> = world.state.audit.iter().rev().take(3).map(|entry| summary(entry)).collect();
    let default = Some(name("default"));
    assert_eq!(last[2], ("create-machine".into(), default.clone(), "web".into(), "ok".into()));
    assert_eq!(last[1], ("delete-machine".into(), default, "web".into(), "ok".into()));
    assert_eq!(last[0].3, Code::NotFound.as_str());
}

#[test]
fn audit_log_is_readable_from_any_retained_index() {
    let mut world = World::new();
    world.ok(create(1, "web"));
    let last = world.index;
    assert_eq!(world.state.audit_since(0).unwrap().count(), world.state.audit.len());
    assert_eq!(world.state.audit_since(last - 1).unwrap().map(|entry| entry.index).collect::<Vec<_>>(), [last]);
    assert_eq!(world.state.audit_since(last + 5).unwrap().count(), 0, "this copy is behind");
    // Simulate trimming of the oldest entry.
    let gone = world.state.audit.pop_front().unwrap().index;
    let oldest = world.state.audit_since(gone.saturating_sub(1)).err().unwrap();
    assert_eq!(oldest, world.state.audit_oldest());
    assert_eq!(world.state.audit_since(oldest).unwrap().count(), world.state.audit.len());
}
