//! Tests that need the routes of all packages.

use fabric::Code;
use fabric::model::AccessRole;
use serde_json::{Value, json};
use smartnode_api::server_routes;
use smartnode_api::stub::TestServer;
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops::{self, Spec};

use crate::components::package_routes;

fn operation_name(spec: &Spec) -> String {
    format!("{} {}", spec.method, spec.path)
}

#[test]
fn every_operation_has_one_handler() {
    let mut declared: Vec<String> = ops::all().map(operation_name).collect();
    let routes = server_routes().into_iter().chain(package_routes(None));
    let mut bound: Vec<String> = routes.map(|route| operation_name(route.spec)).collect();
    declared.sort();
    bound.sort();
    assert_eq!(bound, declared);
}

thread_local! {
    static LAST_AGE_MS: std::cell::Cell<Option<u64>> = const { std::cell::Cell::new(None) };
}

/// An auditor's request with an unknown parameter changes nothing. Its response has an age whatever its status.
#[tokio::test]
async fn every_authenticated_operation_states_its_age() {
    let server = TestServer::with_routes(package_routes(None)).await;
    for spec in ops::all().filter(|spec| spec.permission.is_some()) {
        let mut client = server.tcp_client(Some("auditor-token"));
        client.on_response = Some(|_, freshness| LAST_AGE_MS.set(freshness.staleness_ms));
        let segments: Vec<&str> = spec.path.split('/').map(|it| if it.starts_with('{') { "a" } else { it }).collect();
        let path = format!("{}?unknown=1", segments.join("/"));
        let result = match spec.method {
            "GET" => client.get_stream(&path, None).await.map(drop),
            method => client.send_only(method.parse().unwrap(), &path, &json!({})).await,
        };
        assert_eq!(LAST_AGE_MS.take(), Some(4), "{}: {result:?}", operation_name(spec));
    }
}

/// Covers every role and operation through the port. Only the role check is under test.
#[tokio::test]
async fn port_denies_operations_that_the_table_does_not_allow() {
    let server = TestServer::with_routes(package_routes(None)).await;
    for role in AccessRole::ALL {
        let mut client = server.tcp_client(Some(&format!("{role}-token")));
        for spec in ops::all() {
            let streams = ["/events", "/logs", "/archive"].iter().any(|end| spec.path.ends_with(end));
            let is_allowed =
                role == AccessRole::Operator || spec.permission.as_ref().is_none_or(|rule| rule.roles.contains(&role));
            // Send only requests that should be denied, since an allowed one might stop the node or never return.
            if is_allowed || streams {
                continue;
            }
            let path = spec.path.replace("{tenant}", "acme").replace("{domain}", "a.example").replace("{node}", "n1");
            let path = path.replace("{name}", "web").replace("{id}", "0a1b2c3d4e5f6071");
            let path = path.replace("{key}", "KEY").replace("{digest}", "0a");
            let failure = match spec.method {
                "GET" => client.get::<Value>(&path).await.unwrap_err(),
                method => client.send_only(method.parse().unwrap(), &path, &json!({})).await.unwrap_err(),
            };
            let case = format!("{role}: {}", operation_name(spec));
            assert_eq!((failure.class, &failure.refusal.code), (Class::Denied, &Code::Denied), "{case}");
            assert!(failure.refusal.hint.is_some_and(|hint| hint.contains("operator")), "{case}");
        }
    }
}

/// Lists the exceptions in full, so that a new operation confirms the quorum unless it is added here.
#[tokio::test]
async fn only_the_listed_operations_pass_on_a_node_without_a_quorum() {
    let server = TestServer::with_routes(package_routes(None)).await;
    server.stub.update_state(|state| state.is_cut_off = true);
    let mut passed = Vec::new();
    for spec in ops::all().filter(|spec| spec.method != "GET") {
        let segments: Vec<&str> = spec.path.split('/').map(|it| if it.starts_with('{') { "a" } else { it }).collect();
        let result =
            server.root_client().send_only(spec.method.parse().unwrap(), &segments.join("/"), &json!({})).await;
        if !result.is_err_and(|failure| failure.refusal.code == Code::NoQuorum) {
            passed.push(operation_name(spec));
        }
    }
    let mut expected = [
        // These only read the ledger.
        "POST /v1/backup",
        "POST /v1/tenants/{tenant}/images/{name}/check",
        "POST /v1/tenants/{tenant}/machines/{name}/console",
        "POST /v1/tenants/{tenant}/machines/{name}/copy",
        "POST /v1/tenants/{tenant}/machines/{name}/exec",
        "POST /v1/tenants/{tenant}/machines/{name}/forward",
        "POST /v1/tenants/{tenant}/volumes/{name}/copy",
        "POST /v1/session",
        "DELETE /v1/session",
        "POST /v1/session/codes",
        "POST /v1/login/begin",
        // Has no caller yet, and always writes a new token.
        "POST /v1/login/finish",
        // The writes that are exempt.
        "POST /v1/self/recover",
        "POST /v1/self/stop",
        "DELETE /v1/operations/{id}",
        "DELETE /v1/disks/{id}",
        "DELETE /v1/kept-volumes/{id}",
        "PUT /v1/tenants/{tenant}/kv/{name}/value",
        "DELETE /v1/tenants/{tenant}/kv/{name}/value",
        "POST /v1/tenants/{tenant}/kv/{name}/import",
        "POST /v1/tenants/{tenant}/chunks",
        "PUT /v1/tenants/{tenant}/chunks/{digest}",
        "POST /v1/tenants/{tenant}/images/{name}/prefetch",
    ];
    passed.sort();
    expected.sort_unstable();
    assert_eq!(passed, expected);
}
