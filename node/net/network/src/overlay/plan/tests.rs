use std::time::Duration;

use fabric::Digest;
use netvirt::dns::Hosts;
use raft_store::command::FloatingAddress;
use raft_store::feed::{NetworkService, NetworkView};

use super::*;
use crate::overlay::names::{Names, SharedPlanner};
use crate::overlay::readiness::{START_SPREAD, WARMUP};

const ME: NodeId = NodeId([0; 32]);
const OTHER: NodeId = NodeId([1; 32]);

fn id(n: u16) -> MachineId {
    let mut id = MachineId::default();
    id.0[..2].copy_from_slice(&n.to_be_bytes());
    id
}

fn ip(n: u16) -> IpAddr {
    let [high, low] = n.to_be_bytes();
    [10, 0, high, low].into()
}

fn machine(n: u16, service: &str, aliases: &str) -> Neighbour {
    Neighbour {
        machine: id(n),
        name: format!("m{n}").parse().unwrap(),
        labels: [("service".to_owned(), service.to_owned()), ("aliases".to_owned(), aliases.to_owned())].into(),
        addresses: vec![ip(n)],
        node: OTHER,
        epoch: 1,
        previous: None,
        is_running: true,
    }
}

fn service(n: u16, name: &str, aliases: &str) -> NetworkService {
    NetworkService { name: name.parse().unwrap(), labels: machine(0, name, aliases).labels, addresses: vec![ip(n)] }
}

fn network(vni: u32, tenant: &str) -> NetworkView {
    let mut rule: fabric::model::FirewallRule = "deny in any".parse().unwrap();
    rule.peer = FirewallPeer::Tag(FirewallTag { key: "service".into(), value: "db".into() });
    NetworkView::empty(NetworkRecord {
        vni: Vni::new(vni).unwrap(),
        tenant: tenant.parse().unwrap(),
        name: "lan".parse().unwrap(),
        subnets: vec!["10.0.0.0/16".parse().unwrap()],
        mtu: None,
        firewall: vec![rule],
        last_assigned: vec![0],
        created_ms: 0,
        revision: 1,
    })
}

fn view(neighbours: Vec<Neighbour>, services: Vec<NetworkService>) -> NetworkView {
    NetworkView { neighbours, services, ..network(1, "acme") }
}

struct Fixture {
    names: Names,
    health: Health,
    now: Instant,
}

impl Fixture {
    /// Adds a local machine, so that the network is planned.
    fn new(mut view: NetworkView) -> Self {
        view.neighbours.push(Neighbour { node: ME, ..machine(60_000, "local", "") });
        let names = Names { planner: SharedPlanner::default(), vni: view.network.vni, is_balanced: true };
        let fixture =
            Fixture { names, health: Health { active: [ME, OTHER].into(), unready: vec![] }, now: Instant::now() };
        fixture.apply(view, true, &ChangedMembers::default());
        assert_eq!(fixture.pass().delta, None);
        fixture
    }

    fn apply(&self, view: NetworkView, is_complete: bool, changed: &ChangedMembers) {
        self.names.planner.lock().update(ME, vec![NetworkUpdate { view, is_complete }], changed, self.now);
    }

    fn pass(&self) -> PlannedNetwork {
        self.names.planner.lock().plan(ME, &FeedView::default(), self.health.clone(), self.now).remove(0)
    }

    fn put(&self, neighbour: Neighbour) -> Delta {
        self.apply(view(vec![neighbour], vec![]), false, &ChangedMembers::default());
        self.pass().delta.unwrap()
    }

    fn content(&self) -> Content {
        self.names.planner.lock().content(self.names.vni)
    }

    /// Runs a pass first, and checks that the DNS standby would respond alike.
    fn resolve(&self, name: &str) -> Vec<IpAddr> {
        self.pass();
        let Names { planner, vni, is_balanced } = &self.names;
        let snapshot = std::sync::Arc::new(planner.lock().name_snapshot((!is_balanced).then_some(*vni).as_slice()));
        let (client, standby) = (ip(60_000), snapshot.zone(*vni).unwrap().hosts);
        let addresses = self.names.addresses(client, name);
        assert_eq!(standby.addresses(client, name), addresses, "{name}");
        for address in addresses.iter().flatten() {
            assert_eq!(standby.name_at(client, *address), self.names.name_at(client, *address));
        }
        addresses.unwrap_or_default()
    }
}

#[test]
fn service_names_resolve_to_service_address() {
    let stopped = Neighbour { is_running: false, ..machine(3, "Web", "www,old") };
    let machines = vec![machine(2, "Web", "www,old"), stopped, machine(4, "db", "m2")];
    let mut fixture = Fixture::new(view(machines, vec![service(201, "idle", ""), service(200, "web", "www")]));
    let names = ["web", "www", "old", "tasks.web", "db", "tasks.db", "m3", "m2", "idle"];
    assert_eq!(names.map(|name| fixture.resolve(name)), [200, 200, 2, 2, 4, 4, 3, 2, 201].map(|n| vec![ip(n)]));
    assert_eq!(fixture.names.name_at(ip(2), ip(200)).as_deref(), Some("web"));
    assert_eq!(fixture.content().entries.service_ips, [ip(201), ip(200)]);
    let backends: Vec<_> = fixture.content().services[1].machines.iter().map(|it| it.is_accepting).collect();
    assert_eq!(backends, [true, false]);
    fixture.names.is_balanced = false;
    assert_eq!([fixture.resolve("web"), fixture.resolve("idle")], [vec![ip(2)], vec![]]);
}

#[test]
fn a_peer_of_another_tenant_supplies_no_names_or_labels() {
    for (tenant, is_trusted) in [("acme", true), ("other", false)] {
        let peer = NetworkView { neighbours: vec![machine(2, "db", "")], ..network(2, tenant) };
        let fixture = Fixture::new(NetworkView { routed: vec![peer.clone()], ..network(1, "acme") });
        let routed = vec![NetworkView { neighbours: vec![machine(3, "db", "")], ..peer }];
        fixture.apply(NetworkView { routed, ..network(1, "acme") }, false, &ChangedMembers::default());
        let PlannedNetwork { plan, delta } = fixture.pass();
        assert_eq!(delta.unwrap().new.entries.routed.len(), 1);
        assert_eq!([2, 3].map(|n| plan.labels_by_address.contains_key(&ip(n))), [is_trusted; 2]);
        assert_eq!(fixture.resolve("m2").is_empty(), !is_trusted);
    }
}

#[test]
fn unready_machines_serve_only_if_none_is_ready() {
    let mut view = view(vec![machine(2, "web", ""), machine(3, "WEB", "")], vec![]);
    let machines = vec!["m2".parse().unwrap(), "m3".parse().unwrap()];
    let floating = FloatingAddress { network: view.network.name.clone(), addresses: vec![ip(9)], machines };
    view.extras.floating.push(("front".into(), floating));
    let mut fixture = Fixture::new(view);
    for (unready, serving) in [(vec![], vec![2, 3]), (vec![2], vec![3]), (vec![2, 3], vec![2, 3])] {
        fixture.health.unready = unready.into_iter().map(|n| (OTHER, id(n))).collect();
        assert_eq!(fixture.resolve("web"), serving.iter().copied().map(ip).collect::<Vec<_>>());
        assert_eq!(fixture.content().services[0].machines[0].addresses, [ip(serving[0])]);
    }
}

#[test]
fn started_machines_serve_after_their_warmup_or_if_they_were_first() {
    let mut fixture = Fixture::new(view(vec![], vec![]));
    for (n, pause) in [(2, Duration::ZERO), (3, START_SPREAD / 2), (4, START_SPREAD)] {
        fixture.now += pause;
        fixture.put(machine(n, "web", ""));
    }
    assert_eq!(fixture.resolve("web"), [2, 3].map(ip));
    fixture.now += WARMUP;
    assert_eq!(fixture.resolve("web"), [2, 3, 4].map(ip));
    fixture.put(Neighbour { is_running: false, ..machine(2, "web", "") });
    fixture.put(machine(2, "web", ""));
    assert_eq!(fixture.resolve("web"), [3, 4].map(ip));
}

#[test]
fn a_new_replica_changes_one_endpoint_and_one_service_at_any_size() {
    for count in [10_u16, 500] {
        let machines = (0..count * 10).map(|n| machine(n + 2, &format!("s{}", n % count), "")).collect();
        let services = (0..count).map(|n| service(n + 50_000, &format!("s{n}"), "")).collect();
        let fixture = Fixture::new(view(machines, services));
        assert_eq!(fixture.pass().delta, Some(Delta::default()));
        let Delta { old, new } = fixture.put(machine(40_000, "s3", ""));
        assert_eq!([old, new].map(|it| (it.entries.endpoints.len(), it.services.len())), [(0, 1), (1, 1)]);
    }
}

/// Changes a machine and a service in `whole`, and returns the update for them.
fn random_change(whole: &mut NetworkView, dice: [u8; 32]) -> (NetworkView, ChangedMembers) {
    let name = |at: usize| ["web", "db", "m3"][usize::from(dice[at] % 3)];
    let (node, is_running) = (NodeId([dice[0] % 3; 32]), dice[1] > 60);
    let neighbour = Neighbour { node, is_running, ..machine(2 + u16::from(dice[2] % 8), name(3), name(4)) };
    let service = service(200 + u16::from(dice[5] % 3), name(5), name(6));
    let services = vec![(whole.network.tenant.clone(), service.name.clone())];
    let changed = ChangedMembers { machines: vec![neighbour.machine], services };
    whole.neighbours.retain(|it| it.machine != neighbour.machine);
    whole.services.retain(|it| it.name != service.name);
    let update =
        view(Vec::from_iter((dice[7] > 60).then_some(neighbour)), Vec::from_iter((dice[8] > 60).then_some(service)));
    whole.neighbours.extend_from_slice(&update.neighbours);
    whole.services.extend_from_slice(&update.services);
    (update, changed)
}

#[test]
fn seeded_deltas_add_up_to_a_plan_from_scratch() {
    let mut whole = view(vec![], vec![]);
    let mut fixture = Fixture::new(whole.clone());
    let (mut plane, mut switch) = (fixture.pass().plan.network, Vec::<Service>::new());
    plane.replace_endpoints(0, fixture.content().entries.endpoints).unwrap();
    for step in 0..1_000_u32 {
        let Digest(dice) = Digest::of(&step.to_le_bytes());
        let (update, changed) = random_change(&mut whole, dice);
        fixture.apply(update, false, &changed);
        fixture.health.active = [ME, NodeId([1 + u8::from(dice[9] > 200); 32])].into();
        fixture.health.unready = vec![(OTHER, id(u16::from(dice[10] % 10)))];
        for pause in [Duration::ZERO, WARMUP] {
            fixture.now += pause;
            let Delta { old, new } = fixture.pass().delta.unwrap();
            plane.update(0, &old.entries, &new.entries).unwrap();
            assert!(old.services.iter().all(|it| switch.contains(it)), "step {step}");
            switch.retain(|it| !old.services.contains(it));
            switch.extend(new.services);
        }
        let scratch = Fixture { health: fixture.health.clone(), ..Fixture::new(whole.clone()) };
        let (mut plan, Content { entries, services }) = (scratch.pass().plan, scratch.content());
        assert_eq!(fixture.pass().plan, plan, "step {step}");
        assert!(switch.len() == services.len() && services.iter().all(|it| switch.contains(it)), "step {step}");
        plan.network.service_ips.extend(entries.service_ips);
        plan.network.replace_endpoints(0, entries.endpoints).unwrap();
        assert_eq!(plane, plan.network, "step {step}");
        for name in ["web", "db", "m3", "tasks.web", "tasks.m3"] {
            assert_eq!(fixture.resolve(name), scratch.resolve(name), "{name} in step {step}");
        }
    }
}
