//! Writing: bodies, revisions, idempotency keys, dry runs.

use axum::http::Method;
use fabric::Code;
use serde_json::{Value, json};

use crate::failure::{Class, Failure};
use crate::fake::{OPERATOR_TOKEN, TestServer, name};
use crate::types::{Machine, Network, NewTokenResponse};

const MACHINES: &str = "/v1/tenants/acme/machines";

async fn post(server: &TestServer, path: &str, headers: &str, body: &str) -> (u16, String, Value) {
    let length = body.len();
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {OPERATOR_TOKEN}\r\nConnection: close\r\n\
         Content-Length: {length}\r\n{headers}\r\n{body}"
    );
    let response = server.send_raw(&request).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_lowercase(), serde_json::from_str(body).unwrap_or(Value::Null))
}

fn create_body(machine: &str) -> Value {
    json!({"name": machine, "spec": {"image": "http"}})
}

#[tokio::test]
async fn created_machine_has_defaults_and_a_placement() {
    let server = TestServer::new().await;
    let (status, head, machine) = post(&server, MACHINES, "", &create_body("web").to_string()).await;
    assert_eq!(status, 201);
    assert!(head.contains("etag: \"1\""), "{head}");
    assert_eq!(machine["spec"]["cpu_millis"], 100);
    assert_eq!(machine["placement"]["node"], "n1");
    assert_eq!(machine["status"]["state"], "unknown");
    let pinned = json!({"name": "tied", "spec": {"image": "http", "node": "n1"}});
    let created: Machine = server.root_client().send(Method::POST, MACHINES, &pinned).await.unwrap();
    assert_eq!(created.spec.node.as_deref(), Some("n1"));
}

#[tokio::test]
async fn network_is_created_read_and_given_firewall_rules() {
    let (server, path) = (TestServer::new().await, "/v1/tenants/acme/networks");
    let body = json!({"name": "lan", "subnets": ["10.0.0.0/24", "fd00::/64"], "firewall": ["deny in icmp"]});
    let created: Network = server.root_client().send(Method::POST, path, &body).await.unwrap();
    assert_eq!((created.vni, created.mtu, created.firewall), (7, None, vec!["deny in icmp from any".to_owned()]));
    let fetched: Network = server.root_client().get(&format!("{path}/lan")).await.unwrap();
    assert_eq!((fetched.subnets, fetched.members[0].machine.as_str()), (created.subnets, "web"));
    let rules = json!({"rules": ["allow in tcp 80 from any", "deny in any"]});
    let updated: Network =
        server.root_client().send(Method::PUT, &format!("{path}/lan/firewall"), &rules).await.unwrap();
    assert_eq!(updated.firewall.len(), 2);
    server.root_client().send_only(Method::POST, path, &json!({"name": "any"})).await.expect("a free subnet is chosen");
    let cases = [
        (json!({"name": "lan", "subnets": ["10.0.0.1/24"]}), "subnets"),
        (json!({"name": "lan", "subnets": ["10.0.0.0/24", "10.1.0.0/24"]}), "subnets"),
        (json!({"name": "lan", "subnets": ["127.0.0.0/8"]}), "subnets"),
        (json!({"name": "lan", "subnets": ["10.0.0.0/24"], "mtu": 10}), "mtu"),
        (json!({"name": "lan", "subnets": ["10.0.0.0/24"], "firewall": ["permit all"]}), "firewall"),
    ];
    for (body, field) in cases {
        let (_, _, problem) = post(&server, path, "", &body.to_string()).await;
        assert_eq!((&problem["code"], &problem["field"]), (&json!(Code::Invalid), &json!(field)), "{body}");
    }
    let attached =
        json!({"name": "web", "spec": {"image": "http", "networks": [{"network": "lan", "addresses": ["10.0.0.7"]}]}});
    let created: Machine = server.root_client().send(Method::POST, MACHINES, &attached).await.unwrap();
    assert_eq!(created.spec.networks[0].addresses, ["10.0.0.7"]);
}

#[tokio::test]
async fn invalid_body_error_names_the_field() {
    let server = TestServer::new().await;
    let long = "x".repeat(64);
    let cases = [
        (json!({"name": "web", "spec": {"image": "i", "colour": "red"}}), "colour", Code::UnknownField),
        (json!({"name": "web", "spec": {"image": "i"}, "colour": 1}), "colour", Code::UnknownField),
        (json!({"name": "web", "spec": {}}), "image", Code::Invalid),
        (json!({"name": "Web!", "spec": {"image": "i"}}), "name", Code::Invalid),
        (json!({"name": long, "spec": {"image": "i"}}), "name", Code::Invalid),
        (json!({"name": "web", "spec": {"image": "i", "memory_bytes": 1}}), "memory_bytes", Code::Invalid),
        (json!({"name": "web", "spec": {"image": "i", "cpu_millis": 0}}), "cpu_millis", Code::Invalid),
        (json!({"name": "web", "spec": {"image": "i", "command": vec!["x"; 300]}}), "command", Code::Invalid),
        (json!({"name": "web", "spec": {"image": "i", "labels": {"a b": "c"}}}), "labels", Code::Invalid),
        (json!({"name": "web", "spec": {"image": "i", "node": "n9"}}), "node", Code::NotFound),
        (json!({"name": "web", "desired": "deleted", "spec": {"image": "i"}}), "desired", Code::Invalid),
    ];
    for (body, field, code) in cases {
        let (status, _, problem) = post(&server, MACHINES, "", &body.to_string()).await;
        assert_eq!(problem["field"], field, "{body} gave {problem}");
        assert_eq!(
            (problem["code"].as_str(), status),
            (Some(code.as_str()), if code == Code::NotFound { 404 } else { 422 })
        );
        assert!(problem["detail"].as_str().unwrap().len() < 400);
    }
    for broken in ["{", "[]", "\u{0}", "{\"name\": 1}"] {
        let (status, _, problem) = post(&server, MACHINES, "", broken).await;
        assert_eq!((status, problem["code"].as_str()), (422, Some(Code::Invalid.as_str())), "{broken}");
    }
    assert!(server.fake.state.lock().unwrap().machines.is_empty());
}

#[tokio::test]
async fn repeated_idempotency_key_does_not_repeat_the_write() {
    let server = TestServer::new().await;
    let key = "Idempotency-Key: abc\r\n";
    let (first, _, created) = post(&server, MACHINES, key, &create_body("web").to_string()).await;
    let (second, _, same) = post(&server, MACHINES, key, &create_body("web").to_string()).await;
    assert_eq!((first, second, &created["id"]), (201, 201, &same["id"]));
    let (other, _, problem) =
        post(&server, MACHINES, "Idempotency-Key: abd\r\n", &create_body("web").to_string()).await;
    assert_eq!((other, problem["code"].as_str()), (409, Some(Code::Exists.as_str())));
    // Keys are scoped to the path.
    post(&server, &format!("{MACHINES}/web/stop"), key, "").await;
    let keys: Vec<_> = server.fake.state.lock().unwrap().writes.iter().map(|write| write.idempotency).collect();
    assert!(keys[0].is_some() && keys[0] == keys[1] && keys[0] != keys[2] && keys[0] != keys[3]);
    let long = format!("Idempotency-Key: {}\r\n", "x".repeat(300));
    assert_eq!(post(&server, MACHINES, &long, &create_body("x").to_string()).await.0, 422);
    // The client sends a key with every write.
    let _: Machine =
        server.root_client().send(Method::POST, &format!("{MACHINES}/web/start"), &json!({})).await.unwrap();
    assert!(server.fake.state.lock().unwrap().writes.last().unwrap().idempotency.is_some());
}

#[tokio::test]
async fn a_write_against_an_old_revision_is_refused() {
    let server = TestServer::new().await;
    server.fake.add_machine("web");
    let path = format!("{MACHINES}/web/stop");
    assert_eq!(post(&server, &path, "If-Match: \"1\"\r\n", "").await.0, 200);
    let (status, _, problem) = post(&server, &path, "If-Match: \"1\"\r\n", "").await;
    assert_eq!((status, problem["code"].as_str()), (412, Some(Code::Revision.as_str())));
    assert_eq!(post(&server, &path, "If-Match: *\r\n", "").await.0, 200);
    assert_eq!(post(&server, &path, "If-Match: W/\"x\"\r\n", "").await.0, 422);
}

#[tokio::test]
async fn a_dry_run_changes_nothing() {
    let server = TestServer::new().await;
    let (status, _, machine) =
        post(&server, &format!("{MACHINES}?dry_run=true"), "", &create_body("web").to_string()).await;
    assert_eq!((status, machine["name"].as_str()), (200, Some("web")));
    assert!(server.fake.state.lock().unwrap().machines.is_empty());
    server.fake.add_machine("web");
    let mut root = server.root_client();
    root.send_only(Method::DELETE, &format!("{MACHINES}/web?dry_run=true"), &json!({})).await.unwrap();
    assert!(server.fake.state.lock().unwrap().machines.contains_key(&name("web")));
    root.send_only(Method::POST, "/v1/self/stop?dry_run=true", &json!({})).await.unwrap();
    assert!(!server.fake.state.lock().unwrap().stopped);
    root.send_only(Method::POST, "/v1/self/stop", &json!({})).await.unwrap();
    assert!(server.fake.state.lock().unwrap().stopped);
}

#[tokio::test]
async fn join_token_response_includes_the_join_command() {
    let server = TestServer::new().await;
    let mut root = server.root_client();
    let body = json!({"role": "worker", "uses": 3});
    let created: NewTokenResponse = root.send(Method::POST, "/v1/tokens", &body).await.unwrap();
    assert_eq!(created.join, "smartnode join 10.0.0.1:7420 10.0.0.2:7420 --token sn1-secret");
    for bad in [json!({"uses": 0}), json!({"ttl_ms": 1}), json!({"ttl_ms": 1u64 << 50}), json!({"role": "king"})] {
        let failure = root.send_only(Method::POST, "/v1/tokens", &bad).await.unwrap_err();
        assert_eq!(failure.class, Class::Invalid, "{bad}");
    }
    let failure = root.send_only(Method::DELETE, "/v1/tokens/zz", &json!({})).await.unwrap_err();
    assert_eq!(failure.class, Class::Invalid);
}

#[tokio::test]
async fn node_in_use_is_removed_only_with_force() {
    let server = TestServer::new().await;
    let mut root = server.root_client();
    let failure = root.send_only(Method::DELETE, "/v1/nodes/n1", &json!({})).await.unwrap_err();
    assert_eq!((failure.class, failure.class.exit_code()), (Class::Conflict, 5));
    assert_eq!(failure.refusal.hint.as_deref(), Some("smartnode node drain n1"));
    root.send_only(Method::DELETE, "/v1/nodes/n1?force=true", &json!({})).await.unwrap();
}

#[tokio::test]
async fn timeout_is_distinguished_from_rejection() {
    let server = TestServer::new().await;
    server.fake.fail_next(Failure::timeout("the ledger", fabric::limits::WRITE_TIMEOUT));
    let failure = server.root_client().send_only(Method::POST, MACHINES, &create_body("web")).await.unwrap_err();
    assert_eq!((failure.class, failure.class.exit_code()), (Class::Timeout, 6));
    assert!(failure.refusal.hint.unwrap().contains("may have succeeded"));
}
