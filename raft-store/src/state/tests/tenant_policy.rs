//! Tenant policy: one tenant's token cannot take another's resources.

use super::*;

/// A cluster with the tenants `a` and `b`, each with an image.
fn world() -> World {
    let mut world = World::at_level(crate::limits::FEATURE_LEVEL);
    for tenant in ["a", "b"] {
        world.ok(Command::CreateTenant { name: name(tenant), parent: None, quota: Quota::default() });
        world.ok(put_image(tenant, "shell", 1));
    }
    world
}

/// Applies a command with a tenant's token. Returns `ok`, or the error code and message.
fn apply_with_token(world: &mut World, tenant: &str, command: Command) -> String {
    let actor = Actor { node: node_id(1), subject: "token".into(), tenant: Some(name(tenant)) };
    world.apply_as(actor, None, command).map_or_else(|it| format!("{}: {}", it.code, it.message), |_| "ok".into())
}

fn tenant_service_command(tenant: &str, service: &str, command: ServiceCommand) -> Command {
    Command::Service { tenant: name(tenant), name: name(service), command: Box::new(command) }
}

fn spec_update(machine: MachineSpec) -> Box<ServiceSpecUpdate> {
    Box::new(ServiceSpecUpdate { spec: ServiceSpec { replicas: 0, ..ServiceSpec::new(machine) }, pull: false })
}

fn change_web(change: ServiceChange) -> Command {
    tenant_service_command("a", "web", ServiceCommand::Change { change, expected_revision: None })
}

fn spec_with_port(ip: Option<&str>, host_port: u16) -> MachineSpec {
    let publish = vec![Publish { ip: ip.map(|ip| ip.parse().unwrap()), host_port, machine_port: 80 }];
    MachineSpec { publish, ..spec(GIB) }
}

fn spec_with_domain(domain: &str) -> MachineSpec {
    MachineSpec { options: MachineOptions { domains: vec![domain.into()], ..Default::default() }, ..spec(GIB) }
}

fn set_limit(tenant: &str, bound: Bound, max: u64) -> Command {
    change_tenant(tenant, TenantChange { limits: vec![(bound, Some(max))], ..TenantChange::default() })
}

#[test]
fn token_publishes_only_granted_non_ingress_ports() {
    let world = &mut world();
    assert_eq!(
        apply_with_token(world, "a", create_in("a", 1, spec_with_port(None, 81))),
        "denied: port 81 is not granted to tenant a"
    );
    assert!(apply_with_token(world, "a", grant_ports("a", "1-1000")).starts_with("denied"));
    world.ok(grant_ports("a", "1-1000 192.0.2.1:80"));
    world.ok_from(4, tenant_policy(TenantPolicyCommand::IngressPorts { node: node_id(4), ports: vec![80, 443] }));
    for (ip, port) in [None, Some("127.0.0.1"), Some("192.0.2.1")].into_iter().flat_map(|ip| [(ip, 80), (ip, 443)]) {
        assert!(
            apply_with_token(world, "a", create_in("a", 1, spec_with_port(ip, port)))
                .ends_with("is reserved for the ingress")
        );
    }
    assert!(
        apply_with_token(world, "a", create_in("a", 1, spec_with_port(Some("127.0.0.1"), 81))).starts_with("denied")
    );
    assert_eq!(apply_with_token(world, "a", create_in("a", 1, spec_with_port(None, 81))), "ok");
    assert_eq!(world.err(create_in("b", 2, spec_with_port(None, 82))), Code::Exists, "not even for an operator");
    world.ok(create_in("b", 2, spec_with_port(None, 2_000)));
    assert_eq!([world.err(grant_ports("b", "1000")), world.err(grant_ports("a", "2000"))], [Code::InUse, Code::InUse]);
}

fn enable_ingress(world: &mut World) {
    world.ok_from(4, tenant_policy(TenantPolicyCommand::IngressPorts { node: node_id(4), ports: vec![80, 443] }));
}

#[test]
fn operator_needs_a_label_to_publish_an_ingress_port() {
    let world = &mut world();
    enable_ingress(world);
    let mut web = spec_with_port(None, 80);
    assert_eq!(world.err(create_in("a", 1, web.clone())), Code::Denied);
    assert_eq!(world.err(create_in("a", 1, spec_with_port(Some("127.0.0.1"), 443))), Code::Denied);
    let create = ServiceCommand::Create(spec_update(web.clone()));
    assert_eq!(world.err(tenant_service_command("a", "web", create)), Code::Denied);

    let mut udp = spec(GIB);
    udp.options.publish_udp.clone_from(&web.publish);
    world.ok(create_in("a", 2, udp));
    assert!(world.state.tcp_port_publisher(80).is_none());

    web.labels.insert("replace-ingress".into(), "true".into());
    assert!(apply_with_token(world, "a", create_in("a", 1, web.clone())).ends_with("is reserved for the ingress"));
    world.ok(create_in("a", 1, web));
    assert!(world.state.is_ingress_replaced(80) && !world.state.is_ingress_replaced(443));
}

#[test]
fn service_keeps_an_ingress_port_until_it_releases_it() {
    let world = &mut world();
    let update = |ip: Option<&str>, port: u16| change_web(ServiceChange::Spec(spec_update(spec_with_port(ip, port))));
    world.ok(tenant_service_command("a", "web", ServiceCommand::Create(spec_update(spec_with_port(None, 80)))));
    enable_ingress(world);
    world.ok(update(Some("192.0.2.1"), 80));
    assert_eq!(world.err(update(None, 443)), Code::Denied);
    world.ok(update(None, 81));
    assert_eq!(world.err(update(None, 80)), Code::Denied);
}

#[test]
fn operator_may_publish_an_ingress_port_at_older_levels() {
    let world = &mut World::at_level(crate::limits::INGRESS_PORTS_LEVEL - 1);
    enable_ingress(world);
    assert!(world.state.check_ingress_ports(None, &spec_with_port(None, 80)).is_ok());
}

#[test]
fn revoked_port_keeps_working_and_cannot_be_regranted() {
    let world = &mut world();
    world.ok(grant_ports("a", "80-89"));
    assert_eq!(
        apply_with_token(
            world,
            "a",
            tenant_service_command("a", "web", ServiceCommand::Create(spec_update(spec_with_port(None, 81))))
        ),
        "ok"
    );
    world.ok(grant_ports("a", ""));
    let lost = |world: &World| world.state.published_without_grant(&world.state.tenant_policy_of(&name("a"))).len();
    assert_eq!((lost(world), world.err(grant_ports("b", "80-89"))), (1, Code::InUse));
    let other = MachineSpec { command: vec!["/other".into()], ..spec_with_port(None, 81) };
    assert_eq!(apply_with_token(world, "a", change_web(ServiceChange::Spec(spec_update(other)))), "ok");
    assert_eq!(apply_with_token(world, "a", change_web(ServiceChange::Spec(spec_update(spec(GIB))))), "ok");
    assert!(apply_with_token(world, "a", change_web(ServiceChange::RollBack(Some(1)))).starts_with("denied: port 81"));
    assert_eq!(lost(world), 0);
    world.ok(grant_ports("b", "80-89"));
}

#[test]
fn domain_ownership_survives_machine_deletion_and_lapsed_proof() {
    let world = &mut world();
    assert!(apply_with_token(world, "b", create_in("b", 1, spec_with_domain("b.example"))).starts_with("unproven"));
    assert!(
        apply_with_token(world, "b", claim_domain("b", "b.example", OwnershipProof::Granted)).starts_with("denied")
    );
    assert_eq!(apply_with_token(world, "b", claim_domain("b", "b.example", OwnershipProof::Dns)), "ok");
    assert_eq!(apply_with_token(world, "b", create_in("b", 1, spec_with_domain("www.b.example/api"))), "ok");
    world.ok(set_desired(1, Desired::Deleted));
    world.ok(tenant_policy(TenantPolicyCommand::ProofLost { tenant: name("b"), host: "b.example".into() }));
    for host in ["b.example", "www.b.example"] {
        assert!(
            apply_with_token(world, "a", claim_domain("a", host, OwnershipProof::Dns))
                .ends_with("belongs to another tenant")
        );
        assert!(apply_with_token(world, "a", create_in("a", 2, spec_with_domain(host))).starts_with("unproven"));
        assert_eq!(world.err(create_in("a", 2, spec_with_domain(host))), Code::Exists);
    }
    let release =
        |tenant| tenant_policy(TenantPolicyCommand::Release { tenant: name(tenant), host: "b.example".into() });
    assert!(apply_with_token(world, "a", release("a")).starts_with("not-found"));
    assert_eq!(apply_with_token(world, "b", release("b")), "ok");
    assert_eq!(apply_with_token(world, "a", claim_domain("a", "b.example", OwnershipProof::Http)), "ok");
    assert_eq!(apply_with_token(world, "a", create_in("a", 2, spec_with_domain("b.example"))), "ok");
    assert!(
        apply_with_token(world, "a", create_in("a", 3, spec_with_domain("www.b.example"))).starts_with("unproven"),
        "a page proves one name"
    );
}

#[test]
fn limit_error_names_the_limit_and_affects_one_tenant() {
    type Create = fn(&str, u8) -> Command;
    let rows: [(Bound, u64, Create); 9] = [
        (Bound::Services, 2, |tenant, n| {
            tenant_service_command(tenant, &format!("s{n}"), ServiceCommand::Create(spec_update(spec(GIB))))
        }),
        (Bound::Secrets, 2, |tenant, n| set_secret(tenant, &format!("s{n}"), 0)),
        (Bound::Images, 3, |tenant, n| put_image(tenant, &format!("i{n}"), n)),
        (Bound::Processes, 2_048, |tenant, n| create_in(tenant, n, spec(GIB))),
        (Bound::LedgerBytes, 20 << 10, |tenant, n| create_in(tenant, n, spec(GIB))),
        (Bound::Domains, 2, |tenant, n| claim_domain(tenant, &format!("d{n}.example"), OwnershipProof::Dns)),
        (Bound::Certificates, 2, |tenant, n| {
            certificate_command(tenant, &format!("d{n}.example"), CertificateCommand::Upload(Box::new(certificate(n))))
        }),
        (Bound::Tenants, 2, |tenant, n| Command::CreateTenant {
            name: name(&format!("t{n}")),
            parent: Some(name(tenant)),
            quota: Quota::default(),
        }),
        (Bound::Networks, 2, |tenant, n| {
            let subnets = vec![format!("10.{n}.0.0/24").parse().unwrap()];
            Command::CreateNetwork {
                tenant: name(tenant),
                name: name(&format!("n{n}")),
                subnets,
                mtu: None,
                firewall: vec![],
            }
        }),
    ];
    for (bound, max, add) in rows {
        let world = &mut world();
        world.ok(set_limit("a", bound, max));
        let results = [1, 2, 3].map(|n| apply_with_token(world, "a", add("a", n)));
        assert!(
            results[..2] == ["ok"; 2] && results[2].starts_with("quota: quota exceeded for tenant a"),
            "{bound:?}: {results:?}"
        );
        assert!(results[2].ends_with(bound.name()), "{results:?}");
        assert_eq!(apply_with_token(world, "b", add("b", 4)), "ok", "{bound:?}");
    }
}

#[test]
fn ledger_limit_covers_empty_services_but_allows_deletion() {
    let world = &mut world();
    let large = MachineSpec { env: (0..16).map(|n| (format!("V{n}"), "x".repeat(2_000))).collect(), ..spec(GIB) };
    world.ok(set_limit("a", Bound::LedgerBytes, 100 << 10));
    let create =
        |n: u32| tenant_service_command("a", &format!("s{n}"), ServiceCommand::Create(spec_update(large.clone())));
    assert_eq!((0..9).take_while(|n| apply_with_token(world, "a", create(*n)) == "ok").count(), 3);
    world.ok(set_limit("a", Bound::LedgerBytes, 1));
    assert_eq!(
        apply_with_token(
            world,
            "a",
            tenant_service_command("a", "s0", ServiceCommand::Delete { expected_revision: None })
        ),
        "ok"
    );
}

#[test]
fn default_limits_apply_only_to_tokens_in_legacy_tenants() {
    let world = &mut world();
    let create_subtenant = |n: u64| Command::CreateTenant {
        name: name(&format!("t{n}")),
        parent: Some(name("default")),
        quota: Quota::default(),
    };
    let max = Bound::Tenants.default_limit().unwrap();
    assert_eq!(
        (0..99).take_while(|n| apply_with_token(world, "default", create_subtenant(*n)) == "ok").count() as u64,
        max
    );
    world.ok(create_subtenant(99));
    assert_eq!(world.state.bounds_of(&name("default")), None);
    let bounds = world.state.bounds_of(&name("t1")).unwrap();
    assert!(
        bounds.is_restricted
            && bounds.root == name("default")
            && bounds.machine_disk_bytes == Bound::MachineDiskBytes.default_limit()
    );
}

#[test]
fn token_cannot_restore_privileges_or_change_a_privileged_workload() {
    let world = &mut world();
    let options = MachineOptions { cap_add: vec!["NET_ADMIN".into()], ..Default::default() };
    let privileged = MachineSpec { options, ..spec(GIB) };
    assert!(apply_with_token(world, "a", create_in("a", 1, privileged.clone())).starts_with("denied"));
    world.ok(tenant_service_command("a", "web", ServiceCommand::Create(spec_update(privileged.clone()))));
    let other = MachineSpec { command: vec!["/other".into()], ..privileged.clone() };
    assert!(apply_with_token(world, "a", change_web(ServiceChange::Spec(spec_update(other)))).starts_with("denied"));
    let larger = MachineSpec { resources: spec(2 * GIB).resources, ..privileged };
    assert_eq!(apply_with_token(world, "a", change_web(ServiceChange::Spec(spec_update(larger)))), "ok");
    world.ok(change_web(ServiceChange::Spec(spec_update(spec(GIB)))));
    assert!(apply_with_token(world, "a", change_web(ServiceChange::RollBack(Some(1)))).starts_with("denied"));
}

fn allow_builds(tenant: &str, allowed: bool) -> Command {
    let (tenant, change) = (name(tenant), Box::default());
    tenant_policy(TenantPolicyCommand::AllowBuilds { allowed, tenant, change, expected_revision: None })
}

#[test]
fn token_creates_builders_only_with_an_operators_grant() {
    let builder = MachineSpec { options: MachineOptions { builder: true, ..Default::default() }, ..spec(GIB) };
    assert_eq!(World::at_level(5).err(allow_builds("default", true)), Code::FeatureLevel);
    assert_eq!(World::at_level(5).err(create_in("default", 1, builder.clone())), Code::FeatureLevel);
    let world = &mut world();
    world.ok(Command::CreateTenant { name: name("sub"), parent: Some(name("a")), quota: Quota::default() });
    assert!(apply_with_token(world, "a", create_in("a", 1, builder.clone())).starts_with("denied"));
    assert!(apply_with_token(world, "a", allow_builds("sub", true)).starts_with("denied"));
    world.ok(allow_builds("a", true));
    assert!(world.state.allows_builds(&name("sub")));
    assert_eq!(apply_with_token(world, "a", create_in("a", 1, builder.clone())), "ok");
    assert!(apply_with_token(world, "b", create_in("b", 2, builder.clone())).starts_with("denied"));
    world.ok(allow_builds("a", false));
    assert!(apply_with_token(world, "a", create_in("a", 3, builder)).starts_with("denied"));

    world.ok(allow_builds("sub", true));
    world.ok(Command::DeleteTenant { name: name("sub"), expected_revision: None });
    assert!(!world.state.allows_builds(&name("sub")));
}

#[test]
fn dedicated_node_and_its_tenant_use_only_each_other() {
    let world = &mut world();
    world.ok(tenant_policy(TenantPolicyCommand::Dedicate { node: node_id(3), tenant: Some(name("a")) }));
    for (n, tenant, on) in [(1, "a", 3), (2, "b", 2)] {
        world.ok(create_in(tenant, n, spec(GIB)));
        assert!(matches!(world.place(n, &[5 - on]), PlaceResult::Refused { .. }), "{tenant}");
        assert!(matches!(world.place(n, &[5 - on, on]), PlaceResult::Placed { node, .. } if node == node_id(on)));
    }
    assert_eq!(
        world.err_from(4, tenant_policy(TenantPolicyCommand::Dedicate { node: node_id(4), tenant: Some(name("a")) })),
        Code::Denied
    );
    world.ok(tenant_policy(TenantPolicyCommand::Dedicate { node: node_id(3), tenant: None }));
    assert!(world.state.is_in_pool(node_id(3), &name("b")) && world.state.is_in_pool(node_id(2), &name("a")));
}
