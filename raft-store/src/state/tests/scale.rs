//! The cost of commands and lists in a large ledger, and the limits on its size.

use super::*;
use crate::state::resources::Resource;
use crate::state::table::count_visits;

fn networked_spec() -> MachineSpec {
    MachineSpec { networks: vec![Attachment { network: name("lan"), addresses: Vec::new() }], ..spec(1 << 24) }
}

/// A ledger with a limited tenant, and `count` machines named `x0000` and so on in one network.
fn filled_world(count: u32) -> World {
    let mut world = World::at_level(crate::limits::FEATURE_LEVEL);
    world.ok(Command::CreateTenant { name: name("other"), parent: None, quota: Quota::default() });
    let subnets = vec!["10.9.0.0/16".parse().unwrap()];
    world.ok(Command::CreateNetwork {
        tenant: name("default"),
        name: name("lan"),
        subnets,
        mtu: None,
        firewall: vec![],
    });
    for number in 0..count {
        let mut spec = networked_spec();
        spec.labels.insert("group".into(), (number / 3).to_string());
        // The order of the ids is the reverse of that of the names.
        let (id, machine) = (MachineId(u128::from(u32::MAX - number).to_be_bytes()), name(&format!("x{number:04}")));
        world.state.create_machine(id, &name("default"), &machine, &spec, Desired::Stopped).unwrap();
    }
    world.state.rebuild_index();
    world
}

/// Skips the check of the invariants, which visits every machine.
fn apply_unchecked(state: &mut State, tenant: Option<&str>, command: Command) -> Result<Outcome, Refusal> {
    let actor = Actor { tenant: tenant.map(name), ..Actor::system(node_id(1)) };
    let envelope = Envelope { actor, idempotency: None, at_ms: state.settings.at_ms, command };
    state.apply(EntryContext::of(state.settings.index + 1, 1, &envelope), &envelope)
}

fn page(state: &State, after: &str, group: Option<&str>) -> Vec<String> {
    let labels = Vec::from_iter(group.map(|group| ("group".to_owned(), Some(group.to_owned()))));
    state.machines_after(&name("default"), after, &labels, None).take(3).map(|it| it.name.to_string()).collect()
}

#[test]
fn commands_visit_no_more_machines_in_a_larger_ledger() {
    let mut exposed = networked_spec();
    exposed.options.domains = vec!["a.example".into()];
    let service = ServiceSpecUpdate { spec: ServiceSpec::new(exposed), pull: false };
    let add = ServiceStep::Add { number: 1, template: 1, node: None, run: 0 };
    let secret = SecretCommand::Delete { tenant: name("default"), name: name("db"), expected_revision: None };
    let (machine, desired) = (machine_id(1), Desired::Deleted);
    let commands = [
        create(1, networked_spec()),
        Command::Place { items: vec![place_item(1, 0, &[1])] },
        Command::Confirm { machine, epoch: 1 },
        takeover(1, 1, 1, &[2], 1),
        Command::SetDesired { machine, desired, exited_run: None, expected_revision: None },
        service_command("web", ServiceCommand::Create(Box::new(service))),
        reconcile("web", 0, vec![add, ServiceStep::Place { number: 1, candidates: vec![node_id(1)] }]),
        set_secret("default", "db", 0),
        set_secret("default", "db", 0),
        Command::Secret(Box::new(secret)),
    ];
    let [small, large] = [10, 300].map(|count| {
        let (mut state, mut visits) = (filled_world(count).state, Vec::new());
        for command in &commands {
            let apply = || _ = apply_unchecked(&mut state, None, command.clone()).unwrap();
            visits.push((command.verb(), count_visits(apply)));
        }
        visits.push(("deletions", count_visits(|| assert!(state.after_deletions().is_some()))));
        let replica = state.machine_by_name(&name("default"), &name("web-1")).unwrap();
        visits.push(("siblings", count_visits(|| assert!(state.siblings_of(replica).is_empty()))));
        assert!(count_visits(|| state.check_invariants().unwrap()) > u64::from(count));
        visits
    });
    assert_eq!(small, large);
}

#[test]
fn a_page_visits_only_its_own_machines() {
    let state = filled_world(100).state;
    assert_eq!(count_visits(|| assert_eq!(page(&state, "x0090", None), ["x0091", "x0092", "x0093"])), 3);
    assert_eq!(count_visits(|| assert_eq!(page(&state, "x0030", Some("10")), ["x0031", "x0032"])), 3);
}

#[test]
fn a_rare_label_key_visits_only_its_own_records() {
    let (mut world, tenant) = (filled_world(100), name("default"));
    world.ok(create_service("plain", 0));
    for number in 1..=4 {
        let mut spec = networked_spec();
        spec.labels.insert("rare".into(), number.to_string());
        world.ok(create(number, spec.clone()));
        let service = Box::new(ServiceSpecUpdate { spec: ServiceSpec::new(spec), pull: false });
        world.ok(service_command(&format!("s{number}"), ServiceCommand::Create(service)));
    }
    let (state, labels) = (&world.state, [("rare".to_owned(), None)]);
    assert_eq!(count_visits(|| assert_eq!(state.machines_after(&tenant, "", &labels, None).count(), 4)), 4);
    let services = |after| Vec::from_iter(state.services_after(&tenant, after, &labels).map(|it| it.name.as_str()));
    assert_eq!([services("").concat(), services("s2").concat()], ["s1s2s3s4", "s3s4"]);
    assert!(state.index.tags.with_label_key(&tenant, "group", 99).is_none());
}

#[test]
fn a_cursor_need_not_be_a_valid_name() {
    let state = filled_world(30).state;
    for cursor in ["", "-", "X", "x001-", "x001_", "x0010ä", "x0029", "~", &format!("x001{}", "5".repeat(99))] {
        let all = state.machines_of(&name("default")).map(|machine| machine.name.to_string());
        let expected: Vec<String> = all.filter(|it| it.as_str() > cursor).take(3).collect();
        assert_eq!(page(&state, cursor, None), expected, "{cursor:?}");
    }
}

#[test]
fn a_label_filter_follows_label_changes() {
    let mut world = filled_world(2);
    let machine = world.state.machine_by_name(&name("default"), &name("x0001")).unwrap().id;
    let patch = LabelPatch { set: [("group".to_owned(), "new".to_owned())].into(), remove: Vec::new() };
    world.ok(Command::UpdateLabels { machine, patch, expected_revision: None });
    assert_eq!(["0", "new"].map(|group| page(&world.state, "", Some(group)).concat()), ["x0000", "x0001"]);
}

#[test]
fn one_tenants_share_fits_50000_machines_and_5000_services() {
    let (mut world, tenant) = (filled_world(10), name("default"));
    world.ok(create_service("web", 10));
    let scaled = world.state.tally(&tenant).times(5_000);
    world.state.index.tallies.insert(tenant.clone(), scaled);
    world.state.index.totals = scaled;
    for resource in [Resource::Machines, Resource::Services, Resource::StoredBytes] {
        world.state.check_can_add(&tenant, resource).unwrap();
    }
}

#[test]
fn the_ledger_admits_more_small_machines_only_from_level_5() {
    let mut state = filled_world(70).state;
    state.index.totals = state.index.totals.times(1_000);
    apply_unchecked(&mut state, Some("default"), create(1, spec(GIB))).unwrap();
    state.settings.feature_level = 4;
    assert_eq!(apply_unchecked(&mut state, Some("default"), create(2, spec(GIB))).unwrap_err().code, Code::Limit);
}
