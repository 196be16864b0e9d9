//! Conflicts between ingress routes.

use fabric::model::{ServiceChange, ServiceSpec, ServiceSpecUpdate};

use super::*;

fn update(routes: &[&str]) -> Box<ServiceSpecUpdate> {
    let mut machine = spec(GIB);
    machine.options.domains = routes.iter().map(|route| (*route).to_owned()).collect();
    Box::new(ServiceSpecUpdate { spec: ServiceSpec { machine, ..service_spec(1) }, pull: false })
}

fn serve(name: &str, routes: &[&str]) -> Command {
    service_command(name, ServiceCommand::Create(update(routes)))
}

fn world() -> World {
    World::at_level(5)
}

#[test]
fn joining_a_route_needs_its_options_but_members_can_change_them() {
    let mut world = world();
    assert_eq!(serve("web", &["a.example sticky"]).needs_level(), 5);
    world.create(1, update(&["a.example sticky"]).spec.machine);
    assert_eq!(world.err(serve("web", &["a.example"])), Code::Exists);
    world.ok(serve("api", &["a.example/api protocol=h2c"]));
    assert_eq!(world.err(serve("web", &["a.example/api"])), Code::Exists);
    assert_eq!(world.err(change_service("api", ServiceChange::Spec(update(&["a.example compress"])))), Code::Exists);
    world.ok(serve("web", &["a.example=81 sticky"]));
    world.ok(change_service("web", ServiceChange::Spec(update(&["a.example compress"]))));
}

#[test]
fn redirect_loops_are_rejected() {
    let mut world = world();
    world.ok(serve("web", &["www.a.example redirect=a.example"]));
    for route in
        ["a.example redirect=www.a.example", "b.example redirect=b.example/c", "*.c.example redirect=w.c.example"]
    {
        assert_eq!(world.err(serve("loop", &[route])), Code::Invalid);
    }
    world.ok(serve("app", &["b.example redirect=b.example/c", "b.example/c"]));
    let reversed = update(&["a.example redirect=www.a.example", "www.a.example"]);
    world.ok(change_service("web", ServiceChange::Spec(reversed)));
}

#[test]
fn login_from_another_tenant_has_no_anonymous_exceptions() {
    use crate::command::Policy;
    use crate::feed::IngressView;
    use crate::snapshot::CaKeys;

    for host in ["a.b.example", "*.b.example"] {
        let mut world = world();
        world.ok(Command::CreateTenant { name: name("acme"), parent: None, quota: Default::default() });
        world.ok(serve("web", &[&format!("{host} bearer preflight open=/")]));
        for (tenant, expected) in [("default", "bearer preflight open=/"), ("acme", "bearer")] {
            world.ok(put_policy(tenant, "a.b.example", Policy::IngressLogin));
            assert_eq!(IngressView::from_state(&world.state, (1, 9), CaKeys::Without).options[0].text, expected);
        }
    }
}

/// The distinct hosts and options in the ingress table.
fn sources(world: &World) -> Vec<String> {
    let view = crate::feed::IngressView::from_state(&world.state, (1, 9), crate::snapshot::CaKeys::Without);
    let mut found = std::collections::BTreeSet::new();
    for group in &view.options {
        found.extend(group.routes.iter().map(|at| format!("{} {}", view.routes[*at as usize].host, group.text)));
    }
    found.into_iter().collect()
}

#[test]
fn service_routes_from_before_level_6_keep_loopback() {
    let mut world = world();
    let change = |routes: &[&str]| change_service("web", ServiceChange::Spec(update(routes)));
    let service = |world: &World| world.state.service(&name("default"), &name("web")).unwrap().clone();
    world.ok(serve("web", &["first"]));
    world.ok(change(&["old"]));
    assert!(sources(&world).is_empty());
    let before = service(&world);
    world.ok(Command::SetFeatureLevel { level: 6 });
    world.ok(change(&["old"]));
    let after = service(&world);
    assert_eq!((after.revision, after.template, after.spec), (before.revision, before.template, before.spec));

    world.ok(change(&["new", "old=81 sticky"]));
    world.ok(Command::SetFeatureLevel { level: 6 });
    assert_eq!(sources(&world), ["new source=network", "old sticky source=loopback"]);
    world.ok(change(&["new source=loopback", "old source=network"]));
    assert_eq!(sources(&world), ["new source=loopback", "old source=network"]);

    world.ok(change_service("web", ServiceChange::RollBack(Some(1))));
    let add = ServiceStep::Add { number: 1, template: 1, node: None, run: 0 };
    world.ok(reconcile("web", service(&world).step_count, vec![add]));
    assert_eq!(service(&world).members.len(), 1);
    assert_eq!(sources(&world), ["first source=loopback"]);
}

#[test]
fn machine_routes_from_before_level_6_keep_loopback() {
    let mut world = world();
    world.run(1, update(&["old"]).spec.machine, 2);
    world.ok(Command::SetFeatureLevel { level: 6 });
    assert_eq!(world.machine(1).restarts, 0);
    world.ok(super::update(1, update(&["new", "old"]).spec.machine, world.machine(1).revision));
    assert_eq!(sources(&world), ["new source=network", "old source=loopback"]);
}

#[test]
fn protected_routes_wait_for_level_6() {
    let mut request = update(&["a.example allow=10.0.0.0/8"]);
    for variables in [0, fabric::limits::ENV_MAX_LEVEL_4 + 1] {
        request.spec.machine.env = (0..variables).map(|n| (format!("V{n}"), String::new())).collect();
        let machine = request.spec.machine.clone();
        let service = service_command("web", ServiceCommand::Create(request.clone()));
        for command in [service, create(1, machine.clone()), super::update(1, machine, 1)] {
            assert_eq!(world().err(command), Code::FeatureLevel);
        }
    }
}

#[test]
fn route_is_dormant_while_its_last_replica_drains() {
    use crate::command::ServiceStep;
    use crate::feed::{DORMANT_MACHINE, IngressView};

    let mut world = World::at_level(6);
    let mut admin = update(&["a.example/admin allow=10.0.0.0/8", "a.example/public"]);
    world.ok(serve("web", &["a.example"]));
    world.ok(service_command("admin", ServiceCommand::Create(admin.clone())));
    world.ok(reconcile("admin", 0, vec![ServiceStep::Add { number: 1, template: 1, node: None, run: 0 }]));
    let targets = |world: &World| {
        let view = IngressView::from_state(&world.state, (1, 9), crate::snapshot::CaKeys::Without);
        view.routes.iter().filter(|it| !it.path.is_empty()).map(|it| it.machine).collect::<Vec<_>>()
    };
    let machine = targets(&world)[0];
    world.ok(reconcile("admin", 1, vec![ServiceStep::Retire { machine }]));
    assert!(targets(&world).contains(&machine));
    admin.spec.replicas = 0;
    world.ok(change_service("admin", ServiceChange::Spec(admin)));
    assert_eq!(targets(&world), [DORMANT_MACHINE]);
}

#[test]
fn service_without_replicas_protects_its_path_only_within_its_tenant() {
    let cases = [("default", "a.b.example", true), ("default", "*.b.example", true), ("acme", "a.b.example", false)];
    for (tenant, public, is_kept) in cases {
        let mut world = World::at_level(6);
        world.ok(Command::CreateTenant { name: name("acme"), parent: None, quota: Default::default() });
        world.ok(put_image("acme", "shell", 1));
        let mut admin = update(&["a.b.example/admin allow=10.0.0.0/8"]);
        admin.spec.replicas = 0;
        world.ok(service_command("admin", ServiceCommand::Create(admin)));
        assert!(sources(&world).is_empty());
        world.ok(create_in(tenant, 1, update(&[public]).spec.machine));
        assert_eq!(sources(&world).iter().any(|it| it.contains("allow=")), is_kept, "{tenant} {public}");
        let view = crate::feed::IngressView::from_state(&world.state, (1, 9), crate::snapshot::CaKeys::Without);
        assert!(view.routes.iter().all(|it| (it.machine == crate::feed::DORMANT_MACHINE) == (it.path == "/admin")));
    }
}
