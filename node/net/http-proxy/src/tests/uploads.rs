//! Request bodies: `Expect`, limits, buffering, and streams that an HTTP/2 server refuses.

use std::future::poll_fn;

use bytes::Bytes;
use h2::client::SendRequest;
use hyper::{Request, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::time::{advance, timeout};

use super::read_head;
use super::scripted::*;
use crate::limits::*;

const EXPECTS: &str = "Expect: 100-continue\r\nContent-Length: 5\r\n";
const CHUNKED: &str = "Transfer-Encoding: chunked\r\n";
const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

fn chunked(body: &[u8]) -> Vec<u8> {
    let encode = |chunk: &[u8]| [format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat();
    body.chunks(9_999).chain([&b""[..]]).flat_map(encode).collect()
}

async fn connect_http2(ingress: &Scripted) -> SendRequest<Bytes> {
    let (near, far) = duplex(STREAM_BUFFER_BYTES);
    tokio::spawn(ingress.admit().serve(Box::new(far)));
    let (sender, driver) = h2::client::handshake(near).await.unwrap();
    tokio::spawn(driver);
    sender.ready().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn machine_accepts_ignores_or_refuses_an_expected_body() {
    let refusal = b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n";
    for (path, reply) in PATHS.into_iter().flat_map(|path| [CONTINUE, b"", refusal].map(|reply| (path, reply))) {
        let mut ingress = Scripted::new();
        let mut client = ingress.send(path, "PUT /", EXPECTS).await;
        let (mut machine, request) = ingress.accept_request().await;
        assert!(request.contains("expect: 100-continue") && receive(&mut client).await.bytes.is_empty());
        if reply.is_empty() {
            advance(CONTINUE_TIMEOUT).await;
        }
        let response = relay(&mut machine, reply, &mut client).await;
        if reply == refusal {
            assert!(response.starts_with("http/1.1 401") && response.contains("connection: close"), "{response}");
            continue;
        }
        assert_eq!(response, "http/1.1 100 continue\r\n\r\n");
        assert_eq!(relay(&mut client, b"hello", &mut machine).await, "hello");
        assert!(relay(&mut machine, OK, &mut client).await.starts_with("http/1.1 200"));
    }
}

#[tokio::test(start_paused = true)]
async fn http2_client_receives_informational_responses() {
    let mut ingress = Scripted::new();
    let request = Request::put("http://a/").header("expect", "100-continue").body(()).unwrap();
    let (mut response, mut body) = connect_http2(&ingress).await.send_request(request, false).unwrap();
    let mut machine = ingress.accept().await;
    for (sent, status) in [(CONTINUE, 100), (HINT, 103)] {
        machine.write_all(sent).await.unwrap();
        assert_eq!(poll_fn(|cx| response.poll_informational(cx)).await.unwrap().unwrap().status(), status);
    }
    body.send_data("hello".into(), true).unwrap();
    assert_eq!(receive(&mut machine).await.bytes, chunked(b"hello"));
    machine.write_all(OK).await.unwrap();
    assert_eq!(response.await.unwrap().status(), 200);
}

#[tokio::test(start_paused = true)]
async fn cancelled_http2_upload_never_looks_complete() {
    for reason in [h2::Reason::CANCEL, h2::Reason::NO_ERROR] {
        let mut ingress = Scripted::new();
        let request = Request::put("http://a/").body(()).unwrap();
        let (_response, mut body) = connect_http2(&ingress).await.send_request(request, false).unwrap();
        body.send_data("hello".into(), false).unwrap();
        let mut machine = ingress.accept().await;
        body.send_reset(reason);
        let rest = receive(&mut machine).await;
        assert!(rest.is_closed && rest.bytes.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn early_response_does_not_reset_an_http2_stream_at_once() {
    let request = Request::put("http://unknown/").body(()).unwrap();
    let mut sender = connect_http2(&Scripted::new()).await;
    let (response, mut body) = sender.send_request(request, false).unwrap();
    assert_eq!(response.await.unwrap().status(), 404);
    assert!(timeout(HTTP2_LINGER_MAX / 2, poll_fn(|cx| body.poll_reset(cx))).await.is_err());
    assert!(timeout(HTTP2_LINGER_MAX, poll_fn(|cx| body.poll_reset(cx))).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn body_above_the_limit_is_refused() {
    for options in ["max-body=4", "max-body=4 buffer"] {
        let mut ingress = Scripted::with_options(options);
        for (lines, body) in [(EXPECTS, vec![]), ("Content-Length: 5\r\n", vec![7; 5]), (CHUNKED, chunked(b"hello"))] {
            let mut client = ingress.send(Path::Direct, "PUT /", lines).await;
            client.write_all(&body).await.unwrap();
            assert!(receive(&mut client).await.text().starts_with("http/1.1 413"), "{options} {lines}");
            if let Ok(mut machine) = ingress.dialed.try_recv() {
                let request = receive(&mut machine).await;
                assert!(lines == CHUNKED && request.is_closed && !request.text().contains("\r\n0\r\n"));
            }
        }
        let mut client = ingress.send(Path::Direct, "PUT /", CHUNKED).await;
        client.write_all(&chunked(b"four")).await.unwrap();
        assert!(ingress.accept_request().await.1.contains("four"));
    }
}

#[tokio::test(start_paused = true)]
async fn buffered_body_is_forwarded_whole_and_with_a_length() {
    for size in [0, 5, SPOOL_MEMORY_BYTES_MAX + 1, 2_500_000] {
        let (mut ingress, body) = (Scripted::with_options("buffer"), Vec::from_iter((0..251).cycle().take(size)));
        let mut client = ingress.send(Path::Direct, "POST /", CHUNKED).await;
        client.write_all(chunked(&body).strip_suffix(b"\r\n").unwrap()).await.unwrap();
        assert!(receive(&mut client).await.bytes.is_empty() && ingress.dialed.is_empty());
        client.write_all(b"\r\n").await.unwrap();
        let (mut machine, mut received) = (ingress.dialed.recv().await.unwrap(), vec![0; size]);
        let head = read_head(&mut machine).await.unwrap();
        assert!(head.contains(&format!("content-length: {size}\r\n")) && !head.contains("chunked"), "{head}");
        machine.read_exact(&mut received).await.unwrap();
        assert!(received == body && relay(&mut machine, OK, &mut client).await.ends_with("ok"));
        let spool = &ingress.proxy.gateway.spool;
        for shares in [&spool.requests, &spool.blocks] {
            assert!(shares.try_acquire_within(&ingress.vhost.tenant, 1).is_some(), "the space is released");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn tenant_cannot_buffer_more_than_its_share() {
    let ingress = Scripted::with_options("buffer");
    let spool = &ingress.proxy.gateway.spool;
    for shares in [&spool.requests, &spool.blocks] {
        let _held: Vec<_> = std::iter::from_fn(|| shares.try_acquire(&ingress.vhost.tenant)).collect();
        let mut client = ingress.send(Path::Direct, "POST /", CHUNKED).await;
        client.write_all(&chunked(&[7; SPOOL_MEMORY_BYTES_MAX + 1])).await.unwrap();
        assert!(receive(&mut client).await.text().starts_with("http/1.1 503"));
        assert!(shares.try_acquire(&"other".into()).is_some());
    }
    let huge = format!("Content-Length: {}\r\n", SPOOL_BODY_BYTES_MAX + 1);
    assert!(receive(&mut ingress.send(Path::Direct, "POST /", &huge).await).await.text().starts_with("http/1.1 413"));
}

#[tokio::test(start_paused = true)]
async fn request_is_sent_again_only_if_the_http2_server_has_not_processed_it() {
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let go_away = |last_stream: u8| vec![0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, last_stream, 0, 0, 0, 0];
    let reset = |reason: h2::Reason| vec![0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, u32::from(reason) as u8];
    for (frame, size, is_resent) in [
        (go_away(0), 5, true),
        (reset(h2::Reason::REFUSED_STREAM), 5, true),
        (go_away(0), 2 * RESEND_BYTES_MAX, false),
        (go_away(1), 5, false),
        (reset(h2::Reason::INTERNAL_ERROR), 5, false),
    ] {
        let mut ingress = Scripted::with_options("protocol=h2c");
        let lines = format!("Content-Length: {size}\r\nConnection: upgrade\r\nUpgrade: h2c\r\n");
        let mut client = ingress.send(Path::Direct, "POST /", &lines).await;
        client.write_all(&vec![7; size]).await.unwrap();
        let mut refusing = ingress.accept().await;
        refusing.write_all(&[&settings[..], &frame].concat()).await.unwrap();
        receive(&mut refusing).await;
        drop(refusing);
        if is_resent {
            let mut server = h2::server::handshake(ingress.dialed.try_recv().unwrap()).await.unwrap();
            let (request, mut reply) = server.accept().await.unwrap().unwrap();
            tokio::spawn(async move { server.accept().await });
            assert_eq!(request.into_body().data().await.unwrap().unwrap(), vec![7; size]);
            reply.send_response(Response::new(()), true).unwrap();
        }
        let response = receive(&mut client).await.text();
        assert!(response.starts_with(if is_resent { "http/1.1 200" } else { "http/1.1 502" }), "{frame:?} {response}");
        assert!(ingress.dialed.is_empty());
    }
}
