//! Browser sessions, console pages and terminals.

use axum::http::Method;
use futures_util::{SinkExt, StreamExt};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Message, Role};

use super::sample::SampleServer;
use crate::types::SessionCode;

async fn send(server: &SampleServer, request: &str, headers: &str) -> String {
    server.send_raw(&format!("{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n")).await
}

/// Returns the Cookie header and the key of a new session.
async fn log_in(server: &SampleServer, secret: &str) -> Result<(String, String), String> {
    let response = send(server, "POST /v1/session", &format!("Authorization: Bearer {secret}\r\n")).await;
    let between = |begin: &str, end: char| Some(response.split_once(begin)?.1.split(end).next()?.to_owned());
    let cookie_and_key =
        between("set-cookie: ", ';').zip(between("\"key\":\"", '"')).ok_or_else(|| response.clone())?;
    assert!(response.contains("; HttpOnly; SameSite=Strict") && !response.contains(secret), "{response}");
    Ok((format!("Cookie: {}\r\n", cookie_and_key.0), cookie_and_key.1))
}

fn session_headers((cookie, key): &(String, String)) -> String {
    format!("{cookie}Smartnode-Session: {key}\r\n")
}

#[tokio::test]
async fn code_is_single_use_and_session_needs_cookie_and_key() {
    let server = SampleServer::new().await;
    let created: SessionCode = server.root_client().send(Method::POST, "/v1/session/codes", &json!({})).await.unwrap();
    assert_eq!(created.address, Some(format!("http://{}", server.port.tcp_address().unwrap())));
    assert!(
        server.tcp_client(Some(&created.code)).get_text("/v1/whoami").await.is_err(),
        "a login code is not a token"
    );
    let session = log_in(&server, &created.code).await.unwrap();
    assert!(log_in(&server, &created.code).await.unwrap_err().contains("was already used"));
    assert!(send(&server, "GET /v1/whoami", &session_headers(&session)).await.contains("\"role\":\"operator\""));

    let other = log_in(&server, "viewer-token").await.unwrap();
    let incomplete_headers = [
        session.0.clone(),
        session_headers(&(String::new(), session.1.clone())),
        session_headers(&(session.0.clone(), other.1.clone())),
    ];
    for headers in incomplete_headers {
        assert!(send(&server, "GET /v1/whoami", &headers).await.starts_with("HTTP/1.1 401"), "{headers}");
    }
    assert!(
        send(&server, "GET /metrics", &session_headers(&other)).await.starts_with("HTTP/1.1 403"),
        "it has its token's role"
    );
    for renewal in ["POST /v1/session", "POST /v1/session/codes"] {
        assert!(send(&server, renewal, &session_headers(&session)).await.contains("cannot create another session"));
    }
    assert!(send(&server, "DELETE /v1/session", &session_headers(&session)).await.starts_with("HTTP/1.1 204"));
    assert!(send(&server, "GET /v1/whoami", &session_headers(&session)).await.contains("the session has expired"));
}

#[tokio::test]
async fn worker_serves_no_console_and_no_sessions() {
    let server = SampleServer::new().await;
    assert!(send(&server, "GET /page", "").await.ends_with("a page"));
    server.stub.update_state(|state| state.is_worker = true);
    assert!(send(&server, "GET /page", "").await.contains("console is not available"));
    assert!(log_in(&server, "admin-token").await.unwrap_err().contains("console is not available"));
}

async fn open_terminal(
    server: &SampleServer,
    machine: &str,
    (cookie, key): &(String, String),
) -> Result<WebSocketStream<TcpStream>, String> {
    let mut stream = TcpStream::connect(server.port.tcp_address().unwrap()).await.unwrap();
    let request = format!(
        "GET /v1/tenants/acme/machines/{machine}/exec?rows=9 HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n\
         Upgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
         Sec-WebSocket-Protocol: smartnode-stream, {key}\r\n{cookie}\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    if !head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=") {
        return Err(head);
    }
    Ok(WebSocketStream::from_raw_socket(stream, Role::Client, None).await)
}

#[tokio::test]
async fn terminal_requires_exec_permission_and_closes_on_logout() {
    let server = SampleServer::new().await;
    let [deployer, member] =
        [log_in(&server, "deployer-token").await.unwrap(), log_in(&server, "member-token").await.unwrap()];
    assert!(open_terminal(&server, "web", &deployer).await.unwrap_err().starts_with("HTTP/1.1 403"));
    let refusal = open_terminal(&server, "none", &member).await.unwrap().next().await.unwrap().unwrap().into_data();
    assert!(refusal[0] == 4 && String::from_utf8_lossy(&refusal).contains("machine \"none\" not found"), "{refusal:?}");

    let mut shell = open_terminal(&server, "web", &member).await.unwrap();
    shell.send(Message::binary(&b"\0\0\0\0\x02hi"[..])).await.unwrap();
    assert_eq!(shell.next().await.unwrap().unwrap().into_data(), &b"\x01\0\0\0\x02HI"[..]);
    send(&server, "DELETE /v1/session", &session_headers(&member)).await;
    assert!(!matches!(shell.next().await, Some(Ok(_))), "the connection is closed");
}
