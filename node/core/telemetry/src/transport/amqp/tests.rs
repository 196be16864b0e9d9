//! Publishing against a scripted broker. `tests/tests/it/proofs/rabbitmq.rs` uses a real one.

use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::frame::Field::{Short, U16, U32};
use super::frame::method::*;
use super::frame::method_frame;
use crate::transport::formats::Message;
use crate::transport::tests::{message, target};
use crate::transport::{Delivery, HostSinkTransport, SinkTransport};

fn replies(methods: &[u32]) -> Vec<u8> {
    methods.iter().flat_map(|method| method_frame(*method, &[U16(0), U32(0)])).collect()
}

fn login_replies() -> Vec<u8> {
    replies(&[START, TUNE, reply_to(OPEN), reply_to(CHANNEL_OPEN)])
}

fn setup_replies() -> Vec<u8> {
    [login_replies(), replies(&[reply_to(EXCHANGE_DECLARE), reply_to(CONFIRM_SELECT)])].concat()
}

/// Sends three messages to a broker that replies with `script`.
async fn send(topic: &'static str, script: &[Vec<u8>]) -> Delivery {
    let (listener, script) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), script.concat());
    let sink = target(&format!("amqp://{}", listener.local_addr().unwrap()), None);
    tokio::spawn(async move {
        let mut stream = listener.accept().await.unwrap().0;
        stream.write_all(&[script, replies(&[reply_to(CLOSE)])].concat()).await.unwrap();
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    });
    HostSinkTransport.send(&sink, &[1, 2, 3].map(|number| Message { topic, ..message(number) })).await
}

#[tokio::test]
async fn unroutable_records_are_retried_and_unroutable_events_are_counted() {
    let script = [setup_replies(), replies(&[ACK, RETURN, ACK, ACK])];
    for topic in ["usage", "audit"] {
        let delivery = send(topic, &script).await;
        assert_eq!((delivery.done, delivery.dropped), (1, 0));
        assert!(delivery.error.unwrap().contains("no queue is bound"));
    }
    let delivery = send("event", &script).await;
    assert_eq!((delivery.done, delivery.dropped, delivery.error), (3, 1, None));
}

#[tokio::test]
async fn messages_confirmed_before_a_rejection_are_done() {
    let delivery = send("event", &[setup_replies(), replies(&[ACK, ACK, NACK])]).await;
    assert!(delivery.done == 2 && delivery.error.is_some(), "{delivery:?}");
}

#[tokio::test]
async fn errors_include_the_reason_of_the_broker() {
    let close = |method, code| method_frame(method, &[U16(code), Short(b"REASON")]);
    let missing = [login_replies(), close(CHANNEL_CLOSE, 404), replies(&[reply_to(CHANNEL_OPEN)])].concat();
    for (script, expected) in [
        ([replies(&[START]), close(CLOSE, 403)], "failed to log in: the broker returned 403 REASON"),
        ([missing, close(CHANNEL_CLOSE, 403)], "the broker returned 403 REASON"),
        ([setup_replies(), method_frame(BLOCKED, &[Short(b"REASON")])], "the broker is blocking publishers: REASON"),
    ] {
        assert_eq!(send("event", &script).await.error.unwrap(), expected);
    }
}
