//! Service tokens, domain logins, and tenants that reuse a name.

use super::services::web_service;
use super::*;

const HOST: &str = "wiki.example.org";

fn world_at_level(level: u32) -> World {
    World::at_level(level)
}

fn service_request(api: bool) -> Box<ServiceSpecUpdate> {
    let mut spec = service_spec(1);
    spec.machine.options.api = api;
    Box::new(ServiceSpecUpdate { spec, pull: false })
}

fn apply_step(world: &mut World, step: ServiceStep) {
    world.ok(reconcile("web", web_service(world).step_count, vec![step]));
}

fn start_web(world: &mut World) {
    world.ok(service_command("web", ServiceCommand::Create(service_request(true))));
    apply_step(world, ServiceStep::Add { number: 1, template: 1, node: None, run: 0 });
    apply_step(world, ServiceStep::FinishUpdate { failure: None });
}

fn change_web(world: &mut World, change: ServiceChange) {
    world.ok(change_service("web", change));
}

fn member_actor(tenant: &str) -> Actor {
    Actor { node: node_id(1), subject: format!("member {tenant}/anna"), tenant: Some(name(tenant)) }
}

fn add_tenant(world: &mut World, tenant: &str, parent: Option<&str>) {
    world.ok(Command::CreateTenant { name: name(tenant), parent: parent.map(name), quota: Quota::default() });
}

#[test]
fn reenabling_api_access_always_issues_a_new_token() {
    let cases: [fn(&mut World); 4] = [
        |world| change_web(world, ServiceChange::Spec(service_request(true))),
        |world| change_web(world, ServiceChange::RollBack(None)),
        |world| apply_step(world, ServiceStep::FinishUpdate { failure: Some("exited with code 1".into()) }),
        |world| {
            world.ok(service_command("web", ServiceCommand::Delete { expected_revision: None }));
            world.ok(service_command("web", ServiceCommand::Create(service_request(true))));
        },
    ];
    for enable in cases {
        let mut world = world_at_level(5);
        start_web(&mut world);
        let revoked = web_service(&world).options.token_generation;
        change_web(&mut world, ServiceChange::Spec(service_request(false)));
        assert_eq!(world.err(change_service("web", ServiceChange::RotateToken)), Code::Invalid);
        enable(&mut world);
        let service = web_service(&world);
        assert!(service.spec.machine.options.api && service.options.token_generation > revoked);
        assert!(service.members.values().all(|member| member.template != service.template));
    }
}

#[test]
fn legacy_tokens_stay_valid_until_rotated() {
    let mut world = world_at_level(4);
    start_web(&mut world);
    world.err(change_service("web", ServiceChange::RotateToken));
    world.ok(Command::SetFeatureLevel { level: 5 });
    let mut update = service_request(true);
    update.spec.machine.command.push("v2".into());
    change_web(&mut world, ServiceChange::Spec(update));
    apply_step(&mut world, ServiceStep::FinishUpdate { failure: None });
    assert_eq!(web_service(&world).options.token_generation, None);

    change_web(&mut world, ServiceChange::RotateToken);
    let rotated = Some(world.index);
    assert_eq!(web_service(&world).rollout.state, RolloutState::Running);
    change_web(&mut world, ServiceChange::RollBack(None));
    assert_eq!(web_service(&world).options.token_generation, rotated);
    assert!(web_service(&world).members.values().all(|member| member.template != web_service(&world).template));
}

#[test]
fn a_login_applies_if_its_author_has_authority_over_the_domain() {
    for (tenant, by_operator, applies) in [
        ("wiki", false, true),
        ("acme", false, true),
        ("shop", false, true),
        ("rival", false, false),
        ("default", true, true),
    ] {
        let mut world = world_at_level(5);
        for (tenant, parent) in [("acme", None), ("rival", None), ("wiki", Some("acme")), ("shop", Some("acme"))] {
            add_tenant(&mut world, tenant, parent);
        }
        world.ok(claim_domain("acme", "example.org", OwnershipProof::Granted));
        let actor = if by_operator { Actor { tenant: None, ..member_actor(tenant) } } else { member_actor(tenant) };
        world.apply_as(actor, None, put_policy(tenant, HOST, Policy::IngressLogin)).unwrap();
        assert_eq!(world.state.domain_login(&name("wiki"), HOST).is_some(), applies, "{tenant}");
        assert_eq!(world.state.domain_login(&name("wiki"), "example.org"), None);
    }
}

#[test]
fn recreated_tenant_does_not_inherit_cached_responses() {
    let mut world = world_at_level(5);
    let key = Some(IdempotencyKey([1; 16]));
    for _ in 0..2 {
        world.at_ms += 1;
        add_tenant(&mut world, "acme", None);
        let first = world.apply_as(member_actor("acme"), key, set_secret("acme", "db", 0));
        assert_eq!(first, Ok(Outcome::Done { revision: world.index }));
        assert_eq!(world.apply_as(member_actor("acme"), key, set_secret("acme", "db", 0)), first);
        world.ok(Command::DeleteTenant { name: name("acme"), expected_revision: None });
    }
}
