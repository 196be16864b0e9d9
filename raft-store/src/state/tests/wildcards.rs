use super::certificates::world;
use super::*;

const WILDCARD: &str = "*.example.org";
const HOST: &str = "shop.example.org";

fn with_domain(domain: &str) -> MachineSpec {
    MachineSpec { options: MachineOptions { domains: vec![domain.to_owned()], ..Default::default() }, ..spec(GIB) }
}

fn machine(n: u8, tenant: &str, domain: &str) -> Command {
    create_in(tenant, n, with_domain(domain))
}

fn service(tenant: &str, domain: &str) -> Command {
    let spec = ServiceSpec { machine: with_domain(domain), ..service_spec(0) };
    let command = Box::new(ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false })));
    Command::Service { tenant: name(tenant), name: name("web"), command }
}

fn set_zone(zone: &str, nameserver: &str, port: u16) -> Command {
    let zone = AcmeZone { zone: zone.into(), nameserver: nameserver.into(), port };
    Command::Ingress { command: Box::new(IngressCommand::Zone(Some(Box::new(zone)))) }
}

#[test]
fn wildcard_that_overlaps_another_tenant_is_refused_in_either_order() {
    for wildcard in [machine(1, "default", WILDCARD), service("default", WILDCARD)] {
        for foreign in [
            machine(2, "other", HOST),
            machine(2, "other", "*.example.org/api"),
            service("other", HOST),
            service("other", WILDCARD),
            claim_domain("other", HOST, OwnershipProof::Http),
            claim_domain("other", HOST, OwnershipProof::Granted),
            claim_domain("other", "example.org", OwnershipProof::Dns),
        ] {
            for (first, second) in [(&wildcard, &foreign), (&foreign, &wildcard)] {
                let mut world = world();
                world.ok(first.clone());
                assert_eq!(world.err(second.clone()), Code::Exists, "{second:?} after {first:?}");
            }
        }
    }
}

#[test]
fn wildcard_leaves_own_parent_and_deeper_names_free() {
    let mut world = world();
    world.ok(machine(1, "default", WILDCARD));
    world.ok(machine(2, "default", HOST));
    world.ok(machine(3, "other", "example.org"));
    world.ok(machine(4, "other", "*.team.example.org"));
    world.ok(claim_domain("other", "example.org", OwnershipProof::Http));
    let revision = world.machine(3).revision;
    assert_eq!(world.err(update(3, with_domain("www.example.org"), revision)), Code::Exists);
    assert_eq!(world.err(claim_domain("default", WILDCARD, OwnershipProof::Granted)), Code::Invalid);
}

#[test]
fn token_needs_a_dns_proof_for_a_wildcard() {
    let mut world = world();
    let is_allowed = |world: &World| world.state.check_domain_owner(&name("other"), WILDCARD, true).is_ok();
    world.ok(claim_domain("other", "example.org", OwnershipProof::Http));
    assert!(!is_allowed(&world));
    world.ok(claim_domain("other", "example.org", OwnershipProof::Dns));
    assert!(is_allowed(&world));
}

#[test]
fn wildcards_and_dns_challenges_need_level_5() {
    let mut world = World::at_level(4);
    let retry = certificate_command("default", HOST, CertificateCommand::Retry);
    let zone = set_zone("acme.example.org", HOST, 53);
    for command in [machine(1, "default", WILDCARD), service("default", WILDCARD), zone, retry] {
        assert_eq!(world.err(command), Code::FeatureLevel);
    }
}

#[test]
fn only_the_ordering_node_publishes_a_challenge_until_the_order_ends() {
    let mut world = world();
    let send = |command| certificate_command("default", WILDCARD, command);
    let order = || send(CertificateCommand::Order { thumbprint: "print".into(), timeout_ms: 60_000 });
    let challenge = || send(CertificateCommand::DnsChallenge("value".into()));
    let dns = |world: &World| world.state.settings.extension.acme_dns.clone().unwrap();
    world.ok(order());
    assert_eq!(world.err(challenge()), Code::NotFound);
    world.ok(set_zone("acme.example.org", HOST, 53));
    assert_eq!(world.err_from(2, challenge()), Code::TooEarly);
    world.ok(challenge());
    world.ok(challenge());
    let names: Vec<String> = dns(&world).challenges.iter().map(|it| it.name.clone()).collect();
    assert_eq!(names, ["66213b9654e9b98f5511a54f8e7f7e76.acme.example.org"]);
    assert_ne!(names[0], dns(&world).challenge_target(&name("other"), WILDCARD));

    world.ok(send(CertificateCommand::Fail { reason: "no record".into(), back_off_ms: 3_600_000 }));
    assert_eq!(dns(&world).challenges, []);
    assert_eq!(world.err(order()), Code::TooEarly);
    world.ok(send(CertificateCommand::Retry));
    world.ok(order());
}

#[test]
fn zone_needs_valid_names_and_reserves_a_free_port() {
    let mut world = world();
    for (zone, nameserver, port) in
        [(WILDCARD, HOST, 53), ("acme", HOST, 53), ("example.org", HOST, 53), ("a.org", "", 53), ("a.org", HOST, 0)]
    {
        assert_eq!(world.err(set_zone(zone, nameserver, port)), Code::Invalid, "{zone} {nameserver} {port}");
    }
    let port = |host_port| Publish { ip: None, host_port, machine_port: 53 };
    world.create(1, MachineSpec { publish: vec![port(53)], ..spec(GIB) });
    assert_eq!(world.err(set_zone("a.org", HOST, 53)), Code::Exists);
    world.ok(grant_ports("other", "5353"));
    let may_publish = |world: &World| world.state.check_port_owner(&name("other"), &port(5353), true).is_ok();
    assert!(may_publish(&world));
    world.ok(set_zone("a.org", HOST, 5353));
    assert!(!may_publish(&world));
}
