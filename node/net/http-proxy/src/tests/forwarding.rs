//! Connection reuse, balancing and the less common parts of HTTP/1.1, on both paths.

use std::sync::atomic::Ordering;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{advance, timeout};

use super::scripted::*;
use crate::balancer::continue_rotations;
use crate::limits::*;
use crate::table::{Table, Target};

#[tokio::test(start_paused = true)]
async fn connection_with_a_login_stays_with_its_client() {
    for (path, scheme) in PATHS.into_iter().flat_map(|path| [(path, "NTLM"), (path, "negotiate")]) {
        let mut ingress = Scripted::with_routes(&[("", "")], 2);
        let mut user = ingress.send(path, "GET /", &format!("Authorization: {scheme} abc\r\n")).await;
        let mut logged_in = ingress.accept().await;
        relay(&mut logged_in, OK, &mut user).await;
        for _ in 0..3 {
            let mut other = ingress.send(path, "GET /", "").await;
            relay(&mut ingress.accept().await, OK, &mut other).await;
            assert!(receive(&mut logged_in).await.bytes.is_empty());
            advance(2 * IDLE_NO_RETRY_MAX).await;
            assert!(relay(&mut user, &head("POST /", ""), &mut logged_in).await.starts_with("post"));
            relay(&mut logged_in, OK, &mut user).await;
        }
        if scheme == "NTLM" {
            drop(user);
        } else {
            ingress.proxy.prune(|_| false);
        }
        assert!(receive(&mut logged_in).await.is_closed, "{path:?} {scheme}");
    }
}

#[tokio::test(start_paused = true)]
async fn clients_of_one_proxy_connection_do_not_share_a_login() {
    let mut ingress = Scripted::new().behind_proxy();
    let mut proxy = ingress.send(Path::Direct, "GET /", "X-Forwarded-For: 10.0.0.1\r\nAuthorization: NTLM a\r\n").await;
    let mut logged_in = ingress.accept().await;
    relay(&mut logged_in, OK, &mut proxy).await;
    assert_eq!(relay(&mut proxy, &head("GET /", "X-Forwarded-For: 10.0.0.2\r\n"), &mut logged_in).await, "");
    relay(&mut ingress.accept().await, OK, &mut proxy).await;
    assert_ne!(relay(&mut proxy, &head("GET /", "X-Forwarded-For: 10.0.0.1\r\n"), &mut logged_in).await, "");
}

#[tokio::test(start_paused = true)]
async fn apps_receive_edge_headers_only_from_trusted_proxies() {
    for path in PATHS {
        for (mut ingress, is_kept) in [
            (Scripted::with_machine(true), false),
            (Scripted::with_machine(true).behind_proxy(), true),
            (Scripted::with_machine(false), true),
        ] {
            let _client = ingress.send(path, "GET /", "CF-IPCountry: DE\r\nCF-Access-Client-Id: a\r\n").await;
            let request = ingress.accept_request().await.1;
            assert!(request.contains("cf-ipcountry") == is_kept && request.contains("client-id"), "{request}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn requests_wait_longer_for_an_app_that_was_ready_recently() {
    for (is_recent, limit) in [(false, READY_WAIT_TIMEOUT), (true, APP_WAIT_TIMEOUT)] {
        let ingress = Scripted::with_machine(true);
        let mut vhost = ingress.vhost.clone();
        vhost.paths.insert(String::new(), Vec::new());
        vhost.recent_apps.extend(is_recent.then(String::new));
        ingress.tables.send_replace(Table { hosts: [("a".to_owned(), vhost)].into(), ..Table::default() }.into());
        let mut client = ingress.send(Path::Direct, "GET /", "").await;
        assert!(timeout(limit - RETRY_DELAY, client.read(&mut [0])).await.is_err());
        tokio::time::sleep(3 * RETRY_DELAY).await;
        assert!(receive(&mut client).await.text().starts_with("http/1.1 503"));
    }
}

#[tokio::test(start_paused = true)]
async fn upgrade_to_http_never_becomes_a_tunnel() {
    let switched = b"HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n";
    for path in PATHS {
        for offer in ["h2c", "websocket, H2C", "h2c-14", "TLS/1.2", "HTTP/2.0", "websocket"] {
            for (response, status) in [(OK, "http/1.1 200"), (switched, "http/1.1 502")] {
                let mut ingress = Scripted::new();
                let lines = format!("Connection: Upgrade\r\nUpgrade: {offer}\r\nHTTP2-Settings: AA\r\n");
                let mut client = ingress.send(path, "GET /", &lines).await;
                let (mut machine, request) = ingress.accept_request().await;
                assert_eq!((request.contains("upgrade"), request.contains("settings")), (offer == "websocket", false));
                assert!(relay(&mut machine, response, &mut client).await.starts_with(status), "{offer}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connection_is_reused_or_closed() {
    for (options, pause, line, is_reused) in [
        ("", 2 * IDLE_NO_RETRY_MAX, "GET /", true),
        ("", 2 * IDLE_NO_RETRY_MAX, "POST /", false),
        ("", IDLE_MAX, "GET /", false),
        ("keep-alive=5m", IDLE_MAX, "GET /", true),
        ("keep-alive=2s", IDLE_MAX / 2, "GET /", false),
        ("keep-alive=off", IDLE_NO_RETRY_MAX / 2, "GET /", false),
    ] {
        for path in PATHS {
            let mut ingress = Scripted::with_options(options);
            let mut client = ingress.send(path, "GET /", "").await;
            let mut machine = ingress.accept().await;
            relay(&mut machine, OK, &mut client).await;
            advance(pause).await;
            ingress.proxy.prune(|_| true);
            client.write_all(&head(line, "")).await.unwrap();
            assert!(receive(&mut client).await.bytes.is_empty());
            let is_open = !receive(&mut machine).await.is_closed;
            assert_eq!([is_open, ingress.dialed.is_empty()], [is_reused; 2], "{path:?} {options} {line}");
            assert_eq!(ingress.handovers.load(Ordering::Relaxed), 0);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn sources_have_separate_connections_and_keep_the_direct_path() {
    for path in PATHS {
        let mut ingress = Scripted::with_routes(&[("/a", "source=loopback"), ("/b", "source=network")], 1);
        let mut client = ingress.send(path, "GET /a", "").await;
        let mut loopback = ingress.accept().await;
        relay(&mut loopback, OK, &mut client).await;
        assert_eq!(relay(&mut client, &head("GET /b", ""), &mut loopback).await, "");
        ingress.accept().await;
        assert_eq!(ingress.handovers.load(Ordering::Relaxed), 0);
    }
}

/// Returns the response to a `GET` request.
async fn visit(ingress: &mut Scripted, path: Path, target: &str, lines: &str) -> String {
    let mut client = ingress.send(path, &format!("GET {target}"), lines).await;
    relay(&mut ingress.accept().await, b"HTTP/1.1 204 OK\r\nConnection: close\r\n\r\n", &mut client).await
}

fn requests(ingress: &Scripted, prefix: &str) -> Vec<u64> {
    ingress.vhost.paths[prefix].iter().map(|target: &Target| target.load.total_requests()).collect()
}

#[tokio::test(start_paused = true)]
async fn alternating_routes_each_use_all_machines() {
    for path in PATHS {
        let mut ingress = Scripted::with_routes(&[("", ""), ("/b", "")], 2);
        for target in ["/", "/b"].repeat(4) {
            visit(&mut ingress, path, target, "").await;
            let mut rebuilt = Table::clone(&ingress.tables.borrow());
            rebuilt.hosts.get_mut("a").unwrap().rotation = Default::default();
            continue_rotations(&mut rebuilt, &ingress.tables.borrow());
            ingress.tables.send_replace(rebuilt.into());
        }
        assert_eq!([requests(&ingress, ""), requests(&ingress, "/b")], [[2, 2]; 2], "{path:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn sticky_routes_of_a_service_share_a_cookie_and_new_clients_alternate() {
    let mut ingress = Scripted::with_routes(&[("", "sticky"), ("/ws", "sticky")], 2);
    for expected in [[2, 0], [2, 2]] {
        let response = visit(&mut ingress, Path::Direct, "/", "").await;
        let cookie = response.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next()).unwrap();
        // The first cookie names a machine of another service.
        let lines = format!("Cookie: smartnode-route-00000000=99; {cookie}\r\n");
        for target in ["/ws", "/", "/ws"] {
            assert!(!visit(&mut ingress, Path::Direct, target, &lines).await.contains("set-cookie"));
        }
        assert_eq!([requests(&ingress, ""), requests(&ingress, "/ws")], [expected; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn stripped_prefix_is_redirected_to_its_slash() {
    let mut ingress = Scripted::with_routes(&[("/app", "strip-prefix")], 1);
    let response = receive(&mut ingress.send(Path::Direct, "GET /app?a", "").await).await.text();
    assert!(response.starts_with("http/1.1 301") && response.contains("location: /app/?a\r\n"), "{response}");
    let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n";
    for (line, lines, forwarded) in [
        ("GET /app/", "", "get / "),
        ("POST /app", "", "post / "),
        ("GET /app", upgrade, "get / "),
        ("GET /%61pp;id=1", "", "get /;id=1 "),
    ] {
        let mut client = ingress.send(Path::Direct, line, lines).await;
        let (mut machine, request) = ingress.accept_request().await;
        assert!(request.starts_with(forwarded), "{request}");
        relay(&mut machine, OK, &mut client).await;
    }
}

#[tokio::test(start_paused = true)]
async fn tag_of_a_compressed_response_works_in_conditions() {
    let (tag, page) = ("W/\"1-ingress-gzip\"", "Content-Type: text/html\r\nContent-Length: 5000\r\n");
    for (line, condition, status, lines) in
        [("PUT /", "if-match", 200, page), ("HEAD /", "if-match", 200, page), ("GET /", "if-none-match", 304, "")]
    {
        let mut ingress = Scripted::with_options("compress");
        let conditions = format!("Accept-Encoding: gzip\r\n{condition}: W/\"0\", {tag}\r\n");
        let mut client = ingress.send(Path::Direct, line, &conditions).await;
        let (mut machine, request) = ingress.accept_request().await;
        assert!(request.contains(&format!("{condition}: w/\"0\", \"1\"\r\n")), "{request}");
        let response = format!("HTTP/1.1 {status} OK\r\nETag: \"1\"\r\n{lines}\r\n");
        let response = relay(&mut machine, response.as_bytes(), &mut client).await;
        assert!(response.contains(&tag.to_lowercase()) && response.contains("vary: accept-encoding"), "{response}");
        assert!(!response.contains("content-length"), "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn request_headers_are_set_and_only_a_trusted_proxys_are_kept() {
    let options = "keep-header=X-Forwarded-User request-header=X-Role:guest request-header=X-Debug:";
    let lines = "X-Forwarded-User: ada\r\nX_Forwarded_User: forged\r\nX-Real-IP: forged\r\nX_Role: forged\r\n\
                 X-Debug: forged\r\n";
    for is_trusted in [false, true] {
        let ingress = Scripted::with_options(options);
        let mut ingress = if is_trusted { ingress.behind_proxy() } else { ingress };
        let _client = ingress.send(Path::Direct, "GET /", lines).await;
        let (_machine, request) = ingress.accept_request().await;
        for line in ["x-role: guest\r\n", "x-real-ip: 192.0.2.7\r\n", "x-forwarded-port: 80\r\n"] {
            assert!(request.contains(line), "{request}");
        }
        assert_eq!((request.contains("x-forwarded-user: ada"), request.contains("forged")), (is_trusted, false));
    }
}

#[tokio::test(start_paused = true)]
async fn early_hints_and_declared_trailers_reach_the_client() {
    let response = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: Sum, Set-Cookie\r\n\r\n\
                     2\r\nok\r\n0\r\nSum: 7\r\nSet-Cookie: a=b\r\n\r\n";
    for path in PATHS {
        let mut ingress = Scripted::new();
        let mut client = ingress.connect(path);
        for lines in ["", "", "TE: trailers\r\n"] {
            client.write_all(&head("GET /", lines)).await.unwrap();
            let mut machine = ingress.accept().await;
            let hints = relay(&mut machine, &HINT.repeat(100), &mut client).await;
            assert_eq!(hints, "http/1.1 103 early hints\r\nlink: </a>\r\n\r\n".repeat(EARLY_HINTS_MAX), "{path:?}");
            let text = relay(&mut machine, response, &mut client).await;
            assert!(text.starts_with("http/1.1 200") && text.ends_with("\r\nok\r\n0\r\nsum: 7\r\n\r\n"), "{text}");
        }
        client.write_all(b"GET / HTTP/1.0\r\nHost: a\r\n\r\n").await.unwrap();
        let text = relay(&mut ingress.accept().await, &[HINT, response].concat(), &mut client).await;
        assert!(text.starts_with("http/1.0 200") && text.ends_with("\r\n\r\nok"), "{text}");
    }
}

async fn assert_stays_open(machine: &mut DuplexStream, intervals: u32) {
    assert!(timeout(intervals * HALF_CLOSE_PROBE_INTERVAL, machine.read_u8()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn half_closed_client_receives_its_response() {
    for (path, intervals) in PATHS.into_iter().flat_map(|path| [(path, 0), (path, 3), (path, 200)]) {
        // The direct path leaves the second response to hyper.
        for version in ["1.1", "1.0"] {
            let mut ingress = Scripted::new();
            let mut client = ingress.send(path, "GET /", "").await;
            client.shutdown().await.unwrap();
            let mut machine = ingress.accept().await;
            for part in [&format!("HTTP/{version} 200 OK\r\nContent-Length: 2\r\n\r\no"), "k"] {
                assert_stays_open(&mut machine, intervals).await;
                machine.write_all(part.as_bytes()).await.unwrap();
            }
            let response = receive(&mut client).await;
            let text = response.text();
            assert!(response.is_closed && text.starts_with("http/1.1 200") && text.ends_with("\nok"), "{text}");
        }
    }
}

#[tokio::test]
async fn closed_socket_is_distinguished_from_a_half_closed_one() {
    let run = async |options: &str, stays: bool| {
        let (mut ingress, listener) =
            (Scripted::with_options(options), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::spawn(ingress.admit().serve(Box::new(listener.accept().await.unwrap().0)));
        client.write_all(GET).await.unwrap();
        client.shutdown().await.unwrap();
        let (mut machine, mut rest) = (ingress.dialed.recv().await.unwrap(), String::new());
        super::read_head(&mut machine).await.unwrap();
        if stays {
            assert_eq!(client.read_u8().await.unwrap(), b'H');
            machine.write_all(OK).await.unwrap();
            client.read_to_string(&mut rest).await.unwrap();
            assert!(rest.starts_with("TTP/1.1 200") && rest.ends_with("ok"), "{rest}");
        } else {
            drop(client);
            timeout(RESPONSE_TIMEOUT / 2, machine.read_to_string(&mut rest)).await.unwrap().unwrap();
        }
    };
    tokio::join!(run("", true), run("", false), run("timeout=5m", true), run("timeout=5m", false));
}
