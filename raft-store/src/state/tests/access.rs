use super::*;
use crate::limits::FEATURE_LEVEL;

/// A cluster with the tenants `acme` and `other`. `acme` has the sub-tenant `sub`.
fn world() -> World {
    super::policies::world(FEATURE_LEVEL)
}

fn create_token_command(spec: ApiTokenSpec) -> Command {
    access(AccessCommand::CreateToken(spec))
}

fn member_token(n: u8, member: &str) -> ApiTokenSpec {
    ApiTokenSpec { role: None, member: Some(name(member)), ..api_token(n, Some("acme"), AccessRole::Viewer) }
}

#[test]
fn member_tokens_follow_the_members_role_and_removal() {
    let mut world = world();
    assert_eq!(world.err(create_token_command(member_token(1, "anna"))), Code::NotFound);
    world.ok(put_member("acme", "anna", AccessRole::Viewer));
    world.ok(create_token_command(member_token(1, "anna")));
    world.ok(create_token_command(api_token(2, Some("acme"), AccessRole::Admin)));
    let role = |world: &World| world.state.role_of(&world.state.api_tokens[&TokenId([1; 8])]);
    assert_eq!(role(&world), Some(AccessRole::Viewer));
    world.ok(put_member("acme", "anna", AccessRole::Member));
    assert_eq!(role(&world), Some(AccessRole::Member), "another role holds at once");
    let remove = || access(AccessCommand::RemoveMember { tenant: name("acme"), name: name("anna") });
    world.ok(remove());
    assert_eq!(world.state.api_tokens.keys().copied().collect::<Vec<_>>(), [TokenId([2; 8])]);
    assert_eq!(world.err(remove()), Code::NotFound);
}

#[test]
fn token_is_removed_by_expiry_revocation_or_tenant_deletion() {
    let mut world = world();
    world.ok(create_token_command(api_token(1, Some("sub"), AccessRole::Member)));
    assert_eq!(world.err(create_token_command(api_token(1, Some("sub"), AccessRole::Member))), Code::Exists);
    world.ok(create_token_command(api_token(2, None, AccessRole::Auditor)));
    let token = &world.state.api_tokens[&TokenId([1; 8])];
    assert_eq!((token.expires_ms - token.created_ms, token.created_by.as_str()), (3_600_000, "root@n1"));
    world.ok(access(AccessCommand::RevokeToken { id: TokenId([2; 8]) }));
    assert_eq!(world.err(access(AccessCommand::RevokeToken { id: TokenId([2; 8]) })), Code::NotFound);
    world.ok(put_member("sub", "anna", AccessRole::Admin));
    world.ok(Command::DeleteTenant { name: name("sub"), expected_revision: None });
    assert!(world.state.api_tokens.is_empty() && world.state.members.is_empty());
    // An expired token is kept for a day, so that its holder gets a specific error.
    world.ok(create_token_command(api_token(3, None, AccessRole::Operator)));
    world.at_ms += 2 * 3_600_000;
    world.ok(create_token_command(api_token(4, None, AccessRole::Operator)));
    assert_eq!(world.state.api_tokens.len(), 2);
    world.at_ms += 24 * 3_600_000;
    world.ok(create_token_command(api_token(5, None, AccessRole::Operator)));
    assert_eq!(world.state.api_tokens.keys().copied().collect::<Vec<_>>(), [4, 5].map(|n| TokenId([n; 8])));
}

#[test]
fn invalid_tokens_and_members_are_rejected() {
    let mut world = world();
    world.ok(put_member("acme", "anna", AccessRole::Viewer));
    let viewer = || api_token(1, Some("acme"), AccessRole::Viewer);
    let too_many: Vec<Subnet> = vec!["10.0.0.0/24".parse().unwrap(); 17];
    for (spec, code) in [
        (api_token(1, None, AccessRole::Viewer), Code::Invalid),
        (api_token(1, Some("acme"), AccessRole::Operator), Code::Invalid),
        (api_token(1, Some("nobody"), AccessRole::Viewer), Code::NotFound),
        (ApiTokenSpec { role: Some(AccessRole::Viewer), ..member_token(1, "anna") }, Code::Invalid),
        (ApiTokenSpec { role: None, ..viewer() }, Code::Invalid),
        (ApiTokenSpec { ttl_ms: 367 * 24 * 3_600_000, ..viewer() }, Code::Invalid),
        (ApiTokenSpec { ttl_ms: 0, ..viewer() }, Code::Invalid),
        (ApiTokenSpec { services: vec![name("none")], ..viewer() }, Code::NotFound),
        (ApiTokenSpec { allowed_sources: too_many, ..viewer() }, Code::Invalid),
    ] {
        assert_eq!(world.err(create_token_command(spec.clone())), code, "{spec:?}");
    }
    assert_eq!(world.err(put_member("acme", "anna", AccessRole::Operator)), Code::Invalid);
    assert_eq!(world.err(put_member("nobody", "anna", AccessRole::Viewer)), Code::NotFound);
}

#[test]
fn tenant_grants_access_only_within_its_subtree() {
    let mut world = world();
    for (n, tenant) in [(1, Some("sub")), (2, Some("other")), (3, None)] {
        let role = if tenant.is_some() { AccessRole::Viewer } else { AccessRole::Operator };
        world.ok(create_token_command(api_token(n, tenant, role)));
    }
    let actor = Actor { node: node_id(1), subject: "token acme/1".into(), tenant: Some(name("acme")) };
    let mut send = |command| world.apply_as(actor.clone(), None, command).map(drop).map_err(|refusal| refusal.code);
    let denied = Err(Code::Denied);
    assert_eq!(send(create_token_command(api_token(4, Some("sub"), AccessRole::Admin))), Ok(()));
    assert_eq!(send(create_token_command(api_token(5, Some("other"), AccessRole::Viewer))), denied);
    assert_eq!(send(create_token_command(api_token(5, None, AccessRole::Operator))), denied);
    assert_eq!(send(put_member("acme", "anna", AccessRole::Admin)), Ok(()));
    assert_eq!(send(put_member("other", "anna", AccessRole::Admin)), denied);
    assert_eq!(send(access(AccessCommand::RevokeToken { id: TokenId([1; 8]) })), Ok(()));
    // Other tenants' tokens appear not to exist.
    for n in [2, 3, 9] {
        let revoked = send(access(AccessCommand::RevokeToken { id: TokenId([n; 8]) }));
        assert_eq!(revoked, Err(Code::NotFound), "{n}");
    }
}
