use super::*;

const MIB: u64 = 1 << 20;
const TOTAL: u64 = 1 << 37;
const A: MachineId = MachineId([1; 16]);
const B: MachineId = MachineId([2; 16]);

fn sample(free_mib: u64, reserve: bool, stopping: bool) -> DiskSample {
    DiskSample { disk: DiskSpace { total_bytes: TOTAL, free_bytes: free_mib * MIB }, has_reserve: reserve, stopping }
}

fn full(stopped: &[MachineId]) -> DiskSpaceState {
    DiskSpaceState { full: true, stopped: stopped.iter().copied().collect(), ..DiskSpaceState::default() }
}

#[test]
fn a_tiny_disk_is_never_full() {
    // No action is taken on a disk this small. When it fills up, the ledger rejects writes instead.
    let tiny =
        DiskSample { disk: DiskSpace { total_bytes: 8 * MIB, free_bytes: 0 }, has_reserve: false, stopping: false };
    assert_eq!(
        (decide_disk_action(&DiskSpaceState::default(), &tiny), is_disk_full(&DiskSpaceState::default(), &tiny)),
        (DiskAction::Wait, false)
    );
}

#[test]
fn low_space_stops_machine_then_releases_reserve_then_stops_another() {
    assert_eq!(decide_disk_action(&DiskSpaceState::default(), &sample(5000, true, false)), DiskAction::Wait);
    assert_eq!(decide_disk_action(&DiskSpaceState::default(), &sample(1000, true, false)), DiskAction::Stop);
    assert_eq!(decide_disk_action(&full(&[A]), &sample(0, true, true)), DiskAction::Wait, "it is ending");
    assert_eq!(decide_disk_action(&full(&[A]), &sample(0, true, false)), DiskAction::Release);
    assert_eq!(decide_disk_action(&full(&[A]), &sample(64, false, false)), DiskAction::Wait);
    assert_eq!(decide_disk_action(&full(&[A]), &sample(31, false, false)), DiskAction::Stop, "another one writes");
    assert_eq!(decide_disk_action(&full(&[A, B]), &sample(31, false, true)), DiskAction::Wait);
    assert_eq!(decide_disk_action(&full(&[A, B]), &sample(2000, false, false)), DiskAction::Wait, "not yet");
    assert_eq!(decide_disk_action(&full(&[A, B]), &sample(2176, false, false)), DiskAction::Resume);
    assert_eq!(decide_disk_action(&DiskSpaceState::default(), &sample(2176, false, false)), DiskAction::Reserve);
    assert_eq!(decide_disk_action(&DiskSpaceState::default(), &sample(2176, true, false)), DiskAction::Wait);
}

#[test]
fn full_state_has_hysteresis() {
    let normal = DiskSpaceState::default();
    assert!(!is_disk_full(&normal, &sample(1024, true, false)) && is_disk_full(&normal, &sample(1023, true, false)));
    assert!(
        is_disk_full(&full(&[]), &sample(2175, true, false)) && !is_disk_full(&full(&[]), &sample(2176, true, false))
    );
    // Allocating or releasing the reserve never crosses the opposite watermark.
    for total in [64 * MIB, 128 * MIB, TOTAL, 1 << 45] {
        let marks = watermarks(total);
        assert!(marks.high - marks.reserve >= marks.low && marks.low + marks.reserve < marks.high, "{marks:?}");
    }
}

#[test]
fn tenant_furthest_above_share_is_the_worst_offender() {
    let large = TenantDiskUsage { share_bytes: Some(900), image_bytes: 0, machines: [(A, 800)].into() };
    let greedy = TenantDiskUsage { share_bytes: Some(100), image_bytes: 90, machines: [(B, 20)].into() };
    let unlimited = TenantDiskUsage { share_bytes: None, ..large.clone() };
    assert_eq!(worst_disk_offender(&[large.clone(), greedy.clone(), unlimited]), Some(&greedy));
    assert_eq!(worst_disk_offender(&[large.clone(), TenantDiskUsage { image_bytes: 0, ..greedy }]), Some(&large));
}

#[test]
fn largest_layer_is_chosen_only_if_significant() {
    assert_eq!(machine_to_stop_for_space(&BTreeMap::from([(A, 70 * MIB), (B, 80 * MIB)]), TOTAL), Some(B));
    assert_eq!(machine_to_stop_for_space(&BTreeMap::from([(A, MIB), (B, 0)]), TOTAL), None, "others fill the disk");
    assert_eq!(machine_to_stop_for_space(&BTreeMap::new(), TOTAL), None);
}

#[test]
fn concurrent_claims_share_the_free_space() {
    let incoming = IncomingBytes::default();
    let (mut one, mut two) = (incoming.claim(), incoming.claim());
    assert_eq!(one.try_reserve(70, 100), 100);
    assert_eq!(two.try_reserve(40, 100), 30, "it has none");
    assert_eq!(one.try_reserve(70, 100), 100, "and takes none from who has");
    // Written bytes count against the disk instead of the claim.
    assert_eq!((one.try_reserve(50, 80), two.try_reserve(30, 80)), (80, 30));
    assert_eq!(one.try_reserve(50, 79), 49, "a machine has written, too: it is given up");
    assert_eq!(two.try_reserve(30, 79), 79);
    drop(two);
    assert_eq!(incoming.claim().try_reserve(1, 1), 1);
    drop(one);
    assert_eq!(*incoming.total(), 0);
}
