//! Reads: lists, pagination, every failure class, and long polling.

use axum::http::Method;
use fabric::Code;
use fabric::model::MachineState;
use serde_json::{Value, json};

use crate::backend::{OperationState, Read};
use crate::failure::{Class, Failure};
use crate::fake::{OPERATOR_TOKEN, TestServer, name};
use crate::types::{ItemResponse, List, Machine, Node, Operation, Problem, Status};

const MACHINES: &str = "/v1/tenants/acme/machines";

#[tokio::test]
async fn failures_map_to_problem_status_and_exit_code() {
    let server = TestServer::new().await;
    server.fake.add_machine("web");
    let failures = [
        (Code::NotFound, 404, 3),
        (Code::Denied, 403, 4),
        (Code::Exists, 409, 5),
        (Code::InUse, 409, 5),
        (Code::Capacity, 409, 5),
        (Code::Quota, 409, 5),
        (Code::Revision, 412, 5),
        (Code::Invalid, 422, 1),
        (Code::Timeout, 504, 6),
        (Code::NoLeader, 503, 7),
        (Code::Unreachable, 503, 7),
        (Code::Internal, 500, 1),
    ];
    for (code, status, exit) in failures {
        server.fake.fail_next(Failure::new(code.clone(), "the words").hint("the next command"));
        let path = format!("{MACHINES}/web");
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {OPERATOR_TOKEN}\r\nConnection: close\r\n\r\n"
        );
        let response = server.send_raw(&request).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{code}: {response}");
        assert!(response.contains("content-type: application/problem+json"), "{response}");
        let body = response.split("\r\n\r\n").nth(1).unwrap();
        let problem: Problem = serde_json::from_str(body).unwrap();
        assert_eq!((&problem.code, problem.detail.as_str(), problem.status), (&code, "the words", status));
        let failure = Failure::from(problem);
        assert_eq!(failure.class.exit_code(), exit, "{code}");
        assert_eq!(failure.refusal.hint.as_deref(), Some("the next command"));
    }
}

#[tokio::test]
async fn missing_resources_return_not_found_with_a_hint() {
    let server = TestServer::new().await;
    let mut root = server.root_client();
    for (path, hint) in [
        ("/v1/nodes/n9", "smartnode node list"),
        ("/v1/tenants/acme/machines/none", "smartnode machine list"),
        ("/v1/tenants/none", "smartnode tenant list"),
        ("/v1/nothing", "see /v1/openapi.json for the valid paths"),
    ] {
        let failure = root.get::<Value>(path).await.unwrap_err();
        assert_eq!((failure.class, failure.refusal.hint.as_deref()), (Class::NotFound, Some(hint)), "{path}");
    }
    let failure = root.send_only(Method::PUT, "/v1/status", &json!({})).await.unwrap_err();
    assert_eq!(failure.class.http_status(), 405);
}

#[tokio::test]
async fn list_pages_have_no_gaps() {
    let server = TestServer::new().await;
    for index in 0..7 {
        server.fake.add_machine(&format!("m{index}"));
    }
    let mut root = server.root_client();
    let (mut names, mut cursor) = (vec![], String::new());
    loop {
        let page: List<Machine> = root.get(&format!("{MACHINES}?limit=3{cursor}")).await.unwrap();
        assert!(page.items.len() <= 3 && page.staleness_ms == 4 && *page.unreachable == ["n3"]);
        names.extend(page.items.into_iter().map(|machine| machine.name));
        match page.next_cursor {
            Some(next) => cursor = format!("&cursor={next}"),
            None => break,
        }
    }
    assert_eq!(names, ["m0", "m1", "m2", "m3", "m4", "m5", "m6"]);
    server.fake.update_state(|state| {
        let record = state.machines.get_mut(&name("m3")).unwrap();
        record.spec.labels.insert("tier".into(), "a b".into());
    });
    server.fake.set_status("m3", MachineState::Running, None);
    let path = format!("{MACHINES}?label=tier%3Da+b&label=tier&state=running");
    let found: List<Machine> = root.get(&path).await.unwrap();
    assert_eq!(found.items.len(), 1);
    for bad in ["limit=0", "limit=1001", "limit=x", "state=dancing", "consistency=eventual", "colour=red"] {
        let failure = root.get::<Value>(&format!("{MACHINES}?{bad}")).await.unwrap_err();
        assert_eq!(failure.class.http_status(), 422, "{bad}");
        assert!(failure.refusal.field.is_some(), "{bad}");
    }
}

#[tokio::test]
async fn read_can_be_linearizable_and_has_an_etag() {
    let server = TestServer::new().await;
    server.fake.add_machine("web");
    let path = format!("{MACHINES}/web?consistency=linearizable");
    let machine: ItemResponse<Machine> = server.root_client().get(&path).await.unwrap();
    assert_eq!((machine.item.name.as_str(), machine.staleness_ms), ("web", 4));
    let last: Read = server.fake.state.lock().unwrap().reads.last().cloned().unwrap();
    assert!(last.linearizable);
    let request = format!(
        "GET {MACHINES}/web HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {OPERATOR_TOKEN}\r\nConnection: close\r\n\r\n"
    );
    assert!(server.send_raw(&request).await.contains("etag: \"1\"\r\n"));
    let node: ItemResponse<Node> = server.root_client().get("/v1/nodes/n2").await.unwrap();
    assert_eq!((node.item.name.as_str(), node.item.revision), ("n2", 3));
}

#[tokio::test]
async fn wait_reports_a_failed_start_and_ends_if_a_package_is_missing() {
    let server = TestServer::new().await;
    server.fake.add_machine("web");
    for (failures, reason, class) in [
        (3, "failed to fetch the image", Class::Timeout),
        (3, "the application wants a kernel module", Class::Timeout),
        (1, "missing host requirement: e2fsprogs", Class::Conflict),
    ] {
        server.fake.update_state(|state| {
            let record = state.machines.get_mut(&name("web")).unwrap();
            (record.failures, record.wait_reason) = (failures, Some(reason.to_owned()));
        });
        let path = format!("{MACHINES}/web?wait=ready&timeout_ms=1");
        let failure = server.root_client().get::<Value>(&path).await.unwrap_err();
        assert!(failure.class == class && failure.refusal.message.contains(reason), "{failure}");
    }
}

#[tokio::test]
async fn a_request_may_wait_for_a_state() {
    let server = TestServer::new().await;
    server.fake.add_machine("web");
    let mut client = server.root_client();
    let timed_out = client.get::<Value>(&format!("{MACHINES}/web?wait=running&timeout_ms=1")).await.unwrap_err();
    assert!(timed_out.refusal.message.contains("preparing the image and disk of machine web on n1"), "{timed_out}");
    let waiter = tokio::spawn(async move {
        client.get_optional::<ItemResponse<Machine>>(&format!("{MACHINES}/web?wait=running&timeout_ms=20000")).await
    });
    tokio::task::yield_now().await;
    server.fake.set_status("web", MachineState::Preparing, None);
    server.fake.set_status("web", MachineState::Running, None);
    assert_eq!(waiter.await.unwrap().unwrap().unwrap().item.status.pid, Some(7));

    let mut root = server.root_client();
    let path = format!("{MACHINES}/web?wait=stopped&timeout_ms=1");
    let failure = root.get::<Value>(&path).await.unwrap_err();
    assert_eq!((failure.class.http_status(), failure.class.exit_code()), (504, 6));
    assert!(failure.refusal.message.contains("machine web has not stopped yet"), "{failure}");

    server.fake.set_status("web", MachineState::Exited, Some(0));
    let done: ItemResponse<Machine> = root.get(&format!("{MACHINES}/web?wait=running")).await.unwrap();
    assert_eq!(done.item.status.exit_code, Some(0), "it has run");
    server.fake.set_status("web", MachineState::Failed, Some(3));
    let failure = root.get::<Value>(&format!("{MACHINES}/web?wait=running")).await.unwrap_err();
    assert_eq!(failure.class, Class::Conflict, "what will not get there by itself is not waited for");
    assert!(failure.refusal.message.contains("exited with code 3"), "{failure}");
    server.fake.update_state(|state| state.machines.values_mut().for_each(|record| record.restarts += 1));
    let failure = root.get::<Value>(&format!("{MACHINES}/web?wait=running&timeout_ms=1")).await.unwrap_err();
    assert_eq!(failure.class.http_status(), 504, "another run was asked for since");
    server.fake.set_status("web", MachineState::Running, None);
    let failure = root.get::<Value>(&format!("{MACHINES}/web?wait=running&timeout_ms=1")).await.unwrap_err();
    assert!(failure.refusal.message.contains("about to restart"), "{failure}");

    root.send_only(Method::DELETE, &format!("{MACHINES}/web"), &json!({})).await.unwrap();
    let gone = root.get_optional::<ItemResponse<Machine>>(&format!("{MACHINES}/web?wait=gone")).await.unwrap();
    assert!(gone.is_none());
}

#[tokio::test]
async fn status_reports_and_waits_for_fault_tolerance() {
    let server = TestServer::new().await;
    let status: Status = server.root_client().get("/v1/status").await.unwrap();
    assert_eq!(status.summary, "losing n1 stops writes: add two nodes");
    let mut client = server.root_client();
    let waiter = tokio::spawn(async move { client.get::<Status>("/v1/status?wait_tolerance=1").await });
    tokio::task::yield_now().await;
    server.fake.update_state(|state| state.fault_tolerance = 1);
    assert_eq!(waiter.await.unwrap().unwrap().tolerance, 1);
}

#[tokio::test]
async fn request_can_wait_for_an_operation_to_finish() {
    let server = TestServer::new().await;
    server.fake.add_machine("web");
    let mut root = server.root_client();
    let operation: Operation = root.send(Method::POST, &format!("{MACHINES}/web/move"), &json!({})).await.unwrap();
    assert_eq!((operation.kind.as_str(), operation.phase.as_str(), operation.progress_permille), ("move", "sync", 500));
    let path = format!("/v1/operations/{}", operation.id);
    let timed_out = root.get::<Operation>(&format!("{path}?wait=done&timeout_ms=1")).await.unwrap_err();
    assert_eq!(timed_out.class, Class::Timeout);
    let mut client = server.root_client();
    let waiter = tokio::spawn(async move { client.get::<Operation>(&format!("{path}?wait=done")).await });
    tokio::task::yield_now().await;
    server.fake.update_state(|state| state.operation.as_mut().unwrap().state = OperationState::Done);
    assert_eq!(waiter.await.unwrap().unwrap().state, crate::types::OperationState::Done);
    let listed: List<Operation> = root.get("/v1/operations").await.unwrap();
    assert_eq!(listed.items.len(), 1);
}

#[tokio::test]
async fn readyz_reports_why_the_node_is_not_ready() {
    let server = TestServer::new().await;
    assert_eq!(server.tcp_client(None).get_text("/readyz").await.unwrap(), "ready\n");
    server.fake.fail_next(Failure::new(Code::NotReady, "waiting for a leader"));
    let failure = server.tcp_client(None).get_text("/readyz").await.unwrap_err();
    assert_eq!((failure.class.http_status(), failure.refusal.message.as_str()), (503, "waiting for a leader"));
}

/// A smoke test that only catches severe slowdowns. The performance target is 10,000 reads per second in a release
/// build on two cores.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_do_not_queue_behind_each_other() {
    let server = TestServer::new().await;
    server.fake.add_machine("web");
    let tasks: Vec<_> = (0..8)
        .map(|_| {
            let mut client = server.root_client();
            tokio::spawn(async move {
                for _ in 0..250 {
                    client.get::<ItemResponse<Machine>>(&format!("{MACHINES}/web")).await.unwrap();
                }
            })
        })
        .collect();
    let all = async {
        for task in tasks {
            task.await.unwrap();
        }
    };
    tokio::time::timeout(fabric::testing::deadline(), all).await.expect("2,000 reads timed out");
}
