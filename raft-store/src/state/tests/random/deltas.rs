//! Checks that deltas produce the same state copy, views and ingress table as a full build.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::{RandomEntry, any_entry, make_plausible};
use crate::command::{
    Actor, CertificateCommand, Command, LabelPatch, Policy, ServiceCommand, ServiceStep, TenantChange,
    TenantPolicyCommand,
};
use crate::feed::{
    Changes, Checkpoint, FeedView, IngressDelta, IngressTable, OverlayCursor, PortCursor, Update, ViewDelta,
    encode_state_delta, port_owners, published_at, published_ports, update_state,
};
use crate::limits::FEATURE_LEVEL;
use crate::snapshot::{CaKeys, from_records, to_records};
use crate::state::State;
use crate::state::table::count_visits;
use crate::state::tests::{
    GIB, World, certificate, certificate_command, change_tenant, machine_id, name, node_id, place_item,
    put_acme_account, put_policy, reconcile, routes, service_command, service_spec, set_desired, set_secret, spec,
    vpn_client,
};
use fabric::model::{Attachment, Desired, MachineRecord, MachineSpec, Publish, ServiceSpecUpdate, Vni};
use fabric::{IdempotencyKey, MachineId};

fn checkpoint(world: &World) -> Checkpoint {
    Checkpoint { at: (1, world.index), state: world.state.clone(), ..Checkpoint::default() }
}

fn without_keys(state: &State) -> State {
    from_records(to_records(state, CaKeys::Without)).unwrap()
}

fn sides(bytes: &[u8]) -> (&[u8], &[u8]) {
    let Ok(Update::Delta { removed, added }) = Update::parse(bytes) else { panic!("not a delta") };
    (removed, added)
}

fn neighbours(view: &FeedView) -> BTreeSet<(Vni, MachineId)> {
    let networks = view.networks.iter().flat_map(|it| it.routed.iter().chain([it]));
    networks.flat_map(|it| it.neighbours.iter().map(|neighbour| (it.network.vni, neighbour.machine))).collect()
}

/// A machine with a network, a published port and a domain.
fn exposed(network: &str, host_port: u16) -> MachineSpec {
    let mut spec = spec(GIB / 8);
    spec.networks = vec![Attachment { network: name(network), addresses: vec![] }];
    spec.publish = vec![Publish { ip: None, host_port, machine_port: 80 }];
    spec.options.domains = vec![format!("p{host_port}.example=81 sticky")];
    spec
}

/// Machines 1 and 4 run in `lan` and machine 2 in `wan`, each on the node of its number. Node 3 runs a replica in `lan`.
fn busy_world() -> World {
    let mut world = World::at_level(FEATURE_LEVEL);
    for (network, subnet) in [("lan", "10.0.0.0/16"), ("wan", "10.1.0.0/16")] {
        let (tenant, subnets) = (name("default"), vec![subnet.parse().unwrap()]);
        world.ok(Command::CreateNetwork { tenant, name: name(network), subnets, mtu: None, firewall: vec![] });
    }
    for (n, network) in [(1, "lan"), (2, "wan"), (4, "lan")] {
        world.run(n, exposed(network, 8000 + u16::from(n)), n);
    }
    let mut spec = service_spec(1);
    spec.machine = exposed("lan", 8100);
    world.ok(service_command("web", ServiceCommand::Create(Box::new(ServiceSpecUpdate { spec, pull: false }))));
    world.ok(reconcile("web", 0, vec![ServiceStep::Add { number: 1, template: 1, node: None, run: 0 }]));
    let mut item = place_item(0, 0, &[3]);
    let machine = world.state.unplaced().next().unwrap().id;
    item.machine = machine;
    world.ok(Command::Place { items: vec![item] });
    world.ok_from(3, Command::Confirm { machine, epoch: 1 });
    world
}

/// Commands that change views, and that `any_entry` rarely or never produces.
fn view_entry() -> impl Strategy<Value = RandomEntry> {
    let restrict = |is_restricted| change_tenant("default", TenantChange { is_restricted, ..TenantChange::default() });
    let upload =
        |n| certificate_command("default", "p8001.example", CertificateCommand::Upload(Box::new(certificate(n))));
    let ingress_ports =
        |ports| Command::TenantPolicy(Box::new(TenantPolicyCommand::IngressPorts { node: node_id(1), ports }));
    let commands = vec![
        put_policy("default", "lan", routes(&["default/wan"])),
        put_policy("default", "lan", routes(&[])),
        put_policy("default", "c1", vpn_client("lan", 1, vec![])),
        put_policy("default", "c2", vpn_client("wan", 2, vec![])),
        put_policy("default", "p8001.example", Policy::IngressLogin),
        reconcile("web", 0, vec![ServiceStep::Retire { machine: machine_id(0) }]),
        put_acme_account("https://acme.example"),
        set_secret("default", "password", 0),
        ingress_ports(vec![443, 81]),
        ingress_ports(vec![443]),
        restrict(Some(true)),
        restrict(Some(false)),
        upload(1),
        upload(2),
    ];
    proptest::sample::select(commands).prop_map(|command| RandomEntry {
        command,
        node: 1,
        tenant: None,
        key: None,
        is_plausible: true,
        pause_ms: 0,
    })
}

/// The data of all kinds of clients, changed only by encoded deltas.
struct Clients {
    base: Checkpoint,
    copy: State,
    /// For nodes 1 to 4: the view, and the partial state that readers see.
    views: Vec<(FeedView, State)>,
    ingress: IngressTable,
    ports: PortCursor,
}

impl Clients {
    fn new(base: Checkpoint) -> Self {
        let mut ports = PortCursor::default();
        ports.read_state(base.state.clone());
        Clients {
            ports,
            copy: without_keys(&base.state),
            views: (1..=4).map(|n| (base.view(node_id(n)), State::default())).collect(),
            ingress: IngressTable::from_state(&base.state, CaKeys::Without),
            base,
        }
    }

    fn advance_and_check(&mut self, head: Checkpoint) {
        let (old, new, changes) = (&self.base.state, &head.state, Changes::between(&self.base, &head));
        self.copy = update_state(Some(&self.copy), Update::parse(&encode_state_delta(old, new)).unwrap()).unwrap();
        assert_eq!(self.copy, without_keys(new));
        let position = (head.at, new.settings.at_ms);
        for (node, (view, state)) in (1..=4).map(node_id).zip(&mut self.views) {
            let mut is_routing_only = true;
            (view.at, view.at_ms) = position;
            let before = view.to_state(state);
            if let Some(bytes) = ViewDelta::between(&self.base, &head, &changes, node).map(|delta| delta.encode()) {
                let (removed, added) = sides(&bytes);
                let delta = ViewDelta::decode(position, removed, added).unwrap();
                is_routing_only = delta.is_routing_only(view);
                let (touched, known) = (delta.describe(view, node).neighbours, neighbours(view));
                delta.apply(view, node);
                let mut changed = known.symmetric_difference(&neighbours(view)).copied().collect::<Vec<_>>();
                changed.retain(|key| !touched.contains(key));
                assert!(changed.is_empty(), "not reported: {changed:?}");
            }
            assert_eq!(*view, head.view(node));
            *state = view.to_state(&before);
            assert_eq!(state.index, state.derive_index());
            assert_eq!(state.machines.len(), view.machines.len());
            assert!(!is_routing_only || *state == before);
        }
        if let Some(bytes) = IngressDelta::between(old, new, &changes, CaKeys::Without).map(|delta| delta.encode()) {
            let (removed, added) = sides(&bytes);
            IngressDelta::decode(removed, added).unwrap().apply(&mut self.ingress);
        }
        assert_eq!(self.ingress, IngressTable::from_state(new, CaKeys::Without));
        let [before, after] = [old, new].map(|state| (published_ports(state), port_owners(state)));
        assert_eq!(self.ports.read_state(new.clone()), before != after);
        assert_eq!((self.ports.published(), self.ports.owners()), (&after.0[..], &after.1[..]));
        self.base = head;
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, rng_seed: RngSeed::Fixed(1), max_shrink_iters: 300, ..ProptestConfig::default() })]

    #[test]
    fn deltas_match_a_full_build(
        inputs in proptest::collection::vec((prop_oneof![6 => any_entry(), 1 => view_entry()], 0..3_u8), 1..100),
    ) {
        let mut world = busy_world();
        let mut clients = Clients::new(checkpoint(&world));
        let mut absent = Clients::new(checkpoint(&world));
        for (input, poll) in inputs {
            world.at_ms += input.pause_ms;
            let mut actor = Actor { node: node_id(input.node), subject: "someone".into(), tenant: input.tenant };
            let command = make_plausible(&world.state, input.command, &mut actor);
            let result = world.apply_as(actor, input.key.map(|n| IdempotencyKey([n; 16])), command);
            if result.is_ok() && poll > 0 {
                clients.advance_and_check(checkpoint(&world));
            }
        }
        // A month later, the idempotency records have expired.
        world.at_ms += 30 * 86_400_000;
        let _ = world.apply(set_desired(1, Desired::Stopped));
        clients.advance_and_check(checkpoint(&world));
        absent.advance_and_check(checkpoint(&world));
    }
}

/// The states before and after a machine stops in a network with `count` further running members, each with a port and
/// a route.
fn around_a_stop(count: u16) -> (Checkpoint, Checkpoint) {
    let mut world = busy_world();
    let (mut base, template) = (checkpoint(&world), world.machine(1).clone());
    for number in 0..count {
        let (id, name) = (MachineId(u128::from(number).to_le_bytes()), name(&format!("x{number}")));
        base.state.insert_machine(MachineRecord {
            id,
            name,
            spec: exposed("lan", 10_000 + number),
            ..template.clone()
        });
    }
    world.ok(set_desired(1, Desired::Stopped));
    let mut head = base.clone();
    head.state.replace_machine(world.machine(1).clone());
    assert_eq!(head.view(node_id(4)).networks[0].neighbours.len(), usize::from(count) + 3);
    (base, head)
}

#[test]
fn port_and_route_readers_visit_no_more_machines_in_a_larger_ledger() {
    let [small, large] = [10, 500].map(|count| {
        let ((base, head), tenant) = (around_a_stop(count), name("default"));
        let (mut ports, mut overlay, state) = (PortCursor::default(), OverlayCursor::default(), &head.state);
        assert!(count_visits(|| assert!(ports.read_state(base.state.clone()))) > u64::from(count));
        overlay.read_state(node_id(4), Checkpoint { at: (1, 0), ..base }, None).unwrap();
        let (expected, mut policy) = (published_ports(state), state.tenant_policy_of(&tenant));
        policy.revoked_ports = vec!["8002".parse().unwrap(), "9999".parse().unwrap()];
        let mut overlay_view = || overlay.read_state(node_id(4), head.clone(), None).unwrap().view;
        [
            count_visits(|| assert!(ports.read_state(state.clone()))),
            count_visits(|| assert!(!ports.read_state(state.clone()))),
            count_visits(|| assert_eq!(overlay_view().published_ports, expected)),
            count_visits(|| assert_eq!([8001, 8002].map(|port| published_at(state, port).len()), [0, 1])),
            count_visits(|| assert_eq!(state.published_without_grant(&policy).len(), 1)),
            count_visits(|| assert!(state.has_route_matching(&tenant, "p8002.example"))),
            count_visits(|| assert!(state.has_route_matching(&tenant, "*.example"))),
            count_visits(|| assert!(!state.has_route_matching(&tenant, "*.unused.example"))),
        ]
    });
    assert_eq!(small, large);
}

/// The sizes of the state delta, node 4's view delta and the ingress delta.
fn delta_sizes(count: u16) -> [usize; 3] {
    let (base, head) = around_a_stop(count);
    let (old, new, changes) = (&base.state, &head.state, Changes::between(&base, &head));
    [
        encode_state_delta(old, new).len(),
        ViewDelta::between(&base, &head, &changes, node_id(4)).unwrap().encode().len(),
        IngressDelta::between(old, new, &changes, CaKeys::Without).unwrap().encode().len(),
    ]
}

#[test]
fn deltas_have_the_same_size_at_10_and_5_000_members() {
    let sizes = delta_sizes(10);
    assert!(sizes.iter().all(|bytes| *bytes < 2_500), "{sizes:?}");
    assert_eq!(delta_sizes(5_000), sizes);
}

#[test]
fn a_write_reaches_only_the_nodes_that_it_concerns() {
    let mut world = busy_world();
    let mut receivers = |command| {
        let base = checkpoint(&world);
        world.ok(command);
        let head = checkpoint(&world);
        let changes = Changes::between(&base, &head);
        (1..=4_u8).filter(|n| ViewDelta::between(&base, &head, &changes, node_id(*n)).is_some()).collect::<Vec<_>>()
    };
    let label = |n| Command::UpdateLabels {
        machine: machine_id(n),
        patch: LabelPatch { set: [("k".into(), "v".into())].into(), remove: vec![] },
        expected_revision: None,
    };
    assert_eq!(receivers(label(2)), [2]);
    assert_eq!(receivers(label(1)), [1, 3, 4]);
    assert_eq!(receivers(set_desired(2, Desired::Stopped)), [1, 2, 3, 4], "every node listens on its port");
    let unscheduled = MachineSpec { publish: vec![], ..exposed("lan", 8200) };
    assert!(receivers(crate::state::tests::create(9, unscheduled)).is_empty());
}
