//! Tests of a front door on loopback, in front of simple machines in memory.

mod acme;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use fabric::ids::{MachineId, NodeId};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};

use crate::certificates::Certificate;
use crate::forwarded::TrustedProxies;
use crate::limits::CONNECTIONS_OF_ONE_MAX;
use crate::port::{Door, Listening, Scheme};
use crate::table::{MachinePort, Site, Table, Target};
use crate::{Duplex, Ways};

const HOST: &str = "shop.example.org";

/// How a machine treats requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Manner {
    /// Answers with its number and the request's head.
    Answers,
    /// Takes no connection.
    Refuses,
    /// Reads a request, and closes the connection.
    Loses,
    /// Reads the head of a request, refuses its body, and closes the connection.
    Declines,
    /// Upgrades to a protocol that echoes everything.
    Echoes,
}

/// Machines by their numbers.
struct Machines {
    manners: Mutex<Vec<Manner>>,
    connections: AtomicUsize,
    woken: Notify,
    /// One of them has started.
    started: Notify,
}

#[async_trait]
impl Ways for Machines {
    async fn knock(&self, _: &str, _: &str, _: crate::login::KnockV1) -> crate::login::VerdictV1 {
        crate::login::VerdictV1::Refused
    }

    async fn connect(&self, place: MachinePort) -> io::Result<Box<dyn Duplex>> {
        let number = usize::from(place.machine.0[0]);
        let manner = self.manners.lock().unwrap()[number];
        if manner == Manner::Refuses {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        self.connections.fetch_add(1, Ordering::Relaxed);
        let (near, far) = tokio::io::duplex(1 << 12);
        tokio::spawn(machine(far, number, manner));
        Ok(Box::new(near))
    }

    async fn connect_when_ready(&self, place: MachinePort) -> io::Result<Box<dyn Duplex>> {
        self.started.notified().await;
        self.connect(place).await
    }

    async fn wake(&self, host: &str, path: &str) {
        assert_eq!((host, path), (HOST, ""));
        self.woken.notify_one();
    }
}

/// Reads and returns the head of a message; none at the end of the connection.
async fn head(stream: &mut (impl AsyncRead + Unpin)) -> Option<String> {
    let mut read = Vec::new();
    while !read.ends_with(b"\r\n\r\n") {
        read.push(stream.read_u8().await.ok()?);
    }
    String::from_utf8(read).ok()
}

async fn machine(mut stream: DuplexStream, number: usize, manner: Manner) {
    while let Some(asked) = head(&mut stream).await {
        match manner {
            Manner::Refuses | Manner::Loses => return,
            Manner::Declines => {
                let answer = b"HTTP/1.1 413 Too Large\r\nContent-Length: 4\r\nConnection: close\r\n\r\nbig\n";
                return stream.write_all(answer).await.unwrap();
            }
            Manner::Answers => {
                let rest = if asked.contains("trailer:") { head(&mut stream).await.unwrap() } else { String::new() };
                let asked = asked + &rest;
                let body = format!("{number}\n{}", asked.to_lowercase());
                let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
            Manner::Echoes => {
                let answer = b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
                stream.write_all(answer).await.unwrap();
                let (mut from, mut to) = tokio::io::split(stream);
                let _ = tokio::io::copy(&mut from, &mut to).await;
                return;
            }
        }
    }
}

struct World {
    machines: Arc<Machines>,
    tables: watch::Sender<Arc<Table>>,
    door: Door,
    http: Listening,
}

/// Makes a front door with one domain, whose machines behave like this.
fn world(manners: &[Manner]) -> World {
    world_behind(manners, &[])
}

/// The same behind proxies.
fn world_behind(manners: &[Manner], proxies: &[&str]) -> World {
    let (manners_now, connections) = (Mutex::new(manners.to_vec()), AtomicUsize::new(0));
    let (woken, started) = (Notify::new(), Notify::new());
    let machines = Arc::new(Machines { manners: manners_now, connections, woken, started });
    let target = |number: usize| {
        let place = MachinePort { machine: MachineId([number as u8; 16]), node: NodeId::default(), port: None };
        Target { place, is_ready: true, share: [0, 100], load: Arc::default() }
    };
    let targets = (0..manners.len()).map(target).collect();
    let site = Site { paths: [(String::new(), targets)].into(), ..Site::default() };
    let table = Table { sites: [(HOST.to_owned(), site)].into(), https: None };
    let (tables, known) = watch::channel(Arc::new(table));
    let trusted = proxies.iter().map(|proxy| proxy.parse().unwrap()).collect();
    let door = Door::new(machines.clone(), known, TrustedProxies(trusted)).unwrap();
    let http = door.listen("127.0.0.1:0".parse().unwrap(), Scheme::Http).unwrap();
    World { machines, tables, door, http }
}

/// Sends a request, and reads an answer with its body.
async fn ask(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = head(stream).await.expect("an answer");
    let length = answer.to_lowercase().lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await.unwrap();
    answer.push_str(&String::from_utf8(body).unwrap());
    answer
}

fn get(host: &str, path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-For: 10.9.9.9\r\n\r\n")
}

#[tokio::test]
async fn requests_reach_machines_in_turn_on_connections_that_stay() {
    let world = world(&[Manner::Answers, Manner::Answers]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let mut numbers = String::new();
    for _ in 0..8 {
        let answer = ask(&mut client, &get(HOST, "/a?b=c")).await;
        let (_, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(body.contains("get /a?b=c http/1.1") && body.contains("x-forwarded-for: 127.0.0.1"), "{answer}");
        assert!(!body.contains("10.9.9.9") && body.contains("host: shop.example.org"), "{answer}");
        numbers.push_str(body.lines().next().unwrap());
    }
    assert!(numbers == "01010101" || numbers == "10101010", "{numbers}");
    assert_eq!(world.machines.connections.load(Ordering::Relaxed), 2);
    assert!(ask(&mut client, &get("other.example", "/")).await.starts_with("HTTP/1.1 404"));
    assert!(ask(&mut client, "GET / HTTP/1.1\r\n\r\n").await.starts_with("HTTP/1.1 400"));
}

#[tokio::test]
async fn another_machine_answers_when_one_does_not() {
    for manner in [Manner::Refuses, Manner::Loses] {
        let world = world(&[manner, Manner::Answers]);
        let mut client = TcpStream::connect(world.http.address).await.unwrap();
        for _ in 0..4 {
            let answer = ask(&mut client, &get(HOST, "/")).await;
            assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("\r\n\r\n1\n"), "{manner:?}: {answer}");
        }
    }
    // A request that may have been carried out is not repeated.
    let world = world(&[Manner::Loses]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let post = format!("POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 0\r\n\r\n");
    assert!(ask(&mut client, &post).await.starts_with("HTTP/1.1 502"));
    assert_eq!(world.machines.connections.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn an_upload_that_is_refused_early_gets_its_answer() {
    let (world, upload) = (world(&[Manner::Declines]), vec![7; 2 << 20]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    for _ in 0..20 {
        let (mut reader, mut writer) = client.split();
        let sending = async {
            let length = upload.len();
            let request = format!("POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {length}\r\n\r\n");
            writer.write_all(request.as_bytes()).await.unwrap();
            writer.write_all(&upload).await.unwrap();
        };
        let answering = async {
            let answer = head(&mut reader).await.expect("an answer");
            let mut body = [0; 4];
            reader.read_exact(&mut body).await.unwrap();
            (answer, body)
        };
        // The rest is read nonetheless, so that the client can go on with the same connection.
        let ((), (answer, body)) = tokio::join!(sending, answering);
        assert!(answer.starts_with("HTTP/1.1 413") && &body == b"big\n", "{answer}");
    }
}

#[tokio::test]
async fn a_body_of_unknown_length_passes_with_any_method() {
    let world = world(&[Manner::Answers]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let answer = ask(&mut client, &get(HOST, "/")).await;
    assert!(!answer.contains("transfer-encoding"), "a request without a body announces none: {answer}");
    let chunks = "Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n";
    let answer = ask(&mut client, &format!("GET / HTTP/1.1\r\nHost: {HOST}\r\n{chunks}")).await;
    assert!(answer.contains("transfer-encoding: chunked"), "{answer}");
}

#[tokio::test]
async fn trailers_cannot_forge_an_identity() {
    let world = world(&[Manner::Answers]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let headers = "Transfer-Encoding: chunked\r\nTrailer: x-forwarded-user, checksum";
    let body = "2\r\n{}\r\n0\r\nx-forwarded-user: boss\r\nchecksum: 7\r\n\r\n";
    let answer = ask(&mut client, &format!("POST / HTTP/1.1\r\nHost: {HOST}\r\n{headers}\r\n\r\n{body}")).await;
    assert!(answer.contains("checksum: 7") && !answer.contains("boss"), "{answer}");
}

#[tokio::test]
async fn a_request_waits_for_its_machine() {
    let world = world(&[Manner::Refuses]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let (request, machines) = (get(HOST, "/"), world.machines.clone());
    let (answer, ()) = tokio::join!(ask(&mut client, &request), async {
        tokio::task::yield_now().await;
        machines.manners.lock().unwrap()[0] = Manner::Answers;
    });
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[tokio::test]
async fn the_node_of_a_machine_that_starts_tells_when_it_is_ready() {
    let world = world(&[Manner::Answers]);
    // The table goes on saying that the machine is not ready.
    world.tables.send_modify(|table| {
        let site = Arc::make_mut(table).sites.get_mut(HOST).unwrap();
        site.paths.values_mut().flatten().for_each(|target| target.is_ready = false);
    });
    world.machines.started.notify_one();
    let mut clients = Vec::new();
    for _ in 0..2 {
        clients.push(TcpStream::connect(world.http.address).await.unwrap());
    }
    for client in &mut clients {
        let answer = ask(client, &get(HOST, "/")).await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
    assert_eq!(world.machines.connections.load(Ordering::Relaxed), 1, "it was told by the connection that they use");
}

#[tokio::test]
async fn a_request_wakes_what_has_no_machine() {
    let world = world(&[Manner::Answers]);
    let change = |targets: Vec<Target>| {
        let mut before = None;
        world.tables.send_modify(|table| {
            let site = Arc::make_mut(table).sites.get_mut(HOST).unwrap();
            site.asleep = if targets.is_empty() { [(String::new(), vec![[0, 100]])].into() } else { BTreeMap::new() };
            before = site.paths.insert(String::new(), targets);
        });
        before.unwrap()
    };
    let targets = change(vec![]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let request = get(HOST, "/");
    let (answer, _) = tokio::join!(ask(&mut client, &request), async {
        world.machines.woken.notified().await;
        change(targets)
    });
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[tokio::test]
async fn both_ends_can_change_to_another_protocol() {
    let world = world(&[Manner::Echoes]);
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let request = format!("GET / HTTP/1.1\r\nHost: {HOST}\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n");
    let answer = ask(&mut client, &request).await.to_lowercase();
    assert!(answer.starts_with("http/1.1 101") && answer.contains("upgrade: echo"), "{answer}");
    client.write_all(b"hello").await.unwrap();
    let mut back = [0; 5];
    client.read_exact(&mut back).await.unwrap();
    assert_eq!(&back, b"hello");
    let address = client.local_addr().unwrap().ip();
    let others: Vec<_> = std::iter::from_fn(|| world.door.clients.admit(address)).collect();
    assert_eq!(others.len(), CONNECTIONS_OF_ONE_MAX - 1, "it counts as a connection of its client");
    world.door.stop().await;
    assert_eq!(client.read(&mut back).await.unwrap_or(0), 0, "it ends with the door");
}

/// Gives the domain a certificate, which is returned, and the door a port of HTTPS.
fn certify(world: &World, port: u16) -> String {
    let made = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    let (chain, key) = (made.cert.pem(), made.signing_key.serialize_pem());
    world.tables.send_modify(|table| {
        let table = Arc::make_mut(table);
        table.https = Some(port);
        table.sites.get_mut(HOST).unwrap().key = Some(Certificate::read(&chain, &key).unwrap().key);
    });
    chain
}

#[tokio::test]
async fn a_trusted_proxy_says_for_whom_it_asks() {
    let world = world_behind(&[Manner::Answers], &["127.0.0.0/8"]);
    certify(&world, 8443);
    let mut proxy = TcpStream::connect(world.http.address).await.unwrap();
    let asked = |lines: &str| format!("GET /a HTTP/1.1\r\nHost: {HOST}\r\nX-Forwarded-For: 192.0.2.7\r\n{lines}\r\n");
    // The proxy has ended TLS: no redirect leads to HTTPS again.
    for (lines, scheme) in [("X-Forwarded-Proto: https\r\n", "https"), ("", "http")] {
        let answer = ask(&mut proxy, &asked(lines)).await;
        assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("x-forwarded-for: 192.0.2.7\r\n"), "{answer}");
        assert!(answer.contains(&format!("x-forwarded-proto: {scheme}\r\n")), "{answer}");
    }
    let answer = ask(&mut proxy, &asked("X-Forwarded-Proto: http\r\n")).await.to_lowercase();
    assert!(answer.contains(&format!("location: https://{HOST}/a\r\n")), "to the proxy's own port: {answer}");
}

#[tokio::test]
async fn a_trusted_proxy_passes_on_whole_connections() {
    let world = world_behind(&[Manner::Answers], &["127.0.0.0/8"]);
    let mut proxy = TcpStream::connect(world.http.address).await.unwrap();
    proxy.write_all(b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 80\r\n").await.unwrap();
    for _ in 0..2 {
        let answer = ask(&mut proxy, &get(HOST, "/")).await;
        assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("x-forwarded-for: 192.0.2.7\r\n"), "{answer}");
    }
}

#[tokio::test]
async fn https_shows_the_certificate_of_the_domain_and_http_leads_there() {
    let world = world(&[Manner::Answers]);
    let https = world.door.listen("127.0.0.1:0".parse().unwrap(), Scheme::Https).unwrap();
    let chain = certify(&world, https.address.port());
    world.tables.send_modify(|table| {
        Arc::make_mut(table).sites.get_mut(HOST).unwrap().thumbprint = Some("print".into());
    });
    let mut client = TcpStream::connect(world.http.address).await.unwrap();
    let answer = ask(&mut client, &get(HOST, "/a?b")).await;
    let place = format!("location: https://{HOST}:{}/a?b", https.address.port());
    assert!(answer.starts_with("HTTP/1.1 301") && answer.to_lowercase().contains(&place), "{answer}");
    let answer = ask(&mut client, &get(HOST, "/.well-known/acme-challenge/token")).await;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("token.print"), "{answer}");

    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(chain.as_bytes()).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots).with_no_client_auth();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = TcpStream::connect(https.address).await.unwrap();
    let mut client = connector.connect(ServerName::try_from(HOST).unwrap(), stream).await.unwrap();
    let answer = ask(&mut client, &get(HOST, "/")).await;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("x-forwarded-proto: https"), "{answer}");
}
