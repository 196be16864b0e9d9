//! Browsers: their sessions, their pages and their terminals.

use axum::http::Method;
use futures_util::{SinkExt, StreamExt};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Message, Role};

use crate::fake::Served;
use crate::types::SessionCode;

async fn ask(served: &Served, request: &str, headers: &str) -> String {
    served.raw(&format!("{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n")).await
}

/// The header with the cookie of a new session, and its key.
async fn log_in(served: &Served, secret: &str) -> Result<(String, String), String> {
    let answer = ask(served, "POST /v1/session", &format!("Authorization: Bearer {secret}\r\n")).await;
    let between = |begin: &str, end: char| Some(answer.split_once(begin)?.1.split(end).next()?.to_owned());
    let halves = between("set-cookie: ", ';').zip(between("\"key\":\"", '"')).ok_or_else(|| answer.clone())?;
    assert!(answer.contains("; HttpOnly; SameSite=Strict") && !answer.contains(secret), "{answer}");
    Ok((format!("Cookie: {}\r\n", halves.0), halves.1))
}

fn both((cookie, key): &(String, String)) -> String {
    format!("{cookie}Smartnode-Session: {key}\r\n")
}

#[tokio::test]
async fn a_code_begins_one_session_and_each_half_of_it_is_useless_alone() {
    let served = Served::new().await;
    let made: SessionCode = served.root().send(Method::POST, "/v1/session/codes", &json!({})).await.unwrap();
    assert_eq!(made.address, Some(format!("http://{}", served.port.tcp().unwrap())));
    assert!(served.tcp(Some(&made.code)).get_text("/v1/whoami").await.is_err(), "a code is no token");
    let session = log_in(&served, &made.code).await.unwrap();
    assert!(log_in(&served, &made.code).await.unwrap_err().contains("this code was used"));
    assert!(ask(&served, "GET /v1/whoami", &both(&session)).await.contains("\"role\":\"operator\""));

    let other = log_in(&served, "viewer-token").await.unwrap();
    let halves =
        [session.0.clone(), both(&(String::new(), session.1.clone())), both(&(session.0.clone(), other.1.clone()))];
    for half in halves {
        assert!(ask(&served, "GET /v1/whoami", &half).await.starts_with("HTTP/1.1 401"), "{half}");
    }
    assert!(ask(&served, "GET /v1/status", &both(&other)).await.starts_with("HTTP/1.1 403"), "it has its token's role");
    for renewal in ["POST /v1/session", "POST /v1/session/codes"] {
        assert!(ask(&served, renewal, &both(&session)).await.contains("cannot begin another one"));
    }
    assert!(ask(&served, "DELETE /v1/session", &both(&session)).await.starts_with("HTTP/1.1 204"));
    assert!(ask(&served, "GET /v1/whoami", &both(&session)).await.contains("this session is over"));
}

#[tokio::test]
async fn a_worker_serves_no_page_and_begins_no_session() {
    let served = Served::new().await;
    assert!(ask(&served, "GET /page", "").await.ends_with("a page"));
    served.fake.change(|state| state.is_worker = true);
    assert!(ask(&served, "GET /page", "").await.contains("serves no console"));
    assert!(log_in(&served, "admin-token").await.unwrap_err().contains("serves no console"));
}

async fn terminal(
    served: &Served,
    machine: &str,
    (cookie, key): &(String, String),
) -> Result<WebSocketStream<TcpStream>, String> {
    let mut stream = TcpStream::connect(served.port.tcp().unwrap()).await.unwrap();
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
async fn a_terminal_needs_the_right_to_exec_and_ends_with_its_session() {
    let served = Served::new().await;
    served.fake.add("web");
    let [deployer, member] =
        [log_in(&served, "deployer-token").await.unwrap(), log_in(&served, "member-token").await.unwrap()];
    assert!(terminal(&served, "web", &deployer).await.unwrap_err().starts_with("HTTP/1.1 403"));
    let refusal = terminal(&served, "none", &member).await.unwrap().next().await.unwrap().unwrap().into_data();
    assert!(refusal[0] == 4 && String::from_utf8_lossy(&refusal).contains("no machine"), "{refusal:?}");

    let mut shell = terminal(&served, "web", &member).await.unwrap();
    shell.send(Message::binary(&b"\0\0\0\0\x02hi"[..])).await.unwrap();
    assert_eq!(shell.next().await.unwrap().unwrap().into_data(), &b"\x01\0\0\0\x02HI"[..]);
    ask(&served, "DELETE /v1/session", &both(&member)).await;
    assert!(!matches!(shell.next().await, Some(Ok(_))), "the connection is closed");
}
