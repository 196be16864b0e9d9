//! Replacements at a full quota.

use super::*;

/// The services `a` and `b` with one machine of 1 GiB each, and a quota of 2 GiB.
fn world(level: u32) -> World {
    let mut world = World::at_level(level);
    let quota = Quota { memory_bytes: Some(2 * GIB), ..Quota::default() };
    world.ok(Command::SetQuota { name: name("default"), quota, expected_revision: None });
    for service in ["a", "b"] {
        let request = ServiceSpecUpdate { spec: ServiceSpec::new(spec(GIB)), pull: false };
        world.ok(service_command(service, ServiceCommand::Create(Box::new(request))));
        assert!(add(&mut world, service, 1));
    }
    world
}

fn record(world: &World, service: &str) -> ServiceRecord {
    world.state.service(&name("default"), &name(service)).unwrap().clone()
}

fn add(world: &mut World, service: &str, number: u32) -> bool {
    let before = record(world, service);
    let step = ServiceStep::Add { number, template: before.template, node: None, run: 0 };
    world.ok(reconcile(service, before.step_count, vec![step]));
    record(world, service).members.len() > before.members.len()
}

fn start_update(world: &mut World, service: &str, replicas: u32, memory_bytes: u64) {
    let machine = MachineSpec { command: vec!["/bin/new".into()], ..spec(memory_bytes) };
    let spec = ServiceSpec { replicas, ..ServiceSpec::new(machine) };
    world.ok(change_service(service, ServiceChange::Spec(Box::new(ServiceSpecUpdate { spec, pull: false }))));
}

#[test]
fn one_replacement_per_tenant_may_exceed_the_quota() {
    let mut world = world(5);
    assert!(!add(&mut world, "a", 2), "no machine is outdated");
    start_update(&mut world, "a", 1, GIB);
    start_update(&mut world, "b", 1, GIB);
    assert!(add(&mut world, "a", 2) && !add(&mut world, "b", 2));
    assert_eq!(world.err(create(1, spec(GIB))), Code::Quota);
    let machine = world.state.machine_by_name(&name("default"), &name("a-1")).unwrap().id;
    world.ok(reconcile("a", record(&world, "a").step_count, vec![ServiceStep::Remove { machine }]));
    assert_eq!(record(&world, "a").options.surge, None);
    assert!(add(&mut world, "b", 2));
}

#[test]
fn growth_and_earlier_feature_levels_get_no_surge() {
    for (level, replicas, memory_bytes) in [(4, 1, GIB), (5, 2, GIB), (5, 1, 2 * GIB)] {
        let mut world = world(level);
        start_update(&mut world, "a", replicas, memory_bytes);
        assert!(!add(&mut world, "a", 2));
    }
}

/// The state that must be within all limits: `after`, less an old member if a surge just started.
pub(super) fn without_replaced(before: &State, after: &State) -> State {
    let replaced = after.services.values().find_map(|service| {
        let new = service.options.surge.filter(|new| !before.machines.contains_key(new))?;
        service.members.keys().copied().find(|id| *id != new)
    });
    replaced.map_or_else(|| after.clone(), |old| after.without_machine(old))
}
