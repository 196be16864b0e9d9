//! The headers that state a response's age and what is missing.

use super::sample::SampleServer;
use crate::stub::{OPERATOR_TOKEN, TENANT_TOKEN};

/// The status line and the headers of a response.
async fn head(server: &SampleServer, line: &str, token: &str) -> String {
    let headers = format!("Host: localhost\r\nConnection: close\r\nAuthorization: Bearer {token}\r\n");
    let response = server.send_raw(&format!("{line} HTTP/1.1\r\n{headers}\r\n")).await;
    format!("{}\r\n", response.split_once("\r\n\r\n").unwrap().0)
}

#[tokio::test]
async fn lists_streams_and_errors_state_their_age() {
    let server = SampleServer::new().await;
    for (path, is_partial) in
        [("secrets", true), ("secrets/db", false), ("secrets/none", false), ("machines/web/logs", false)]
    {
        for token in [OPERATOR_TOKEN, TENANT_TOKEN] {
            let head = head(&server, &format!("GET /v1/tenants/acme/{path}"), token).await;
            assert!(head.contains("smartnode-staleness-ms: 4\r\n"), "{path}: {head}");
            assert_eq!(head.contains("smartnode-partial: true\r\n"), is_partial, "{path}: {head}");
        }
    }
    assert!(!head(&server, "GET /healthz", OPERATOR_TOKEN).await.contains("smartnode-"));
}

#[tokio::test]
async fn errors_before_the_router_state_their_age_only_to_authenticated_clients() {
    let server = SampleServer::new().await;
    for (token, status, has_age) in [(TENANT_TOKEN, "413", true), ("unknown", "401", false)] {
        let headers = format!("Host: localhost\r\nConnection: close\r\nAuthorization: Bearer {token}\r\n");
        let request = format!("POST /v1/tenants/acme/machines HTTP/1.1\r\n{headers}Content-Length: 99999999\r\n\r\n");
        let response = server.send_raw(&request).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        assert_eq!(response.contains("smartnode-staleness-ms: 4\r\n"), has_age, "{response}");
    }
}

#[tokio::test]
async fn unconfirmed_nodes_are_named_to_operators_and_counted_for_tenants() {
    let server = SampleServer::new().await;
    for (token, sees_nodes) in [(OPERATOR_TOKEN, true), ("admin-token", false)] {
        let head = head(&server, "DELETE /v1/api-tokens/0707070707070707", token).await;
        assert!(head.starts_with("HTTP/1.1 204") && head.contains("smartnode-unconfirmed-count: 1\r\n"), "{head}");
        assert!(head.contains("smartnode-accepted-until-ms: 1800000000000\r\n"), "{head}");
        assert_eq!(head.contains("n3"), sees_nodes, "{head}");
    }
}
