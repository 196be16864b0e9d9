//! Checks that no change is missing from the topics, and that a write affects no others.

use std::collections::BTreeMap;

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

use super::random::{any_entry, make_plausible};
use super::*;
use crate::feed::{Checkpoint, FeedView, IngressView, Neighbour, NetworkView, OverlayCursor, OverlayUpdate};
use crate::snapshot::CaKeys;
use crate::state::Topic;
use crate::store::{Origin, Revisions};

/// Builds everything that loops read from both states, and checks that each difference has its topic.
pub(super) fn assert_topics_cover(before: &State, after: &State) {
    let (topics, states) = (after.topics_since(before), [before, after]);
    let check = |topic: Topic, is_same: bool| assert!(is_same || topics.contains(&topic), "{topic:?} is missing");
    for node in (0..6).map(node_id) {
        let [old, new] = states.map(|state| FeedView::from_state(state, node, (0, 0), Vec::new()));
        check(Topic::Ports, old.published_ports == new.published_ports && old.port_owners == new.port_owners);
        check(Topic::Ports, old.ingress_listeners == new.ingress_listeners);
        let [old, new] = [old, new].map(|view| {
            let vnis: Vec<Vni> = view.networks.iter().map(|it| it.network.vni).collect();
            (view.node, view.removed, view.placement_revision, view.machines, view.volumes, vnis)
        });
        check(Topic::Node(node), old == new);
        let [old, new] = states.map(|state| state.volumes_on(node).map(|it| state.users_of(it)).collect::<Vec<_>>());
        check(Topic::Node(node), old == new);
    }
    let [old, new] = states.map(|state| IngressView::from_state(state, (0, 0), CaKeys::With));
    check(Topic::Ingress, old == new);
    check(Topic::Placements, before.unplaced().eq(after.unplaced()));
    check(Topic::Audit, before.audit.back() == after.audit.back());
    let changed = after.members_changed_since(before);
    for state in states {
        for &vni in state.networks.keys() {
            check(Topic::Network(vni), NetworkView::from_state(before, vni) == NetworkView::from_state(after, vni));
        }
        for tenant in state.tenants.keys() {
            check(Topic::Tenants, before.bounds_of(tenant) == after.bounds_of(tenant));
        }
        for id in state.machines.keys() {
            check(Topic::Machine(*id), before.machines.get(id) == after.machines.get(id));
        }
        for (key, service) in &state.services {
            let has_same_machines = service.members.keys().all(|id| before.machines.get(id) == after.machines.get(id));
            check(Topic::Replicas, has_same_machines);
            let is_same = has_same_machines && before.services.get(key) == after.services.get(key);
            assert_eq!(changed.services.contains(key), !is_same, "{key:?}");
        }
    }
}

fn spec_in(network: &str) -> MachineSpec {
    MachineSpec { networks: vec![Attachment { network: name(network), addresses: vec![] }], ..spec(64 << 20) }
}

/// Machine 1 runs on node 1 in the network `lan`, and machine 2 on node 2 in `wan`.
fn two_networks() -> World {
    let mut world = World::at_level(5);
    for (n, network, subnet) in [(1, "lan", "10.0.0.0/16"), (2, "wan", "10.1.0.0/16")] {
        let (tenant, subnets) = (name("default"), vec![subnet.parse().unwrap()]);
        world.ok(Command::CreateNetwork { tenant, name: name(network), subnets, mtu: None, firewall: vec![] });
        world.run(n, spec_in(network), n);
    }
    world
}

/// Also has routes between the networks, and a service with a port, a domain and two running replicas.
fn busy_cluster() -> World {
    let mut world = two_networks();
    for (from, to) in [("lan", "wan"), ("wan", "lan")] {
        world.ok(put_policy("default", from, Policy::Routes(vec![(name("default"), name(to))])));
    }
    let mut spec = ServiceSpec { replicas: 2, ..ServiceSpec::new(spec_in("wan")) };
    spec.machine.publish = vec![Publish { ip: None, host_port: 8080, machine_port: 80 }];
    spec.machine.options.domains = vec!["web.example".into()];
    world.ok(service_command("web", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }))));
    let add = |number| ServiceStep::Add { number, template: 1, node: None, run: 0 };
    let steps = world.state.services.values().next().unwrap().step_count;
    world.ok(reconcile("web", steps, vec![add(1), add(2)]));
    for machine in world.state.unplaced().map(|it| it.id).collect::<Vec<_>>() {
        world.ok(Command::Place { items: vec![PlaceItem { machine, ..place_item(0, 0, &[3]) }] });
        world.ok_from(3, Command::Confirm { machine, epoch: 1 });
    }
    world
}

fn read(cursor: &mut OverlayCursor, world: &World) -> OverlayUpdate {
    let checkpoint = Checkpoint { at: (0, world.index), state: world.state.clone(), ..Checkpoint::default() };
    cursor.read_state(node_id(1), checkpoint, None).unwrap()
}

/// The members of each (network, peer).
type Mirror = BTreeMap<(Vni, Vni), (Vec<Neighbour>, Vec<crate::feed::NetworkService>)>;

fn follow(known: &Mirror, update: &OverlayUpdate) -> Mirror {
    let mut mirror = Mirror::new();
    for network in &update.networks {
        for part in network.view.routed.iter().chain([&network.view]) {
            let key = (network.view.network.vni, part.network.vni);
            let (mut machines, mut services) =
                if network.is_complete { Default::default() } else { known[&key].clone() };
            machines.retain(|it| !update.changed.machines.contains(&it.machine) && !part.neighbours.contains(it));
            machines.extend_from_slice(&part.neighbours);
            machines.sort_by_key(|it| it.machine);
            services.retain(|it| !update.changed.services.contains(&(part.network.tenant.clone(), it.name.clone())));
            services.extend_from_slice(&part.services);
            services.sort_by_key(|it| it.name.clone());
            mirror.insert(key, (machines, services));
        }
    }
    mirror
}

#[test]
fn no_change_is_missed_in_seeded_histories() {
    let (mut runner, start) = (TestRunner::deterministic(), busy_cluster());
    let batches = proptest::collection::vec(any_entry(), 1..5);
    for history in 0..40 {
        let mut world = World { state: start.state.clone(), index: start.index, term: start.term, at_ms: start.at_ms };
        let (mut cursor, mut images) = (OverlayCursor::default(), ImageUses::of(&world.state));
        let mut mirror = follow(&Mirror::new(), &read(&mut cursor, &world));
        for _ in 0..25 {
            let (before, listed) = (world.state.clone(), images.list());
            for entry in batches.new_tree(&mut runner).unwrap().current() {
                let mut actor = Actor::system(node_id(1));
                let command = make_plausible(&world.state, entry.command, &mut actor);
                let _may_be_rejected = world.apply_as(actor, None, command);
            }
            assert_topics_cover(&before, &world.state);
            assert!(images.update(&before, &world.state) || images.list() == listed, "history {history}");
            assert_eq!(images, ImageUses::of(&world.state), "history {history}");
            mirror = follow(&mirror, &read(&mut cursor, &world));
            let whole = read(&mut OverlayCursor::default(), &world);
            assert_eq!(mirror, follow(&Mirror::new(), &whole), "history {history}");
        }
    }
}

/// Those of the background loops' topics whose watchers a command wakes.
fn woken(world: &mut World, command: Command) -> Vec<Topic> {
    let revisions = Revisions::default();
    revisions.record(Origin::Log, &world.state);
    let mut topics = vec![Topic::Settings, Topic::Nodes, Topic::Tombstones, Topic::Tenants, Topic::Policies];
    topics.extend([Topic::Volumes, Topic::Deployments, Topic::Services, Topic::Replicas, Topic::Placements]);
    topics.extend([Topic::Ports, Topic::Ingress, Topic::ImageUse]);
    topics
        .extend((1..=4).map(node_id).map(Topic::Node).chain(world.state.networks.keys().copied().map(Topic::Network)));
    let watchers: Vec<_> =
        topics.into_iter().map(|it| (it, revisions.revision(&[it]), revisions.watch(&[it]))).collect();
    world.ok(command);
    revisions.record(Origin::Log, &world.state);
    revisions.notify();
    let mut woken = Vec::new();
    for (topic, revision, mut watcher) in watchers {
        let has_changed = watcher.take_changed();
        assert_eq!(has_changed, revisions.revision(&[topic]) > revision);
        woken.extend(has_changed.then_some(topic));
    }
    woken
}

#[test]
fn a_write_wakes_only_the_loops_that_it_concerns() {
    let mut world = two_networks();
    let (id, tenant, spec) = (machine_id(3), name("default"), Box::new(spec_in("lan")));
    let stopped = Command::CreateMachine { id, tenant, name: name("m3"), spec, desired: Desired::Stopped };
    assert_eq!(woken(&mut world, stopped), Vec::<Topic>::new());
    assert_eq!(woken(&mut world, create(4, spec_in("lan"))), [Topic::Placements]);
    let (place, lan) = (Command::Place { items: vec![place_item(4, 0, &[3])] }, world.machine(1).interfaces[0].vni);
    assert_eq!(woken(&mut world, place), [Topic::Placements, Topic::Node(node_id(3)), Topic::Network(lan)]);
    assert_eq!(woken(&mut world, create_service("web", 1)), [Topic::Services, Topic::ImageUse]);
    assert_eq!(woken(&mut world, create_service("db", 1)), [Topic::Services]);
}

#[test]
fn a_new_feature_level_wakes_the_networks() {
    let mut world = World::at_level(4);
    let (tenant, subnets) = (name("default"), vec!["10.0.0.0/16".parse().unwrap()]);
    world.ok(Command::CreateNetwork { tenant, name: name("lan"), subnets, mtu: None, firewall: vec![] });
    world.ok(put_policy("default", "laptop", vpn_client("lan", 1, vec![])));
    let vni = *world.state.networks.keys().next().unwrap();
    assert!(woken(&mut world, Command::SetFeatureLevel { level: 5 }).contains(&Topic::Network(vni)));
}

#[test]
fn the_overlay_reads_only_changed_members() {
    let (mut world, mut cursor) = (two_networks(), OverlayCursor::default());
    assert!(read(&mut cursor, &world).networks[0].is_complete);
    for n in 3..9 {
        world.run(n, spec_in("lan"), 3);
        let update = read(&mut cursor, &world);
        assert_eq!((update.changed.machines.len(), update.networks[0].view.neighbours.len()), (1, 1));
    }
}

#[test]
fn a_watcher_sees_undone_changes_and_added_topics() {
    let (mut world, revisions) = (two_networks(), Revisions::default());
    let before = world.state.clone();
    revisions.record(Origin::Log, &before);
    let (mut early, mut late) = (revisions.watch(&[Topic::Services]), revisions.watch(&[]));
    world.ok(create_service("web", 1));
    revisions.record(Origin::Log, &world.state);
    revisions.record(Origin::Log, &before);
    revisions.notify();
    assert!(early.take_changed() && !early.take_changed() && !late.take_changed());
    late.set_topics(&[Topic::Services]);
    assert!(late.take_changed());
}

#[test]
fn deleting_a_service_wakes_the_ingress_for_its_outdated_machines() {
    let mut world = busy_cluster();
    world.ok(Command::SetFeatureLevel { level: 6 });
    let mut service = world.state.services.values().next().unwrap().clone();
    service.spec.machine.options.domains.clear();
    let update = ServiceSpecUpdate { spec: service.spec, pull: false };
    world.ok(change_service("web", fabric::model::ServiceChange::Spec(Box::new(update))));
    for machine in service.members.keys().copied() {
        world.ok(Command::SetDesired { machine, desired: Desired::Deleted, exited_run: None, expected_revision: None });
    }
    let before = world.state.clone();
    world.ok(service_command("web", ServiceCommand::Delete { expected_revision: None }));
    assert!(world.state.topics_since(&before).contains(&Topic::Ingress));
    assert_topics_cover(&before, &world.state);
}
