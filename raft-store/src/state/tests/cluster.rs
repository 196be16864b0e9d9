use super::*;

#[test]
fn init_must_come_first_and_only_once() {
    let mut world = World::empty();
    assert_eq!(world.err(Command::RevokeToken { id: TokenId([1; 8]) }), Code::NotInitialized);
    assert_eq!(world.err_from(2, init(1)), Code::NotInitialized, "a node initialises for itself");
    world.ok(init(1));
    assert_eq!(world.state.settings.cluster_id, ClusterId([9; 16]));
    assert!(world.state.tenants.contains_key(&name("default")));
    // The request is retried after a crash before the response.
    assert!(matches!(world.ok(init(1)), Outcome::Admitted { node } if node.id == node_id(1)));
    let mut other = init(1);
    if let Command::InitCluster { cluster_id, .. } = &mut other {
        *cluster_id = ClusterId([8; 16]);
    }
    assert_eq!(world.err(other), Code::AlreadyInitialized);
}

#[test]
fn feature_level_never_decreases_and_unknown_levels_halt() {
    let mut world = World::at_level(1);
    assert_eq!(world.err(Command::SetFeatureLevel { level: 0 }), Code::Invalid);
    assert!(Command::SetFeatureLevel { level: 2 }.halt_reason(1).is_some());
    assert_eq!(Command::SetFeatureLevel { level: 1 }.halt_reason(1), None);
}

#[test]
fn ca_count_is_limited() {
    let mut world = World::new();
    for n in 2..=8 {
        world.ok(Command::AddCa { ca: ca(n) });
    }
    world.ok(Command::AddCa { ca: ca(8) });
    assert_eq!(world.err(Command::AddCa { ca: ca(9) }), Code::Limit);
    let empty = Ca { cert_der: vec![], key_pkcs8: vec![1] };
    assert_eq!(world.err(Command::AddCa { ca: empty }), Code::Invalid);
    assert!(!format!("{:?}", ca(1)).contains("[1, 1"), "a key reaches no log");
}

fn create_token_command(n: u8, uses: u32, ttl_ms: u64) -> Command {
    create_join_token(n, Role::Voter, uses, ttl_ms)
}

#[test]
fn join_tokens_are_validated_and_revocable() {
    let mut world = World::new();
    assert_eq!(world.err(create_token_command(5, 0, 60_000)), Code::Invalid);
    assert_eq!(world.err(create_token_command(5, 5_001, 60_000)), Code::Invalid);
    assert_eq!(world.err(create_token_command(5, 1, 10)), Code::Invalid);
    let longest_ms = fabric::limits::TOKEN_TTL_MAX.as_millis() as u64;
    assert_eq!(
        world.apply(create_token_command(5, 1, longest_ms + 1)).unwrap_err().message,
        "a token lives 1 second to 30 days"
    );
    world.ok(create_token_command(6, 1, longest_ms));
    world.ok(create_token_command(5, 1, 60_000));
    assert_eq!(world.err(create_token_command(5, 1, 60_000)), Code::Exists);
    world.ok(Command::RevokeToken { id: TokenId([5; 8]) });
    assert_eq!(world.err(Command::RevokeToken { id: TokenId([5; 8]) }), Code::NotFound);
    assert_eq!(world.err(admit(5, 7)), Code::TokenWrong);
}

#[test]
fn long_expired_tokens_are_pruned() {
    let mut world = World::new();
    world.at_ms += 3_600_000 + 24 * 3_600_000;
    world.ok(create_token_command(5, 1, 60_000));
    assert_eq!(world.state.tokens.keys().copied().collect::<Vec<_>>(), [TokenId([5; 8])]);
}

#[test]
fn time_never_goes_back() {
    let mut world = World::new();
    world.at_ms = 500;
    world.ok(create_token_command(5, 1, 60_000));
    assert_eq!(world.state.settings.at_ms, 1_000_000);
    assert_eq!(world.state.tokens[&TokenId([5; 8])].created_ms, 1_000_000);
}

#[test]
fn newer_commands_require_their_feature_level() {
    let mut world = World::new();
    let options = MachineOptions { workdir: "/srv".into(), ..MachineOptions::default() };
    let command = create(1, MachineSpec { options, ..spec(1 << 30) });
    assert_eq!(world.err(command.clone()), Code::FeatureLevel);
    world.ok(Command::SetFeatureLevel { level: 2 });
    world.ok(command);
    assert_eq!(world.machine(1).spec.options.workdir, "/srv");
}
