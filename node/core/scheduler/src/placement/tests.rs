use fabric::model::Resources;
use proptest::prelude::*;

use super::*;
use crate::fixtures;

fn node(number: u8, memory_gib: u64) -> Candidate {
    let node = fixtures::candidate(number);
    Candidate { free: Capacity { memory_bytes: memory_gib << 30, ..node.free }, ..node }
}

fn inventory(nodes: impl IntoIterator<Item = Candidate>) -> Inventory {
    nodes.into_iter().map(|node| (node.id, node)).collect()
}

fn spec(memory_bytes: u64) -> MachineSpec {
    MachineSpec {
        resources: Resources { memory_bytes, ..Resources::default() },
        ..MachineSpec::new("shell".parse().unwrap())
    }
}

const MACHINE: MachineId = MachineId([7; 16]);

#[test]
fn the_freest_node_comes_first() {
    let ranked = rank_nodes(MACHINE, &spec(1 << 30), &inventory([node(1, 2), node(2, 6), node(3, 4)])).unwrap();
    assert_eq!(ranked, [NodeId([2; 32]), NodeId([3; 32]), NodeId([1; 32])]);
}

#[test]
fn cached_image_outweighs_slightly_more_capacity() {
    let mut with_image = node(1, 5);
    with_image.has_image = true;
    let ranked = rank_nodes(MACHINE, &spec(1 << 30), &inventory([with_image, node(2, 6)])).unwrap();
    assert_eq!(ranked[0], NodeId([1; 32]));
}

#[test]
fn volume_copies_outweigh_free_capacity() {
    let with_copies = Candidate { has_copies: true, load_millis: 4000, ..node(1, 2) };
    let with_image = Candidate { has_image: true, ..node(2, 8) };
    assert_eq!(rank_nodes(MACHINE, &spec(1 << 30), &inventory([with_copies, with_image])).unwrap()[0], NodeId([1; 32]));
}

#[test]
fn borrowed_memory_counts_as_used() {
    let lent = Candidate { available_bytes: Some(1 << 30), ..node(1, 6) };
    let idle = Candidate { available_bytes: Some(7 << 30), ..node(2, 4) };
    assert_eq!(rank_nodes(MACHINE, &spec(1 << 30), &inventory([lent.clone(), idle])).unwrap()[0], NodeId([2; 32]));
    assert_eq!(
        rank_nodes(MACHINE, &spec(4 << 30), &inventory([lent])).unwrap(),
        [NodeId([1; 32])],
        "they give it back"
    );
}

#[test]
fn lower_pressure_wins_at_equal_capacity() {
    let stalled = |number, memory_percent, io_percent| {
        let pressure = Pressure { memory_percent, io_percent, ..Pressure::default() };
        Candidate { pressure, ..node(number, 6) }
    };
    let ranked = |nodes| rank_nodes(MACHINE, &spec(1 << 30), &inventory(nodes)).unwrap();
    let even = ranked([stalled(1, 0, 0), stalled(2, 0, 0), stalled(3, 0, 0)]);
    assert_eq!(
        ranked([stalled(1, 3, 19), stalled(2, 0, 0), stalled(3, 12, 7)]),
        even,
        "small differences count for nothing"
    );
    assert_eq!(ranked([stalled(1, 0, 90), stalled(2, 45, 0), stalled(3, 5, 5)]), [3, 2, 1].map(|n| NodeId([n; 32])));
    let large = Candidate { pressure: stalled(1, 100, 100).pressure, ..node(1, 8) };
    assert_eq!(ranked([large, node(2, 3), node(3, 2)])[0], NodeId([1; 32]), "much more room outweighs it");
}

#[test]
fn cpu_pressure_counts_only_under_high_load() {
    let pressure = Pressure { cpu_percent: 80, ..Pressure::default() };
    let capped = Candidate { pressure, load_millis: 300, ..node(1, 6) };
    assert_eq!(pressure_steps(&capped), 0);
    assert_eq!(pressure_steps(&Candidate { load_millis: 1_500, ..capped }), 4);
}

#[test]
fn node_with_full_disk_is_excluded() {
    let full = Candidate { disk_full: true, ..node(1, 6) };
    let error = rank_nodes(MACHINE, &spec(1 << 30), &inventory([full.clone()])).unwrap_err();
    assert_eq!(error.to_string(), "the disk of n1 is nearly full");
    let ranked = rank_nodes(MACHINE, &spec(1 << 30), &inventory([full.clone(), node(3, 2)])).unwrap();
    assert_eq!(ranked, [NodeId([3; 32])]);
    let pinned = MachineSpec { pinned: Some(full.id), ..spec(1 << 30) };
    let error = rank_nodes(MACHINE, &pinned, &inventory([full])).unwrap_err();
    assert_eq!(error.to_string(), "pinned to n1: the disk of n1 is nearly full");
}

#[test]
fn node_too_small_for_image_is_tried_last_and_once() {
    let with_disk = |number, spare_mib: u64| Candidate {
        image_fit: ImageFit::estimate(239 << 20, spare_mib << 20),
        ..node(number, 2 + u64::from(number))
    };
    let (small, tight, ample) = (with_disk(3, 200), with_disk(2, 400), with_disk(1, 600));
    let rank = |nodes: &[&Candidate]| rank_nodes(MACHINE, &spec(1 << 30), &inventory(nodes.iter().copied().cloned()));
    assert_eq!(rank(&[&small, &tight, &ample]).unwrap(), [ample.id, tight.id], "whatever else they have");
    assert_eq!(rank(&[&small]).unwrap(), [small.id], "its files may have holes");
    let failed = Candidate { failure_rank: 1, ..small };
    let message = "n3 has too little disk space for the image (239 MiB)";
    assert_eq!(rank(&[&failed]).unwrap_err().to_string(), message);
    let pinned = MachineSpec { pinned: Some(failed.id), ..spec(1 << 30) };
    let error = rank_nodes(MACHINE, &pinned, &inventory([failed])).unwrap_err();
    assert_eq!(error.to_string(), format!("pinned to n3: {message}"));
}

#[test]
fn nodes_with_failed_starts_rank_last_in_any_zone() {
    let failed = |node: Candidate, failed| Candidate { failure_rank: failed, ..node };
    let mut nodes = inventory([
        failed(node_in_zone(1, "a", 8, 0), 2),
        failed(node_in_zone(2, "b", 8, 0), 1),
        node_in_zone(3, "c", 1, 4),
    ]);
    count_zone_siblings(&mut nodes);
    assert_eq!(rank_nodes(MACHINE, &spec(1 << 30), &nodes).unwrap(), [3, 2, 1].map(|n| NodeId([n; 32])));
    // With more nodes than candidates, each one is tried eventually.
    let many = (0..40).map(|number| failed(node(number, 8), if number < 39 { number as usize + 1 } else { 0 }));
    assert_eq!(rank_nodes(MACHINE, &spec(1 << 30), &inventory(many)).unwrap()[0], NodeId([39; 32]));
}

#[test]
fn error_names_the_freest_node_and_its_capacity() {
    let mut freest = node(2, 0);
    freest.free.memory_bytes = 1_503_238_553;
    let error = rank_nodes(MACHINE, &spec(2 << 30), &inventory([node(1, 1), freest])).unwrap_err();
    assert_eq!(error.to_string(), "insufficient capacity: needs 2 GiB; the freest node n2 has 1.4 GiB");
    let message =
        "insufficient capacity: needs 2 GiB for 3 machines that share the volume up; the freest node n2 has 1.4 GiB";
    assert_eq!(error.clone().for_group(Some("3 machines that share the volume up")).to_string(), message);
    assert_eq!(error.clone().for_group(None), error);
}

#[test]
fn dead_and_unschedulable_nodes_are_excluded() {
    let mut dead = node(1, 8);
    dead.alive = false;
    let mut closed = node(2, 8);
    closed.unschedulable = Some(Unschedulable::Ineligible(Ineligible::OtherTenant));
    let error = rank_nodes(MACHINE, &spec(1 << 30), &inventory([dead, closed])).unwrap_err();
    assert_eq!(error.to_string(), "no node takes new machines: n1 is unreachable, n2 is dedicated to another tenant");
}

#[test]
fn pinned_machine_only_goes_to_its_node() {
    let mut pinned = spec(1 << 30);
    pinned.pinned = Some(NodeId([1; 32]));
    assert_eq!(rank_nodes(MACHINE, &pinned, &inventory([node(1, 2), node(2, 8)])).unwrap(), [NodeId([1; 32])]);
    pinned.resources.memory_bytes = 4 << 30;
    let error = rank_nodes(MACHINE, &pinned, &inventory([node(1, 2), node(2, 8)])).unwrap_err();
    assert!(error.to_string().starts_with("pinned to n1: the node has only"), "{error}");
}

fn node_in_zone(number: u8, zone: &str, memory_gib: u64, siblings: u32) -> Candidate {
    Candidate { zone: zone.into(), siblings, ..node(number, memory_gib) }
}

#[test]
fn zone_spread_outranks_score() {
    let mut nodes = inventory([
        node_in_zone(1, "a", 8, 0),
        node_in_zone(2, "a", 7, 1),
        node_in_zone(3, "b", 3, 0),
        node_in_zone(4, "b", 2, 0),
    ]);
    count_zone_siblings(&mut nodes);
    let ranked = rank_nodes(MACHINE, &spec(1 << 30), &nodes).unwrap();
    assert_eq!(ranked, [3, 4, 1, 2].map(|n| NodeId([n; 32])));
    // A full zone does not block placement.
    nodes.retain(|_, node| node.zone == "a");
    assert_eq!(rank_nodes(MACHINE, &spec(1 << 30), &nodes).unwrap()[0], NodeId([1; 32]));
}

#[test]
fn a_group_of_machines_fills_zones_evenly() {
    let mut nodes = inventory([
        node_in_zone(1, "a", 8, 0),
        node_in_zone(2, "a", 8, 0),
        node_in_zone(3, "b", 4, 0),
        node_in_zone(4, "c", 3, 0),
    ]);
    for _ in 0..6 {
        count_zone_siblings(&mut nodes);
        let best = rank_nodes(MACHINE, &spec(1 << 20), &nodes).unwrap()[0];
        nodes.get_mut(&best).unwrap().siblings += 1;
    }
    let count_in = |zone: &str| nodes.values().filter(|node| node.zone == zone).map(|node| node.siblings).sum::<u32>();
    assert_eq!((count_in("a"), count_in("b"), count_in("c")), (2, 2, 2));
    assert_eq!(nodes[&NodeId([1; 32])].siblings, 1, "and the nodes of a zone, too");
}

#[test]
fn spread_ignores_dead_nodes_and_works_without_zones() {
    let dead = Candidate { alive: false, ..node_in_zone(1, "a", 8, 5) };
    let mut nodes = inventory([dead, node_in_zone(2, "a", 8, 0), node_in_zone(3, "b", 4, 0)]);
    count_zone_siblings(&mut nodes);
    assert_eq!(rank_nodes(MACHINE, &spec(1 << 30), &nodes).unwrap()[0], NodeId([2; 32]));
    let mut nodes = inventory([node_in_zone(1, "", 8, 1), node_in_zone(2, "", 2, 0)]);
    count_zone_siblings(&mut nodes);
    assert_eq!(rank_nodes(MACHINE, &spec(1 << 30), &nodes).unwrap()[0], NodeId([2; 32]), "a sibling outweighs room");
}

proptest! {
    /// For any inventory, the result is deterministic and has at most eight distinct candidates that all fit.
    #[test]
    fn candidates_always_fit(frees in proptest::collection::vec((0u64..16, any::<bool>(), any::<bool>()), 0..40), need in 0u64..16) {
        let nodes = inventory(frees.iter().enumerate().map(|(at, (free, alive, closed))| Candidate {
            alive: *alive, unschedulable: closed.then_some(Unschedulable::NoInbound), ..node(at as u8, *free)
        }));
        let spec = spec(need << 30);
        let first = rank_nodes(MACHINE, &spec, &nodes);
        prop_assert_eq!(&first, &rank_nodes(MACHINE, &spec, &nodes));
        if let Ok(ranked) = first {
            prop_assert!(!ranked.is_empty() && ranked.len() <= PLACE_CANDIDATES_MAX);
            for id in &ranked {
                let node = &nodes[id];
                prop_assert!(node.alive && node.unschedulable.is_none() && node.free.memory_bytes >= need << 30);
            }
            let distinct: std::collections::BTreeSet<_> = ranked.iter().collect();
            prop_assert_eq!(distinct.len(), ranked.len());
        } else {
            prop_assert!(nodes.values().all(|n| !n.alive || n.unschedulable.is_some() || n.free.memory_bytes < need << 30));
        }
    }
}

#[test]
fn vm_prefers_kvm_and_requires_qemu() {
    let mut spec = MachineSpec::new("debian".parse().unwrap());
    spec.options.kind = fabric::model::MachineKind::Vm;
    let host = |number, has_kvm: Option<bool>| {
        let hypervisor = has_kvm.map(|has_kvm| Hypervisor { has_kvm, ..Hypervisor::default() });
        (NodeId([number; 32]), Candidate { hypervisor, has_image: number == 2, ..crate::fixtures::candidate(number) })
    };
    let (machine, all) =
        (MachineId([1; 16]), Inventory::from([host(1, None), host(2, Some(false)), host(3, Some(true))]));
    assert_eq!(rank_nodes(machine, &spec, &all), Ok(vec![NodeId([3; 32]), NodeId([2; 32])]));
    let why = |spec: &MachineSpec, inventory: &Inventory| rank_nodes(machine, spec, inventory).unwrap_err().to_string();
    assert!(why(&spec, &[host(1, None)].into()).contains("apt install qemu-system-x86"));
    spec.options.uefi = true;
    assert!(why(&spec, &all).contains("n3 has no UEFI firmware"));
}

#[test]
fn mismatch_is_reported_with_the_cordon_of_a_matching_node() {
    let requirement = fabric::reason!(RequiredArchitecture, "shell", "amd64");
    let foreign = Candidate { mismatch: Some(Mismatch { requirement, needs_approval: false }), ..node(1, 8) };
    let message = |other: Candidate, why: Ineligible| {
        let closed = Candidate { id: NodeId([2; 32]), unschedulable: Some(Unschedulable::Ineligible(why)), ..other };
        rank_nodes(MACHINE, &spec(1 << 30), &inventory([foreign.clone(), closed])).unwrap_err().to_string()
    };
    let base = "no available node matches the CPU architecture of image shell (amd64)";
    assert_eq!(message(node(2, 8), Ineligible::Cordoned), format!("{base}, but a matching node is cordoned"));
    assert_eq!(message(node(2, 8), Ineligible::Draining), format!("{base}, but a matching node is draining"));
    assert_eq!(message(node(2, 8), Ineligible::OtherTenant), base);
    assert_eq!(message(foreign.clone(), Ineligible::Cordoned), base);
}
