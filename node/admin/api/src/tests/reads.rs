//! Reads: options of lists, consistency, and every failure class.

use axum::http::Method;
use fabric::Code;
use fabric::model::MachineState;
use serde_json::{Value, json};

use super::sample::SampleServer;
use crate::failure::{Class, Failure};
use crate::stub::OPERATOR_TOKEN;
use crate::types::{ItemResponse, List, Problem, Secret};

const MACHINES: &str = "/v1/tenants/acme/machines";
const SECRETS: &str = "/v1/tenants/acme/secrets";

#[tokio::test]
async fn failures_map_to_problem_status_and_exit_code() {
    let server = SampleServer::new().await;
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
        (Code::NotReady, 503, 7),
        (Code::Internal, 500, 1),
    ];
    for (code, status, exit) in failures {
        server.sample.fail_next(Failure::new(code.clone(), "the words").hint("the next command"));
        let path = format!("{SECRETS}/db");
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
async fn unknown_paths_and_methods_are_refused_with_a_hint() {
    let server = SampleServer::new().await;
    let mut root = server.root_client();
    let failure = root.get::<Value>("/v1/nothing").await.unwrap_err();
    assert_eq!(failure.class, Class::NotFound);
    assert_eq!(failure.refusal.hint.as_deref(), Some("see /v1/openapi.json for the valid paths"));
    let failure = root.send_only(Method::PUT, "/v1/whoami", &json!({})).await.unwrap_err();
    assert_eq!(failure.class.http_status(), 405);
}

#[test]
fn missing_resource_has_its_list_command_as_hint() {
    for kind in ["node", "machine", "tenant"] {
        assert_eq!(Failure::not_found(kind, "none").refusal.hint, Some(format!("smartnode {kind} list")));
    }
}

#[tokio::test]
async fn list_options_are_parsed_or_name_the_invalid_one() {
    let server = SampleServer::new().await;
    let mut root = server.root_client();
    let page: List<Secret> = root.get(&format!("{SECRETS}?limit=3&cursor=a")).await.unwrap();
    assert!(page.staleness_ms == 4 && *page.unreachable == ["n3"]);
    root.get::<Value>(&format!("{MACHINES}?label=tier%3Da+b&label=tier&state=running")).await.unwrap();
    let queries = server.sample.queries.lock().unwrap().clone();
    assert_eq!((queries[0].limit, queries[0].after.as_deref()), (3, Some("a")));
    assert_eq!(queries[1].labels, [("tier".to_owned(), Some("a b".to_owned())), ("tier".to_owned(), None)]);
    assert_eq!(queries[1].state, Some(MachineState::Running));
    for bad in ["limit=0", "limit=1001", "limit=x", "state=dancing", "consistency=eventual", "colour=red"] {
        let failure = root.get::<Value>(&format!("{MACHINES}?{bad}")).await.unwrap_err();
        assert_eq!(failure.class.http_status(), 422, "{bad}");
        assert!(failure.refusal.field.is_some(), "{bad}");
    }
}

#[tokio::test]
async fn read_can_be_linearizable_and_has_an_etag() {
    let server = SampleServer::new().await;
    let path = format!("{SECRETS}/db?consistency=linearizable");
    let secret: ItemResponse<Secret> = server.root_client().get(&path).await.unwrap();
    assert_eq!((secret.item.name.as_str(), secret.staleness_ms), ("db", 4));
    assert!(server.sample.reads.lock().unwrap()[0].linearizable);
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {OPERATOR_TOKEN}\r\nConnection: close\r\n");
    let response = server.send_raw(&format!("GET {SECRETS}/db HTTP/1.1\r\n{headers}\r\n")).await;
    assert!(response.contains("etag: \"1\"\r\n"), "{response}");
}

/// A smoke test that only catches severe slowdowns. The performance target is 10,000 reads per second in a release
/// build on two cores.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_do_not_queue_behind_each_other() {
    let server = SampleServer::new().await;
    let tasks: Vec<_> = (0..8)
        .map(|_| {
            let mut client = server.root_client();
            tokio::spawn(async move {
                for _ in 0..250 {
                    client.get::<ItemResponse<Secret>>(&format!("{SECRETS}/db")).await.unwrap();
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
