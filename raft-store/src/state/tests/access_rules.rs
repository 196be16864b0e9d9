//! Access rules and logins across rollbacks, deletions and more specific routes.

use super::*;
use crate::feed::{IngressView, LoginV1};
use crate::limits::SAFE_DEFAULTS_LEVEL;
use crate::snapshot::CaKeys;

const PUBLIC: &str = "a.h.example=8080";
const PROTECTED: &str = "a.h.example=8080 allow=10.0.0.0/8";
const ADMIN: &str = "a.h.example/admin allow=10.0.0.0/8";

fn routed(routes: &[&str]) -> MachineSpec {
    let mut machine = spec(64 << 20);
    machine.options.domains = routes.iter().map(|route| (*route).to_owned()).collect();
    machine
}

fn request(machine: MachineSpec) -> Box<ServiceSpecUpdate> {
    Box::new(ServiceSpecUpdate { spec: ServiceSpec { machine, ..service_spec(1) }, pull: false })
}

fn serve(service: &str, machine: MachineSpec) -> Command {
    service_command(service, ServiceCommand::Create(request(machine)))
}

fn change(service: &str, machine: MachineSpec) -> Command {
    change_service(service, ServiceChange::Spec(request(machine)))
}

fn delete(service: &str) -> Command {
    service_command(service, ServiceCommand::Delete { expected_revision: None })
}

fn web(world: &World) -> &ServiceRecord {
    world.state.service(&name("default"), &name("web")).unwrap()
}

fn step(world: &mut World, step: ServiceStep) {
    let command = reconcile("web", web(world).step_count, vec![step]);
    world.ok(command);
}

/// The code of the refusal, if an operator's command is refused.
fn refusal(world: &mut World, command: Command) -> Option<Code> {
    let operator = Actor { subject: "root".to_owned(), ..Actor::system(node_id(1)) };
    world.apply_as(operator, None, command).err().map(|refusal| refusal.code)
}

fn ingress_logins(world: &World) -> Vec<String> {
    let view = IngressView::from_state(&world.state, (1, 9), CaKeys::Without);
    view.logins.into_iter().map(|LoginV1(_, host)| host).collect()
}

#[test]
fn rollbacks_keep_access_rules_from_level_7_on() {
    for (level, is_automatic) in [(6, true), (6, false), (SAFE_DEFAULTS_LEVEL, true), (SAFE_DEFAULTS_LEVEL, false)] {
        let mut world = World::at_level(level);
        let mut first = routed(&[PUBLIC]);
        first.publish.push(Publish { ip: None, host_port: 81, machine_port: 8080 });
        world.ok(serve("web", first));
        step(&mut world, ServiceStep::Add { number: 1, template: 1, node: None, run: 0 });
        step(&mut world, ServiceStep::FinishUpdate { failure: None });
        world.ok(change("web", routed(&[PROTECTED])));
        if is_automatic {
            step(&mut world, ServiceStep::FinishUpdate { failure: Some("unhealthy".to_owned()) });
        } else {
            world.ok(change_service("web", ServiceChange::RollBack(None)));
        }
        let service = web(&world);
        assert_eq!(service.template, 1);
        let replica = world.state.machines.get(service.members.keys().next().unwrap()).unwrap();
        for spec in [&service.spec.machine, &replica.spec] {
            assert_eq!(spec.options.domains, [if level == 6 { PUBLIC } else { PROTECTED }]);
            assert_eq!(spec.publish.is_empty(), level != 6);
        }
    }
}

#[test]
fn protected_path_cannot_fall_to_a_public_route_of_another_workload() {
    for public in ["a.h.example", "*.h.example"] {
        let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
        world.ok(serve("web", routed(&[public])));
        world.ok(serve("admin", routed(&[ADMIN])));
        for command in [delete("admin"), change("admin", routed(&[]))] {
            assert_eq!(refusal(&mut world, command), Some(Code::InUse), "{public}");
        }
        world.create(1, routed(&[ADMIN]));
        assert_eq!(refusal(&mut world, delete("admin")), None);
        let desired = Desired::Deleted;
        let last = Command::SetDesired { machine: machine_id(1), desired, exited_run: None, expected_revision: None };
        assert_eq!(refusal(&mut world, last.clone()), Some(Code::InUse), "{public}");
        assert_eq!(refusal(&mut world, delete("web")), None);
        assert_eq!(refusal(&mut world, last), None);
    }
}

#[test]
fn deletions_are_checked_together_before_the_first_one() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    world.ok(serve("web", routed(&["a.h.example"])));
    world.ok(serve("admin", routed(&[ADMIN])));
    world.ok(serve("preview", routed(&[ADMIN])));
    let is_allowed = |services: &[&str]| {
        let names = Vec::from_iter(services.iter().map(|service| name(service)));
        world.state.clone().check_service_deletions(&name("default"), &names).is_ok()
    };
    assert!(is_allowed(&["admin"]));
    assert!(!is_allowed(&["preview", "admin"]));
    assert!(is_allowed(&["web", "missing", "preview", "admin"]));
}

#[test]
fn protected_path_is_released_by_removing_its_rule_or_behind_a_login() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    world.ok(serve("web", routed(&["a.h.example"])));
    world.ok(serve("admin", routed(&[ADMIN])));
    assert_eq!(refusal(&mut world, change("admin", routed(&["a.h.example/admin"]))), None);
    assert_eq!(refusal(&mut world, delete("admin")), None);
    world.ok(serve("admin", routed(&[ADMIN])));
    world.ok(put_policy("default", "a.h.example", Policy::IngressLogin));
    assert_eq!(refusal(&mut world, delete("admin")), None);
}

#[test]
fn wildcard_login_covers_names_with_their_own_route_after_the_upgrade() {
    let mut world = World::at_level(6);
    world.create(1, routed(&["*.h.example", "admin.h.example", "www.h.example open=/"]));
    world.ok(put_policy("default", "*.h.example", Policy::IngressLogin));
    assert_eq!(ingress_logins(&world), ["*.h.example"]);
    let listed: Vec<String> = world.state.upgrade_impacts().into_iter().map(|impact| impact.resource).collect();
    assert_eq!(listed, ["route default/admin.h.example"]);
    world.ok(Command::SetFeatureLevel { level: SAFE_DEFAULTS_LEVEL });
    assert_eq!(ingress_logins(&world), ["*.h.example", "admin.h.example", "www.h.example"]);
    assert!(world.state.domain_login(&name("default"), "admin.h.example").is_some());
}

#[test]
fn route_logins_include_the_names_that_a_wildcard_serves() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    world.create(1, routed(&["*.h.example", "own.h.example"]));
    for host in ["a.h.example", "own.h.example", "other.example"] {
        world.ok(put_policy("default", host, Policy::IngressLogin));
    }
    let logins = |route: &str| Vec::from_iter(world.state.route_logins(&name("default"), &[route.to_owned()]));
    assert_eq!(logins("*.h.example"), ["a.h.example"]);
    assert_eq!(logins("own.h.example/x=80 sticky"), ["own.h.example"]);
    assert!(logins("public.example").is_empty());
}

#[test]
fn workload_behind_a_login_gets_no_public_host_from_level_7_on() {
    for level in [6, SAFE_DEFAULTS_LEVEL] {
        let mut world = World::at_level(level);
        world.ok(serve("web", routed(&["a.h.example"])));
        world.ok(put_policy("default", "a.h.example", Policy::IngressLogin));
        let refused = refusal(&mut world, change("web", routed(&["b.h.example"])));
        assert_eq!(refused, (level != 6).then_some(Code::InUse));
        world.ok(put_policy("default", "b.h.example", Policy::IngressLogin));
        assert_eq!(refusal(&mut world, change("web", routed(&["b.h.example"]))), None);
        assert_eq!(refusal(&mut world, change("web", routed(&["c.h.example allow=10.0.0.0/8"]))), None);
    }
}

#[test]
fn manual_rollback_does_not_leave_a_login_for_a_public_host() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    world.ok(serve("web", routed(&["public.h.example"])));
    let mut second = routed(&[PUBLIC]);
    second.publish.push(Publish { ip: None, host_port: 2222, machine_port: 22 });
    world.ok(change("web", second));
    world.ok(put_policy("default", "a.h.example", Policy::IngressLogin));
    let rollback = || change_service("web", ServiceChange::RollBack(None));
    assert_eq!(refusal(&mut world, rollback()), Some(Code::InUse));
    assert_eq!(web(&world).spec.machine.options.domains, [PUBLIC]);
    world.ok(put_policy("default", "public.h.example", Policy::IngressLogin));
    assert_eq!(refusal(&mut world, rollback()), None);
}

#[test]
fn rollback_of_a_private_service_keeps_its_routes() {
    for (route, is_automatic) in [(PROTECTED, true), (PROTECTED, false), (PUBLIC, true), (PUBLIC, false)] {
        let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
        world.ok(serve("web", routed(&["public.h.example=8080"])));
        step(&mut world, ServiceStep::Add { number: 1, template: 1, node: None, run: 0 });
        step(&mut world, ServiceStep::FinishUpdate { failure: None });
        world.ok(change("web", routed(&[route])));
        if route == PUBLIC {
            world.ok(put_policy("default", "a.h.example", Policy::IngressLogin));
        }
        if is_automatic {
            step(&mut world, ServiceStep::FinishUpdate { failure: Some("unhealthy".to_owned()) });
        } else {
            assert_eq!(refusal(&mut world, change_service("web", ServiceChange::RollBack(None))), None);
        }
        assert_eq!(web(&world).spec.machine.options.domains, [route]);
    }
}
