//! Service tokens, domain logins, and tenants that reuse a name.

use super::*;

const HOST: &str = "wiki.example.org";

fn at_level(level: u32) -> World {
    let mut world = World::new();
    world.ok(Command::SetFeatureLevel { level });
    world
}

fn order(api: bool) -> Box<ServiceOrder> {
    let mut spec = service_spec(1);
    spec.machine.options.api = api;
    Box::new(ServiceOrder { spec, pull: false })
}

fn web(world: &World) -> &ServiceRecord {
    world.state.service(&name("default"), &name("web")).unwrap()
}

fn apply_step(world: &mut World, step: ServiceStep) {
    world.ok(tend("web", web(world).steps, vec![step]));
}

fn start_web(world: &mut World) {
    world.ok(ask_service("web", ServiceAsk::Create(order(true))));
    apply_step(world, ServiceStep::Add { number: 1, template: 1, node: None, run: 0 });
    apply_step(world, ServiceStep::Settle { failure: None });
}

fn change(world: &mut World, change: ServiceChange) {
    world.ok(change_service("web", change));
}

fn member_of(tenant: &str) -> Actor {
    Actor { node: node_id(1), subject: format!("member {tenant}/anna"), tenant: Some(name(tenant)) }
}

fn add_tenant(world: &mut World, tenant: &str, parent: Option<&str>) {
    world.ok(Command::CreateTenant { name: name(tenant), parent: parent.map(name), quota: Quota::default() });
}

#[test]
fn every_way_to_enable_api_access_again_issues_a_new_token() {
    let cases: [fn(&mut World); 4] = [
        |world| change(world, ServiceChange::Spec(order(true))),
        |world| change(world, ServiceChange::RollBack(None)),
        |world| apply_step(world, ServiceStep::Settle { failure: Some("exited with code 1".into()) }),
        |world| {
            world.ok(ask_service("web", ServiceAsk::Delete { expected_revision: None }));
            world.ok(ask_service("web", ServiceAsk::Create(order(true))));
        },
    ];
    for enable in cases {
        let mut world = at_level(5);
        start_web(&mut world);
        let revoked = web(&world).options.token_generation;
        change(&mut world, ServiceChange::Spec(order(false)));
        assert_eq!(world.no(change_service("web", ServiceChange::RotateToken)), codes::INVALID);
        enable(&mut world);
        let service = web(&world);
        assert!(service.spec.machine.options.api && service.options.token_generation > revoked);
        assert!(service.members.values().all(|member| member.template != service.template));
    }
}

#[test]
fn tokens_of_earlier_versions_last_until_they_are_rotated() {
    let mut world = at_level(4);
    start_web(&mut world);
    world.no(change_service("web", ServiceChange::RotateToken));
    world.ok(Command::SetFeatureLevel { level: 5 });
    let mut update = order(true);
    update.spec.machine.command.push("v2".into());
    change(&mut world, ServiceChange::Spec(update));
    apply_step(&mut world, ServiceStep::Settle { failure: None });
    assert_eq!(web(&world).options.token_generation, None);

    change(&mut world, ServiceChange::RotateToken);
    let rotated = Some(world.index);
    assert_eq!(web(&world).rollout.state, RolloutState::Running);
    change(&mut world, ServiceChange::RollBack(None));
    assert_eq!(web(&world).options.token_generation, rotated);
    assert!(web(&world).members.values().all(|member| member.template != web(&world).template));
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
        let mut world = at_level(5);
        for (tenant, parent) in [("acme", None), ("rival", None), ("wiki", Some("acme")), ("shop", Some("acme"))] {
            add_tenant(&mut world, tenant, parent);
        }
        world.ok(claim("acme", "example.org", Proof::Granted));
        let actor = if by_operator { Actor { tenant: None, ..member_of(tenant) } } else { member_of(tenant) };
        world.ask_as(actor, None, put(tenant, HOST, Policy::Door)).unwrap();
        assert_eq!(world.state.domain_login(&name("wiki"), HOST).is_some(), applies, "{tenant}");
        assert_eq!(world.state.domain_login(&name("wiki"), "example.org"), None);
    }
}

#[test]
fn a_new_tenant_gets_no_stored_response_of_a_deleted_one() {
    let mut world = at_level(5);
    let key = Some(IdempotencyKey([1; 16]));
    for _ in 0..2 {
        world.at_ms += 1;
        add_tenant(&mut world, "acme", None);
        let first = world.ask_as(member_of("acme"), key, set_secret("acme", "db", 0));
        assert_eq!(first, Ok(Outcome::Done { revision: world.index }));
        assert_eq!(world.ask_as(member_of("acme"), key, set_secret("acme", "db", 0)), first);
        world.ok(Command::DeleteTenant { name: name("acme"), expected_revision: None });
    }
}
