//! Writes: malformed bodies, revisions, idempotency keys and dry runs.

use axum::http::Method;
use fabric::Code;
use serde_json::json;

use super::sample::SampleServer;
use crate::backend::Write;
use crate::failure::{Class, Failure};
use crate::stub::OPERATOR_TOKEN;

const SECRET: &str = "/v1/tenants/acme/secrets/db";
const BODY: &str = r#"{"value": "hunter2"}"#;

async fn put(server: &SampleServer, path: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    let request = format!(
        "PUT {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {OPERATOR_TOKEN}\r\nConnection: close\r\n\
         Content-Length: {length}\r\n{headers}\r\n{body}"
    );
    server.send_raw(&request).await
}

/// Sends a valid request, and returns the options that its handler received.
async fn received(server: &SampleServer, path: &str, headers: &str) -> Write {
    let response = put(server, path, headers, BODY).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    server.sample.writes.lock().unwrap().pop().unwrap()
}

#[tokio::test]
async fn invalid_request_never_reaches_its_handler() {
    let server = SampleServer::new().await;
    let long_key = format!("Idempotency-Key: {}\r\n", "x".repeat(300));
    for (headers, body) in [
        ("", "{"),
        ("", "[]"),
        ("", "\u{0}"),
        ("", "{\"value\": 1}"),
        ("If-Match: W/\"x\"\r\n", BODY),
        (long_key.as_str(), BODY),
    ] {
        let response = put(&server, SECRET, headers, body).await;
        assert!(response.starts_with("HTTP/1.1 422"), "{headers}{body}: {response}");
        assert!(response.contains(&format!("\"code\":\"{}\"", Code::Invalid)), "{headers}{body}: {response}");
    }
    assert!(server.sample.writes.lock().unwrap().is_empty());
}

#[tokio::test]
async fn idempotency_key_is_scoped_to_its_path() {
    let server = SampleServer::new().await;
    let key = "Idempotency-Key: abc\r\n";
    let first = received(&server, SECRET, key).await.idempotency;
    assert!(first.is_some());
    assert_eq!(received(&server, SECRET, key).await.idempotency, first);
    assert_ne!(received(&server, SECRET, "Idempotency-Key: abd\r\n").await.idempotency, first);
    assert_ne!(received(&server, "/v1/tenants/acme/secrets/other", key).await.idempotency, first);
    // The client sends a key with every write.
    server.root_client().send_only(Method::PUT, SECRET, &json!({"value": "hunter2"})).await.unwrap();
    assert!(server.sample.writes.lock().unwrap()[0].idempotency.is_some());
}

#[tokio::test]
async fn revision_and_dry_run_reach_the_handler() {
    let server = SampleServer::new().await;
    assert_eq!(received(&server, SECRET, "If-Match: \"1\"\r\n").await.if_revision, Some(1));
    assert_eq!(received(&server, SECRET, "If-Match: *\r\n").await.if_revision, None);
    assert!(!received(&server, SECRET, "").await.dry_run);
    assert!(received(&server, &format!("{SECRET}?dry_run=true"), "").await.dry_run);
}

#[tokio::test]
async fn timeout_is_distinguished_from_rejection() {
    let server = SampleServer::new().await;
    server.sample.fail_next(Failure::timeout("the ledger", fabric::limits::WRITE_TIMEOUT));
    let failure = server.root_client().send_only(Method::PUT, SECRET, &json!({"value": "hunter2"})).await.unwrap_err();
    assert_eq!((failure.class, failure.class.exit_code()), (Class::Timeout, 6));
    assert!(failure.refusal.hint.unwrap().contains("may have succeeded"));
}
