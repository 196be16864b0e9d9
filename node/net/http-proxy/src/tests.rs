//! Tests an ingress on loopback with simple in-memory machines.

mod access;
mod acme;
mod both_paths;
mod differential;
mod forwarding;
mod logging;
mod routes;
mod scripted;
mod threads;
mod uploads;
mod verification;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};

use crate::certificates::Certificate;
use crate::forwarded::TrustedProxies;
use crate::limits::CLIENT_CONNECTIONS_MAX;
use crate::server::{ListenerHandle, Proxy, Scheme};
use crate::table::{MachinePort, Table, Target, VirtualHost};
use crate::{Duplex, Upstreams};

const HOST: &str = "shop.example.org";

/// How a machine treats requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Behavior {
    /// Responds with its number and the request head.
    Responds,
    /// Refuses connections.
    Refuses,
    /// Reads a request, and closes the connection.
    Disconnects,
    /// Reads the head of a request, refuses its body, and closes the connection.
    RejectsBody,
    /// Upgrades to a protocol that echoes everything.
    Echoes,
}

/// Fake upstream machines, identified by their index in `behaviors`.
struct FakeMachines {
    behaviors: Mutex<Vec<Behavior>>,
    connections: AtomicUsize,
    woken: Notify,
    /// Signals that a machine has started.
    started: Notify,
}

#[async_trait]
impl Upstreams for FakeMachines {
    async fn auth_check(&self, _: &str, _: &str, _: crate::login::AuthCheckV1) -> crate::login::AuthVerdictV1 {
        crate::login::AuthVerdictV1::Refused
    }

    async fn connect(&self, endpoint: MachinePort) -> io::Result<Box<dyn Duplex>> {
        let number = usize::from(endpoint.machine.0[0]);
        let behavior = self.behaviors.lock()[number];
        if behavior == Behavior::Refuses {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        self.connections.fetch_add(1, Ordering::Relaxed);
        let (near, far) = tokio::io::duplex(1 << 12);
        tokio::spawn(run_machine(far, number, behavior));
        Ok(Box::new(near))
    }

    async fn connect_when_ready(&self, endpoint: MachinePort) -> io::Result<Box<dyn Duplex>> {
        self.started.notified().await;
        self.connect(endpoint).await
    }

    async fn wake(&self, host: &str, path: &str) {
        assert_eq!((host, path), (HOST, ""));
        self.woken.notify_one();
    }
}

/// Reads an HTTP message up to the end of its headers. Returns `None` at EOF.
async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> Option<String> {
    let mut read = Vec::new();
    while !read.ends_with(b"\r\n\r\n") {
        read.push(stream.read_u8().await.ok()?);
    }
    String::from_utf8(read).ok()
}

async fn run_machine(mut stream: DuplexStream, number: usize, behavior: Behavior) {
    while let Some(request) = read_head(&mut stream).await {
        match behavior {
            Behavior::Refuses | Behavior::Disconnects => return,
            Behavior::RejectsBody => {
                let response = b"HTTP/1.1 413 Too Large\r\nContent-Length: 4\r\nConnection: close\r\n\r\nbig\n";
                return stream.write_all(response).await.unwrap();
            }
            Behavior::Responds => {
                let rest =
                    if request.contains("Trailer:") { read_head(&mut stream).await.unwrap() } else { String::new() };
                let request = request + &rest;
                let body = format!("{number}\n{}", request.to_lowercase());
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            Behavior::Echoes => {
                let response = b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
                stream.write_all(response).await.unwrap();
                let (mut from, mut to) = tokio::io::split(stream);
                let _ = tokio::io::copy(&mut from, &mut to).await;
                return;
            }
        }
    }
}

struct Fixture {
    machines: Arc<FakeMachines>,
    tables: watch::Sender<Arc<Table>>,
    ingress: Proxy,
    http: ListenerHandle,
}

/// Creates an ingress with one domain and one machine per behavior.
fn world(behaviors: &[Behavior]) -> Fixture {
    world_with_proxies(behaviors, &[])
}

fn world_with_proxies(behaviors: &[Behavior], proxies: &[&str]) -> Fixture {
    let (shared, connections) = (Mutex::new(behaviors.to_vec()), AtomicUsize::new(0));
    let (woken, started) = (Notify::new(), Notify::new());
    let machines = Arc::new(FakeMachines { behaviors: shared, connections, woken, started });
    let targets = (0..behaviors.len() as u8).map(Target::numbered).collect();
    let vhost = VirtualHost { name: HOST.into(), paths: [(String::new(), targets)].into(), ..VirtualHost::default() };
    let table = Table { hosts: [(HOST.to_owned(), vhost)].into(), ..Table::default() };
    let (tables, table_rx) = watch::channel(Arc::new(table));
    let trusted = proxies.iter().map(|proxy| proxy.parse().unwrap()).collect();
    let ingress = Proxy::new(machines.clone(), table_rx, TrustedProxies(trusted)).unwrap();
    let http = ingress.listen("127.0.0.1:0".parse().unwrap(), Scheme::Http).unwrap();
    Fixture { machines, tables, ingress, http }
}

/// Sends a request and reads the whole response.
async fn send(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = read_head(stream).await.expect("an answer");
    let length = response.to_lowercase().lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await.unwrap();
    response.push_str(&String::from_utf8(body).unwrap());
    response
}

fn get(host: &str, path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-For: 10.9.9.9\r\n\r\n")
}

#[tokio::test]
async fn requests_are_balanced_over_reused_connections() {
    let world = world(&[Behavior::Responds, Behavior::Responds]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let mut numbers = String::new();
    for _ in 0..8 {
        let response = send(&mut client, &get(HOST, "/a?b=c")).await;
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(body.contains("get /a?b=c http/1.1") && body.contains("x-forwarded-for: 127.0.0.1"), "{response}");
        assert!(!body.contains("10.9.9.9") && body.contains("host: shop.example.org"), "{response}");
        numbers.push_str(body.lines().next().unwrap());
    }
    assert!(numbers == "01010101" || numbers == "10101010", "{numbers}");
    assert_eq!(world.machines.connections.load(Ordering::Relaxed), 2);
    assert!(send(&mut client, &get("other.example", "/")).await.starts_with("HTTP/1.1 404"));
    assert!(send(&mut client, "GET / HTTP/1.1\r\n\r\n").await.starts_with("HTTP/1.1 400"));
}

#[tokio::test]
async fn failed_request_is_retried_on_another_machine() {
    for behavior in [Behavior::Refuses, Behavior::Disconnects] {
        let world = world(&[behavior, Behavior::Responds]);
        let mut client = TcpStream::connect(world.http.address).await.unwrap();
        for _ in 0..4 {
            let response = send(&mut client, &get(HOST, "/")).await;
            assert!(
                response.starts_with("HTTP/1.1 200") && response.contains("\r\n\r\n1\n"),
                "{behavior:?}: {response}"
            );
        }
    }
    // A non-idempotent request is not retried, since the machine may already have processed it.
    let world = world(&[Behavior::Disconnects]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let post = format!("POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 0\r\n\r\n");
    assert!(send(&mut client, &post).await.starts_with("HTTP/1.1 502"));
    assert_eq!(world.machines.connections.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn rejected_upload_receives_the_early_response() {
    let (world, upload) = (world(&[Behavior::RejectsBody]), vec![7; 2 << 20]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    for _ in 0..20 {
        let (mut reader, mut writer) = client.split();
        let sending = async {
            let length = upload.len();
            let request = format!("POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {length}\r\n\r\n");
            writer.write_all(request.as_bytes()).await.unwrap();
            writer.write_all(&upload).await.unwrap();
        };
        let receiving = async {
            let response = read_head(&mut reader).await.expect("an answer");
            let mut body = [0; 4];
            reader.read_exact(&mut body).await.unwrap();
            (response, body)
        };
        // The rest of the upload is still read, so that the client can reuse the connection.
        let ((), (response, body)) = tokio::join!(sending, receiving);
        assert!(response.starts_with("HTTP/1.1 413") && &body == b"big\n", "{response}");
    }
}

#[tokio::test]
async fn a_body_of_unknown_length_passes_with_any_method() {
    let world = world(&[Behavior::Responds]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let response = send(&mut client, &get(HOST, "/")).await;
    assert!(!response.contains("transfer-encoding"), "a request without a body announces none: {response}");
    let chunks = "Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n";
    let response = send(&mut client, &format!("GET / HTTP/1.1\r\nHost: {HOST}\r\n{chunks}")).await;
    assert!(response.contains("transfer-encoding: chunked"), "{response}");
}

#[tokio::test]
async fn trailers_cannot_forge_an_identity() {
    let world = world(&[Behavior::Responds]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let headers = "Transfer-Encoding: chunked\r\nTrailer: x-forwarded-user, checksum";
    let body = "2\r\n{}\r\n0\r\nx-forwarded-user: boss\r\nchecksum: 7\r\n\r\n";
    let response = send(&mut client, &format!("POST / HTTP/1.1\r\nHost: {HOST}\r\n{headers}\r\n\r\n{body}")).await;
    assert!(response.contains("checksum: 7") && !response.contains("boss"), "{response}");
}

#[tokio::test]
async fn a_request_waits_for_its_machine() {
    let world = world(&[Behavior::Refuses]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let (request, machines) = (get(HOST, "/"), world.machines.clone());
    let (response, ()) = tokio::join!(send(&mut client, &request), async {
        tokio::task::yield_now().await;
        machines.behaviors.lock()[0] = Behavior::Responds;
    });
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn node_readiness_report_overrides_stale_table() {
    let world = world(&[Behavior::Responds]);
    // The table keeps listing the machine as not ready.
    world.tables.send_modify(|table| {
        let vhost = Arc::make_mut(table).hosts.get_mut(HOST).unwrap();
        vhost.paths.values_mut().flatten().for_each(|target| target.is_ready = false);
    });
    world.machines.started.notify_one();
    let mut clients = Vec::new();
    for _ in 0..2 {
        clients.push(TcpStream::connect(world.http.address).await.unwrap());
    }
    for client in &mut clients {
        let response = send(client, &get(HOST, "/")).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    assert_eq!(world.machines.connections.load(Ordering::Relaxed), 1, "the requests reuse one connection");
}

#[tokio::test]
async fn request_wakes_a_service_scaled_to_zero() {
    let world = world(&[Behavior::Responds]);
    let change = |targets: Vec<Target>| {
        let mut before = None;
        world.tables.send_modify(|table| {
            let vhost = Arc::make_mut(table).hosts.get_mut(HOST).unwrap();
            vhost.scaled_to_zero =
                if targets.is_empty() { [(String::new(), vec![[0, 100]])].into() } else { BTreeMap::new() };
            before = vhost.paths.insert(String::new(), targets);
        });
        before.unwrap()
    };
    let targets = change(vec![]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let request = get(HOST, "/");
    let (response, _) = tokio::join!(send(&mut client, &request), async {
        world.machines.woken.notified().await;
        change(targets)
    });
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn protocol_upgrade_is_proxied() {
    let world = world(&[Behavior::Echoes]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let request = format!("GET / HTTP/1.1\r\nHost: {HOST}\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n");
    let response = send(&mut client, &request).await.to_lowercase();
    assert!(response.starts_with("http/1.1 101") && response.contains("upgrade: echo"), "{response}");
    client.write_all(b"hello").await.unwrap();
    let mut echo = [0; 5];
    client.read_exact(&mut echo).await.unwrap();
    assert_eq!(&echo, b"hello");
    let address = client.local_addr().unwrap().ip();
    let others: Vec<_> = std::iter::from_fn(|| world.ingress.clients.admit(address)).collect();
    assert_eq!(others.len(), CLIENT_CONNECTIONS_MAX - 1, "it counts as a connection of its client");
    assert!(futures_util::FutureExt::now_or_never(world.ingress.drain()).is_none());
    client.write_all(b"again").await.unwrap();
    client.read_exact(&mut echo).await.expect("the connection continues while the ingress drains");
    drop(client);
    world.ingress.drain().await;
}

/// Sets the HTTPS port, installs a certificate for the domain and returns it.
fn enable_https(world: &Fixture, port: u16) -> String {
    let generated = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    let (chain, key) = (generated.cert.pem(), generated.signing_key.serialize_pem());
    world.tables.send_modify(|table| {
        let table = Arc::make_mut(table);
        table.https_port = Some(port);
        table.hosts.get_mut(HOST).unwrap().key = Some(Certificate::from_pem(&chain, &key).unwrap().key);
    });
    chain
}

#[tokio::test]
async fn trusted_proxy_headers_identify_the_client() {
    let world = world_with_proxies(&[Behavior::Responds], &["127.0.0.0/8"]);
    enable_https(&world, 8443);
    let mut proxy = TcpStream::connect(world.http.address).await.unwrap();
    let request = |lines: &str| format!("GET /a HTTP/1.1\r\nHost: {HOST}\r\nX-Forwarded-For: 192.0.2.7\r\n{lines}\r\n");
    // The proxy has terminated TLS, so there must be no redirect to HTTPS.
    for (lines, scheme) in [("X-Forwarded-Proto: https\r\n", "https"), ("", "http")] {
        let response = send(&mut proxy, &request(lines)).await;
        assert!(
            response.starts_with("HTTP/1.1 200") && response.contains("x-forwarded-for: 192.0.2.7\r\n"),
            "{response}"
        );
        assert!(response.contains(&format!("x-forwarded-proto: {scheme}\r\n")), "{response}");
    }
    let response = send(&mut proxy, &request("X-Forwarded-Proto: http\r\n")).await.to_lowercase();
    assert!(response.contains(&format!("location: https://{HOST}/a\r\n")), "to the proxy's own port: {response}");
}

#[tokio::test]
async fn proxy_protocol_identifies_the_client() {
    let world = world_with_proxies(&[Behavior::Responds], &["127.0.0.0/8"]);
    let mut proxy = TcpStream::connect(world.http.address).await.unwrap();
    proxy.write_all(b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 80\r\n").await.unwrap();
    for _ in 0..2 {
        let response = send(&mut proxy, &get(HOST, "/")).await;
        assert!(
            response.starts_with("HTTP/1.1 200") && response.contains("x-forwarded-for: 192.0.2.7\r\n"),
            "{response}"
        );
    }
}

#[tokio::test]
async fn https_serves_domain_certificate_and_http_redirects() {
    let world = world(&[Behavior::Responds]);
    let https = world.ingress.listen("127.0.0.1:0".parse().unwrap(), Scheme::Https).unwrap();
    let chain = enable_https(&world, https.address.port());
    world.tables.send_modify(|table| {
        Arc::make_mut(table).hosts.get_mut(HOST).unwrap().thumbprint = Some("print".into());
    });
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let response = send(&mut client, &get(HOST, "/a?b")).await;
    assert!(response.contains(&format!("location: https://{HOST}/a?b")), "behind a port forward: {response}");
    let response = send(&mut client, &get(&format!("{HOST}:8080"), "/a?b")).await;
    let location = format!("location: https://{HOST}:{}/a?b", https.address.port());
    assert!(response.starts_with("HTTP/1.1 301") && response.to_lowercase().contains(&location), "{response}");
    let response = send(&mut client, &get(HOST, "/.well-known/acme-challenge/token")).await;
    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("token.print"), "{response}");

    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(chain.as_bytes()).unwrap()).unwrap();
    let provider = Arc::new(fabric::crypto_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots).with_no_client_auth();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = TcpStream::connect(https.address).await.unwrap();
    let mut client = connector.connect(ServerName::try_from(HOST).unwrap(), stream).await.unwrap();
    let response = send(&mut client, &get(HOST, "/")).await;
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("x-forwarded-proto: https"), "{response}");
}
