use fabric::{Code, OperationId, Refusal};
use raft_store::command::{DeploymentKey, DeploymentKind, DeploymentResult, Executor};
use raft_store::state::{DeploymentRecord, DeploymentRequest};

use super::*;

/// The alerts of a project with these finished requests, each given by its kind and error code.
fn project_alerts(history: &[(&str, Option<&'static str>)]) -> Vec<String> {
    let (mut ledger, observed) = cluster();
    let requests = history.iter().zip(1_u8..).map(|(&(kind, code), number)| DeploymentRequest {
        id: OperationId([number; 16]),
        kind: kind.to_owned(),
        version: 2,
        is_removal: false,
        task: vec![],
        executor: Executor { node: node(1), token: 1 },
        completed_steps: BTreeSet::new(),
        started_ms: NOW,
        changed_ms: NOW,
        result: Some(DeploymentResult {
            notes: vec![],
            error: code.map(|code| Refusal::new(Code::from(code), "no luck\n  log")),
        }),
    });
    let key = DeploymentKey { tenant: "default".parse().unwrap(), kind: DeploymentKind::Project, name: "shop".into() };
    let requests = requests.collect();
    let record = DeploymentRecord { key, versions: vec![], requests, staged: None, changed_ms: NOW, revision: 1 };
    ledger.deployments.insert(record.key.clone(), Arc::new(record));
    alert_lines(&ledger, &observed)
}

#[test]
fn failed_release_is_reported_until_a_deployment_succeeds() {
    let (failed, cancelled) = (("up", Some("conflict")), ("up", Some("cancelled")));
    let expected =
        "project default/shop: deployment of version 2 failed: no luck -> smartnode --tenant default projects shop";
    assert_eq!(project_alerts(&[("up", None), failed, cancelled]), [expected]);
    assert_eq!(project_alerts(&[("up", None), ("monitor", failed.1)]), [expected]);
    assert_eq!(project_alerts(&[failed, ("up", None), ("monitor", cancelled.1)]), [expected]);
    for history in
        [[failed, ("up", None)], [failed, ("monitor", None)], [failed, ("down", None)], [("up", None), cancelled]]
    {
        assert!(project_alerts(&history).is_empty(), "{history:?}");
    }
}

#[test]
fn alert_keeps_the_exit_reason_after_a_restart() {
    let (mut ledger, mut observed) = cluster();
    let id = place_machine(&mut ledger, 1, 1);
    machine_mut(&mut ledger, id).spec.resources.burst_memory_bytes = Some(128 << 20);
    let mut status = fixtures::status(id, MachineState::Running);
    (status.exit_code, status.restarts, status.started_ms) = (Some(137), 3, Some(NOW - 5_000));
    (status.memory_bytes, status.details.last_exit) = (100 << 20, Some("out of memory".into()));
    observed.machines.insert(id, status);
    let line = only_alert(&ledger, &observed);
    assert!(line.contains("out of memory; restarted 5.0s ago; 3 restarts; memory 100 MiB/128 MiB"), "{line}");
}

fn alert_codes(ledger: &State, observed: &Observed) -> Vec<&'static str> {
    evaluate(ledger, observed, NOW).alerts.iter().map(|alert| alert.code).collect()
}

#[test]
fn service_is_down_once_no_machine_serves() {
    let (mut ledger, mut observed) = cluster();
    let ids = [1, 2].map(|number| place_machine(&mut ledger, number, number));
    add_service(&mut ledger, ServiceSpec { replicas: 2, ..ServiceSpec::new(shell_spec()) }, &ids);
    let crashed =
        |id, state| MachineStatus { exit_code: Some(1), started_ms: Some(NOW), ..fixtures::status(id, state) };
    observed.machines.insert(ids[0], crashed(ids[0], MachineState::Restarting));
    observed.machines.insert(ids[1], crashed(ids[1], MachineState::Running));
    assert_eq!(alert_codes(&ledger, &observed), ["machines"]);
    observed.machines.insert(ids[1], crashed(ids[1], MachineState::Restarting));
    assert_eq!(alert_codes(&ledger, &observed), ["machines", "service-down"]);
}

#[test]
fn spread_is_not_checked_while_machines_are_replaced() {
    for (replicas, expected) in [(3, true), (2, false)] {
        let (mut ledger, _) = cluster();
        let ids = [(1, 1), (2, 1), (3, 2)].map(|(number, on)| place_machine(&mut ledger, number, on));
        add_service(&mut ledger, ServiceSpec { replicas, ..ServiceSpec::new(shell_spec()) }, &ids);
        let service = ledger.services.values().next().unwrap();
        assert_eq!(crate::alerts::placement::is_crowded(&ledger, service), expected);
    }
}
