//! Limits, timeouts, retries and accounting, which must be the same on the direct path and with hyper.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::TcpStream;
use tokio::time::{Instant, advance, timeout};

use super::scripted::*;
use super::{Behavior, HOST, get, send, world};
use crate::limits::*;

const ENDLESS: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n";

/// Returns the ingress, a client, and a machine that has read the client's request.
async fn start(path: Path, request: &[u8]) -> (Scripted, DuplexStream, DuplexStream) {
    let mut ingress = Scripted::new();
    let mut client = ingress.connect(path);
    client.write_all(request).await.unwrap();
    let machine = ingress.accept().await;
    (ingress, client, machine)
}

fn assert_counted(ingress: &Scripted, requests: u64) {
    assert_eq!([ingress.vhost.metrics.total(), ingress.vhost.billable_requests.load(Ordering::Relaxed)], [requests; 2]);
    assert_eq!(ingress.target.load.in_flight(), 0);
}

#[tokio::test(start_paused = true)]
async fn paths_share_one_connection_to_a_machine() {
    let (ingress, client, mut machine) = start(Path::Direct, GET).await;
    let mut clients = [client, ingress.connect(Path::Hyper)];
    for number in 1..10 {
        assert_eq!(ingress.target.load.in_flight(), 1);
        machine.write_all(OK).await.unwrap();
        assert!(receive(&mut clients[0]).await.bytes.ends_with(b"ok"));
        assert_counted(&ingress, number);
        assert_eq!(ingress.target.load.total_requests(), number);
        // The connections outlive their first deadline.
        advance(HEAD_TIMEOUT / 3).await;
        clients.reverse();
        clients[0].write_all(GET).await.unwrap();
        assert!(receive(&mut machine).await.bytes.starts_with(b"GET"));
    }
    assert_eq!(ingress.handovers.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn machine_is_released_before_the_client_has_the_whole_response() {
    for headers in ["", "TE: trailers\r\n"] {
        // The request fits into this stream, but the response does not.
        let (mut ingress, (mut slow, far)) = (Scripted::new(), tokio::io::duplex(64));
        tokio::spawn(ingress.admit().serve(Box::new(far)));
        slow.write_all(&head("GET /", headers)).await.unwrap();
        let mut machine = ingress.accept().await;
        machine.write_all(OK).await.unwrap();
        receive(&mut machine).await;
        assert_counted(&ingress, 1);
        assert!(relay(&mut ingress.connect(Path::Direct), GET, &mut machine).await.starts_with("get"));
        assert!(receive(&mut slow).await.bytes.ends_with(b"ok"));
    }
}

#[tokio::test(start_paused = true)]
async fn unencoded_query_is_encoded_and_the_body_is_unchanged() {
    for path in PATHS {
        let mut ingress = Scripted::new();
        let mut client = ingress.connect(path);
        client.write_all(b"PUT /?a=\"b\" HTTP/1.1\r\nHost: a\r\nContent-Length: 6\r\n\r\n /?\"<>").await.unwrap();
        let request = receive(&mut ingress.dialed.recv().await.unwrap()).await.bytes;
        assert!(request.starts_with(b"PUT /?a=%22b%22 HTTP/1.1\r\n") && request.ends_with(b"\r\n\r\n /?\"<>"));
    }
}

#[tokio::test(start_paused = true)]
async fn connection_with_an_unsent_upload_is_not_taken_from_hyper() {
    let mut ingress = Scripted::new();
    let [mut direct, mut uploader] = PATHS.map(|path| ingress.connect(path));
    let body = "x".repeat(STREAM_BUFFER_BYTES);
    let upload = format!("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    uploader.write_all(upload.as_bytes()).await.unwrap();
    let mut machine = ingress.dialed.recv().await.unwrap();
    receive(&mut uploader).await;
    machine.write_all(OK).await.unwrap();
    assert!(receive(&mut uploader).await.bytes.ends_with(b"ok"));
    direct.write_all(GET).await.unwrap();
    ingress.accept().await;
}

#[tokio::test(start_paused = true)]
async fn unsolicited_response_never_reaches_the_next_request() {
    for (path, is_late) in PATHS.into_iter().flat_map(|path| [(path, false), (path, true)]) {
        let (mut ingress, mut client, mut machine) = start(path, GET).await;
        machine.write_all(&OK.repeat(if is_late { 1 } else { 2 })).await.unwrap();
        assert_eq!(receive(&mut client).await.text().matches("200 ok").count(), 1);
        if is_late {
            machine.write_all(OK).await.unwrap();
        }
        client.write_all(GET).await.unwrap();
        let _second = ingress.accept().await;
        assert!(receive(&mut client).await.bytes.is_empty(), "{path:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_request_is_retried_once_and_counted_once() {
    for path in PATHS {
        let (mut ingress, mut client, _) = start(path, GET).await;
        drop(ingress.accept().await);
        assert!(receive(&mut client).await.text().starts_with("http/1.1 502"), "{path:?}");
        assert!(ingress.target.load.is_penalized());
        assert_counted(&ingress, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_an_app_held_before_closing_is_not_retried() {
    let (early, late) = (APP_RETRY_WINDOW / 2, APP_RETRY_WINDOW);
    for (is_app, held, is_retried) in [(true, late, false), (true, early, true), (false, late, true)] {
        for path in PATHS {
            let mut ingress = Scripted::with_machine(is_app);
            let mut client = ingress.connect(path);
            client.write_all(GET).await.unwrap();
            let mut machine = ingress.accept().await;
            // The second request reuses the connection.
            machine.write_all(OK).await.unwrap();
            receive(&mut client).await;
            client.write_all(GET).await.unwrap();
            assert!(receive(&mut machine).await.bytes.starts_with(b"GET"));
            advance(held).await;
            drop(machine);
            if is_retried {
                ingress.accept().await.write_all(OK).await.unwrap();
            }
            let status = if is_retried { "http/1.1 200" } else { "http/1.1 502" };
            assert!(receive(&mut client).await.text().starts_with(status), "{path:?} {is_app} {held:?}");
            assert!(ingress.dialed.is_empty());
            assert_counted(&ingress, 2);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn silent_machine_causes_a_gateway_timeout() {
    for path in PATHS {
        let (ingress, mut client, mut machine) = start(path, GET).await;
        assert!(timeout(RESPONSE_TIMEOUT * 9 / 10, client.read_u8()).await.is_err());
        advance(RESPONSE_TIMEOUT / 10).await;
        assert!(receive(&mut client).await.text().starts_with("http/1.1 504"), "{path:?}");
        assert!(receive(&mut machine).await.is_closed);
        assert_counted(&ingress, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn request_limits_of_clients_and_tenants_apply() {
    for path in PATHS {
        let ingress = Scripted::new();
        let response = async || {
            let mut client = ingress.connect(path);
            client.write_all(GET).await.unwrap();
            receive(&mut client).await.text()
        };
        let conn = ingress.admit();
        let pending: Vec<_> = std::iter::from_fn(|| conn.client.admit_request()).collect();
        assert!(response().await.starts_with("http/1.1 429"), "{path:?}");
        drop(pending);
        let _all: Vec<_> = std::iter::from_fn(|| conn.gateway.in_flight.try_acquire(&ingress.vhost.tenant)).collect();
        assert!(response().await.starts_with("http/1.1 503"), "{path:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn disconnecting_cancels_the_request() {
    for (path, sent) in PATHS.into_iter().flat_map(|path| [(path, &b""[..]), (path, ENDLESS)]) {
        let (ingress, mut client, mut machine) = start(path, GET).await;
        machine.write_all(sent).await.unwrap();
        receive(&mut client).await;
        drop(client);
        assert!(receive(&mut machine).await.is_closed && ingress.target.load.in_flight() == 0, "{path:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn draining_closes_a_connection_after_its_next_response() {
    for path in PATHS {
        let mut ingress = Scripted::new();
        let mut client = ingress.connect(path);
        ingress.proxy.drain().await;
        assert!(!receive(&mut client).await.is_closed);
        client.write_all(GET).await.unwrap();
        ingress.accept().await.write_all(OK).await.unwrap();
        let response = receive(&mut client).await;
        assert!(response.is_closed && response.text().contains("connection: close"), "{path:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn trickling_a_request_does_not_extend_its_deadline() {
    for path in PATHS {
        let (mut client, since) = (Scripted::new().connect(path), Instant::now());
        client.write_all(b"GET / HTTP/1.1\r\nSlow: ").await.unwrap();
        while timeout(HEAD_TIMEOUT / 7, client.read_u8()).await.is_err() {
            assert!(since.elapsed() < HEAD_TIMEOUT, "{path:?}");
            client.write_all(b"a").await.unwrap();
        }
        assert!(since.elapsed() >= HEAD_TIMEOUT);
    }
}

/// Sends a body that is never read, until the ingress closes the connection.
async fn assert_bounded_and_closed(mut machine: DuplexStream) {
    let sent = timeout(4 * CLIENT_STALL_TIMEOUT, machine.write_all(&vec![0; 8 << 20])).await;
    assert!(matches!(sent, Ok(Err(_))), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn client_that_stops_reading_is_closed_but_a_quiet_stream_is_not() {
    for path in PATHS {
        let (_ingress, mut client, mut machine) = start(path, GET).await;
        machine.write_all(ENDLESS).await.unwrap();
        assert!(timeout(5 * CLIENT_STALL_TIMEOUT, client.read_to_end(&mut Vec::new())).await.is_err());
        assert_bounded_and_closed(machine).await;
    }
}

#[tokio::test(start_paused = true)]
async fn http2_client_that_stalls_flow_control_is_closed_but_a_quiet_stream_is_not() {
    let (mut ingress, (near, far)) = (Scripted::new(), tokio::io::duplex(STREAM_BUFFER_BYTES));
    let conn = ingress.admit();
    tokio::spawn(conn.clone().serve(Box::new(far)));
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(near));
    let (mut sender, driver) = handshake.await.unwrap();
    tokio::spawn(driver);
    let response = sender.send_request(hyper::Request::get("http://a/").body(Empty::<Bytes>::new()).unwrap());
    let mut machine = ingress.accept().await;
    machine.write_all(ENDLESS).await.unwrap();
    let mut body = response.await.unwrap().into_body();
    assert!(timeout(5 * CLIENT_STALL_TIMEOUT, body.frame()).await.is_err());
    let free: Vec<_> = std::iter::from_fn(|| conn.client.admit_request()).collect();
    assert_eq!(free.len(), CLIENT_REQUESTS_MAX - 1, "an open response counts as a request");
    assert_bounded_and_closed(machine).await;
}

#[tokio::test(start_paused = true)]
async fn draining_sends_goaway_and_finishes_open_http2_streams() {
    let (mut ingress, (near, far)) = (Scripted::new(), tokio::io::duplex(STREAM_BUFFER_BYTES));
    let served = tokio::spawn(ingress.admit().serve(Box::new(far)));
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(near));
    let (mut sender, driver) = handshake.await.unwrap();
    tokio::spawn(driver);
    let mut request = || sender.send_request(hyper::Request::get("http://a/").body(Empty::<Bytes>::new()).unwrap());
    let (download, mut first) = (request(), ingress.accept().await);
    first.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nold").await.unwrap();
    let mut download = download.await.unwrap().into_body();
    assert_eq!(download.frame().await.unwrap().unwrap().into_data().unwrap(), "old");

    let (unanswered, mut second) = (request(), ingress.accept().await);
    ingress.proxy.drain().await;
    second.write_all(OK).await.unwrap();
    unanswered.await.unwrap().into_body().collect().await.unwrap();

    assert!(timeout(5 * CLIENT_STALL_TIMEOUT, download.frame()).await.is_err(), "a quiet stream stays open");
    assert!(request().await.is_err(), "later requests need a connection to the next proxy");
    first.write_all(b"new").await.unwrap();
    assert_eq!(download.collect().await.unwrap().to_bytes(), "new");
    timeout(CLIENT_STALL_TIMEOUT / 2, served).await.unwrap().unwrap();
}

#[tokio::test]
async fn full_ingress_closes_a_flooding_clients_oldest_connection_for_a_new_client() {
    let world = world(&[Behavior::Responds]);
    let mut oldest = TcpStream::connect(world.http.address).await.unwrap();
    send(&mut oldest, &get(HOST, "/")).await;
    let admit = |number| world.ingress.clients.admit([127, 0, (number / CLIENT_CONNECTIONS_MAX) as u8, 1].into());
    let _flood: Vec<_> = (1..CONNECTIONS_MAX).map(|number| admit(number).unwrap()).collect();
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let mut other = socket.connect(world.http.address).await.unwrap();
    assert!(send(&mut other, &get(HOST, "/")).await.starts_with("HTTP/1.1 200"));
    assert!(timeout(HEAD_TIMEOUT / 2, oldest.read_u8()).await.unwrap().is_err());
}
