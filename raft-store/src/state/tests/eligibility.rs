//! Node eligibility for volumes, failovers and service updates.

use super::*;
use crate::state::{Ineligible, Purpose};

fn dedicate(node: u8) -> Command {
    tenant_policy(TenantPolicyCommand::Dedicate { node: node_id(node), tenant: Some(name("default")) })
}

fn copy_to_n3(world: &mut World, volume: &str) {
    let volume = world.state.volume_by_name(&name("default"), &name(volume)).unwrap().id;
    world.ok_from(2, volume_command(VolumeCommand::ReportCopies { volume, epoch: 1, copies: vec![node_id(3)] }));
}

/// The service `db` with one machine and the volume `v` on n2.
fn world_with_service(level: u32) -> World {
    let mut world = World::at_level(level);
    let request = ServiceSpecUpdate { spec: ServiceSpec::new(spec_with_mounts(&["v:/v"])), pull: false };
    world.ok(service_command("db", ServiceCommand::Create(Box::new(request))));
    let add = ServiceStep::Add { number: 1, template: 1, node: None, run: 0 };
    world.ok(reconcile("db", 0, vec![add, ServiceStep::Place { number: 1, candidates: vec![node_id(2)] }]));
    let machine = world.state.machine_by_name(&name("default"), &name("db-1")).unwrap().id;
    world.ok_from(2, Command::Confirm { machine, epoch: 1 });
    world
}

fn resize(memory_bytes: u64) -> Command {
    let machine = MachineSpec { resources: spec(memory_bytes).resources, ..spec_with_mounts(&["v:/v"]) };
    change_service(
        "db",
        ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec: ServiceSpec::new(machine), pull: false })),
    )
}

#[test]
fn each_purpose_adds_requirements() {
    let mut world = World::at_level(5);
    world.ok(dedicate(3));
    world.ok(cordon(3));
    let check = |node, tenant, purpose| world.state.check_eligibility(node_id(node), &name(tenant), purpose).err();
    assert_eq!(check(3, "other", Purpose::Storage), Some(Ineligible::OtherTenant));
    assert_eq!(check(2, "default", Purpose::Storage), None);
    assert_eq!(check(2, "default", Purpose::Primary), Some(Ineligible::NotDedicated));
    assert_eq!(check(3, "default", Purpose::Running), None);
    assert_eq!(check(3, "default", Purpose::Failover), Some(Ineligible::Cordoned));
}

#[test]
fn an_update_without_an_eligible_node_is_refused_from_level_5() {
    for (make_ineligible, reason) in [(cordon(2), "n2 is cordoned"), (dedicate(3), "n2 is not one of the tenant's")] {
        let [mut old, mut new] = [4, 5].map(world_with_service);
        old.ok(make_ineligible.clone());
        old.ok(resize(2 * GIB));
        new.ok(make_ineligible);
        let refusal = new.apply(resize(2 * GIB)).unwrap_err();
        assert!(refusal.message.contains(reason), "{refusal}");
        copy_to_n3(&mut new, "v");
        new.ok(resize(2 * GIB));
    }
}

#[test]
fn an_update_to_another_architecture_reports_the_cordon_of_a_matching_node() {
    let mut world = world_with_service(IMAGE_VARIANTS_LEVEL);
    for n in 1..=4 {
        world.ok_from(n, Command::set_architecture(node_id(n), if n == 3 { "arm64" } else { "amd64" }));
    }
    super::images::put_arm64_image(&mut world);
    copy_to_n3(&mut world, "v");
    world.ok(cordon(3));
    let spec = ServiceSpec::new(MachineSpec { image: name("next"), ..spec_with_mounts(&["v:/v"]) });
    let change = ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false }));
    let refusal = world.apply(change_service("db", change)).unwrap_err();
    assert!(refusal.message.contains("of image next (arm64), and a matching node is cordoned"), "{refusal}");
    assert_eq!(refusal.hint.as_deref(), Some("smartnode node uncordon n3"));
}

#[test]
fn a_replacement_may_reuse_the_old_machines_capacity() {
    let mut world = world_with_service(5);
    let capacity = node(2).capacity.memory_bytes;
    assert_eq!(world.err(resize(capacity + GIB)), Code::NoNode);
    world.ok(resize(capacity));
}

#[test]
fn a_blocked_failover_names_the_volume_without_a_copy_from_level_5() {
    for (level, expected) in [
        (4, "waits for n2, which has its volume a"),
        (5, "volume nc cannot be used: its node n2 is unavailable; nc has no copy"),
    ] {
        let mut world = World::at_level(level);
        world.run(1, spec_with_mounts(&["a:/a", "nc:/nc"]), 2);
        copy_to_n3(&mut world, "a");
        world.takeover(1, 2, &[3], 1).unwrap();
        let stored = world.machine(1).wait_reason.clone().unwrap();
        assert_eq!(fabric::Reason::decode(&stored).text_at(level), expected);
    }
}
