//! Requests that must be rejected: unauthorized, cross-origin, oversized or slow.

use std::time::Duration;

use super::sample::SampleServer;
use crate::failure::Class;
use crate::limits::*;
use crate::stub::{OPERATOR_TOKEN, TENANT_TOKEN};
use crate::types::{AccessRole, List, Secret, WhoAmI};

fn raw_request(line: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!("{line} HTTP/1.1\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}")
}

fn auth_header() -> String {
    format!("Authorization: Bearer {OPERATOR_TOKEN}\r\n")
}

#[tokio::test]
async fn tcp_port_requires_a_valid_token() {
    let server = SampleServer::new().await;
    let missing = server.tcp_client(None).get::<WhoAmI>("/v1/whoami").await.unwrap_err();
    assert_eq!(
        (missing.class, missing.class.http_status(), missing.class.exit_code()),
        (Class::Unauthenticated, 401, 4)
    );
    assert!(missing.refusal.hint.unwrap().contains("--token-file"));
    assert_eq!(
        server.tcp_client(Some("x")).get::<WhoAmI>("/v1/whoami").await.unwrap_err().class,
        Class::Unauthenticated
    );
    assert_eq!(
        server.tcp_client(Some(OPERATOR_TOKEN)).get::<WhoAmI>("/v1/whoami").await.unwrap().role,
        Some(AccessRole::Operator)
    );
    // Health checks need no token.
    assert_eq!(server.tcp_client(None).get_text("/healthz").await.unwrap(), "ok\n");
    let basic =
        server.send_raw(&raw_request("GET /v1/whoami", "Host: localhost\r\nAuthorization: Basic eDp5\r\n", "")).await;
    assert!(basic.starts_with("HTTP/1.1 401") && basic.to_lowercase().contains("www-authenticate: bearer"), "{basic}");
}

#[tokio::test]
async fn tenant_can_access_only_its_own_resources() {
    let server = SampleServer::new().await;
    let mut tenant = server.tcp_client(Some(TENANT_TOKEN));
    tenant.get::<List<Secret>>("/v1/tenants/acme/secrets").await.unwrap();
    let foreign = tenant.get::<serde_json::Value>("/v1/tenants/other/secrets").await.unwrap_err();
    assert_eq!((foreign.class, foreign.class.http_status()), (Class::NotFound, 404), "as if there were no such tenant");
    let failure = tenant.get::<serde_json::Value>("/metrics").await.unwrap_err();
    assert_eq!((failure.class, failure.class.http_status()), (Class::Denied, 403));
    assert!(failure.refusal.hint.is_some());
}

#[tokio::test]
async fn token_in_url_is_rejected_and_not_echoed() {
    let server = SampleServer::new().await;
    let token = fabric::ApiToken::new(Default::default(), [7; 20], Default::default()).to_string();
    for line in [format!("GET /v1/whoami?token={token}"), format!("GET /{token}")] {
        let response = server.send_raw(&raw_request(&line, &format!("Host: localhost\r\n{}", auth_header()), "")).await;
        assert!(
            response.starts_with("HTTP/1.1 422") && response.contains("revoke") && !response.contains(&token),
            "{response}"
        );
    }
}

#[tokio::test]
async fn unknown_host_and_cross_origin_requests_are_rejected() {
    let server = SampleServer::new().await;
    for (headers, status) in [
        ("Host: 127.0.0.1:7421\r\n", "200"),
        ("Host: localhost\r\n", "200"),
        ("Host: [::1]:7421\r\n", "200"),
        ("Host: N1.example:7421\r\n", "200"),
        ("Host: evil.example\r\n", "403"),
        ("Host: localhost.evil.example\r\n", "403"),
        ("Host: localhost\r\nHost: evil.example\r\n", "403"),
        ("Host: localhost\r\nOrigin: http://localhost:7421\r\n", "200"),
        ("Host: localhost\r\nOrigin: https://evil.example\r\n", "403"),
        ("Host: localhost\r\nOrigin: null\r\n", "403"),
    ] {
        let response =
            server.send_raw(&raw_request("GET /v1/whoami", &(headers.to_owned() + &auth_header()), "")).await;
        let actual = response.split(' ').nth(1).unwrap_or("");
        // Some hyper versions reject a duplicate Host header themselves, which is also fine.
        assert!(actual == status || (status == "403" && actual == "400"), "{headers:?} gave {response}");
    }
}

#[tokio::test]
async fn a_huge_body_is_refused_before_it_is_read() {
    let server = SampleServer::new().await;
    let oversized = format!(
        "POST /v1/tokens HTTP/1.1\r\nHost: localhost\r\n{}Connection: close\r\nContent-Length: 1000000000\r\n\r\n",
        auth_header()
    );
    assert!(server.send_raw(&oversized).await.starts_with("HTTP/1.1 413"));
    let body = serde_json::json!({"role": "voter", "x": "y".repeat(API_BODY_BYTES_MAX)});
    let failure = server.root_client().send_only(axum::http::Method::POST, "/v1/tokens", &body).await.unwrap_err();
    assert_eq!(failure.class, Class::TooLarge);
    let head =
        format!("GET /v1/whoami HTTP/1.1\r\nHost: localhost\r\nX: {}\r\n\r\n", "y".repeat(4 * API_HEAD_BYTES_MAX));
    assert!(server.send_raw_allowing_reset(&head).await.starts_with("HTTP/1.1 431"));
}

/// The clock is simulated, so that the test does not wait; the sockets are real.
#[tokio::test(start_paused = true)]
async fn slow_body_and_slow_headers_time_out() {
    let server = SampleServer::new().await;
    let slow = format!(
        "POST /v1/tokens HTTP/1.1\r\nHost: localhost\r\n{}Connection: close\r\nContent-Length: 100\r\n\r\n{{",
        auth_header()
    );
    let start = tokio::time::Instant::now();
    let response = server.send_raw(&slow).await;
    assert!(response.starts_with("HTTP/1.1 408") && response.contains("slow-request"), "{response}");
    assert!(start.elapsed() < API_BODY_TIMEOUT + Duration::from_secs(1));
    let start = tokio::time::Instant::now();
    let response = server.send_raw("GET /v1/whoami HTTP/1.1\r\nHost: local").await;
    assert!(response.is_empty() || response.starts_with("HTTP/1.1 408"), "{response}");
    assert!(start.elapsed() < API_HEAD_TIMEOUT + Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn port_keeps_serving_after_malformed_requests() {
    let server = SampleServer::new().await;
    for garbage in ["\r\n\r\n", "GET\r\n\r\n", "\u{1}\u{2}\u{3}\r\n\r\n", "GET / HTTP/9.9\r\n\r\n"] {
        let response = server.send_raw(garbage).await;
        assert!(response.is_empty() || response.starts_with("HTTP/1.1 4"), "{response}");
    }
    assert_eq!(server.root_client().get::<WhoAmI>("/v1/whoami").await.unwrap().role, Some(AccessRole::Operator));
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "creates a file that the daemon does not own")]
async fn regular_file_at_the_socket_path_is_preserved() {
    use crate::{AdminPort, PortConfig, PortError};
    let server = SampleServer::new().await;
    let path = server.directory.path().join("letter.txt");
    std::fs::write(&path, "dear reader").unwrap();
    let config = PortConfig { socket: Some(path.clone()), ..PortConfig::default() };
    let started = AdminPort::start(config, server.hooks.clone()).await;
    assert!(matches!(started, Err(PortError::Socket { .. })), "{started:?}");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "dear reader");
}

#[tokio::test]
async fn live_socket_is_kept_and_stale_socket_is_replaced() {
    use crate::{AdminPort, PortConfig, PortError};
    let server = SampleServer::new().await;
    let socket = server.directory.path().join("admin.sock");
    let config = PortConfig { socket: Some(socket.clone()), ..PortConfig::default() };
    let second = AdminPort::start(config.clone(), server.hooks.clone()).await;
    assert!(matches!(second, Err(PortError::SocketInUse { .. })), "{second:?}");
    let tcp = PortConfig { listen: server.port.tcp_address(), ..PortConfig::default() };
    assert!(matches!(AdminPort::start(tcp, server.hooks.clone()).await, Err(PortError::Tcp { .. })));
    let open = PortConfig { listen: Some("0.0.0.0:0".parse().unwrap()), ..PortConfig::default() };
    assert!(matches!(AdminPort::start(open, server.hooks.clone()).await, Err(PortError::NotLoopback { .. })));
    server.port.stop().await;
    let error = server.root_client().get::<WhoAmI>("/v1/whoami").await.unwrap_err();
    assert_eq!((error.class, error.class.exit_code()), (Class::Unreachable, 7));
    drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
    let _third = AdminPort::start(config, server.hooks.clone()).await.unwrap();
    server.root_client().get::<WhoAmI>("/v1/whoami").await.unwrap();
}

#[tokio::test]
async fn anonymous_requests_have_body_and_rate_limits() {
    let server = SampleServer::new().await;
    let head = "POST /v1/login/finish HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n";
    let chunks = "1\r\n \r\n".repeat(API_UNAUTHENTICATED_BODY_BYTES_MAX + 1);
    let response = server.send_raw_allowing_reset(&format!("{head}Transfer-Encoding: chunked\r\n\r\n{chunks}")).await;
    assert!(response.starts_with("HTTP/1.1 413"), "{response}");
    let start = tokio::time::Instant::now();
    for _ in 0..=API_LOGINS_PER_SECOND * (API_BURST_WINDOW.as_secs() + 1) {
        server.send_raw(&format!("{head}\r\n")).await;
    }
    assert!(start.elapsed() >= Duration::from_secs(1));
}
