use std::collections::BTreeMap;

use super::*;

/// A cluster at the feature level that `UpdateMachine` needs.
fn world() -> World {
    World::at_level(3)
}

/// Updates machine `n` by applying `change` to its current spec.
fn apply_update(world: &mut World, n: u8, change: impl FnOnce(&mut MachineUpdate)) -> Result<Outcome, Refusal> {
    let (spec, revision) = (world.machine(n).spec.clone(), world.machine(n).revision);
    let mut update = MachineUpdate { spec, restart: false, pull: false, keep_disk: false };
    change(&mut update);
    world.apply(Command::UpdateMachine { machine: machine_id(n), update: Box::new(update), revision })
}

fn error_of(result: Result<Outcome, Refusal>) -> (Code, String) {
    let refusal = result.unwrap_err();
    (refusal.code, refusal.message)
}

#[test]
fn concurrent_update_with_a_stale_revision_is_rejected() {
    let mut world = world();
    world.run(1, spec(GIB), 2);
    let revision = world.machine(1).revision;
    world.ok(update(1, spec(2 * GIB), revision));
    assert_eq!(world.err(update(1, spec(3 * GIB), revision)), Code::Revision);
    let machine = world.machine(1);
    assert_eq!((machine.spec.resources.memory_bytes, machine.restarts), (2 * GIB, 1));
    let (revision, same) = (machine.revision, machine.spec.clone());
    assert_eq!(world.ok(update(1, same, revision)), Outcome::Done { revision }, "nothing changes");
    assert_eq!(world.machine(1).restarts, 1);
}

#[test]
fn update_preserves_history_and_unknown_options() {
    let mut world = world();
    let unknown = BTreeMap::from([("colour".to_owned(), "red".into())]);
    world.run(1, MachineSpec { options: MachineOptions { unknown, ..MachineOptions::default() }, ..spec(GIB) }, 2);
    world.takeover(1, 2, &[3], 1).unwrap();
    let before = world.machine(1).spec.options.clone();
    assert!(before.history.left_disk.is_some() && before.unknown.len() == 1);
    apply_update(&mut world, 1, |update| {
        update.spec.options.history.left_disk = None;
        update.spec.options.workdir = "/srv".into();
    })
    .unwrap();
    assert_eq!(world.machine(1).spec.options, MachineOptions { workdir: "/srv".into(), ..before });
}

#[test]
fn growth_is_limited_by_node_capacity_and_quota() {
    let mut world = world();
    world.run(1, spec(2 * GIB), 2);
    world.run(2, spec(5 * GIB), 2);
    let grow = |gib: u64| move |update: &mut MachineUpdate| update.spec.resources.memory_bytes = gib * GIB;
    let (code, text) = error_of(apply_update(&mut world, 1, grow(4)));
    assert_eq!((code, &*text), (Code::Capacity, "machine m1 needs 2 GiB more guaranteed, its node n2 has 1 GiB free"));
    apply_update(&mut world, 1, grow(3)).unwrap();
    assert_eq!(world.state.free_capacity(node_id(2)).memory_bytes, 0);
    apply_update(&mut world, 1, grow(1)).unwrap();
    // During a move, the growth must also fit on the destination.
    world.run(3, spec(6 * GIB), 3);
    let epoch = world.machine(1).epoch;
    world.ok(move_begin(1, epoch, 7, 3));
    let (code, text) = error_of(apply_update(&mut world, 1, grow(3)));
    assert!(code == Code::Capacity && text.contains("n3 has 1 GiB"), "{text}");
    let quota = Quota { memory_bytes: Some(13 * GIB), machines: Some(3), ..Quota::default() };
    world.ok(Command::SetQuota { name: name("default"), quota, expected_revision: None });
    apply_update(&mut world, 1, grow(2)).unwrap();
    let (code, _) = error_of(apply_update(&mut world, 3, grow(7)));
    assert_eq!(code, Code::Quota, "the machine itself counts once");
}

#[test]
fn update_keeps_addresses_in_unchanged_networks() {
    let mut world = world();
    for (network, subnets) in [("lan", &["10.0.0.0/24", "fd00::/64"][..]), ("wan", &["10.1.0.0/24"])] {
        let subnets = subnets.iter().map(|subnet| subnet.parse().unwrap()).collect();
        let (tenant, name, mtu, firewall) = (name("default"), name(network), None, vec![]);
        world.ok(Command::CreateNetwork { tenant, name, subnets, mtu, firewall });
    }
    let attach = |network: &str, address: &str| Attachment {
        network: name(network),
        addresses: address.parse().ok().into_iter().collect(),
    };
    world.run(1, MachineSpec { networks: vec![attach("lan", "")], ..spec(GIB) }, 2);
    let before = world.machine(1).interfaces[0].clone();
    apply_update(&mut world, 1, |update| update.spec.networks = vec![attach("wan", ""), attach("lan", "")]).unwrap();
    assert_eq!(world.machine(1).interfaces[1], before);
    // Request a new IPv4 address; the IPv6 address stays.
    apply_update(&mut world, 1, |update| update.spec.networks = vec![attach("lan", "10.0.0.99")]).unwrap();
    let after = world.machine(1).interfaces[0].clone();
    assert_eq!((after.addresses[0], after.addresses[1]), ("10.0.0.99".parse().unwrap(), before.addresses[1]));
    // Another machine can take the released address.
    world.create(2, MachineSpec { networks: vec![attach("lan", &before.addresses[0].to_string())], ..spec(GIB) });
    let taken = apply_update(&mut world, 1, |update| {
        update.spec.networks = vec![attach("lan", &before.addresses[0].to_string())]
    });
    assert_eq!(error_of(taken).0, Code::Exists);
}

#[test]
fn image_change_resets_the_disk_unless_keep_disk_is_set() {
    let mut world = world();
    world.ok(put_image("default", "next", 2));
    world.run(1, spec(GIB), 2);
    let image = |text: &'static str, keep_disk| {
        move |update: &mut MachineUpdate| (update.spec.image, update.keep_disk) = (name(text), keep_disk)
    };
    apply_update(&mut world, 1, image("next", true)).unwrap();
    assert_eq!((world.machine(1).image, world.placement(1).epoch), (Digest([2; 32]), 1));
    apply_update(&mut world, 1, image("shell", false)).unwrap();
    let placement = world.placement(1);
    assert_eq!((placement.node, placement.epoch, placement.needs_new_disk), (node_id(2), 2, true));
    assert_eq!(error_of(apply_update(&mut world, 1, image("none", false))).0, Code::NotFound);
    // The name now points to another image. The machine picks it up only with `pull`.
    world.ok_from(2, Command::Confirm { machine: machine_id(1), epoch: 2 });
    world.ok(put_image("default", "shell", 3));
    apply_update(&mut world, 1, |update| update.spec.exclusive = true).unwrap();
    assert_eq!(world.machine(1).image, Digest([1; 32]));
    apply_update(&mut world, 1, |update| (update.pull, update.keep_disk) = (true, true)).unwrap();
    assert_eq!((world.machine(1).image, world.placement(1).epoch), (Digest([3; 32]), 2));
    // The disk of a machine that is being moved cannot be replaced.
    world.ok(move_begin(1, 2, 7, 3));
    assert_eq!(error_of(apply_update(&mut world, 1, image("next", false))).0, Code::Moving);
    world.ok_from(2, move_switch(1, 2, 7));
    assert_eq!(error_of(apply_update(&mut world, 1, image("next", false))).0, Code::Moving);
}

#[test]
fn ports_and_pins_are_checked_as_for_a_new_machine() {
    let mut world = world();
    let port = Publish { ip: None, host_port: 8080, machine_port: 80 };
    world.run(1, MachineSpec { publish: vec![port], ..spec(GIB) }, 2);
    world.run(2, spec(GIB), 2);
    assert_eq!(error_of(apply_update(&mut world, 2, |update| update.spec.publish = vec![port])).0, Code::Exists);
    apply_update(&mut world, 1, |update| update.spec.publish.clear()).unwrap();
    apply_update(&mut world, 2, |update| update.spec.publish = vec![port]).unwrap();
    let pin = |n: u8| move |update: &mut MachineUpdate| update.spec.pinned = Some(node_id(n));
    let (code, text) = error_of(apply_update(&mut world, 1, pin(3)));
    assert_eq!((code, &*text), (Code::Placed, "machine m1 is not on n3, to which it is to be pinned"));
    apply_update(&mut world, 1, pin(2)).unwrap();
    assert_eq!(error_of(apply_update(&mut world, 1, |update| update.spec.resources.cpu_millis = 0)).0, Code::Invalid);
}

#[test]
fn update_keeps_a_machine_stopped_and_checks_the_tenant() {
    let mut world = world();
    world.run(1, spec(GIB), 2);
    world.ok(set_desired(1, Desired::Stopped));
    apply_update(&mut world, 1, |update| (update.spec.command, update.restart) = (vec!["/bin/ls".into()], true))
        .unwrap();
    let machine = world.machine(1);
    assert_eq!((machine.desired, machine.restarts), (Desired::Stopped, 0));
    let other = Actor { tenant: Some(name("nobody")), ..Actor::system(node_id(1)) };
    let command = update(1, machine.spec.clone(), machine.revision);
    assert_eq!(world.apply_as(other, None, command.clone()).unwrap_err().code, Code::NotFound);
    let own = Actor { tenant: Some(name("default")), ..Actor::system(node_id(1)) };
    world.apply_as(own, None, command).unwrap();
}
