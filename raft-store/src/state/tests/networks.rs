use fabric::limits::NETWORKS_PER_TENANT_MAX;

use super::*;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn delete_network(tenant: &str, text: &str) -> Command {
    Command::DeleteNetwork { tenant: name(tenant), name: name(text), expected_revision: None }
}

fn attach(text: &str, addresses: &[&str]) -> Attachment {
    Attachment { network: name(text), addresses: addresses.iter().map(|text| ip(text)).collect() }
}

fn create_machine(n: u8, tenant: &str, networks: Vec<Attachment>) -> Command {
    create_in(tenant, n, MachineSpec { networks, ..spec(GIB / 16) })
}

fn addresses(world: &World, n: u8) -> Vec<IpAddr> {
    world.machine(n).interfaces.iter().flat_map(|interface| interface.addresses.clone()).collect()
}

#[test]
fn addresses_are_allocated_round_robin() {
    let mut world = World::new();
    world.ok(create_network("default", "lan", &["10.0.0.0/29", "fd00::/64"]));
    for n in 1..=3 {
        world.ok(create_machine(n, "default", vec![attach("lan", &[])]));
    }
    let first = |world: &World, n| addresses(world, n)[0];
    assert_eq!([1, 2, 3].map(|n| first(&world, n)), ["10.0.0.2", "10.0.0.3", "10.0.0.4"].map(ip));
    let own = Mac::for_interface(machine_id(1), Vni::new(1).unwrap()).address_in("fd00::".parse().unwrap());
    assert_eq!(addresses(&world, 1)[1], IpAddr::V6(own), "the one that its system makes for itself");
    world.ok(set_desired(1, Desired::Deleted));
    world.ok(create_machine(4, "default", vec![attach("lan", &[])]));
    assert_eq!(first(&world, 4), ip("10.0.0.5"), "freed addresses are reused last");
    world.ok(create_machine(5, "default", vec![attach("lan", &[])]));
    world.ok(create_machine(6, "default", vec![attach("lan", &[])]));
    assert_eq!([5, 6].map(|n| first(&world, n)), ["10.0.0.6", "10.0.0.2"].map(ip));
    assert_eq!(world.err(create_machine(7, "default", vec![attach("lan", &[])])), Code::Limit);
    world.ok(set_desired(3, Desired::Deleted));
    world.ok(create_machine(7, "default", vec![attach("lan", &[])]));
    assert_eq!(first(&world, 7), ip("10.0.0.4"));
}

#[test]
fn requested_address_is_assigned_only_once() {
    let mut world = World::new();
    world.ok(create_network("default", "lan", &["10.0.0.0/24", "fd00::/64"]));
    world.ok(create_network("default", "wan", &["10.0.1.0/24"]));
    world.ok(create_machine(1, "default", vec![attach("wan", &[]), attach("lan", &["fd00::7", "10.0.0.7"])]));
    assert_eq!(addresses(&world, 1), ["10.0.1.2", "10.0.0.7", "fd00::7"].map(ip));
    assert_eq!(world.err(create_machine(2, "default", vec![attach("lan", &["10.0.0.7"])])), Code::Exists);
    for foreign in ["10.0.0.0", "10.0.0.1", "10.0.0.255", "10.0.1.7", "fd00::1", "fd01::7"] {
        let refused = world.apply(create_machine(2, "default", vec![attach("lan", &[foreign])])).unwrap_err();
        assert_eq!(refused.code, Code::Invalid, "{foreign}");
    }
    assert_eq!(world.err(create_machine(2, "default", vec![attach("nowhere", &[])])), Code::NotFound);
    assert_eq!(world.err(create_machine(2, "default", vec![attach("lan", &[]), attach("lan", &[])])), Code::Invalid);
    world.ok(create_machine(2, "default", vec![attach("lan", &["10.0.0.2"])]));
    world.ok(create_machine(3, "default", vec![attach("lan", &[])]));
    assert_eq!(addresses(&world, 3)[0], ip("10.0.0.3"));
}

/// Addresses belong to the machine and not to its node, so they survive a node failure.
#[test]
fn machine_keeps_its_addresses_until_removed() {
    let mut world = World::new();
    world.ok(create_network("default", "lan", &["10.0.0.0/24"]));
    world.run(1, MachineSpec { networks: vec![attach("lan", &[])], ..spec(GIB) }, 1);
    world.takeover(1, 1, &[2], 1).unwrap();
    assert_eq!((world.placement(1).node, addresses(&world, 1)), (node_id(2), vec![ip("10.0.0.2")]));
    world.ok(set_desired(1, Desired::Deleted));
    assert_eq!(world.err(delete_network("default", "lan")), Code::InUse, "its owner has not destroyed it yet");
    let epoch = world.machine(1).epoch;
    world.ok_from(2, Command::Forget { machine: machine_id(1), epoch });
    world.ok(delete_network("default", "lan"));
}

#[test]
fn subnets_may_overlap_only_across_tenants() {
    let mut world = World::new();
    let tenant = |text| Command::CreateTenant { name: name(text), parent: None, quota: Quota::default() };
    world.ok(tenant("other"));
    world.ok(create_network("default", "lan", &["10.0.0.0/24"]));
    for inside in ["10.0.0.0/24", "10.0.0.128/25", "10.0.0.0/16"] {
        assert_eq!(world.err(create_network("default", "two", &[inside])), Code::Overlap, "{inside}");
    }
    world.ok(create_network("other", "lan", &["10.0.0.0/24"]));
    world.ok(put_image("other", "shell", 1));
    world.ok(create_machine(1, "default", vec![attach("lan", &["10.0.0.9"])]));
    world.ok(create_machine(2, "other", vec![attach("lan", &["10.0.0.9"])]));
    let refused = world.apply(create_network("other", "two", &["127.0.0.0/8"])).unwrap_err();
    assert_eq!(refused.code, Code::Invalid);
    let address = Some("192.168.7.1:7420".to_owned());
    world.ok(patch_node(3, NodePatch { address, ..NodePatch::default() }));
    let refused = world.apply(create_network("other", "two", &["192.168.0.0/16"])).unwrap_err();
    assert_eq!(
        (&refused.code, refused.message.as_str()),
        (&Code::Overlap, "192.168.0.0/16 overlaps the address of node n3")
    );
    assert_eq!(world.err(Command::DeleteTenant { name: name("other"), expected_revision: None }), Code::InUse);
}

#[test]
fn vnis_are_allocated_round_robin() {
    let mut world = World::new();
    let vni = |world: &World, text| world.state.network_by_name(&name("default"), &name(text)).unwrap().vni.get();
    world.ok(create_network("default", "a", &["10.0.0.0/24"]));
    world.ok(delete_network("default", "a"));
    world.ok(create_network("default", "a", &["10.0.0.0/24"]));
    assert_eq!(vni(&world, "a"), 2, "the first one rests");
    world.state.settings.last_vni = Vni::MAX;
    world.ok(create_network("default", "b", &["10.0.1.0/24"]));
    world.ok(create_network("default", "c", &["10.0.2.0/24"]));
    assert_eq!((vni(&world, "b"), vni(&world, "c")), (1, 3), "2 is taken");
    assert_eq!(world.err(create_network("default", "c", &["10.0.3.0/24"])), Code::Exists);
    for n in 3..NETWORKS_PER_TENANT_MAX {
        world.ok(create_network("default", &format!("n{n}"), &[&format!("10.{}.{}.0/24", 1 + n / 256, n % 256)]));
    }
    assert_eq!(world.err(create_network("default", "more", &["10.99.0.0/24"])), Code::Limit);
}

#[test]
fn firewall_rules_are_replaced_as_a_whole() {
    let mut world = World::new();
    let rules = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<_>>();
    world.ok(create_network("default", "lan", &["10.0.0.0/24"]));
    world.create(1, spec(GIB));
    let set_on_network = |texts: &[&str], expected_revision| Command::SetNetworkFirewall {
        tenant: name("default"),
        name: name("lan"),
        rules: rules(texts),
        expected_revision,
    };
    let set_on_machine = |texts: &[&str]| Command::SetMachineFirewall {
        machine: machine_id(1),
        rules: rules(texts),
        expected_revision: None,
    };
    let Outcome::Done { revision } = world.ok(set_on_network(&["deny in any"], None)) else { panic!("it is done") };
    assert_eq!(
        world.ok(set_on_network(&["deny in any"], Some(revision))),
        Outcome::Done { revision },
        "nothing has changed"
    );
    assert_eq!(world.err(set_on_network(&[], Some(revision - 1))), Code::Revision);
    world.ok(set_on_machine(&["allow in tcp 80 from any"]));
    assert_eq!(world.machine(1).spec.firewall, rules(&["allow in tcp 80 from any"]));
    assert_eq!(world.err(set_on_machine(&["deny in any"; 65])), Code::Invalid);
    let other = Actor { tenant: Some(name("nobody")), ..Actor::system(node_id(1)) };
    assert_eq!(world.apply_as(other.clone(), None, set_on_machine(&[])).unwrap_err().code, Code::NotFound);
    assert_eq!(world.apply_as(other, None, set_on_network(&[], None)).unwrap_err().code, Code::Denied);
}

#[test]
fn only_virtual_machines_use_the_dhcp_server_of_a_lan() {
    let mut world = World::at_level(5);
    let (tenant, subnets) = (name("default"), vec!["192.168.1.0/24".parse().unwrap()]);
    world.ok(crate::policies::connectivity::create_lan(&tenant, &name("home"), "eth0".into(), subnets, 1_500));
    let vm = |addresses: &[&str]| {
        let mut spec = MachineSpec { networks: vec![attach("home", addresses)], command: vec![], ..spec(GIB) };
        (spec.options.kind, spec.options.volumes) = (fabric::model::MachineKind::Vm, vec!["disk:/".into()]);
        spec
    };
    let refusal = world.apply(create_in("default", 1, vm(&[]))).unwrap_err();
    assert_eq!(refusal.field.as_deref(), Some("networks"), "as on a node of 0.5");
    world.ok(Command::SetFeatureLevel { level: 6 });
    assert_eq!(world.err(create_machine(2, "default", vec![attach("home", &[])])), Code::Invalid);
    world.ok(create_in("default", 1, vm(&[])));
    assert!(addresses(&world, 1).is_empty());
    for wanted in [&["192.168.1.50"][..], &[]] {
        let update = Box::new(MachineUpdate { spec: vm(wanted), restart: false, pull: false, keep_disk: false });
        let revision = world.machine(1).revision;
        world.ok(Command::UpdateMachine { machine: machine_id(1), update, revision });
        assert_eq!(addresses(&world, 1), attach("home", wanted).addresses);
    }
}
