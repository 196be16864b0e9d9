//! Automatic ports, ports that would bypass access rules, and what previews inherit.

use super::*;
use crate::limits::SAFE_DEFAULTS_LEVEL;

const ALLOWED: &str = "a.example=8080 allow=10.0.0.0/8";

fn container(port: Option<u16>, routes: &[&str]) -> MachineSpec {
    let mut machine = spec(64 << 20);
    machine.publish.extend(port.map(|host_port| Publish { ip: None, host_port, machine_port: 8080 }));
    machine.options.domains = routes.iter().map(|route| (*route).to_owned()).collect();
    machine
}

fn labelled(mut machine: MachineSpec, key: &str, value: &str) -> MachineSpec {
    machine.labels.insert(key.to_owned(), value.to_owned());
    machine
}

fn app(port: Option<u16>, routes: &[&str]) -> MachineSpec {
    let command = vec!["app-server".to_owned(), "--packed".to_owned()];
    labelled(MachineSpec { command, ..container(port, routes) }, APP_LABEL, "shop")
}

fn automatic(port: u16, routes: &[&str]) -> MachineSpec {
    labelled(app(Some(port), routes), AUTOMATIC_PORT_LABEL, "true")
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

fn login(host: &str) -> Command {
    put_policy("default", host, Policy::IngressLogin)
}

fn template<'a>(world: &'a World, service: &str) -> &'a MachineSpec {
    &world.state.service(&name("default"), &name(service)).unwrap().spec.machine
}

fn start_replica(world: &mut World, service: &str) {
    let record = world.state.service(&name("default"), &name(service)).unwrap();
    let step = ServiceStep::Add { number: 1, template: record.template, node: None, run: 0 };
    world.ok(reconcile(service, record.step_count, vec![step]));
}

fn open_ports(world: &World) -> Vec<u16> {
    world.state.port_holders().map(|((_, port), ..)| port).collect()
}

fn has_login(world: &World, host: &str) -> bool {
    world.state.domain_login(&name("default"), host).is_some()
}

fn impacts(world: &World) -> Vec<String> {
    world.state.upgrade_impacts().into_iter().map(|it| format!("{}: {}", it.resource, it.change)).collect()
}

#[test]
fn automatic_port_closes_with_its_previews_when_a_domain_is_added() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    world.ok(serve("shop", automatic(8080, &[])));
    world.ok(serve("shop-v2", automatic(8081, &[])));
    start_replica(&mut world, "shop-v2");
    assert_eq!(open_ports(&world), [8081]);
    world.ok(change("shop", automatic(8080, &[ALLOWED])));
    assert!(template(&world, "shop").publish.is_empty() && open_ports(&world).is_empty());
    assert_eq!(template(&world, "shop-v2").options.domains, [ALLOWED]);
}

#[test]
fn new_app_cannot_take_the_port_of_a_service_without_machines() {
    let blog = |port: u16| serve("blog", labelled(automatic(port, &[]), APP_LABEL, "blog"));
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    world.ok(serve("shop", automatic(8080, &[])));
    // A refusal of this field makes a deployment try the next port.
    assert_eq!(world.apply(blog(8080)).unwrap_err().field.as_deref(), Some("publish"));
    world.ok(blog(8081));

    let mut held = World::at_level(SAFE_DEFAULTS_LEVEL - 1);
    held.ok(serve("shop", automatic(8080, &[])));
    held.ok(blog(8080));
}

#[test]
fn rollback_keeps_the_domain_that_closed_an_automatic_port() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    world.ok(serve("shop", automatic(8080, &[])));
    world.ok(change("shop", automatic(8080, &["a.example=8080"])));
    world.create(1, container(Some(8080), &[]));
    world.ok(change_service("shop", ServiceChange::RollBack(None)));
    let restored = template(&world, "shop");
    assert!(restored.publish.is_empty() && !restored.is_automatic(AUTOMATIC_PORT_LABEL));
    assert_eq!(restored.options.domains, ["a.example=8080"]);
}

#[test]
fn rollback_does_not_reopen_a_port_that_the_upgrade_closed() {
    for first in [ALLOWED, "a.example=8080"] {
        let mut world = World::at_level(SAFE_DEFAULTS_LEVEL - 1);
        world.ok(serve("web", container(Some(9000), &[first])));
        world.ok(change("web", labelled(container(Some(9000), &[ALLOWED]), "team", "web")));
        world.ok(Command::SetFeatureLevel { level: SAFE_DEFAULTS_LEVEL });
        world.ok(change_service("web", ServiceChange::RollBack(None)));
        assert!(template(&world, "web").publish.is_empty(), "{first}");
    }
}

#[test]
fn requested_port_stays_when_a_domain_is_added() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    world.ok(serve("shop", automatic(8080, &[])));
    world.ok(change("shop", automatic(9000, &["a.example=8080"])));
    assert_eq!(template(&world, "shop").publish[0].host_port, 9000);
    assert!(!template(&world, "shop").is_automatic(AUTOMATIC_PORT_LABEL));
}

#[test]
fn port_and_access_rule_are_refused_in_either_order() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    for route in [ALLOWED, "a.example allow=10.0.0.0/8", "a.example/admin=8080 forward-auth=http://b.example/check"] {
        assert_eq!(world.err(serve("web", container(Some(81), &[route]))), Code::InUse, "{route}");
        assert_eq!(world.err(create(1, container(Some(81), &[route]))), Code::InUse, "{route}");
    }
    world.ok(serve("web", container(Some(81), &["a.example=8080"])));
    assert_eq!(world.err(login("a.example")), Code::InUse);
    world.ok(change("web", container(None, &["a.example=8080"])));
    world.ok(login("a.example"));
    assert_eq!(world.err(change("web", container(Some(81), &["a.example=8080"]))), Code::InUse);
    world.ok(change_service("web", ServiceChange::RollBack(None)));
    assert!(template(&world, "web").publish.is_empty());

    world.ok(change("web", container(Some(81), &["a.example=3000"])));
    let mut local = container(Some(81), &["a.example=8080"]);
    local.publish[0].ip = Some([127, 0, 0, 1].into());
    world.ok(change("web", local));
}

#[test]
fn port_and_denying_firewall_are_refused_in_either_order() {
    let rules = |texts: &[&str]| -> Vec<FirewallRule> { texts.iter().map(|text| text.parse().unwrap()).collect() };
    let set_rules = |texts: &[&str]| Command::SetMachineFirewall {
        machine: machine_id(1),
        rules: rules(texts),
        expected_revision: None,
    };
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    let closed = MachineSpec { firewall: rules(&["deny in any"]), ..container(Some(81), &[]) };
    assert_eq!(world.err(create(1, closed)), Code::InUse);
    world.create(1, container(Some(81), &[]));
    assert_eq!(world.err(set_rules(&["allow in tcp 8080 from 192.0.2.0/24", "deny in tcp"])), Code::InUse);
    world.ok(set_rules(&["allow in tcp 8080", "deny in any"]));
    world.ok(set_rules(&["deny in any from 10.0.0.0/8", "deny in udp", "deny out any"]));
}

#[test]
fn branch_preview_has_the_login_of_its_source_until_it_ends() {
    let preview = |host: &str| labelled(container(None, &[host]), PREVIEW_LABEL, "wiki");
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    world.ok(serve("wiki-web", labelled(container(None, &["wiki.example"]), "project", "wiki")));
    world.ok(serve("early", preview("early.example")));
    assert!(!has_login(&world, "early.example"));
    world.ok(login("wiki.example"));
    world.ok(serve("late", preview("late.example")));
    assert!(has_login(&world, "early.example") && has_login(&world, "late.example"));
    world.ok(service_command("late", ServiceCommand::Delete { expected_revision: None }));
    assert!(has_login(&world, "early.example") && !has_login(&world, "late.example"));
}

#[test]
fn upgrade_lists_and_closes_automatic_ports_without_a_rolling_update() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL - 1);
    world.ok(serve("shop", app(Some(8080), &[])));
    world.ok(change("shop", app(Some(8080), &[ALLOWED])));
    world.ok(serve("shop-v2", app(Some(8081), &[ALLOWED])));
    start_replica(&mut world, "shop");
    start_replica(&mut world, "shop-v2");
    assert_eq!(impacts(&world), ["app default/shop: port 8080 closes", "preview default/shop-v2: port 8081 closes"]);
    assert_eq!(open_ports(&world), [8080, 8081]);
    world.ok(Command::SetFeatureLevel { level: SAFE_DEFAULTS_LEVEL });
    assert!(open_ports(&world).is_empty() && template(&world, "shop").publish.is_empty());
    assert_eq!(world.state.service(&name("default"), &name("shop")).unwrap().template, 2);
}

#[test]
fn upgrade_lists_and_closes_requested_ports_that_bypass_a_route() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL - 1);
    world.ok(serve("shop", app(Some(3000), &[ALLOWED])));
    world.ok(serve("web", container(Some(9000), &["b.example=8080 allow=10.0.0.0/8"])));
    start_replica(&mut world, "shop");
    start_replica(&mut world, "web");
    // Only the upgrade extends a wildcard's login to this name.
    world.create(1, container(Some(9001), &["*.c.example=3000", "www.c.example=8080"]));
    world.ok(login("*.c.example"));
    world.create(2, container(Some(9002), &["d.example=3000 allow=10.0.0.0/8"]));
    world.create(3, MachineSpec { firewall: vec!["deny in any".parse().unwrap()], ..container(Some(9003), &[]) });
    let mut listed = impacts(&world);
    listed.retain(|impact| impact.ends_with("closes"));
    let machine = format!("machine default/{}: port 9001 closes", world.machine(1).name);
    assert_eq!(
        listed,
        ["app default/shop: port 3000 closes", machine.as_str(), "service default/web: port 9000 closes"]
    );
    assert_eq!(open_ports(&world), [3000, 9000, 9001, 9002, 9003]);

    let restarts = world.machine(1).restarts;
    world.ok(Command::SetFeatureLevel { level: SAFE_DEFAULTS_LEVEL });
    assert_eq!(open_ports(&world), [9002, 9003]);
    assert!(template(&world, "shop").publish.is_empty() && template(&world, "web").publish.is_empty());
    assert_eq!(world.machine(1).restarts, restarts);
}

#[test]
fn upgrade_offers_to_keep_only_the_port_of_an_unprotected_app() {
    let hints = |route: &str| -> Vec<String> {
        let mut world = World::at_level(SAFE_DEFAULTS_LEVEL - 1);
        world.ok(serve("shop", app(Some(8080), &[])));
        world.ok(change("shop", app(Some(8080), &[route])));
        world.state.upgrade_impacts().into_iter().map(|impact| impact.hint).collect()
    };
    let keep = "smartnode --tenant default app deploy APP_DIRECTORY --name shop --port 8080";
    assert_eq!(hints("a.example=8080"), [keep]);
    let protected =
        "use a.example, whose access rule or login the port bypasses; to make the app public, remove the rule first";
    assert_eq!(hints(ALLOWED), [protected]);
}

#[test]
fn upgrade_keeps_requested_ports_beside_public_routes() {
    let public = "a.example=8080";
    let held = labelled(app(Some(8080), &[]), AUTOMATIC_PORT_LABEL, "false");
    for first in [app(Some(8080), &[public]), app(Some(3000), &[]), held] {
        let mut world = World::at_level(SAFE_DEFAULTS_LEVEL - 1);
        let mut routed = first.clone();
        routed.options.domains = vec![public.to_owned()];
        world.ok(serve("shop", first));
        world.ok(change("shop", routed.clone()));
        assert!(impacts(&world).is_empty());
        world.ok(Command::SetFeatureLevel { level: SAFE_DEFAULTS_LEVEL });
        world.ok(change("shop", labelled(routed, "team", "web")));
        assert_eq!(template(&world, "shop").publish.len(), 1);
    }
}

#[test]
fn upgrade_lists_apps_that_lose_private_destinations() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL - 1);
    world.ok(create_network("default", "default", &["10.1.0.0/24"]));
    let networks = vec![Attachment { network: name("default"), addresses: Vec::new() }];
    let mut worker = MachineSpec { networks: networks.clone(), ..app(Some(8080), &[]) };
    worker.options.stop_timeout_ms = Some(32_000);
    world.ok(serve("shop", worker));
    assert_eq!(impacts(&world), ["app default/shop: private addresses outside its networks become unreachable"]);
    world.create(1, MachineSpec { networks, ..container(None, &[]) });
    assert_eq!(impacts(&world).len(), 2);
    world.ok(Command::SetFeatureLevel { level: SAFE_DEFAULTS_LEVEL });
    let converted = template(&world, "shop");
    assert!(converted.is_automatic(AUTOMATIC_NETWORK_LABEL) && converted.is_automatic(AUTOMATIC_PORT_LABEL));
}

#[test]
fn port_cannot_bypass_the_rule_of_another_workload() {
    let api = |port: Option<u16>| container(port, &["a.example/api=8080"]);
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL);
    world.ok(serve("api", api(Some(81))));
    assert_eq!(world.err(serve("web", container(None, &[ALLOWED]))), Code::InUse);
    assert_eq!(world.err(create(1, container(None, &[ALLOWED]))), Code::InUse);
    world.ok(change("api", api(None)));
    world.ok(serve("web", container(None, &[ALLOWED])));
    assert_eq!(world.err(change("api", api(Some(81)))), Code::InUse);
    world.ok(change_service("api", ServiceChange::RollBack(None)));
    assert!(template(&world, "api").publish.is_empty());
    world.ok(change("api", container(Some(81), &["a.example/api=8080 open=/api"])));
}

#[test]
fn upgrade_closes_a_port_that_bypasses_the_rule_of_another_workload() {
    let mut world = World::at_level(SAFE_DEFAULTS_LEVEL - 1);
    world.ok(serve("web", container(None, &[ALLOWED])));
    world.ok(serve("api", container(Some(81), &["a.example/api=8080"])));
    assert!(impacts(&world).contains(&"service default/api: port 81 closes".to_owned()));
    world.ok(Command::SetFeatureLevel { level: SAFE_DEFAULTS_LEVEL });
    assert!(template(&world, "api").publish.is_empty());
}
