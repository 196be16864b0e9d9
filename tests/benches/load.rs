//! Closed-loop load generator over keep-alive HTTP/1.1: each client sends its next request after the previous response.
//! The same code drives smartnode and the systems that it is compared with, inside the network namespace of the host
//! under test.

use std::fs::File;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use nix::sched::{CloneFlags, setns};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use smartnode_lab::Host;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// rustls reads 4 KiB at a time. Without a buffer below it, the load generator would limit the rate.
const TLS_BUFFER_BYTES: usize = 128 * 1024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between the attempts of [`poll_until_ok`].
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The port to which clients connect, and the headers that they send.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    namespace: String,
    address: SocketAddr,
    headers: String,
    domain: &'static str,
    tls: Option<Arc<ClientConfig>>,
}

/// A request: method, path, body.
pub(crate) type Request = (&'static str, String, String);

impl Endpoint {
    /// An endpoint at `address` in the host's network namespace. Each line of `headers` must end in CRLF.
    pub(crate) fn new(host: &Host, address: SocketAddr, headers: &str) -> Result<Self> {
        let namespace = host.namespace().context("the host has no network namespace")?.to_owned();
        Ok(Endpoint { namespace, address, headers: headers.to_owned(), domain: "localhost", tls: None })
    }

    /// Uses HTTPS. Offers only TLS 1.3 with AES-128-GCM, so that all servers do the same work.
    pub(crate) fn with_tls(self, domain: &'static str, certificate: CertificateDer<'static>) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(certificate)?;
        let mut provider = fabric::crypto_provider();
        provider.cipher_suites = vec![rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
        let builder = ClientConfig::builder_with_provider(Arc::new(provider));
        let builder = builder.with_protocol_versions(&[&rustls::version::TLS13])?;
        let mut config = builder.with_root_certificates(roots).with_no_client_auth();
        config.resumption = rustls::client::Resumption::disabled();
        Ok(Endpoint { domain, tls: Some(Arc::new(config)), ..self })
    }

    /// Opens `count` connections. A thread can be in only one network namespace, so a temporary thread opens them.
    fn connect(&self, count: usize) -> Result<Vec<std::net::TcpStream>> {
        let network = File::open(format!("/run/netns/{}", self.namespace))?;
        let address = self.address;
        let connecting = std::thread::spawn(move || -> Result<Vec<std::net::TcpStream>> {
            setns(&network, CloneFlags::CLONE_NEWNET)?;
            let streams = (0..count).map(|_| {
                let stream = std::net::TcpStream::connect_timeout(&address, REQUEST_TIMEOUT)?;
                stream.set_nodelay(true)?;
                stream.set_nonblocking(true)?;
                anyhow::Ok(stream)
            });
            streams.collect()
        });
        connecting.join().map_err(|_| anyhow!("the connection thread panicked"))?
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

struct Client {
    stream: Box<dyn Stream>,
    headers: String,
    buffer: Vec<u8>,
}

impl Client {
    async fn new(stream: std::net::TcpStream, endpoint: &Endpoint) -> Result<Self> {
        let stream = TcpStream::from_std(stream)?;
        let stream: Box<dyn Stream> = match endpoint.tls.clone() {
            Some(config) => {
                let stream = BufReader::with_capacity(TLS_BUFFER_BYTES, stream);
                let handshake = TlsConnector::from(config).connect(ServerName::try_from(endpoint.domain)?, stream);
                Box::new(timeout(REQUEST_TIMEOUT, handshake).await??)
            }
            None => Box::new(stream),
        };
        let headers = format!("Host: {}\r\n{}", endpoint.domain, endpoint.headers);
        Ok(Client { stream, headers, buffer: Vec::new() })
    }

    async fn read_more(&mut self) -> Result<()> {
        if self.stream.read_buf(&mut self.buffer).await? == 0 || self.buffer.len() > RESPONSE_BYTES_MAX {
            bail!("the response is truncated or too large");
        }
        Ok(())
    }

    /// Sends a request and returns the body of a successful response.
    async fn send(&mut self, (method, path, body): &Request) -> Result<&[u8]> {
        let request = format!(
            "{method} {path} HTTP/1.1\r\n{}Content-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            self.headers,
            body.len()
        );
        self.stream.write_all(request.as_bytes()).await?;
        self.stream.flush().await?;
        self.buffer.clear();
        let end = loop {
            self.read_more().await?;
            if let Some(end) = self.buffer.windows(4).position(|four| four == b"\r\n\r\n") {
                break end;
            }
        };
        let head = std::str::from_utf8(&self.buffer[..end])?.to_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
        let length: usize =
            length.with_context(|| format!("missing Content-Length in the response: {head}"))?.trim().parse()?;
        while self.buffer.len() < end + 4 + length {
            self.read_more().await?;
        }
        let body = &self.buffer[end + 4..];
        if head.split(' ').nth(1).is_some_and(|status| status.starts_with('2')) {
            Ok(body)
        } else {
            bail!("{head}: {}", String::from_utf8_lossy(body))
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct LoadResult {
    /// Responses per second.
    pub per_second: f64,
    /// Sorted latencies in milliseconds.
    pub latencies_ms: Vec<f64>,
}

impl LoadResult {
    /// The latency at this percentile, in milliseconds.
    pub(crate) fn percentile(&self, percent: usize) -> f64 {
        let rank = (percent * self.latencies_ms.len()).div_ceil(100).max(1);
        self.latencies_ms.get(rank - 1).copied().unwrap_or_default()
    }
}

fn on_one_thread<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, work)
}

/// Sends one request on a new connection.
pub(crate) fn send(endpoint: &Endpoint, request: &Request) -> Result<String> {
    on_one_thread(async {
        let stream = endpoint.connect(1)?.pop().context("failed to open a connection")?;
        let mut client = Client::new(stream, endpoint).await?;
        let body = timeout(REQUEST_TIMEOUT, client.send(request)).await??;
        Ok(String::from_utf8_lossy(body).into_owned())
    })
}

/// Runs `clients` for `duration`, spread over the endpoints. `request(client, number)` returns a client's next request.
/// Any failure aborts the measurement, since a rate that includes failures would not be comparable.
pub(crate) fn closed_loop(
    endpoints: &[Endpoint],
    clients: usize,
    duration: Duration,
    request: impl Fn(usize, usize) -> Request + Clone + 'static,
) -> Result<LoadResult> {
    on_one_thread(async {
        let mut ready = Vec::new();
        for (at, endpoint) in endpoints.iter().enumerate() {
            let assigned = (at..clients).step_by(endpoints.len());
            for (client, stream) in assigned.clone().zip(endpoint.connect(assigned.len())?) {
                ready.push((client, Client::new(stream, endpoint).await?));
            }
        }
        let start = Instant::now();
        let tasks: Vec<_> = ready
            .into_iter()
            .map(|(client, mut connection)| {
                let request = request.clone();
                tokio::task::spawn_local(async move {
                    let mut ms = Vec::new();
                    while start.elapsed() < duration {
                        let sent_at = Instant::now();
                        timeout(REQUEST_TIMEOUT, connection.send(&request(client, ms.len()))).await??;
                        ms.push(sent_at.elapsed().as_secs_f64() * 1e3);
                    }
                    anyhow::Ok(ms)
                })
            })
            .collect();
        let mut load = LoadResult::default();
        for task in tasks {
            load.latencies_ms.extend(task.await??);
        }
        load.per_second = load.latencies_ms.len() as f64 / start.elapsed().as_secs_f64();
        load.latencies_ms.sort_by(f64::total_cmp);
        Ok(load)
    })
}

/// Sends the request every 50 ms until one attempt succeeds, and returns the milliseconds since `start`. Attempts run
/// concurrently on separate connections, because one that went to a dead leader may hang for seconds and would inflate
/// the result.
pub(crate) fn poll_until_ok(endpoint: &Endpoint, request: &Request, start: Instant) -> Result<f64> {
    on_one_thread(async {
        let mut pending = JoinSet::new();
        while start.elapsed() < REQUEST_TIMEOUT {
            // The port may not be open yet.
            if let Some(stream) = endpoint.connect(1).ok().and_then(|mut streams| streams.pop()) {
                let (endpoint, request) = (endpoint.clone(), request.clone());
                pending
                    .spawn_local(async move { Client::new(stream, &endpoint).await?.send(&request).await.map(drop) });
            }
            let next = tokio::time::sleep(RETRY_INTERVAL);
            tokio::pin!(next);
            loop {
                tokio::select! { biased;
                    Some(response) = pending.join_next() => if response?.is_ok() {
                        return Ok(start.elapsed().as_secs_f64() * 1e3);
                    },
                    () = &mut next => break,
                }
            }
        }
        bail!("no successful response within {REQUEST_TIMEOUT:?}")
    })
}

/// Connections per second, each with a full TLS handshake and one request. Each client has its own thread, because a
/// handshake costs the client as much as the server.
pub(crate) fn handshake_rate(endpoint: &Endpoint, clients: usize, duration: Duration) -> Result<f64> {
    let network = File::open(format!("/run/netns/{}", endpoint.namespace))?;
    let (start, request) = (Instant::now(), ("GET", "/".to_owned(), String::new()));
    let client = || -> Result<u32> {
        setns(&network, CloneFlags::CLONE_NEWNET)?;
        on_one_thread(async {
            let mut count = 0;
            while start.elapsed() < duration {
                let stream = TcpStream::connect(endpoint.address).await?;
                stream.set_nodelay(true)?;
                // Sockets in TIME_WAIT would use up the local ports.
                stream.set_zero_linger()?;
                let mut client = Client::new(stream.into_std()?, endpoint).await?;
                timeout(REQUEST_TIMEOUT, client.send(&request)).await??;
                count += 1;
            }
            Ok(count)
        })
    };
    let total = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..clients).map(|_| scope.spawn(client)).collect();
        let mut total = 0;
        for thread in threads {
            total += thread.join().map_err(|_| anyhow!("a client thread panicked"))??;
        }
        anyhow::Ok(total)
    })?;
    Ok(f64::from(total) / start.elapsed().as_secs_f64())
}
