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
    assert_eq!(world.err(serve("web", &["a.example"])), codes::EXISTS);
    world.ok(serve("api", &["a.example/api protocol=h2c"]));
    assert_eq!(world.err(serve("web", &["a.example/api"])), codes::EXISTS);
    assert_eq!(world.err(change_service("api", ServiceChange::Spec(update(&["a.example compress"])))), codes::EXISTS);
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
        assert_eq!(world.err(serve("loop", &[route])), codes::INVALID);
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
