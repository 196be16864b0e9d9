//! The conversions of feature level 7 that close the holes of older releases.

use std::io::Write;

use flate2::Compression;
use flate2::write::DeflateEncoder;

use super::*;
use crate::limits::SAFE_DEFAULTS_LEVEL;

const HELD_LEVEL: u32 = SAFE_DEFAULTS_LEVEL - 1;

fn raise(world: &mut World, level: u32) {
    world.ok(Command::SetFeatureLevel { level });
}

/// The resources that hold the upgrade.
fn listed(world: &World) -> Vec<String> {
    let impacts = world.state.upgrade_impacts();
    assert_eq!(world.state.unconfirmed_level(SAFE_DEFAULTS_LEVEL) == HELD_LEVEL, !impacts.is_empty());
    impacts.into_iter().map(|impact| impact.resource).collect()
}

fn is_restricted(world: &World, tenant: &str) -> bool {
    world.state.bounds_of(&name(tenant)).is_some_and(|bounds| bounds.is_restricted)
}

fn serve(service: &str, spec: ServiceSpec) -> Command {
    service_command(service, ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false })))
}

fn service<'a>(world: &'a World, service: &str) -> &'a ServiceRecord {
    world.state.service(&name("default"), &name(service)).unwrap()
}

#[test]
fn tenants_without_a_policy_are_restricted_unless_an_operator_objects() {
    let mut world = World::at_level(3);
    for (tenant, parent) in [("acme", None), ("shop", Some("acme")), ("empty", None), ("trusted", None)] {
        world.ok(Command::CreateTenant { name: name(tenant), parent: parent.map(name), quota: Quota::default() });
    }
    world.ok(put_image("shop", "shell", 1));
    world.ok(put_image("trusted", "shell", 1));
    raise(&mut world, HELD_LEVEL);
    assert_eq!(listed(&world), ["tenant acme", "tenant shop", "tenant trusted"]);

    let mut change = TenantChange { is_restricted: Some(false), ..TenantChange::default() };
    world.state.keep_stated_restriction(&name("trusted"), &mut change);
    world.ok(change_tenant("trusted", change));
    assert_eq!(listed(&world), ["tenant acme", "tenant shop"]);
    assert!(!is_restricted(&world, "acme"));

    raise(&mut world, SAFE_DEFAULTS_LEVEL);
    let restricted = ["acme", "shop", "empty", "trusted", "default"].map(|tenant| is_restricted(&world, tenant));
    assert_eq!(restricted, [true, true, true, false, false]);
    assert_eq!(world.state.bounds_of(&name("trusted")).unwrap().traffic_bytes, None);
}

#[test]
fn vpn_clients_of_removed_members_are_listed_and_deleted() {
    let mut world = World::at_level(5);
    world.ok(create_network("default", "lan", &["10.1.0.0/24"]));
    world.ok(put_member("default", "anna", AccessRole::Admin));
    world.ok(put_member("default", "ben", AccessRole::Admin));
    for (key, client, subject) in [
        (1, "annas", "member default/anna from 192.0.2.1"),
        (2, "bens", "member default/ben from 192.0.2.2"),
        (3, "roots", "root@n1"),
    ] {
        let actor = Actor { node: node_id(1), subject: subject.into(), tenant: None };
        world.apply_as(actor, None, put_policy("default", client, vpn_client("lan", key, vec![]))).unwrap();
    }
    world.ok(access(AccessCommand::RemoveMember { tenant: name("default"), name: name("anna") }));
    let remaining =
        |world: &World| ["annas", "bens", "roots"].map(|it| world.state.vpn_client(&name("default"), it).is_some());
    raise(&mut world, HELD_LEVEL);
    assert_eq!(remaining(&world), [true, true, true]);
    assert_eq!(listed(&world), ["vpn client default/annas"]);

    raise(&mut world, SAFE_DEFAULTS_LEVEL);
    assert_eq!(remaining(&world), [false, true, true]);
}

fn pem(label: &str, body: &str) -> String {
    format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
}

fn upload(domain: &str, chain: &str, key: &str) -> Command {
    let uploaded = Certificate { chain: chain.to_owned(), key: Some(key.to_owned()), ..certificate(1) };
    certificate_command("default", domain, CertificateCommand::Upload(Box::new(uploaded)))
}

#[test]
fn key_in_a_chain_is_removed_and_stays_exposed_until_it_is_replaced() {
    let leaf = pem("CERTIFICATE", "bGVhZg==");
    let key = pem("EC PRIVATE KEY", "b2xk\na2V5");
    let combined = format!("{leaf}{key}{leaf}");
    let mut world = World::at_level(5);
    world.ok(upload("a.example", &combined, &combined));
    world.ok(upload("b.example", &format!("{key}{leaf}"), &key));
    world.ok(upload("c.example", &leaf, &pem("PRIVATE KEY", "c2FmZQ==")));
    let stored = |world: &World| {
        world.state.certificate_for(&name("default"), "a.example").unwrap().certificate.clone().unwrap()
    };
    let exposed = |world: &World| world.state.exposed_keys().map(|(_, it)| it.to_owned()).collect::<Vec<_>>();
    raise(&mut world, HELD_LEVEL);
    assert_eq!(stored(&world).chain, combined);
    assert!(listed(&world).is_empty() && exposed(&world).is_empty());

    raise(&mut world, SAFE_DEFAULTS_LEVEL);
    assert_eq!(stored(&world).chain, leaf.repeat(2));
    assert_eq!(stored(&world).key, Some(combined));
    assert_eq!(exposed(&world), ["a.example", "b.example"]);

    world.ok(upload("a.example", &leaf, &pem("EC PRIVATE KEY", "b2xka2V5")));
    assert_eq!(exposed(&world), ["a.example", "b.example"], "the key is the same");
    world.ok(upload("a.example", &leaf, &pem("EC PRIVATE KEY", "bmV3")));
    assert_eq!(exposed(&world), ["b.example"]);
    world.ok(certificate_command("default", "b.example", CertificateCommand::Delete));
    assert!(world.state.settings.extension.exposed_keys.is_empty());
}

/// Stores the first version of a project, with request `n`.
fn store_project(world: &mut World, n: u8, project: &str, file: &str) {
    let mut packed = DeflateEncoder::new(Vec::new(), Compression::default());
    packed.write_all(file.as_bytes()).unwrap();
    let mut content_tail = b"task".to_vec();
    content_tail.extend(packed.finish().unwrap());
    let content_bytes = u32::try_from(content_tail.len()).unwrap();
    let request = NewDeploymentRequest { version: 1, content_tail, content_bytes, ..new_request(n, 0) };
    world.ok(deploy(project, DeployAction::Begin(request)));
}

#[test]
fn compose_services_get_the_health_gate_unless_their_file_opts_out() {
    let mut world = World::at_level(5);
    store_project(&mut world, 1, "shop", r#"{"services":{"web":{}}}"#);
    store_project(&mut world, 2, "blog", r#"{"services":{"web":{"x-health-gate":false}}}"#);
    let mut ungated = service_spec(1);
    ungated.options.ignores_health = true;
    ungated.machine.options.health.start_period_ms = 600_000;
    world.ok(serve("plain", ungated.clone()));
    for project in ["shop", "blog"] {
        let mut spec = ungated.clone();
        spec.machine.labels.insert("project".to_owned(), project.to_owned());
        spec.machine.labels.insert("compose".to_owned(), "0a".to_owned());
        world.ok(serve(project, spec));
    }
    let ignores_health =
        |world: &World| ["shop", "blog", "plain"].map(|it| service(world, it).spec.options.ignores_health);
    raise(&mut world, HELD_LEVEL);
    assert_eq!(ignores_health(&world), [true, true, true]);
    assert_eq!(listed(&world), ["service default/shop"]);

    raise(&mut world, SAFE_DEFAULTS_LEVEL);
    assert_eq!(ignores_health(&world), [false, true, true]);
    let converted = service(&world, "shop");
    assert_eq!((converted.template, converted.spec.update.ready_within_ms), (1, 840_000));
}

#[test]
fn lists_of_loopback_routes_are_dropped() {
    let routed = |host: &str| {
        let options = MachineOptions { domains: vec![host.to_owned()], ..MachineOptions::default() };
        MachineSpec { options, ..spec(64 << 20) }
    };
    let mut world = World::at_level(5);
    world.run(1, routed("a.example"), 2);
    world.ok(serve("web", ServiceSpec::new(routed("b.example"))));
    let lengths = |world: &World| {
        [
            world.machine(1).spec.options.history.loopback_routes.len(),
            service(world, "web").options.loopback_routes.len(),
        ]
    };
    raise(&mut world, HELD_LEVEL);
    assert_eq!(lengths(&world), [1, 1]);
    raise(&mut world, SAFE_DEFAULTS_LEVEL);
    assert_eq!(lengths(&world), [0, 0]);
    assert_eq!(world.machine(1).restarts, 0);
}
