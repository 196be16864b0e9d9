//! Connections between apps, for service bindings and stores.
//!
//! The caller's supervisor connects to the target's, and sends a [`Target`] as one line of JSON. The answer is a line
//! with `ok` or an error message. After `ok`, both relay bytes, so HTTP, WebSockets and RPC pass unchanged.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use smartnode_js_engine::engine::Log;
use smartnode_js_engine::server::Listen;
use smartnode_retry::retry;
use thiserror::Error;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio::time::{Instant, timeout};

use crate::app::Peers;
use crate::config::{Peer, Target};
use crate::server::{Stream, relay};

const PORT: u16 = 8081;
const ACCEPTED: &str = "ok";
const LINE_BYTES_MAX: u64 = 4096;
const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a call waits for a target that is being replaced. The ingress holds requests for as long.
pub(crate) const HOLD_PERIOD: Duration = Duration::from_secs(15);
/// How long a call waits for a target that is not expected to appear.
pub(crate) const SHORT_HOLD_PERIOD: Duration = Duration::from_secs(2);
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A connection to a dead node fails after this long, so that the next call finds the app's new instance.
const DEAD_PEER_SECS: u32 = 10;

#[derive(Debug, Error)]
pub(crate) enum DialError {
    #[error("not found; it must be running, on a network that both apps share")]
    NotFound,
    #[error("not running; start it with `smartnode app dev` in its directory")]
    NotRunningLocally,
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl DialError {
    /// Whether the app runs, while its volume passes between an instance and the companion service.
    pub(crate) fn is_handover(&self) -> bool {
        matches!(self, DialError::Rejected(reason) if *reason == Rejection::NoStores.to_string())
    }

    fn hold_period(&self) -> Duration {
        match self {
            DialError::NotFound | DialError::NotRunningLocally => SHORT_HOLD_PERIOD,
            DialError::Rejected(reason) if *reason != Rejection::NotRunning.to_string() => Duration::ZERO,
            DialError::Rejected(_) | DialError::Io(_) => HOLD_PERIOD,
        }
    }
}

fn local_socket(directory: &Path, app: &str) -> PathBuf {
    directory.join(format!("{}.sock", app.replace('/', "-")))
}

pub(crate) fn network_address() -> Listen {
    Listen::Tcp((Ipv4Addr::UNSPECIFIED, PORT).into())
}

/// The address on which other apps reach this one.
pub(crate) fn listen_address(peers: &Peers) -> Option<Listen> {
    match peers {
        Peers::Network { accepts_calls } => accepts_calls.then(network_address),
        Peers::Local { directory, name } => Some(Listen::Unix(local_socket(directory, name))),
    }
}

pub(crate) async fn read_line(stream: &mut (impl AsyncBufRead + Unpin), bytes_max: u64) -> io::Result<String> {
    let mut line = String::new();
    stream.take(bytes_max).read_line(&mut line).await?;
    line.strip_suffix('\n').map(str::to_owned).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

async fn connect(peers: &Peers, app: &str) -> Result<Stream, DialError> {
    if let Peers::Local { directory, .. } = peers {
        let stream = UnixStream::connect(local_socket(directory, app)).await;
        return Ok(Box::new(stream.map_err(|_| DialError::NotRunningLocally)?));
    }
    let mut failure = DialError::NotFound;
    for address in lookup_host((app, PORT)).await.into_iter().flatten().filter(|address| address.is_ipv4()) {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                crate::os::detect_dead_peer(&stream, DEAD_PEER_SECS).map_err(io::Error::from)?;
                return Ok(Box::new(stream));
            }
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}

async fn read_preamble(stream: &mut BufReader<Stream>) -> io::Result<String> {
    timeout(PREAMBLE_TIMEOUT, read_line(stream, LINE_BYTES_MAX)).await?
}

pub(crate) async fn dial(peers: &Peers, app: &str, target: &Target) -> Result<Stream, DialError> {
    let mut stream = BufReader::new(connect(peers, app).await?);
    stream.write_all(format!("{}\n", serde_json::to_string(target).unwrap_or_default()).as_bytes()).await?;
    match read_preamble(&mut stream).await? {
        line if line == ACCEPTED => Ok(Box::new(stream)),
        line => Err(DialError::Rejected(line)),
    }
}

/// Connects one of workerd's connections to another app.
pub(crate) async fn call(mut local: Stream, peers: Peers, peer: Peer, log: Log) {
    let started = Instant::now();
    let delay = |error: &DialError, _| (started.elapsed() < error.hold_period()).then_some(RETRY_DELAY);
    let error = match retry(|| dial(&peers, &peer.app, &peer.target), delay).await {
        Ok(remote) => return relay(local, remote).await,
        Err(error) => error,
    };
    let message = format!("failed to call app {}: {error}", peer.app);
    log(true, &message);
    let mut method = [0; 7];
    if local.read_exact(&mut method).await.is_ok() {
        let _ = local.write_all(&failure_response(&method == b"CONNECT", &message)).await;
        // Closing with unread input would reset the connection before workerd has read the response.
        let _ = timeout(CONNECT_TIMEOUT, tokio::io::copy(&mut local, &mut tokio::io::sink())).await;
    }
}

/// A response that shows the message to the calling script. A failed `CONNECT` would appear there as "internal error",
/// so an RPC session is accepted and then aborted.
fn failure_response(is_rpc: bool, message: &str) -> Vec<u8> {
    if is_rpc {
        return [b"HTTP/1.1 200 OK\r\n\r\n".to_vec(), rpc_abort(&format!("jsg.Error: {message}"))].concat();
    }
    let status: String = message.chars().filter(|character| matches!(character, ' '..='~')).collect();
    let length = message.len();
    format!("HTTP/1.1 503 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{message}").into_bytes()
}

/// Encodes `Message.abort` of Cap'n Proto's `rpc.capnp`.
fn rpc_abort(reason: &str) -> Vec<u8> {
    /// Points to a struct that follows directly, with one word of data and one pointer.
    const STRUCT_POINTER: u64 = 1 << 32 | 1 << 48;
    const ABORT_VARIANT: u64 = 1;
    const FAILED_TYPE: u64 = 0;
    let text_bytes = reason.len() as u64 + 1;
    let text_pointer = 1 | 2 << 32 | text_bytes << 35;
    let words = [STRUCT_POINTER, ABORT_VARIANT, STRUCT_POINTER, FAILED_TYPE, text_pointer];
    let word_count = words.len() as u64 + text_bytes.div_ceil(8);
    let segment_table = word_count << 32;
    let mut bytes: Vec<u8> = std::iter::once(segment_table).chain(words).flat_map(u64::to_le_bytes).collect();
    bytes.extend(reason.as_bytes());
    bytes.resize(8 * (1 + word_count as usize), 0);
    bytes
}

#[derive(Debug, Error)]
pub(crate) enum Rejection {
    #[error("it does not understand the request; deploy both apps on the same version of smartnode")]
    Protocol,
    #[error("it does not export the entrypoint {0:?}")]
    NoEntrypoint(String),
    #[error("it does not consume the queue {0:?}")]
    NoQueue(String),
    #[error("it is not running; see its logs")]
    NotRunning,
    #[error("its instance has no volume, and its stores service is not running")]
    NoStores,
    #[error("its stores have another key, because it was created again; deploy this app again")]
    Key,
}

/// Returns whether the connection continues.
pub(crate) async fn answer(stream: &mut Stream, rejection: Option<&Rejection>) -> bool {
    let line = rejection.map_or(ACCEPTED.to_owned(), Rejection::to_string) + "\n";
    stream.write_all(line.as_bytes()).await.is_ok() && rejection.is_none()
}

/// Reads the start of a connection from another app. Rejects a malformed one.
pub(crate) async fn read_target(stream: Stream) -> Option<(Target, Stream)> {
    let mut stream = BufReader::new(stream);
    let line = read_preamble(&mut stream).await.ok()?;
    let (target, mut stream): (Option<Target>, Stream) = (serde_json::from_str(&line).ok(), Box::new(stream));
    if target.is_none() {
        answer(&mut stream, Some(&Rejection::Protocol)).await;
    }
    Some((target?, stream))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preamble_keeps_its_wire_format() {
        let encode = |target: Target| serde_json::to_string(&target).unwrap();
        assert_eq!(encode(Target::Entrypoint { name: Some("A".into()) }), r#"{"type":"entrypoint","name":"A"}"#);
        let queue = Target::Queue { name: "q".into(), delay_secs: 1 };
        assert_eq!(encode(queue), r#"{"type":"queue","name":"q","delay_secs":1}"#);
        let store = Target::Store { key: "k".into(), store: crate::config::Store::Database { name: "DB".into() } };
        assert_eq!(encode(store), r#"{"type":"store","key":"k","store":{"type":"database","name":"DB"}}"#);
    }

    #[test]
    fn abort_message_is_padded_to_words_with_a_terminated_reason() {
        let message = rpc_abort("12345678");
        assert_eq!((message.len(), &message[..8]), (64, &[0, 0, 0, 0, 7, 0, 0, 0][..]));
        assert_eq!(&message[48..57], b"12345678\0");
    }

    #[test]
    fn message_of_a_peer_cannot_add_headers() {
        let response = String::from_utf8(failure_response(false, "a\r\nb: c")).unwrap();
        assert!(response.starts_with("HTTP/1.1 503 ab: c\r\nConnection: close\r\n"), "{response}");
    }
}
