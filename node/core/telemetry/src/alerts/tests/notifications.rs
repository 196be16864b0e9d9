use fabric::model::{EpochOrigin, VolumePrimary};

use super::*;
use crate::alerts::transitions::Transitions;
use crate::outbox::alerts::AlertEvent;

/// A test leader whose alert notifications are committed immediately.
struct Leader {
    ledger: State,
    observed: Observed,
    transitions: Transitions,
    seconds: u64,
}

impl Leader {
    fn new() -> Self {
        let (ledger, observed) = cluster();
        Leader { ledger, observed, transitions: Transitions::default(), seconds: 0 }
    }

    fn view(&mut self) -> &mut NodeView {
        self.observed.nodes.get_mut(&node(1)).unwrap()
    }

    /// Keeps only what a successor reads from the store.
    fn replace(&mut self) {
        self.transitions = Transitions::resume(self.transitions.timers());
    }

    fn run_with(&mut self, liveness: Liveness, seconds: u64) -> String {
        self.view().liveness = liveness;
        self.run(seconds).join(" ")
    }

    /// Node `n1` has failed twice, with a change of leader in between, and is still down.
    fn with_flapping_node() -> Self {
        let mut leader = Leader::new();
        assert_eq!(leader.run_with(Liveness::Down, 30), "+node-down");
        assert_eq!(leader.run_with(Liveness::Alive, 30), "-healthy again");
        leader.replace();
        assert_eq!(leader.run_with(Liveness::Down, 30), "+node-down");
        leader
    }

    /// Advances time. Returns `+CODE` for each alert that fires, and `-REASON` for each that resolves.
    fn run(&mut self, seconds: u64) -> Vec<String> {
        let mut sent = Vec::new();
        for _ in 0..seconds {
            self.seconds += 1;
            let now = (Duration::from_secs(self.seconds), NOW + self.seconds * 1_000);
            let alerts = evaluate(&self.ledger, &self.observed, now.1).alerts;
            for event in self.transitions.due(&self.ledger, &self.observed, &alerts, now) {
                self.transitions.committed(&event, now.0);
                sent.push(match event.is_firing {
                    true => format!("+{}", event.update.key.code),
                    false => format!("-{}", event.update.reason.split(" after ").next().unwrap()),
                });
                let replaces = self.observed.reported.latest_ids(&event.update.key);
                self.observed.reported.add(AlertEvent { replaces, stamp_ms: now.1, ..event });
            }
        }
        sent
    }
}

#[test]
fn dead_node_alert_stays_open_after_leader_change() {
    let mut leader = Leader::new();
    leader.view().condition.clock_ahead_ms = Some(9_000);
    assert!(leader.run(3).is_empty());
    assert_eq!(leader.run(3), ["+clock"]);
    (leader.view().liveness, leader.view().condition) = (Liveness::Down, NodeCondition::default());
    assert_eq!(leader.run(400), ["+node-down"]);
    leader.transitions = Transitions::default();
    assert!(leader.run(400).is_empty());
    leader.view().liveness = Liveness::Alive;
    assert_eq!(leader.run(30), ["-healthy again"; 2]);
}

#[test]
fn flapping_alert_resolves_on_time_despite_leader_changes() {
    let mut leader = Leader::with_flapping_node();
    for _ in 0..5 {
        leader.replace();
        assert_eq!(leader.run_with(Liveness::Alive, 60), "");
    }
    assert_eq!(leader.run(1), ["-healthy again"]);
}

#[test]
fn new_leader_observes_before_it_trusts_an_expired_timer() {
    let mut leader = Leader::with_flapping_node();
    assert_eq!(leader.run_with(Liveness::Alive, 30), "");
    leader.seconds += 600;
    leader.replace();
    assert!(leader.run(10).is_empty());
    assert_eq!(leader.run(1), ["-healthy again"]);
}

#[test]
fn problem_that_returns_while_its_alert_is_open_fires_once_more() {
    let mut leader = Leader::with_flapping_node();
    assert_eq!(leader.run_with(Liveness::Alive, 240), "");
    assert_eq!(leader.run_with(Liveness::Suspect, 5), "");
    leader.replace();
    assert_eq!(leader.run_with(Liveness::Down, 5), "+node-down");
    leader.replace();
    assert!(leader.run(900).is_empty());
    assert_eq!(leader.run_with(Liveness::Alive, 301), "-healthy again");
}

#[test]
fn rapid_flapping_fires_again_only_once_the_problem_stays() {
    let mut leader = Leader::with_flapping_node();
    for liveness in [Liveness::Alive, Liveness::Down].repeat(20) {
        assert_eq!(leader.run_with(liveness, 30), "");
    }
    assert_eq!(leader.run(900), ["+node-down"]);
}

#[test]
fn standby_retained_stays_open_while_its_data_is_not_listed() {
    let mut leader = Leader::new();
    let (origin, since_ms) = (EpochOrigin::Empty, NOW - MINUTE);
    let primary =
        VolumePrimary { node: node(1), epoch: 1, origin, previous_node: None, settled: true, lost: false, since_ms };
    let volume = fixtures::volume("data", Some(primary));
    leader.observed.retained_checkpoints.insert(volume.id, (VolumeId([9; 16]), since_ms));
    leader.ledger.volumes.insert(volume.id, volume);
    leader.ledger.rebuild_index();
    let reason = |leader: &Leader| {
        let mut alerts = evaluate(&leader.ledger, &leader.observed, NOW).alerts;
        alerts.retain(|alert| alert.code == "standby-retained");
        assert_eq!(alerts.len(), 1, "{alerts:?}");
        assert_eq!(alerts[0].since_ms, Some(since_ms), "an acknowledgement refers to this time");
        alerts.remove(0).reason
    };
    assert!(leader.run(9).contains(&"+standby-retained".to_owned()));
    assert!(reason(&leader).contains("they are in retained volume"));

    leader.observed.retained_checkpoints.clear();
    leader.view().liveness = Liveness::Down;
    leader.run(60);
    assert!(reason(&leader).ends_with("while n1 is down"));
    leader.view().liveness = Liveness::Alive;
    leader.run(60);
    assert!(reason(&leader).ends_with("evicted"));
}

#[test]
fn removed_node_is_not_called_healthy() {
    let mut leader = Leader::new();
    leader.view().liveness = Liveness::Down;
    assert_eq!(leader.run(9), ["+node-down"]);
    leader.ledger.nodes.remove(&node(1));
    assert_eq!(leader.run(1), ["-removed"]);
}

#[test]
fn flapping_check_and_exit_loop_are_damped() {
    let id = place_machine(&mut State::default(), 1, 1);
    let healthy = fixtures::status(id, MachineState::Running);
    let mut unhealthy = healthy.clone();
    unhealthy.details.health = Some(Health::Unhealthy);
    let exited = MachineStatus { exit_code: Some(0), ..fixtures::status(id, MachineState::Restarting) };
    for (failing, period, messages) in [(&unhealthy, 20, 1), (&exited, 20, 1), (&unhealthy, 200, 3)] {
        let (mut leader, mut sent) = (Leader::new(), Vec::new());
        place_machine(&mut leader.ledger, 1, 1);
        leader.ledger.rebuild_index();
        for status in [failing, &healthy].repeat(8) {
            leader.observed.machines.insert(id, status.clone());
            sent.extend(leader.run(period));
        }
        assert_eq!(sent.len(), messages, "{sent:?}");
        assert_eq!(leader.run(300), ["-healthy again"]);
    }
}

#[test]
fn alert_that_one_side_of_a_partition_resolved_is_settled_once() {
    for (clock_ahead_ms, expected) in [(Some(9_000), "+clock"), (None, "-healthy again")] {
        let mut leader = Leader::new();
        leader.view().condition.clock_ahead_ms = Some(9_000);
        assert_eq!(leader.run(9), ["+clock"]);
        let open = leader.observed.reported.open().next().unwrap().clone();
        leader.observed.reported.add(AlertEvent { is_firing: false, ..open });
        leader.view().condition.clock_ahead_ms = clock_ahead_ms;
        assert_eq!(leader.run(30), [expected]);
    }
}

#[test]
fn minority_reports_unreachable_nodes_but_not_their_machines() {
    let mut leader = Leader::new();
    place_machine(&mut leader.ledger, 1, 1);
    (leader.view().liveness, leader.observed.is_partitioned) = (Liveness::Down, true);
    assert_eq!(leader.run(9), ["+node-down"]);
    assert_eq!(leader.observed.reported.open().next().unwrap().update.key.kind, "node");
}

#[test]
fn each_failover_is_notified_while_an_earlier_loss_is_unacknowledged() {
    use fabric::model::{EpochOrigin, VolumeLoss, VolumePrimary};
    let (mut leader, from, to) = (Leader::new(), node(2), node(1));
    let origin = EpochOrigin::Epoch(2);
    let primary =
        VolumePrimary { node: to, epoch: 3, origin, previous_node: None, settled: true, lost: false, since_ms: 0 };
    let mut volume = smartnode_cluster::fixtures::volume("data", Some(primary));
    for (epoch, expected) in [(1, "+writes-lost"), (2, "-superseded by a later failover +writes-lost")] {
        let at_ms = NOW + leader.seconds * 1_000;
        let (synced_ms, until_ms, is_accepted, is_acknowledged) = (at_ms - 9_000, at_ms, false, false);
        volume.options.losses.push(VolumeLoss {
            epoch,
            from,
            to,
            synced_ms,
            until_ms,
            at_ms,
            is_accepted,
            is_acknowledged,
            retained: None,
        });
        leader.ledger.volumes.insert(volume.id, volume.clone());
        leader.ledger.rebuild_index();
        assert_eq!(leader.run(60).join(" "), expected);
    }
}
