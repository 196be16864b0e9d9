//! Tests of the line format and of the recorder's limits.

use std::net::Ipv4Addr;
use std::time::Duration;

use fabric::MachineId;
use http_body_util::BodyExt;
use hyper::{StatusCode, Version};
use tokio::time::{Instant, advance};

use super::recorder::{SHARED_BYTES_MAX, TENANT_BYTES_MAX};
use super::*;
use crate::pages;

fn request() -> RequestInfo<'static> {
    RequestInfo {
        client: Ipv4Addr::new(192, 0, 2, 10).to_ipv6_mapped().into(),
        scheme: "https",
        method: b"GET",
        host: "a.test",
        target: b"/cart",
        version: Version::HTTP_11,
        user_agent: b"curl/8 (x)",
    }
}

fn host_log(recorder: &Recorder, tenant: &str) -> HostLog {
    recorder.for_host(&tenant.into(), "a.test", &[("", true), ("/quiet", false)].into())
}

fn serve(log: &HostLog, prefix: &str, request: &RequestInfo<'_>) {
    let mut entry = log.begin(Some(prefix), request, Instant::now());
    entry.respond(200);
    entry.finish();
}

/// The recorded lines without their timestamps.
fn lines(recorder: &Recorder) -> Vec<String> {
    let text = recorder.take_lines().into_iter().flat_map(|(_, batch)| batch.text).collect();
    String::from_utf8(text).unwrap().lines().map(|line| line.split_once(' ').unwrap().1.to_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn line_has_the_outcome_and_its_cause() {
    let recorder = Recorder::default();
    let log = host_log(&recorder, "acme");
    let begin = || log.begin(Some(""), &request(), Instant::now());
    let mut entry = begin();
    advance(Duration::from_millis(12)).await;
    entry.set_machine(MachineId([0xab; 16]));
    entry.attach(pages::text(StatusCode::SERVICE_UNAVAILABLE, "busy")).into_body().collect().await.unwrap();
    drop(begin().attach(Cause::ConnectionLost.tag(pages::text(StatusCode::BAD_GATEWAY, ""))));
    begin().attach(pages::text(StatusCode::OK, "whole")).into_body().collect().await.unwrap();
    drop(begin().attach(pages::text(StatusCode::OK, "unread")));
    drop(begin());
    begin().discard();
    let expected = [
        "status=503 cause=machine-response bytes=4 time=12.0ms machine=ababababab",
        "status=502 cause=connection-lost bytes=0 time=0.0ms",
        "status=200 bytes=5 time=0.0ms",
        "status=200 cause=response-incomplete bytes=0 time=0.0ms",
        "status=499 cause=client-closed bytes=0 time=0.0ms",
    ];
    let line = |outcome| format!("a.test 192.0.2.10 GET https://a.test/cart HTTP/1.1 {outcome} agent=\"curl/8 (x)\"");
    assert_eq!(lines(&recorder), expected.map(line));
    let counts = recorder.take_counts()[0].1;
    assert_eq!((counts.server_errors, counts.client_errors, counts.latency[0], counts.latency[6]), (2, 1, 4, 1));
    assert!(recorder.take_counts().is_empty());
}

#[test]
fn client_text_is_escaped_and_truncated() {
    let recorder = Recorder::default();
    let log = host_log(&recorder, "acme");
    for byte in 0..=u8::MAX {
        let text = [&b"\" status=500\n"[..], &[byte; 9_000]].concat();
        let host = String::from_utf8_lossy(&text);
        serve(&log, "", &RequestInfo { method: &text, host: &host, target: &text, user_agent: &text, ..request() });
        let [line] = &lines(&recorder)[..] else { panic!("byte {byte} split the line") };
        assert!(line.len() < LINE_BYTES_MAX && line.bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{line}");
        assert_eq!((line.matches("status=").count(), line.matches('"').count()), (1, 2), "{line}");
        assert_eq!(line.split(' ').nth(5), Some("status=200"));
    }
}

#[test]
fn queries_and_path_parameters_are_omitted() {
    let recorder = Recorder::default();
    for target in ["/cart?token=secret", "/cart;jsessionid=secret"] {
        serve(&host_log(&recorder, "acme"), "", &RequestInfo { target: target.as_bytes(), ..request() });
        assert!(lines(&recorder)[0].contains(" https://a.test/cart HTTP/1.1 "));
    }
}

#[test]
fn route_without_a_log_is_still_counted() {
    let recorder = Recorder::default();
    serve(&host_log(&recorder, "acme"), "/quiet", &request());
    assert!(lines(&recorder).is_empty());
    assert_eq!(recorder.take_counts()[0].0.route, "a.test/quiet");
}

#[test]
fn flood_from_many_addresses_is_bounded_and_counted() {
    let recorder = Recorder::default();
    for tenant in ["a", "b", "c", "d", "e"] {
        let log = host_log(&recorder, tenant);
        for address in 0..100_000_u32 {
            serve(&log, "", &RequestInfo { client: Ipv4Addr::from(address).into(), ..request() });
        }
    }
    serve(&host_log(&recorder, "quiet"), "", &request());
    let mut batches = recorder.take_lines();
    assert!(batches.pop().is_some_and(|(_, quiet)| (quiet.lines, quiet.dropped) == (1, 0)));
    for (_, batch) in &batches {
        assert!(batch.dropped > 0 && batch.text.capacity() <= TENANT_BYTES_MAX);
        assert_eq!(batch.lines + batch.dropped, 100_000);
    }
    assert!(batches.iter().map(|(_, batch)| batch.text.capacity()).sum::<usize>() < SHARED_BYTES_MAX + (64 << 10));

    let log = host_log(&recorder, "e");
    (0..1_000).for_each(|_| serve(&log, "", &request()));
    assert_eq!(lines(&recorder).len(), 1_000);
}
