//! What the token of one tenant can take from another.

use super::*;

/// A cluster with the tenants `a` and `b`, each with an image.
fn world() -> World {
    let mut world = World::new();
    world.ok(Command::SetFeatureLevel { level: crate::limits::FEATURE_LEVEL });
    for tenant in ["a", "b"] {
        world.ok(Command::CreateTenant { name: name(tenant), parent: None, quota: Quota::default() });
        world.ok(put_image(tenant, "shell", 1));
    }
    world
}

/// What a token of a tenant is told: `ok`, or the code and the message.
fn by_token(world: &mut World, tenant: &str, command: Command) -> String {
    let actor = Actor { node: node_id(1), subject: "token".into(), tenant: Some(name(tenant)) };
    world.ask_as(actor, None, command).map_or_else(|it| format!("{}: {}", it.code, it.message), |_| "ok".into())
}

fn machine(tenant: &str, n: u8, spec: MachineSpec) -> Command {
    let (id, name, tenant) = (machine_id(n), name(&format!("m{n}")), name(tenant));
    Command::CreateMachine { id, tenant, name, spec: Box::new(spec), desired: Desired::Running }
}

fn service(tenant: &str, service: &str, ask: ServiceAsk) -> Command {
    Command::Service { tenant: name(tenant), name: name(service), ask: Box::new(ask) }
}

fn order(machine: MachineSpec) -> Box<ServiceOrder> {
    Box::new(ServiceOrder { spec: ServiceSpec { replicas: 0, ..ServiceSpec::new(machine) }, pull: false })
}

fn change(change: ServiceChange) -> Command {
    service("a", "web", ServiceAsk::Change { change, expected_revision: None })
}

fn publishing(ip: Option<&str>, host_port: u16) -> MachineSpec {
    let publish = vec![Publish { ip: ip.map(|ip| ip.parse().unwrap()), host_port, machine_port: 80 }];
    MachineSpec { publish, ..spec(GIB) }
}

fn at_domain(domain: &str) -> MachineSpec {
    MachineSpec { options: MachineOptions { domains: vec![domain.into()], ..Default::default() }, ..spec(GIB) }
}

fn limit(tenant: &str, bound: Bound, most: u64) -> Command {
    change_tenant(tenant, TenantChange { limits: vec![(bound, Some(most))], ..TenantChange::default() })
}

#[test]
fn a_token_publishes_the_ports_that_its_tenant_was_given_and_none_of_a_front_door() {
    let world = &mut world();
    assert_eq!(
        by_token(world, "a", machine("a", 1, publishing(None, 81))),
        "denied: port 81 was not given to tenant a"
    );
    assert!(by_token(world, "a", give_ports("a", "1-1000")).starts_with("denied"));
    world.ok(give_ports("a", "1-1000 192.0.2.1:80"));
    world.ok_from(4, wall(WallAsk::Door { node: node_id(4), ports: vec![80, 443] }));
    for (ip, port) in [None, Some("127.0.0.1"), Some("192.0.2.1")].into_iter().flat_map(|ip| [(ip, 80), (ip, 443)]) {
        assert!(by_token(world, "a", machine("a", 1, publishing(ip, port))).ends_with("belongs to the front doors"));
    }
    assert!(by_token(world, "a", machine("a", 1, publishing(Some("127.0.0.1"), 81))).starts_with("denied"));
    assert_eq!(by_token(world, "a", machine("a", 1, publishing(None, 81))), "ok");
    assert_eq!(world.no(machine("b", 2, publishing(None, 82))), "exists", "not even for an operator");
    world.ok(machine("b", 2, publishing(None, 2_000)));
    assert_eq!([world.no(give_ports("b", "1000")), world.no(give_ports("a", "2000"))], ["in-use"; 2]);
}

#[test]
fn a_port_that_is_taken_back_goes_on_and_to_nobody_else() {
    let world = &mut world();
    world.ok(give_ports("a", "80-89"));
    assert_eq!(by_token(world, "a", service("a", "web", ServiceAsk::Create(order(publishing(None, 81))))), "ok");
    world.ok(give_ports("a", ""));
    let lost = |world: &World| world.state.published_without_grant(&world.state.walls_of(&name("a"))).len();
    assert_eq!((lost(world), world.no(give_ports("b", "80-89")).as_str()), (1, "in-use"));
    let other = MachineSpec { command: vec!["/other".into()], ..publishing(None, 81) };
    assert_eq!(by_token(world, "a", change(ServiceChange::Spec(order(other)))), "ok");
    assert_eq!(by_token(world, "a", change(ServiceChange::Spec(order(spec(GIB))))), "ok");
    assert!(by_token(world, "a", change(ServiceChange::RollBack(Some(1)))).starts_with("denied: port 81"));
    assert_eq!(lost(world), 0);
    world.ok(give_ports("b", "80-89"));
}

#[test]
fn a_domain_stays_with_its_owner_without_machines_and_without_its_proof() {
    let world = &mut world();
    assert!(by_token(world, "b", machine("b", 1, at_domain("b.example"))).starts_with("unproven"));
    assert!(by_token(world, "b", claim("b", "b.example", Proof::Granted)).starts_with("denied"));
    assert_eq!(by_token(world, "b", claim("b", "b.example", Proof::Dns)), "ok");
    assert_eq!(by_token(world, "b", machine("b", 1, at_domain("www.b.example/api"))), "ok");
    world.ok(desire(1, Desired::Deleted));
    world.ok(wall(WallAsk::Lapse { tenant: name("b"), host: "b.example".into() }));
    for host in ["b.example", "www.b.example"] {
        assert!(by_token(world, "a", claim("a", host, Proof::Dns)).ends_with("belongs to another tenant"));
        assert!(by_token(world, "a", machine("a", 2, at_domain(host))).starts_with("unproven"));
        assert_eq!(world.no(machine("a", 2, at_domain(host))), "exists");
    }
    let release = |tenant| wall(WallAsk::Release { tenant: name(tenant), host: "b.example".into() });
    assert!(by_token(world, "a", release("a")).starts_with("not-found"));
    assert_eq!(by_token(world, "b", release("b")), "ok");
    assert_eq!(by_token(world, "a", claim("a", "b.example", Proof::Http)), "ok");
    assert_eq!(by_token(world, "a", machine("a", 2, at_domain("b.example"))), "ok");
    assert!(
        by_token(world, "a", machine("a", 3, at_domain("www.b.example"))).starts_with("unproven"),
        "a page proves one name"
    );
}

#[test]
fn a_tenant_that_reaches_a_limit_is_told_its_own_and_others_go_on() {
    type Take = fn(&str, u8) -> Command;
    let rows: [(Bound, u64, Take); 9] = [
        (Bound::Services, 2, |of, n| service(of, &format!("s{n}"), ServiceAsk::Create(order(spec(GIB))))),
        (Bound::Secrets, 2, |of, n| set_secret(of, &format!("s{n}"), 0)),
        (Bound::Images, 3, |of, n| put_image(of, &format!("i{n}"), n)),
        (Bound::Processes, 2_048, |of, n| machine(of, n, spec(GIB))),
        (Bound::LedgerBytes, 20 << 10, |of, n| machine(of, n, spec(GIB))),
        (Bound::Domains, 2, |of, n| claim(of, &format!("d{n}.example"), Proof::Dns)),
        (Bound::Certificates, 2, |of, n| {
            certify(of, &format!("d{n}.example"), CertificateAsk::Give(Box::new(certificate(n))))
        }),
        (Bound::Tenants, 2, |of, n| Command::CreateTenant {
            name: name(&format!("t{n}")),
            parent: Some(name(of)),
            quota: Quota::default(),
        }),
        (Bound::Networks, 2, |of, n| {
            let subnets = vec![format!("10.{n}.0.0/24").parse().unwrap()];
            Command::CreateNetwork {
                tenant: name(of),
                name: name(&format!("n{n}")),
                subnets,
                mtu: None,
                firewall: vec![],
            }
        }),
    ];
    for (bound, most, take) in rows {
        let world = &mut world();
        world.ok(limit("a", bound, most));
        let told = [1, 2, 3].map(|n| by_token(world, "a", take("a", n)));
        assert!(told[..2] == ["ok"; 2] && told[2].starts_with("quota: the quota of tenant a"), "{bound:?}: {told:?}");
        assert!(told[2].ends_with(bound.name()), "{told:?}");
        assert_eq!(by_token(world, "b", take("b", 4)), "ok", "{bound:?}");
    }
}

#[test]
fn services_without_machines_fill_no_ledger_and_can_be_deleted_above_the_limit() {
    let world = &mut world();
    let large = MachineSpec { env: (0..16).map(|n| (format!("V{n}"), "x".repeat(2_000))).collect(), ..spec(GIB) };
    world.ok(limit("a", Bound::LedgerBytes, 100 << 10));
    let create = |n: u32| service("a", &format!("s{n}"), ServiceAsk::Create(order(large.clone())));
    assert_eq!((0..9).take_while(|n| by_token(world, "a", create(*n)) == "ok").count(), 3);
    world.ok(limit("a", Bound::LedgerBytes, 1));
    assert_eq!(by_token(world, "a", service("a", "s0", ServiceAsk::Delete { expected_revision: None })), "ok");
}

#[test]
fn the_usual_limits_hold_for_tokens_in_an_older_tenant_and_not_for_operators() {
    let world = &mut world();
    let below = |n: u64| Command::CreateTenant {
        name: name(&format!("t{n}")),
        parent: Some(name("default")),
        quota: Quota::default(),
    };
    let most = Bound::Tenants.usual().unwrap();
    assert_eq!((0..99).take_while(|n| by_token(world, "default", below(*n)) == "ok").count() as u64, most);
    world.ok(below(99));
    assert_eq!(world.state.bounds_of(&name("default")), None);
    let bounds = world.state.bounds_of(&name("t1")).unwrap();
    assert!(
        bounds.is_guarded
            && bounds.top == name("default")
            && bounds.machine_disk_bytes == Bound::MachineDiskBytes.usual()
    );
}

#[test]
fn a_token_neither_brings_a_device_back_nor_runs_something_else_beside_it() {
    let world = &mut world();
    let options = MachineOptions { cap_add: vec!["NET_ADMIN".into()], ..Default::default() };
    let given = MachineSpec { options, ..spec(GIB) };
    assert!(by_token(world, "a", machine("a", 1, given.clone())).starts_with("denied"));
    world.ok(service("a", "web", ServiceAsk::Create(order(given.clone()))));
    let other = MachineSpec { command: vec!["/other".into()], ..given.clone() };
    assert!(by_token(world, "a", change(ServiceChange::Spec(order(other)))).starts_with("denied"));
    let larger = MachineSpec { resources: spec(2 * GIB).resources, ..given };
    assert_eq!(by_token(world, "a", change(ServiceChange::Spec(order(larger)))), "ok");
    world.ok(change(ServiceChange::Spec(order(spec(GIB)))));
    assert!(by_token(world, "a", change(ServiceChange::RollBack(Some(1)))).starts_with("denied"));
}

#[test]
fn a_dedicated_node_runs_its_tenant_alone_and_that_runs_nowhere_else() {
    let world = &mut world();
    world.ok(wall(WallAsk::Dedicate { node: node_id(3), tenant: Some(name("a")) }));
    for (n, tenant, on) in [(1, "a", 3), (2, "b", 2)] {
        world.ok(machine(tenant, n, spec(GIB)));
        assert!(matches!(world.place(n, &[5 - on]), PlaceResult::Refused { .. }), "{tenant}");
        assert!(matches!(world.place(n, &[5 - on, on]), PlaceResult::Placed { node, .. } if node == node_id(on)));
    }
    assert_eq!(world.no_from(4, wall(WallAsk::Dedicate { node: node_id(4), tenant: Some(name("a")) })), "denied");
    world.ok(wall(WallAsk::Dedicate { node: node_id(3), tenant: None }));
    assert!(world.state.is_for(node_id(3), &name("b")) && world.state.is_for(node_id(2), &name("a")));
}
