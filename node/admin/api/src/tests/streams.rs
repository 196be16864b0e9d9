//! Events, logs, exec and forwarding.

use fabric::Code;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::sample::SampleServer;
use crate::client::ResponseStream;
use crate::failure::Class;
use crate::frames::ExecFrame;
use crate::stub::TENANT_TOKEN;
use crate::types::{Event, LogLine, Problem};

async fn collect_cursors(mut lines: ResponseStream) -> Vec<String> {
    let mut received = vec![];
    while let Some(event) = lines.next_event::<Event>().await.unwrap() {
        assert_eq!(event.message, "made\nhere");
        received.push(event.cursor);
    }
    received
}

#[tokio::test]
async fn events_resume_from_a_cursor() {
    let server = SampleServer::new().await;
    let all = collect_cursors(server.root_client().get_stream("/v1/events", None).await.unwrap()).await;
    assert_eq!(all, ["6", "7", "8", "9", "10"]);
    let rest = collect_cursors(server.root_client().get_stream("/v1/events", Some("8")).await.unwrap()).await;
    assert_eq!(rest, ["9", "10"]);
    let rest =
        collect_cursors(server.root_client().get_stream("/v1/events?since=9&follow=false", None).await.unwrap()).await;
    assert_eq!(rest, ["10"]);
    let Err(old) = server.root_client().get_stream("/v1/events", Some("1")).await else { panic!("an expired cursor") };
    assert_eq!((old.class, old.class.http_status()), (Class::Gone, 410));
    let own =
        collect_cursors(server.tcp_client(Some(TENANT_TOKEN)).get_stream("/v1/events", None).await.unwrap()).await;
    assert_eq!(own, ["6", "8", "10"], "a tenant sees its own events");
    let filtered =
        collect_cursors(server.root_client().get_stream("/v1/events?tenant=acme&follow=false", None).await.unwrap())
            .await;
    assert_eq!(filtered, own, "and an operator may ask for them alone");
    let Err(other) = server.tcp_client(Some(TENANT_TOKEN)).get_stream("/v1/events?tenant=other", None).await else {
        panic!("foreign")
    };
    assert_eq!(other.refusal.code, Code::NotFound);
    server.stub.update_state(|state| state.tenant_created_ms = 8);
    let own =
        collect_cursors(server.tcp_client(Some(TENANT_TOKEN)).get_stream("/v1/events", None).await.unwrap()).await;
    assert_eq!(own, ["8", "10"], "what came before is about another tenant of that name");
}

#[tokio::test]
async fn logs_stream_lines_and_report_a_lost_node() {
    let server = SampleServer::new().await;
    let path = "/v1/tenants/acme/machines/web/logs";
    let mut lines = server.root_client().get_stream(&format!("{path}?tail=2"), None).await.unwrap();
    let mut texts = vec![];
    while let Some(line) = lines.next().await.unwrap() {
        let line: LogLine = serde_json::from_slice(&line).unwrap();
        texts.push(format!("{} {}", line.stream, line.text));
    }
    assert_eq!(texts, ["stdout line 8", "stderr line 9"]);
    let mut lines = server.root_client().get_stream(&format!("{path}?follow=true&tail=0"), None).await.unwrap();
    let last: Problem = serde_json::from_slice(&lines.next().await.unwrap().unwrap()).unwrap();
    assert_eq!((last.code, lines.next().await.unwrap()), (Code::Unreachable, None));
    assert_eq!(last.detail, "node n1 is not responding");
    let Err(missing) = server.root_client().get_stream("/v1/tenants/acme/machines/none/logs", None).await else {
        panic!("none")
    };
    assert_eq!(missing.class, Class::NotFound);
    let Err(bad) = server.root_client().get_stream(&format!("{path}?since=yesterday"), None).await else {
        panic!("no moment")
    };
    assert_eq!(bad.refusal.field.as_deref(), Some("since"));
}

#[tokio::test]
async fn exec_and_event_streams_close_on_token_revocation() {
    let server = SampleServer::new().await;
    let mut member = server.tcp_client(Some("member-token"));
    let body = json!({"argv": ["sh"], "stdin": true});
    let mut shell = member.upgrade("/v1/tenants/acme/machines/web/exec", &body).await.unwrap();
    ExecFrame::Stdin(b"hello".to_vec()).write(&mut shell).await.unwrap();
    assert_eq!(ExecFrame::read(&mut shell).await.unwrap(), Some(ExecFrame::Stdout(b"HELLO".to_vec())));
    server.stub.update_state(|state| state.tokens_revoked = true);
    assert!(!matches!(ExecFrame::read(&mut shell).await, Ok(Some(_))), "the connection is closed");
    let mut events = member.get_stream("/v1/events", None).await.unwrap();
    assert_eq!(events.next_event::<Event>().await.unwrap(), None);
}

#[tokio::test]
async fn exec_carries_input_both_outputs_and_the_exit_code() {
    let server = SampleServer::new().await;
    let path = "/v1/tenants/acme/machines/web/exec";
    let body = json!({"argv": ["tr", "a-z", "A-Z"], "stdin": true});
    for mut client in [server.root_client(), server.tcp_client(Some(TENANT_TOKEN))] {
        let mut stream = client.upgrade(path, &body).await.unwrap();
        ExecFrame::Stdin(b"hello".to_vec()).write(&mut stream).await.unwrap();
        let read = ExecFrame::read(&mut stream).await.unwrap();
        assert_eq!(read, Some(ExecFrame::Stdout(b"HELLO".to_vec())));
        ExecFrame::Stdin(vec![]).write(&mut stream).await.unwrap();
        assert_eq!(ExecFrame::read(&mut stream).await.unwrap(), Some(ExecFrame::Stderr(b"bye".to_vec())));
        assert_eq!(ExecFrame::read(&mut stream).await.unwrap(), Some(ExecFrame::Exit(3)));
        assert_eq!(ExecFrame::read(&mut stream).await.unwrap(), None);
    }
    let missing = server.root_client().upgrade("/v1/tenants/acme/machines/none/exec", &body).await.unwrap_err();
    assert_eq!(missing.class, Class::NotFound);
    let plain = server.root_client().send_only(axum::http::Method::POST, path, &body).await.unwrap_err();
    assert!(plain.refusal.message.contains("upgrade"), "{plain}");
}

#[tokio::test]
async fn forward_preserves_half_close() {
    let server = SampleServer::new().await;
    let path = "/v1/tenants/acme/machines/web/forward";
    let empty = json!({});
    let mut stream = server.root_client().upgrade(&format!("{path}?port=80"), &empty).await.unwrap();
    stream.write_all(b"ping").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "80:ping");
}
