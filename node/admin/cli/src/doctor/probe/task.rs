//! The part of the probe that runs inside its machines, as `smartnode doctor --task JSON`.
#![expect(clippy::disallowed_methods, reason = "tests a real volume")]

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde::{Deserialize, Serialize};
use smartnode_http_client::{Trust, build_client, read_body, root_cause};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::time::{Instant, sleep, timeout};

pub(super) const SERVER_PORT: u16 = 8080;
pub(super) const VOLUME_PATH: &str = "/data";
/// A probe's machines exit after this time, and its tenant then counts as abandoned.
pub(super) const LIFETIME: Duration = Duration::from_secs(3600);
/// A port's first connections use the proxy and later ones DNAT, so a single success proves little.
const CONNECTIONS: u32 = 20;
const INTERVAL: Duration = Duration::from_millis(250);
const MESSAGE_BYTES_MAX: u64 = 8 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Action {
    /// Responds to every HTTP request with `reply`.
    Serve {
        reply: String,
    },
    WriteVolume,
    Resolve {
        name: String,
    },
    /// Opens a TCP connection, and sends nothing.
    Connect {
        server: String,
    },
    /// Sends [`CONNECTIONS`] HTTP requests, each on a new connection, and expects `reply`.
    Request {
        address: SocketAddr,
        is_https: bool,
        host: String,
        reply: String,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Task {
    pub action: Action,
    /// Limits each attempt, and the retries before the first success: new names, routes and rules need time to spread.
    pub timeout: Duration,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub passed: u32,
    pub failed: u32,
    /// The first error.
    pub error: Option<String>,
}

impl FromIterator<io::Result<()>> for Outcome {
    fn from_iter<I: IntoIterator<Item = io::Result<()>>>(results: I) -> Self {
        let mut outcome = Outcome::default();
        for result in results {
            outcome.passed += u32::from(result.is_ok());
            outcome.failed += u32::from(result.is_err());
            outcome.error = outcome.error.or(result.err().map(|error| error.to_string()));
        }
        outcome
    }
}

impl Task {
    pub(super) async fn run(&self) -> Outcome {
        let started = Instant::now();
        let mut first = self.attempt().await;
        let is_local = matches!(self.action, Action::Serve { .. } | Action::WriteVolume);
        while first.is_err() && !is_local && started.elapsed() < self.timeout {
            sleep(4 * INTERVAL).await;
            first = self.attempt().await;
        }
        let count = if first.is_ok() && matches!(self.action, Action::Request { .. }) { CONNECTIONS } else { 1 };
        let further = join_all((1..count).map(|index| async move {
            sleep(INTERVAL * index).await;
            self.attempt().await
        }));
        [first].into_iter().chain(further.await).collect()
    }

    async fn attempt(&self) -> io::Result<()> {
        match &self.action {
            Action::Serve { reply } => {
                let any: [SocketAddr; 2] =
                    [(Ipv6Addr::UNSPECIFIED, SERVER_PORT).into(), (Ipv4Addr::UNSPECIFIED, SERVER_PORT).into()];
                let listener = TcpListener::bind(&any[..]).await?;
                timeout(self.timeout, serve(listener, reply)).await.unwrap_or(Ok(()))
            }
            Action::WriteVolume => write_volume(Path::new(VOLUME_PATH)),
            Action::Resolve { name } => timeout(self.timeout, lookup_host((name.as_str(), 0))).await?.map(drop),
            Action::Connect { server } => timeout(self.timeout, TcpStream::connect(server.as_str())).await?.map(drop),
            Action::Request { address, is_https: true, host, reply } => {
                timeout(self.timeout, request_https(*address, host, reply)).await?
            }
            Action::Request { address, host, reply, .. } => {
                timeout(self.timeout, request(*address, host, reply)).await?
            }
        }
    }
}

async fn serve(listener: TcpListener, reply: &str) -> io::Result<()> {
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{reply}", reply.len());
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(timeout(REQUEST_TIMEOUT, respond(stream, response.clone())));
    }
}

async fn respond(mut stream: TcpStream, response: String) -> io::Result<()> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader.take(MESSAGE_BYTES_MAX)).lines();
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    writer.write_all(response.as_bytes()).await
}

async fn request(address: SocketAddr, host: &str, reply: &str) -> io::Result<()> {
    let (mut stream, mut response) = (TcpStream::connect(address).await?, String::new());
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes()).await?;
    stream.take(MESSAGE_BYTES_MAX).read_to_string(&mut response).await?;
    let status = response.lines().next().unwrap_or_default();
    if status.starts_with("HTTP/1.1 200") && response.ends_with(reply) {
        return Ok(());
    }
    Err(io::Error::other(format!("the response is not from the probe's machine: \"{status:.80}\"")))
}

/// The ingress has no trusted certificate for the probe's domain. The reply identifies the server instead.
async fn request_https(address: SocketAddr, host: &str, reply: &str) -> io::Result<()> {
    let exchange = async {
        let client = build_client(Trust::Nothing, |builder| {
            builder.no_proxy().resolve(host, address).tls_danger_accept_invalid_certs(true)
        })?;
        let mut response = client.get(format!("https://{host}:{}/", address.port())).send().await?;
        let status = response.status();
        read_body(&mut response, reply.len()).await.map(|body| (status, body))
    };
    let (status, body) = exchange.await.map_err(|error| io::Error::other(root_cause(&error)))?;
    if status.is_success() && body.as_deref() == Some(reply.as_bytes()) {
        return Ok(());
    }
    Err(io::Error::other(format!("the response is not from the probe's machine: \"{status}\"")))
}

fn write_volume(directory: &Path) -> io::Result<()> {
    if fs::metadata(directory)?.dev() == fs::metadata(directory.join(".."))?.dev() {
        return Err(io::Error::other("the volume is not mounted"));
    }
    let path = directory.join("probe");
    let content: Vec<u8> = (0..1u32 << 18).flat_map(u32::to_le_bytes).collect();
    let mut file = File::create(&path)?;
    file.write_all(&content)?;
    file.sync_all()?;
    // Read from the device, not from the page cache.
    posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    if fs::read(&path)? == content { Ok(()) } else { Err(io::Error::other("the data changed after it was written")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn another_server_on_the_port_is_a_failure() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, "one"));
        request(address, "host", "one").await.unwrap();
        assert!(request(address, "host", "two").await.unwrap_err().to_string().contains("not from the probe"));
    }

    #[test]
    fn plain_directory_is_not_a_volume() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(write_volume(directory.path()).unwrap_err().to_string(), "the volume is not mounted");
    }
}
