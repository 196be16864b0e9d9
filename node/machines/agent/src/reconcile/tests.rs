use fabric::MoveId;
use fabric::model::{AbandonedDisk, MoveV1, PreviousOwnerV1};
use smartnode_cluster::fixtures::{self, placement_on};

use super::*;

const ME: NodeId = NodeId([1; 32]);
const OTHER: NodeId = NodeId([2; 32]);
const ID: MachineId = MachineId([9; 16]);
const OFFERED: Capacity = Capacity { cpu_millis: 4_000, memory_bytes: 8 << 30, disk_bytes: 0 };

fn record(placement: Option<Placement>) -> MachineRecord {
    fixtures::machine(9, placement)
}

fn local(epoch: u64, phase: Phase) -> LocalMachine {
    LocalMachine {
        epoch,
        restarts: 0,
        limits: Some(effective_limits(&fixtures::machine(9, None).spec, OFFERED)),
        phase,
    }
}

fn inputs<'a>(
    records: &'a BTreeMap<MachineId, MachineRecord>,
    locals: &'a BTreeMap<MachineId, LocalMachine>,
    waiting: &'a BTreeSet<MachineId>,
    leased: bool,
) -> Inputs<'a> {
    static NO_MACHINES: BTreeSet<MachineId> = BTreeSet::new();
    static NO_MOVES: BTreeSet<(MachineId, u64)> = BTreeSet::new();
    static DISK_SPACE: DiskSpaceState =
        DiskSpaceState { full: false, stopped: BTreeSet::new(), blocked: BTreeMap::new() };
    Inputs {
        me: ME,
        records,
        locals,
        busy: &NO_MACHINES,
        known_absent: &NO_MACHINES,
        backing_off: waiting,
        filling: &NO_MACHINES,
        restoring: &NO_MACHINES,
        moved_away: &NO_MOVES,
        freshness: Freshness::Current,
        disk_space: &DISK_SPACE,
        offered: OFFERED,
        has_lease: leased,
        waived: &NO_MACHINES,
        now_ms: 1000,
    }
}

/// Decides about a machine that this node has moved away at epoch `moved`.
fn decide_after_move(moved: u64, record: MachineRecord, local: LocalMachine) -> Vec<Action> {
    let (records, locals) = (BTreeMap::from([(ID, record)]), BTreeMap::from([(ID, local)]));
    let (none, moved) = (BTreeSet::new(), BTreeSet::from([(ID, moved)]));
    decide(&Inputs { moved_away: &moved, ..inputs(&records, &locals, &none, true) })
}

/// Decides on a host whose disk is nearly full.
fn decide_with_space(disk_space: &DiskSpaceState, record: MachineRecord, local: Option<LocalMachine>) -> Vec<Action> {
    let (records, locals) = (BTreeMap::from([(ID, record)]), local.into_iter().map(|l| (ID, l)).collect());
    let none = BTreeSet::new();
    decide(&Inputs { disk_space, ..inputs(&records, &locals, &none, true) })
}

fn previous(node: NodeId, epoch: u64) -> Option<PreviousOwnerV1> {
    Some(PreviousOwnerV1 { node, epoch })
}

fn actions(record: Option<MachineRecord>, local: Option<LocalMachine>, leased: bool) -> Vec<Action> {
    let records = record.into_iter().map(|r| (ID, r)).collect();
    let locals = local.into_iter().map(|l| (ID, l)).collect();
    let none = BTreeSet::new();
    decide(&inputs(&records, &locals, &none, leased))
}

#[test]
fn no_actions_before_the_first_linearizable_read() {
    let (records, locals) = (BTreeMap::from([(ID, record(Some(placement_on(ME, 1))))]), BTreeMap::new());
    let none = BTreeSet::new();
    assert_eq!(decide(&Inputs { freshness: Freshness::Unknown, ..inputs(&records, &locals, &none, true) }), []);
    assert_eq!(decide(&inputs(&records, &locals, &none, true)).len(), 1);
}

#[test]
fn isolated_node_only_starts_machines_with_a_local_disk() {
    let actions = |record: MachineRecord, local: Option<LocalMachine>| {
        let (records, locals) = (BTreeMap::from([(ID, record)]), local.into_iter().map(|l| (ID, l)).collect());
        let none = BTreeSet::new();
        decide(&Inputs { freshness: Freshness::Isolated, ..inputs(&records, &locals, &none, true) })
    };
    let start = |epoch| [Action::Start { machine: ID, epoch, fresh_disk: false }];
    assert_eq!(actions(record(Some(placement_on(ME, 1))), Some(local(1, Phase::Down))), start(1));
    assert_eq!(actions(record(Some(placement_on(ME, 1))), None), [], "it may have been deleted since");
    let fresh = Placement { needs_new_disk: true, ..placement_on(ME, 3) };
    assert_eq!(actions(record(Some(fresh)), Some(local(1, Phase::Down))), [], "the same");
}

#[test]
fn stale_replica_does_not_restart_a_moved_machine() {
    let down = local(2, Phase::Down);
    assert_eq!(decide_after_move(2, record(Some(placement_on(ME, 2))), down), []);
    assert_eq!(
        decide_after_move(4, record(Some(placement_on(ME, 2))), down),
        [],
        "it has come back and left again since"
    );
    let start = Action::Start { machine: ID, epoch: 3, fresh_disk: false };
    assert_eq!(decide_after_move(2, record(Some(placement_on(ME, 3))), local(3, Phase::Down)), [start]);
}

#[test]
fn a_new_placement_starts_and_is_confirmed() {
    let fresh = Placement { confirmed: false, ..placement_on(ME, 1) };
    assert_eq!(
        actions(Some(record(Some(fresh))), None, true),
        [Action::Start { machine: ID, epoch: 1, fresh_disk: false }]
    );
    assert_eq!(actions(Some(record(Some(fresh))), Some(local(1, Phase::Up)), true), [Action::Confirm(ID, 1)]);
    assert_eq!(actions(Some(record(Some(placement_on(ME, 1)))), Some(local(1, Phase::Up)), true), []);
}

#[test]
fn returning_node_confirms_machine_whose_disk_was_abandoned() {
    let abandoned = |epoch| {
        let mut record = record(Some(placement_on(ME, 2)));
        record.spec.options.history.left_disk = Some(AbandonedDisk { node: "n1".into(), epoch, since_ms: 0 });
        actions(Some(record), Some(local(2, Phase::Up)), true)
    };
    assert_eq!(abandoned(2), [Action::Confirm(ID, 2)]);
    assert_eq!(abandoned(1), [], "the one that it had before");
}

#[test]
fn an_exclusive_machine_waits_for_the_lease() {
    let mut exclusive = record(Some(placement_on(ME, 1)));
    exclusive.spec.exclusive = true;
    assert_eq!(actions(Some(exclusive.clone()), None, false), []);
    assert_eq!(actions(Some(exclusive.clone()), Some(local(1, Phase::Frozen)), false), []);
    assert_eq!(actions(Some(exclusive), Some(local(1, Phase::Frozen)), true), [Action::Thaw(ID)]);
}

#[test]
fn machine_starts_only_after_its_volumes_are_filled() {
    let filling = BTreeSet::from([ID]);
    let actions = |record: MachineRecord, local: Option<LocalMachine>, filling: &BTreeSet<MachineId>| {
        let (records, locals) = (BTreeMap::from([(ID, record)]), local.into_iter().map(|l| (ID, l)).collect());
        let none = BTreeSet::new();
        decide(&Inputs { filling, ..inputs(&records, &locals, &none, true) })
    };
    let (owned, restarted) =
        (record(Some(placement_on(ME, 1))), MachineRecord { restarts: 1, ..record(Some(placement_on(ME, 1))) });
    let start = Action::Start { machine: ID, epoch: 1, fresh_disk: false };
    let cases = [
        (owned.clone(), None, start.clone()),
        (owned, Some(Phase::Down), start),
        // A running machine keeps running until it can restart.
        (restarted, Some(Phase::Up), Action::Restart(ID)),
    ];
    for (record, phase, action) in cases {
        let local = phase.map(|phase| local(1, phase));
        assert_eq!(actions(record.clone(), local, &filling), []);
        assert_eq!(actions(record, local, &BTreeSet::new()), [action]);
    }
}

#[test]
fn run_that_missed_its_stop_is_stopped_for_a_restore() {
    let records = BTreeMap::from([(ID, MachineRecord { restarts: 1, ..record(Some(placement_on(ME, 1))) })]);
    let (none, waiting) = (BTreeSet::new(), BTreeSet::from([ID]));
    let actions = |phase| {
        let locals = BTreeMap::from([(ID, local(1, phase))]);
        decide(&Inputs { filling: &waiting, restoring: &waiting, ..inputs(&records, &locals, &none, true) })
    };
    assert_eq!(actions(Phase::Up), [Action::Stop(ID)]);
    assert_eq!(actions(Phase::Frozen), [Action::Stop(ID)]);
    assert_eq!(actions(Phase::Down), []);
}

#[test]
fn takeover_stops_the_machine_and_quarantines_its_disk() {
    let taken_over = Placement { needs_new_disk: true, previous: previous(ME, 1), ..placement_on(OTHER, 2) };
    assert_eq!(actions(Some(record(Some(taken_over))), Some(local(1, Phase::Up)), true), [Action::Stop(ID)]);
    assert_eq!(actions(Some(record(Some(taken_over))), Some(local(1, Phase::Down)), true), [Action::Quarantine(ID)]);
}

#[test]
fn a_moved_machine_is_kept_until_the_destination_runs_it() {
    let switched = Placement { confirmed: false, previous: previous(ME, 1), ..placement_on(OTHER, 2) };
    let down = local(1, Phase::Down);
    assert_eq!(decide_after_move(1, record(Some(switched)), down), []);
    let running = Placement { confirmed: true, previous: None, ..switched };
    assert_eq!(decide_after_move(1, record(Some(running)), down), [Action::Discard(ID)]);
    // The machine has since moved again.
    assert_eq!(decide_after_move(1, record(Some(placement_on(OTHER, 7))), down), [Action::Discard(ID)]);
    // If the destination lost the disk, the local one is the best remaining copy.
    let lost = Placement { needs_new_disk: true, ..placement_on(OTHER, 3) };
    assert_eq!(decide_after_move(1, record(Some(lost)), down), [Action::Quarantine(ID)]);
}

#[test]
fn disk_not_moved_by_this_node_is_quarantined() {
    let down = local(1, Phase::Down);
    let assert_quarantined =
        |placement| assert_eq!(actions(Some(record(Some(placement))), Some(down), true), [Action::Quarantine(ID)]);
    // Taken over at epoch 2, then moved by the new owner at epoch 3. Confirmation of that move makes no difference.
    assert_quarantined(Placement {
        confirmed: false,
        previous: previous(NodeId([3; 32]), 2),
        ..placement_on(OTHER, 3)
    });
    assert_quarantined(placement_on(OTHER, 3));
    // A move of another epoch's disk proves nothing about this one.
    assert_eq!(decide_after_move(4, record(Some(placement_on(OTHER, 5))), down), [Action::Quarantine(ID)]);
}

#[test]
fn machine_moved_back_replaces_the_old_disk() {
    // Taken over at epoch 2 and moved back at 3: the start quarantines the old disk and adopts the new one.
    let back = Placement { confirmed: false, previous: previous(OTHER, 2), ..placement_on(ME, 3) };
    let start = |clean| Action::Start { machine: ID, epoch: 3, fresh_disk: clean };
    assert_eq!(actions(Some(record(Some(back))), Some(local(1, Phase::Down)), true), [start(false)]);
    // The machine also failed over from the second node, so its current disk is lost. It must get a new disk instead of
    // the outdated local one.
    let again = Placement { needs_new_disk: true, ..back };
    assert_eq!(actions(Some(record(Some(again))), Some(local(1, Phase::Down)), true), [start(true)]);
}

#[test]
fn deleted_machines_disk_is_discarded_and_unknown_one_quarantined() {
    let mut deleted = record(Some(placement_on(OTHER, 4)));
    deleted.desired = Desired::Deleted;
    assert_eq!(actions(Some(deleted.clone()), Some(local(2, Phase::Up)), true), [Action::Stop(ID)]);
    assert_eq!(actions(Some(deleted), Some(local(2, Phase::Down)), true), [Action::Discard(ID)]);
    // A recreated machine with the same name has a new ID. The old one has no record, so its disk is quarantined.
    let recreated = MachineRecord { id: MachineId([8; 16]), ..record(Some(placement_on(ME, 1))) };
    let (records, locals) =
        (BTreeMap::from([(recreated.id, recreated)]), BTreeMap::from([(ID, local(2, Phase::Down))]));
    let none = BTreeSet::new();
    let start = Action::Start { machine: MachineId([8; 16]), epoch: 1, fresh_disk: false };
    let unverified = inputs(&records, &locals, &none, true);
    assert_eq!(decide(&unverified), [start.clone(), Action::VerifyAbsent(ID)]);
    let absent = BTreeSet::from([ID]);
    assert_eq!(decide(&Inputs { known_absent: &absent, ..unverified }), [start, Action::Quarantine(ID)]);
}

#[test]
fn disk_of_unknown_epoch_is_neither_started_nor_reused() {
    let damaged = Some(local(0, Phase::Damaged));
    for fresh in [false, true] {
        for confirmed in [false, true] {
            let owned = Placement { needs_new_disk: fresh, confirmed, ..placement_on(ME, 3) };
            assert_eq!(actions(Some(record(Some(owned))), damaged, true), []);
        }
    }
    let mut stopped = record(Some(Placement { confirmed: false, ..placement_on(ME, 3) }));
    stopped.desired = Desired::Stopped;
    assert_eq!(actions(Some(stopped), damaged, true), []);
    // A disk delivered by a move replaces the damaged one. If another node owns the machine, the damaged disk is
    // quarantined.
    let moved_in = Placement { confirmed: false, previous: previous(OTHER, 2), ..placement_on(ME, 3) };
    let start = Action::Start { machine: ID, epoch: 3, fresh_disk: false };
    assert_eq!(actions(Some(record(Some(moved_in))), damaged, true), [start]);
    assert_eq!(actions(Some(record(Some(placement_on(OTHER, 3)))), damaged, true), [Action::Quarantine(ID)]);
    assert_eq!(actions(None, damaged, true), [Action::VerifyAbsent(ID)]);
    let mut deleted = record(Some(placement_on(ME, 3)));
    deleted.desired = Desired::Deleted;
    assert_eq!(actions(Some(deleted), damaged, true), [Action::Destroy(ID, 3)]);
}

#[test]
fn running_machine_survives_a_damaged_launch_record() {
    let up = Some(local(0, Phase::UpDamaged));
    for confirmed in [false, true] {
        for restarts in [0, 3] {
            let owned = MachineRecord { restarts, ..record(Some(Placement { confirmed, ..placement_on(ME, 3) })) };
            assert_eq!(actions(Some(owned.clone()), up, true), []);
            assert_eq!(actions(Some(owned), up, false), []);
        }
    }
    assert_eq!(actions(None, up, true), [Action::VerifyAbsent(ID)]);
    // The machine is still stopped or deleted on request, and when another node owns it.
    let wanted = |desired| MachineRecord { desired, ..record(Some(placement_on(ME, 3))) };
    assert_eq!(actions(Some(wanted(Desired::Stopped)), up, true), [Action::Stop(ID)]);
    assert_eq!(actions(Some(wanted(Desired::Deleted)), up, true), [Action::Destroy(ID, 3)]);
    assert_eq!(actions(Some(record(Some(placement_on(OTHER, 3)))), up, true), [Action::Stop(ID)]);
    let moved_in = Placement { confirmed: false, previous: previous(OTHER, 2), ..placement_on(ME, 3) };
    assert_eq!(actions(Some(record(Some(moved_in))), up, true), [Action::Stop(ID)]);
}

#[test]
fn full_disk_blocks_starts_and_stops_the_offender() {
    let (owned, start) =
        (record(Some(placement_on(ME, 1))), Action::Start { machine: ID, epoch: 1, fresh_disk: false });
    let full = DiskSpaceState { full: true, ..DiskSpaceState::default() };
    for phase in [Phase::Down, Phase::Lost] {
        assert_eq!(decide_with_space(&full, owned.clone(), Some(local(1, phase))), []);
        assert_eq!(
            decide_with_space(&DiskSpaceState::default(), owned.clone(), Some(local(1, phase))),
            std::slice::from_ref(&start)
        );
    }
    assert_eq!(decide_with_space(&full, owned.clone(), Some(local(1, Phase::Up))), []);
    // A machine without a local disk still gets a start, which fails and causes rescheduling.
    assert_eq!(decide_with_space(&full, owned.clone(), None), [start]);
    let stopped = DiskSpaceState { full: true, stopped: BTreeSet::from([ID]), ..DiskSpaceState::default() };
    assert_eq!(decide_with_space(&stopped, owned.clone(), Some(local(1, Phase::Up))), [Action::Stop(ID)]);
    assert_eq!(decide_with_space(&stopped, owned.clone(), Some(local(1, Phase::Down))), []);
    let deleted = MachineRecord { desired: Desired::Deleted, ..owned };
    assert_eq!(decide_with_space(&stopped, deleted, Some(local(1, Phase::Down))), [Action::Destroy(ID, 1)]);
}

#[test]
fn missing_record_is_verified_before_removal() {
    assert_eq!(actions(None, Some(local(1, Phase::Up)), true), [Action::VerifyAbsent(ID)]);
}

#[test]
fn an_older_view_of_the_ledger_stops_nothing() {
    assert_eq!(actions(Some(record(Some(placement_on(OTHER, 1)))), Some(local(2, Phase::Up)), true), []);
}

#[test]
fn machine_returning_after_takeover_starts_clean() {
    let again = Placement { needs_new_disk: true, confirmed: false, ..placement_on(ME, 5) };
    assert_eq!(actions(Some(record(Some(again))), Some(local(2, Phase::Up)), true), [Action::Stop(ID)]);
    assert_eq!(
        actions(Some(record(Some(again))), Some(local(2, Phase::Down)), true),
        [Action::Start { machine: ID, epoch: 5, fresh_disk: true }]
    );
}

#[test]
fn delete_destroys_then_forgets() {
    let mut deleted = record(Some(placement_on(ME, 3)));
    deleted.desired = Desired::Deleted;
    assert_eq!(actions(Some(deleted.clone()), Some(local(3, Phase::Up)), true), [Action::Destroy(ID, 3)]);
    let mut retired = deleted.clone();
    retired.spec.options.history.retired = true;
    assert_eq!(actions(Some(retired), Some(local(3, Phase::Up)), true), [Action::Retire(ID, 3)]);
    assert_eq!(actions(Some(deleted), None, true), [Action::Forget(ID, 3)]);
}

#[test]
fn a_machine_that_is_being_received_is_left_to_the_move() {
    let moving = MoveV1 { id: MoveId([3; 16]), to: ME, since_ms: 0 };
    let incoming = Placement { active_move: Some(moving), ..placement_on(OTHER, 4) };
    assert_eq!(actions(Some(record(Some(incoming))), Some(local(2, Phase::Down)), true), []);
}

#[test]
fn a_restart_on_request_happens_once() {
    let mut restarted = record(Some(placement_on(ME, 1)));
    restarted.restarts = 1;
    assert_eq!(actions(Some(restarted.clone()), Some(local(1, Phase::Up)), true), [Action::Restart(ID)]);
    let done = LocalMachine { restarts: 1, ..local(1, Phase::Up) };
    assert_eq!(actions(Some(restarted), Some(done), true), []);
}

#[test]
fn confirmed_running_machine_is_resized_to_new_limits() {
    let mut grown = record(Some(placement_on(ME, 1)));
    grown.spec.resources.memory_bytes *= 2;
    let up = local(1, Phase::Up);
    assert_eq!(actions(Some(grown.clone()), Some(up), true), [Action::Resize(ID)]);
    assert_eq!(
        actions(Some(grown.clone()), Some(LocalMachine { limits: None, ..up }), true),
        [],
        "its record is damaged"
    );
    assert_eq!(actions(Some(grown.clone()), Some(local(1, Phase::Exited(0))), true).len(), 1, "the exit is reported");
    let resized = LocalMachine { limits: Some(effective_limits(&grown.spec, OFFERED)), ..up };
    assert_eq!(actions(Some(grown.clone()), Some(resized), true), []);
    let unconfirmed = Placement { confirmed: false, ..placement_on(ME, 1) };
    let new = MachineRecord { placement: Some(unconfirmed), ..grown.clone() };
    assert_eq!(actions(Some(new), Some(up), true), [Action::Confirm(ID, 1)]);
    // A restart applies the new limits, too.
    let restarted = MachineRecord { restarts: 1, ..grown };
    assert_eq!(actions(Some(restarted), Some(up), true), [Action::Restart(ID)]);
    let never = MachineRecord {
        spec: MachineSpec { restart: Restart::Never, ..record(None).spec },
        ..record(Some(placement_on(ME, 1)))
    };
    assert_eq!(actions(Some(never), Some(up), true), [Action::Resize(ID)], "when it is started again counts, too");
}

#[test]
fn missing_caps_default_to_the_hosts_capacity() {
    let spec = record(None).spec;
    let resources = |offered| effective_limits(&spec, offered).resources;
    assert_eq!(
        (resources(OFFERED).burst_cpu_millis, resources(OFFERED).burst_memory_bytes),
        (Some(4_000), Some(8 << 30))
    );
    let minimal = resources(Capacity::default());
    assert_eq!(minimal.burst_cpu_millis, Some(minimal.cpu_millis), "and never less than its guarantee");
}

#[test]
fn lost_machine_restarts_unless_policy_is_never() {
    let mut owned = record(Some(placement_on(ME, 1)));
    let start = Action::Start { machine: ID, epoch: 1, fresh_disk: false };
    assert_eq!(actions(Some(owned.clone()), Some(local(1, Phase::Lost)), true), [start]);
    owned.spec.restart = Restart::Never;
    assert_eq!(actions(Some(owned.clone()), Some(local(1, Phase::Lost)), true), []);
    // A requested restart still starts it, and so does the destination of a move.
    let start = Action::Start { machine: ID, epoch: 1, fresh_disk: false };
    let restarted = MachineRecord { restarts: 1, ..owned.clone() };
    assert_eq!(actions(Some(restarted), Some(local(1, Phase::Lost)), true), [start]);
    owned.placement = Some(Placement { previous: previous(OTHER, 1), confirmed: false, ..placement_on(ME, 2) });
    let there = Action::Start { machine: ID, epoch: 2, fresh_disk: false };
    assert_eq!(actions(Some(owned), None, true), [there]);
}

#[test]
fn running_machine_clears_its_waiting_reason() {
    // While this node was away, failover found no other node for the machine, so the placement stayed confirmed.
    let waiting =
        MachineRecord { wait_reason: Some("its node does not answer".into()), ..record(Some(placement_on(ME, 1))) };
    assert_eq!(actions(Some(waiting.clone()), Some(local(1, Phase::Up)), true), [Action::Confirm(ID, 1)]);
    // A machine that is not running keeps its wait reason.
    assert_eq!(actions(Some(waiting.clone()), Some(local(1, Phase::Frozen)), true), [Action::Thaw(ID)]);
    let mut never = waiting.clone();
    never.spec.restart = Restart::Never;
    assert_eq!(actions(Some(never), Some(local(1, Phase::Failed)), true), []);
    assert_eq!(actions(Some(MachineRecord { wait_reason: None, ..waiting }), Some(local(1, Phase::Up)), true), []);
}

#[test]
fn exit_is_reported_until_recorded_and_only_for_its_run() {
    let (owned, exited) = (record(Some(placement_on(ME, 1))), Some(local(1, Phase::Exited(3))));
    let report = Action::RecordExit { machine: ID, epoch: 1, restarts: 0, code: 3 };
    assert_eq!(actions(Some(owned.clone()), exited, true), std::slice::from_ref(&report));
    assert_eq!(actions(Some(owned.clone()), exited, false), [report]);
    let recorded = MachineRecord { desired: Desired::Stopped, exit_code: Some(3), ..owned.clone() };
    assert_eq!(actions(Some(recorded), exited, true), []);
    // The placement is confirmed first, for clients that wait for it.
    let fresh = record(Some(Placement { confirmed: false, ..placement_on(ME, 1) }));
    assert_eq!(actions(Some(fresh), exited, true), [Action::Confirm(ID, 1)]);
    let start = |epoch| Action::Start { machine: ID, epoch, fresh_disk: false };
    assert_eq!(actions(Some(MachineRecord { restarts: 1, ..owned }), exited, true), [start(1)]);
    // No exit is reported for an older placement, or if the machine runs, restarts or cannot run.
    let again = Placement { previous: previous(OTHER, 2), ..placement_on(ME, 3) };
    assert_eq!(actions(Some(record(Some(again))), exited, true), [start(3)]);
    for phase in [Phase::Up, Phase::Frozen, Phase::Failed, Phase::Lost] {
        let decided = actions(Some(record(Some(placement_on(ME, 1)))), Some(local(1, phase)), true);
        assert!(!decided.iter().any(|action| matches!(action, Action::RecordExit { .. })), "{phase:?}");
    }
}

#[test]
fn lost_machine_backs_off_unless_deleted_or_restarted() {
    let (owned, lost, backing_off) = (record(Some(placement_on(ME, 1))), local(1, Phase::Lost), BTreeSet::from([ID]));
    let locals = BTreeMap::from([(ID, lost)]);
    let decide_for = |record: MachineRecord, waiting: &BTreeSet<MachineId>| {
        let records = BTreeMap::from([(ID, record)]);
        let input = inputs(&records, &locals, waiting, true);
        (decide(&input), super::lost_machines(&input).contains(&ID))
    };
    let start = Action::Start { machine: ID, epoch: 1, fresh_disk: false };
    assert_eq!(decide_for(owned.clone(), &backing_off), (vec![], true));
    assert_eq!(decide_for(owned.clone(), &BTreeSet::new()), (vec![start.clone()], true));
    // A deletion or a requested restart does not wait.
    let deleted = MachineRecord { desired: Desired::Deleted, ..owned.clone() };
    assert_eq!(decide_for(deleted, &backing_off), (vec![Action::Destroy(ID, 1)], false));
    assert_eq!(decide_for(MachineRecord { restarts: 1, ..owned.clone() }, &backing_off), (vec![start], true));
    let mut never = owned;
    never.spec.restart = Restart::Never;
    assert_eq!(decide_for(never, &BTreeSet::new()), (vec![], false));
}

#[test]
fn failed_machine_is_not_retried_during_backoff() {
    let after = |not_before_ms| MachineRecord { not_before_ms, ..record(Some(placement_on(ME, 1))) };
    let start = Action::Start { machine: ID, epoch: 1, fresh_disk: false };
    for here in [None, Some(local(1, Phase::Down)), Some(local(1, Phase::Failed)), Some(local(1, Phase::Lost))] {
        assert_eq!(actions(Some(after(1001)), here, true), []);
        assert_eq!(actions(Some(after(1000)), here, true), std::slice::from_ref(&start));
    }
    // The backoff also applies to a stopped machine, because adopting its disk after a move can fail.
    let mut stopped = MachineRecord { desired: Desired::Stopped, ..after(1001) };
    stopped.placement = Some(Placement { confirmed: false, ..placement_on(ME, 1) });
    assert_eq!(actions(Some(stopped.clone()), None, true), []);
    assert_eq!(actions(Some(MachineRecord { not_before_ms: 0, ..stopped }), None, true), [Action::Confirm(ID, 1)]);
    // A confirmation or a deletion does not wait.
    let fresh = MachineRecord { placement: Some(Placement { confirmed: false, ..placement_on(ME, 1) }), ..after(1001) };
    assert_eq!(actions(Some(fresh), Some(local(1, Phase::Up)), true), [Action::Confirm(ID, 1)]);
    let deleted = MachineRecord { desired: Desired::Deleted, ..after(1001) };
    assert_eq!(actions(Some(deleted), Some(local(1, Phase::Down)), true), [Action::Destroy(ID, 1)]);
    let first = |record: MachineRecord| next_retry_in(&BTreeMap::from([(ID, record)]), ME, 1000);
    assert_eq!((first(after(1250)), first(after(1000))), (Some(Duration::from_millis(250)), None));
    assert_eq!(
        first(MachineRecord { placement: Some(placement_on(OTHER, 1)), ..after(1250) }),
        None,
        "another's to try"
    );
}

#[test]
fn guest_resumes_only_after_its_own_migration() {
    let vm = |placement| {
        let mut record = record(Some(placement));
        record.spec.options.kind = fabric::model::MachineKind::Vm;
        record
    };
    let moved = |epoch| Placement {
        confirmed: false,
        needs_new_disk: false,
        previous: previous(OTHER, epoch - 1),
        ..placement_on(ME, epoch)
    };
    let (start, stop) = (|epoch| [Action::Start { machine: ID, epoch, fresh_disk: false }], [Action::Stop(ID)]);
    let (awaiting, frozen) = (local(INCOMING_EPOCH, Phase::Up), local(3, Phase::Frozen));
    assert_eq!(actions(Some(vm(moved(4))), Some(awaiting), true), start(4));
    assert_eq!(
        actions(Some(vm(Placement { needs_new_disk: true, ..moved(4) })), Some(awaiting), true),
        stop,
        "its source has died"
    );
    assert_eq!(actions(Some(vm(placement_on(OTHER, 3))), Some(awaiting), true), stop, "the move was given up");
    assert_eq!(decide_after_move(3, vm(moved(5)), frozen), start(5), "it was given back");
    assert_eq!(decide_after_move(3, vm(moved(7)), frozen), stop, "it has run elsewhere");
    assert_eq!(actions(Some(vm(moved(5))), Some(frozen), true), stop, "it was frozen by its lease, and taken over");
    assert_eq!(decide_after_move(3, record(Some(moved(5))), frozen), stop, "a container");
}
