use fabric::NodeId;
use fabric::model::{Health, MachineStatus, PastRun, StatusDetails};
use smartnode_api_types::types::Machine;
use smartnode_cluster::fixtures;

use super::*;

/// The machine `m1` on `n1`, which has not reported a status yet.
fn placed() -> One<MachineView> {
    let item = MachineView {
        record: fixtures::machine(1, Some(fixtures::placement_on(NodeId([1; 32]), 1))),
        node: Some("n1".parse().unwrap()),
        pinned_node: None,
        moving_to: None,
        image_reference: None,
        status: None,
        lacks_requirement: false,
        is_over_budget: false,
        awaits_verification: false,
    };
    One { item, staleness_ms: 0, unreachable: vec![] }
}

fn reporting(state: MachineState, exit_code: Option<i32>) -> One<MachineView> {
    let mut machine = placed();
    if state == MachineState::Exited {
        machine.item.record.exit_code = exit_code;
    }
    machine.item.status = Some(MachineStatus { exit_code, ..fixtures::status(machine.item.record.id, state) });
    machine
}

fn pending(awaited: AwaitedState, machine: &One<MachineView>) -> Option<String> {
    machine_wait_reason(awaited, machine).unwrap()
}

fn conflict(awaited: AwaitedState, machine: &One<MachineView>) -> String {
    let failure = machine_wait_reason(awaited, machine).unwrap_err();
    assert_eq!(failure.class, Class::Conflict, "{failure}");
    failure.refusal.message
}

#[test]
fn wait_continues_until_the_awaited_state() {
    let reason = pending(AwaitedState::Running, &placed());
    assert_eq!(reason.as_deref(), Some("preparing the image and disk of machine m1 on n1"));
    assert!(pending(AwaitedState::Running, &reporting(MachineState::Preparing, None)).is_some());
    let running = reporting(MachineState::Running, None);
    assert_eq!(pending(AwaitedState::Running, &running), None);
    assert_eq!(pending(AwaitedState::Stopped, &running).as_deref(), Some("machine m1 has not stopped yet"));
}

#[test]
fn exit_ends_the_wait_unless_a_restart_was_requested() {
    let mut completed = reporting(MachineState::Exited, Some(0));
    assert_eq!(pending(AwaitedState::Running, &completed), None);
    completed.item.record.restarts += 1;
    assert_eq!(pending(AwaitedState::Ready, &completed), None);

    let mut failed = reporting(MachineState::Failed, Some(3));
    assert!(conflict(AwaitedState::Running, &failed).contains("exited with code 3"));
    failed.item.record.restarts += 1;
    assert!(pending(AwaitedState::Running, &failed).is_some());

    let mut running = reporting(MachineState::Running, None);
    running.item.record.restarts += 1;
    assert_eq!(pending(AwaitedState::Running, &running).as_deref(), Some("machine m1 is about to restart"));
}

#[test]
fn wait_reports_a_failed_start_and_ends_if_a_package_is_missing() {
    let failing = |reason: &str| {
        let mut machine = placed();
        machine.item.record.failures = 3;
        machine.item.record.wait_reason = Some(reason.to_owned());
        machine.item.lacks_requirement = fabric::MissingRequirement::is_stored_in(reason);
        machine
    };
    for reason in ["failed to fetch the image", "the application wants a kernel module"] {
        assert!(pending(AwaitedState::Ready, &failing(reason)).unwrap().contains(reason));
    }
    let reason = "missing host requirement: e2fsprogs";
    assert!(conflict(AwaitedState::Ready, &failing(reason)).contains(reason));
}

#[test]
fn wait_for_readiness_follows_the_health_check() {
    let with_health = |health: Health| {
        let mut machine = reporting(MachineState::Running, None);
        machine.item.status.as_mut().unwrap().details = StatusDetails {
            ready: Some(health == Health::Healthy),
            health: Some(health),
            past_runs: vec![PastRun { exit_code: 3, ..PastRun::default() }],
            ..StatusDetails::default()
        };
        machine
    };
    assert!(pending(AwaitedState::Ready, &with_health(Health::Starting)).is_some());
    assert!(conflict(AwaitedState::Ready, &with_health(Health::Unhealthy)).contains("is failing"));
    let healthy = with_health(Health::Healthy);
    assert_eq!(pending(AwaitedState::Ready, &healthy), None);
    let status = Machine::from(healthy.item).status;
    assert_eq!((status.ready, status.past_runs[0].exit_code), (Some(true), 3));
}
