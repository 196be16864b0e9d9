use super::*;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// A cluster at this feature level with a dual-stack network `lan`.
fn world(level: u32) -> World {
    let mut world = World::at_level(level);
    world.ok(create_network("default", "lan", &["10.0.0.0/24", "fd00::/64"]));
    world
}

fn spec_in_networks(replicas: u32, networks: &[&str], addresses: &[&str]) -> ServiceSpec {
    let mut spec = service_spec(replicas);
    let attach =
        |network: &&str| Attachment { network: name(network), addresses: addresses.iter().map(|it| ip(it)).collect() };
    spec.machine.networks = networks.iter().map(attach).collect();
    spec
}

fn create(service: &str, spec: ServiceSpec) -> Command {
    service_command(service, ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false })))
}

fn update(service: &str, spec: ServiceSpec) -> Command {
    change_service(service, ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false })))
}

fn delete(service: &str) -> Command {
    service_command(service, ServiceCommand::Delete { expected_revision: None })
}

fn service_addresses(world: &World, service: &str) -> Vec<IpAddr> {
    let service = world.state.service(&name("default"), &name(service)).unwrap();
    service.options.addresses.values().flatten().copied().collect()
}

#[test]
fn service_keeps_its_address_until_deleted() {
    let mut world = world(4);
    world.ok(create("web", spec_in_networks(1, &["lan"], &[])));
    let assigned = service_addresses(&world, "web");
    let upper_half = ["10.0.0.128/25", "fd00::8000:0:0:0/65"].map(|upper_half| upper_half.parse::<Subnet>().unwrap());
    assert!(
        assigned.len() == 2
            && upper_half.iter().zip(&assigned).all(|(upper_half, assigned)| upper_half.contains(*assigned)),
        "{assigned:?}"
    );
    world.ok(reconcile("web", 0, vec![ServiceStep::Add { number: 1, template: 1, node: None, run: 0 }]));
    world.ok(update("web", spec_in_networks(3, &["lan"], &[])));
    assert_eq!(service_addresses(&world, "web"), assigned);

    let machine = MachineSpec {
        networks: spec_in_networks(1, &["lan"], &[&assigned[0].to_string()]).machine.networks,
        ..spec(GIB)
    };
    let refused = world.apply(super::create(1, machine)).unwrap_err();
    assert_eq!((&refused.code, refused.message.contains("is service web's")), (&Code::Exists, true));

    world.ok(delete("web"));
    assert_eq!(world.state.service_at(Vni::new(1).unwrap(), assigned[0]), None);
    world.ok(create("web", spec_in_networks(1, &["lan"], &[])));
    assert_eq!(service_addresses(&world, "web"), assigned, "clients of the former one may still use it");
}

#[test]
fn older_service_gets_an_address_on_update() {
    let mut world = world(3);
    let spec = spec_in_networks(1, &["lan"], &[]);
    world.ok(create("web", spec.clone()));
    world.ok(Command::SetFeatureLevel { level: 4 });
    world.ok(update("web", spec.clone()));
    assert!(service_addresses(&world, "web").is_empty(), "nothing has changed");
    world.ok(update("web", ServiceSpec { replicas: 2, ..spec }));
    assert_eq!(service_addresses(&world, "web").len(), 2);
}

#[test]
fn deleting_a_network_releases_service_addresses() {
    let mut world = world(4);
    world.ok(create_network("default", "wan", &["10.1.0.0/24"]));
    world.ok(create("web", spec_in_networks(1, &["lan", "wan"], &[])));
    assert_eq!(service_addresses(&world, "web").len(), 3);
    let delete = Command::DeleteNetwork { tenant: name("default"), name: name("wan"), expected_revision: None };
    assert_eq!(world.err(delete.clone()), Code::InUse);
    world.ok(update("web", spec_in_networks(1, &["lan"], &[])));
    assert_eq!(service_addresses(&world, "web").len(), 3, "it may return there");
    world.ok(delete);
    assert_eq!(service_addresses(&world, "web").len(), 2);
}

#[test]
fn machines_take_priority_in_small_subnets() {
    let mut world = world(4);
    world.ok(create_network("default", "tiny", &["10.1.0.0/30"]));
    world.ok(create_network("default", "small", &["10.2.0.0/28"]));
    world.ok(create("alone", spec_in_networks(1, &["tiny"], &[])));
    assert!(service_addresses(&world, "alone").is_empty(), "its machine needs the only one");
    for service in ["a", "b", "c"] {
        world.ok(create(service, spec_in_networks(1, &["small"], &[])));
    }
    assert_eq!(["a", "b", "c"].map(|service| service_addresses(&world, service).len()), [1, 1, 0], "of thirteen");
    // A service with a user-chosen machine address gets no virtual address.
    world.ok(create("chosen", spec_in_networks(1, &["lan"], &["10.0.0.200"])));
    assert!(service_addresses(&world, "chosen").is_empty());
    let job = Job { schedule: Some("0 3 * * *".into()), ..Job::default() };
    let mut spec = ServiceSpec { job: Some(job), ..spec_in_networks(1, &["lan"], &[]) };
    spec.machine.restart = Restart::Never;
    world.ok(create("backup", spec));
    assert!(service_addresses(&world, "backup").is_empty(), "jobs accept no connections");
}

#[test]
fn service_address_avoids_user_chosen_machine_addresses() {
    let mut world = world(4);
    let all: Vec<String> = (128..255).map(|last| format!("10.0.0.{last}")).collect();
    // These services request addresses but have no machines yet.
    for (number, address) in all.iter().enumerate() {
        world.ok(create(&format!("s{number}"), spec_in_networks(1, &["lan"], &[address])));
    }
    world.ok(create("web", spec_in_networks(1, &["lan"], &[])));
    let own = service_addresses(&world, "web")[0];
    assert!(own < ip("10.0.0.128"), "{own}");
}
