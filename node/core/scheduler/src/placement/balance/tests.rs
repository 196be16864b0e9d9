use fabric::model::{MachineRecord, MachineState};
use proptest::prelude::*;

use super::*;
use crate::fixtures;

const GIB: u64 = 1 << 30;

fn id(number: u8) -> NodeId {
    NodeId([number; 32])
}

/// A machine that uses `gib` GiB on node `on`. Each node has 8 GiB.
fn load(number: u8, on: u8, gib: u64) -> MachineLoad {
    MachineLoad {
        machine: MachineId([number; 16]),
        node: id(on),
        cpu_millis: 100,
        memory_bytes: gib * GIB,
        guaranteed: Capacity { cpu_millis: 100, memory_bytes: gib * GIB, disk_bytes: 0 },
        service: None,
        exclusive: false,
        is_vm: false,
        preferred: Vec::new(),
        barred: Vec::new(),
        immovable: false,
    }
}

/// Subtracts the machines' guarantees from the nodes' free capacity.
fn inventory(nodes: impl IntoIterator<Item = Candidate>, machines: &[MachineLoad]) -> Inventory {
    let with_free = nodes.into_iter().map(|mut node| {
        for machine in machines.iter().filter(|machine| machine.node == node.id) {
            node.free.cpu_millis = node.free.cpu_millis.saturating_sub(machine.guaranteed.cpu_millis);
            node.free.memory_bytes = node.free.memory_bytes.saturating_sub(machine.guaranteed.memory_bytes);
        }
        (node.id, node)
    });
    with_free.collect()
}

fn nodes(count: u8) -> Vec<Candidate> {
    (1..=count).map(fixtures::candidate).collect()
}

fn plan(inventory: &Inventory, machines: &[MachineLoad]) -> Vec<PlannedMove> {
    plan_balance(inventory, machines, &[])
}

fn apply_plan(machines: &[MachineLoad], steps: &[PlannedMove]) -> Vec<MachineLoad> {
    let to = |machine: &MachineLoad| steps.iter().find(|step| step.machine == machine.machine).map(|step| step.to);
    machines
        .iter()
        .map(|machine| MachineLoad { node: to(machine).unwrap_or(machine.node), ..machine.clone() })
        .collect()
}

fn move_tuples(steps: &[PlannedMove]) -> Vec<(u8, u8, u8)> {
    steps.iter().map(|step| (step.machine.0[0], step.from.0[0], step.to.0[0])).collect()
}

#[test]
fn machines_that_share_a_volume_move_as_one() {
    let all = combine_loads([load(1, 1, 2), load(2, 1, 1)].into_iter()).unwrap();
    assert_eq!((all.machine, all.guaranteed.memory_bytes), (MachineId([1; 16]), 3 * GIB));
    let machines = [all, load(3, 1, 5), load(4, 2, 1)];
    let steps = plan(&inventory(nodes(2), &machines), &machines);
    assert_eq!(move_tuples(&steps), [(1, 1, 2)], "5 and 4 of 8 GiB, in place of 8 and 1");
    assert_eq!(combine_loads(std::iter::empty()), None);
}

#[test]
fn plan_uses_a_single_move_if_sufficient() {
    let machines = [load(1, 1, 1), load(2, 1, 2), load(3, 1, 3), load(4, 2, 1)];
    let steps = plan(&inventory(nodes(2), &machines), &machines);
    assert_eq!(move_tuples(&steps), [(2, 1, 2)], "4 and 3 of 8 GiB, in place of 6 and 1");
}

#[test]
fn nodes_that_are_nearly_even_are_left_alone() {
    let machines = [load(1, 1, 1), load(2, 1, 1), load(3, 1, 1), load(4, 2, 2)];
    assert_eq!(plan(&inventory(nodes(2), &machines), &machines), []);
    assert_eq!(plan(&Inventory::new(), &machines), []);
    assert_eq!(plan(&inventory(nodes(2), &[]), &[]), []);
}

#[test]
fn pinned_machines_stay_and_exclusive_ones_move_last() {
    let exclusive = |machine: MachineLoad| MachineLoad { exclusive: true, ..machine };
    let fixed = |machine: MachineLoad| MachineLoad { immovable: true, ..machine };
    let machines = [exclusive(load(1, 1, 2)), load(2, 1, 1), fixed(load(3, 1, 2))];
    let steps = plan(&inventory(nodes(2), &machines), &machines);
    assert_eq!(move_tuples(&steps)[0], (2, 1, 2), "though another one would help more");
    let machines = [exclusive(load(1, 1, 2)), fixed(load(3, 1, 3))];
    assert_eq!(move_tuples(&plan(&inventory(nodes(2), &machines), &machines)), [(1, 1, 2)], "there is no other");
}

#[test]
fn service_machines_stay_spread() {
    let in_service =
        |machine: MachineLoad| MachineLoad { service: Some(("t".parse().unwrap(), "web".into())), ..machine };
    let machines = [in_service(load(1, 1, 3)), load(2, 1, 3), in_service(load(3, 2, 1))];
    let zoned = nodes(2).into_iter().map(|node| Candidate { zone: node.name.to_string(), ..node });
    let steps = plan(&inventory(zoned, &machines), &machines);
    assert_eq!(move_tuples(&steps), [(2, 1, 2)]);
}

#[test]
fn brief_imbalance_does_not_trigger_moves() {
    let (mut timer, after) = (ImbalanceTimer::default(), Duration::from_secs(300));
    let mut observe = |is_uneven, at| timer.observe(is_uneven, Duration::from_secs(at), after);
    assert_eq!(
        [(true, 10), (true, 300), (false, 305), (true, 320)].map(|(uneven, at)| observe(uneven, at)),
        [false; 4]
    );
    assert!(!observe(true, 619) && observe(true, 620) && observe(true, 680), "they still are after the first moves");
    assert!(!observe(false, 740));
}

#[test]
fn load_is_the_larger_of_usage_and_guarantee() {
    let record = fixtures::machine(1, Some(fixtures::placement_on(id(1), 1)));
    let mut status = fixtures::status(record.id, MachineState::Running);
    (status.started_ms, status.cpu_micros, status.memory_bytes) = (Some(1_000), 4_000_000, 3 * GIB);
    let load_of = |record: &MachineRecord, status| MachineLoad::from_record(record, status, 3_000).unwrap();
    let actual = load_of(&record, Some(&status));
    assert_eq!((actual.cpu_millis, actual.memory_bytes, actual.immovable), (2_000, 3 * GIB, false));
    assert!(load_of(&record, None).immovable, "its owner does not answer");
    let placement = record.placement.map(|placement| fabric::model::Placement { confirmed: false, ..placement });
    assert!(load_of(&MachineRecord { placement, ..record.clone() }, Some(&status)).immovable);
    assert_eq!(MachineLoad::from_record(&MachineRecord { placement: None, ..record }, None, 0), None);
}

/// Up to six nodes of various sizes, some ineligible, with machines on them.
fn clusters() -> impl Strategy<Value = (Vec<Candidate>, Vec<MachineLoad>)> {
    let node = (1u64..16, any::<bool>(), prop::bool::weighted(0.2), prop::bool::weighted(0.1));
    let machine = (0u8..6, 1u64..4, prop::bool::weighted(0.2), prop::bool::weighted(0.2), 0u8..4);
    (prop::collection::vec(node, 1..6), prop::collection::vec(machine, 0..40)).prop_map(|(nodes, machines)| {
        let nodes: Vec<Candidate> = (1..)
            .zip(nodes)
            .map(|(number, (gib, in_zone, closed, full))| {
                let mut node = fixtures::candidate(number);
                (node.capacity.memory_bytes, node.free.memory_bytes) = (gib * 4 * GIB, gib * 4 * GIB);
                Candidate {
                    zone: if in_zone { "a".into() } else { String::new() },
                    unschedulable: closed.then_some(crate::placement::Unschedulable::NoInbound),
                    disk_full: full,
                    ..node
                }
            })
            .collect();
        let machines = (1..).zip(machines).map(|(number, (on, gib, exclusive, fixed, service))| {
            let service = (service > 1).then(|| ("t".parse().unwrap(), service.to_string()));
            let on = on % nodes.len() as u8 + 1;
            MachineLoad { exclusive, immovable: fixed, service, ..load(number, on, gib) }
        });
        let machines: Vec<MachineLoad> = machines.collect();
        (nodes, machines)
    })
}

proptest! {
    /// Load moves never widen the range, immovable machines stay, moved machines fit, and planning terminates.
    #[test]
    fn balancing_never_worsens_loads_and_terminates((nodes, machines) in clusters()) {
        let mut machines = machines;
        let mut rounds = 0;
        loop {
            let all = inventory(nodes.clone(), &machines);
            let steps = plan(&all, &machines);
            prop_assert!(steps.len() <= MOVES_MAX);
            if steps.is_empty() {
                break;
            }
            rounds += 1;
            prop_assert!(rounds < 100, "it does not terminate");
            let mut fixed = machines.iter().filter(|machine| machine.immovable);
            prop_assert!(fixed.all(|machine| steps.iter().all(|step| step.machine != machine.machine)));
            for (to, node) in &all {
                let incoming = steps.iter().filter(|step| step.to == *to);
                let sizes = incoming.filter_map(|step| machines.iter().find(|machine| machine.machine == step.machine));
                let bytes: u64 = sizes.map(|machine| machine.guaranteed.memory_bytes).sum();
                prop_assert!(bytes <= node.free.memory_bytes && (bytes == 0 || !(node.unschedulable.is_some() || node.disk_full)));
            }
            let next = apply_plan(&machines, &steps);
            let (before, now) = (node_loads(&all, &machines), node_loads(&all, &next));
            if steps.iter().all(|step| step.goal == BalanceGoal::Load) {
                prop_assert!(now.values().max() <= before.values().max() && now.values().min() >= before.values().min());
            }
            machines = next;
        }
    }

    #[test]
    fn small_load_gap_causes_no_moves((nodes, machines) in clusters()) {
        let all = inventory(nodes, &machines);
        let loads = node_loads(&all, &machines);
        let gap = loads.values().max().unwrap_or(&0) - loads.values().min().unwrap_or(&0);
        if gap <= START_GAP {
            prop_assert!(plan(&all, &machines).first().is_none_or(|step| step.goal == BalanceGoal::Spread));
        }
    }
}

fn replica(number: u8, on: u8) -> MachineLoad {
    MachineLoad { service: Some(("t".parse().unwrap(), "web".into())), ..load(number, on, 0) }
}

#[test]
fn small_service_is_spread_over_zones_and_then_nodes() {
    let machines = [replica(1, 1), replica(2, 1), replica(3, 2)];
    assert_eq!(move_tuples(&plan(&inventory(nodes(3), &machines), &machines)), [(1, 1, 3)]);
    assert_eq!(plan(&inventory(nodes(2), &machines), &machines), []);
    let barred = machines.clone().map(|machine| MachineLoad { barred: vec![id(3)], ..machine });
    assert_eq!(plan(&inventory(nodes(3), &barred), &barred), []);

    let zoned =
        nodes(4).into_iter().zip(["a", "a", "a", "b"]).map(|(node, zone)| Candidate { zone: zone.into(), ..node });
    assert_eq!(move_tuples(&plan(&inventory(zoned, &machines), &machines)), [(1, 1, 4)]);
}

fn sized(number: u8, on: u8, cpu_millis: u32) -> MachineLoad {
    let guaranteed = Capacity { cpu_millis, memory_bytes: u64::from(cpu_millis) << 20, disk_bytes: 0 };
    MachineLoad { cpu_millis: cpu_millis.into(), guaranteed, ..load(number, on, 0) }
}

/// The moves that free `cpu_millis` on one of `count` nodes with 4 CPU each.
fn moves_for(count: u8, machines: &[MachineLoad], cpu_millis: u32) -> Vec<PlannedMove> {
    let MachineLoad { machine, guaranteed, .. } = sized(0, 0, cpu_millis);
    let pending = PendingMachine { machine, guaranteed, nodes: (1..=count).map(id).collect() };
    let mut steps = plan_balance(&inventory(nodes(count), machines), machines, &[pending]);
    steps.retain(|step| step.goal == BalanceGoal::Place(machine));
    steps
}

#[test]
fn machines_move_for_a_pending_machine_only_if_it_then_fits() {
    let machines = [sized(1, 1, 500), sized(2, 2, 500), sized(3, 3, 500)];
    assert_eq!(move_tuples(&moves_for(3, &machines, 3_600)), [(1, 1, 2)]);
    assert_eq!(moves_for(3, &machines, 3_500), []);
    assert_eq!(moves_for(3, &machines, 4_100), []);
    assert_eq!(moves_for(3, &machines.map(|machine| MachineLoad { immovable: true, ..machine }), 3_600), []);
}

#[test]
fn machines_are_swapped_if_no_single_move_helps() {
    let machines = [sized(1, 1, 1_500), sized(2, 1, 1_500), sized(3, 2, 2_500), sized(4, 2, 700)];
    assert_eq!(move_tuples(&moves_for(2, &machines, 1_800)), [(4, 2, 1), (1, 1, 2)]);
}

/// Adds machines of mixed sizes to the freest node. Returns the allocation in percent that the first machine that
/// cannot be placed would have led to.
fn allocation_at_first_wait(count: u8, seed: u8) -> u32 {
    let mut machines: Vec<MachineLoad> = Vec::new();
    let free = |machines: &[MachineLoad], node: NodeId| {
        let used = machines.iter().filter(|it| it.node == node).map(|it| it.guaranteed.cpu_millis).sum();
        4_000u32.checked_sub(used).expect("no move overcommits a node")
    };
    for number in 1..=u8::MAX {
        let sizes = [200, 200, 500, 500, 1_000, 1_000, 2_000, 3_000];
        let size = sizes[usize::from(blake3::hash(&[count, seed, number]).as_bytes()[0]) % sizes.len()];
        for step in moves_for(count, &machines, size) {
            machines = apply_plan(&machines, &[step]);
            free(&machines, step.to);
        }
        let (most, node) = (1..=count).map(|node| (free(&machines, id(node)), node)).max().unwrap();
        machines.push(sized(number, node, size));
        // No plan exists for such sizes: a machine of 3 CPU shares its node with none of 2 or 3 CPU.
        let halves: u32 = machines.iter().map(|it| it.guaranteed.cpu_millis.saturating_sub(1_000) / 1_000).sum();
        if halves > 2 * u32::from(count) {
            machines.pop();
        } else if most < size {
            break;
        }
    }
    machines.iter().map(|it| it.guaranteed.cpu_millis).sum::<u32>() / (40 * u32::from(count))
}

#[test]
fn no_machine_of_mixed_sizes_waits_below_85_percent_allocation() {
    for count in [3, 5, 10] {
        let mut allocations: Vec<u32> = (0..40).map(|seed| allocation_at_first_wait(count, seed)).collect();
        allocations.sort_unstable();
        assert!(allocations[0] >= 85, "{count} nodes: {allocations:?}");
    }
}
