//! Clients that send requests continuously and never retry.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use fabric::testing::deadline;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use smartnode_lab::external_client::spawn_in_netns;
use smartnode_tests::{Cluster, poll};

const REQUEST_INTERVAL: Duration = Duration::from_millis(25);

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

#[derive(Clone)]
pub(super) struct Endpoint {
    pub address: SocketAddr,
    pub host: &'static str,
    /// Additional header lines.
    pub headers: String,
    pub tls: Option<Arc<ClientConfig>>,
}

pub(super) struct Connection {
    stream: BufReader<Box<dyn Stream>>,
    endpoint: Endpoint,
}

impl Endpoint {
    pub(super) fn connect(&self) -> io::Result<Connection> {
        let socket = TcpStream::connect_timeout(&self.address, deadline())?;
        socket.set_read_timeout(Some(deadline()))?;
        let stream: Box<dyn Stream> = match self.tls.clone() {
            Some(config) => Box::new(StreamOwned::new(
                ClientConnection::new(config, self.host.try_into().unwrap()).unwrap(),
                socket,
            )),
            None => Box::new(socket),
        };
        Ok(Connection { stream: BufReader::new(stream), endpoint: self.clone() })
    }
}

impl Connection {
    /// Sends a `POST`, which the ingress does not retry either. Returns the response's head.
    pub(super) fn request(&mut self) -> io::Result<String> {
        self.exchange("POST", "Content-Length: 0\r\n", 204)
    }

    fn exchange(&mut self, method: &str, extra: &str, status: u16) -> io::Result<String> {
        let Endpoint { host, headers, .. } = &self.endpoint;
        let request = format!("{method} / HTTP/1.1\r\nHost: {host}\r\n{headers}{extra}\r\n");
        self.stream.get_mut().write_all(request.as_bytes())?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.stream.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        if head.starts_with(&format!("HTTP/1.1 {status}")) {
            Ok(head.to_lowercase())
        } else {
            Err(io::Error::other(head))
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Opens a connection for each request.
    Reconnect,
    /// Keeps its connection until a response has `Connection: close`.
    KeepAlive,
    /// Upgrades its connection, and sends the requests through the tunnel.
    WebSocket,
}

#[derive(Default)]
struct Progress {
    responses: AtomicUsize,
    closed_by_server: AtomicUsize,
    should_stop: AtomicBool,
}

fn until_stopped(endpoint: &Endpoint, mode: Mode, progress: &Progress) -> io::Result<()> {
    let mut connection = endpoint.connect()?;
    if mode == Mode::WebSocket {
        connection.exchange("GET", "Connection: Upgrade\r\nUpgrade: websocket\r\n", 101)?;
    }
    while !progress.should_stop.load(Ordering::Relaxed) {
        let is_closed = connection.request()?.contains("connection: close");
        progress.closed_by_server.fetch_add(is_closed.into(), Ordering::Relaxed);
        progress.responses.fetch_add(1, Ordering::Relaxed);
        if is_closed || mode == Mode::Reconnect {
            connection = endpoint.connect()?;
        }
        thread::sleep(REQUEST_INTERVAL);
    }
    Ok(())
}

#[derive(Default)]
pub(super) struct Clients(Vec<(Arc<Progress>, JoinHandle<()>)>);

impl Clients {
    pub(super) fn add(&mut self, cluster: &Cluster, endpoint: &Endpoint, mode: Mode) {
        let (endpoint, progress) = (endpoint.clone(), Arc::<Progress>::default());
        let shared = progress.clone();
        let run = move || {
            if let Err(error) = until_stopped(&endpoint, mode, &shared) {
                panic!("{mode:?} client of {} at {} failed: {error}", endpoint.host, endpoint.address);
            }
        };
        self.0.push((progress, spawn_in_netns(&cluster.lab.switch_namespace(), run).unwrap()));
    }

    /// Waits until each client has completed a request that it began after this call.
    pub(super) fn expect_progress(&self, when: &str) {
        let before: Vec<usize> = self.0.iter().map(|(it, _)| it.responses.load(Ordering::Relaxed)).collect();
        for ((progress, thread), before) in self.0.iter().zip(before) {
            poll::until_true(&format!("a client makes progress {when}"), || {
                assert!(!thread.is_finished(), "a client failed {when}");
                progress.responses.load(Ordering::Relaxed) >= before + 3
            });
        }
    }

    pub(super) fn closed_by_server(&self) -> usize {
        self.0.iter().map(|(progress, _)| progress.closed_by_server.load(Ordering::Relaxed)).sum()
    }

    /// Returns the number of responses. Panics if any request has failed.
    pub(super) fn finish(self) -> usize {
        let finish = |(progress, thread): (Arc<Progress>, JoinHandle<()>)| {
            progress.should_stop.store(true, Ordering::Relaxed);
            thread.join().expect("no request fails");
            progress.responses.load(Ordering::Relaxed)
        };
        self.0.into_iter().map(finish).sum()
    }
}
