//! The block server's socket. Commands and their responses are lines of JSON.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread;
use std::time::Duration;

use fabric::NodeId;
use fabric::human::with_causes;
use fabric::model::CopySet;
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::links;
use super::parent::Parent;
use super::verifier::Verifier;
use super::volume::Volume;
use crate::block::BlockBuffer;
use crate::change::Blocks;
use crate::replication::Report;

const SOCKET: &str = "server.sock";
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const LINE_BYTES_MAX: u64 = 64 << 10;

/// A response is a [`Report`], whose version is 0 until the server has been configured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    Report,
    /// All I/O waits for this after each start of the server.
    Configure(CopySet),
    /// Moves all changes so far to the image.
    Checkpoint,
    /// Starts or cancels a read of all blocks, which repairs the corrupt ones.
    Verify(bool),
    /// Finishes the requests in progress, and lets the parent start the current binary.
    Restart,
    /// Has no response: the connection then carries the replication protocol.
    Connect(NodeId),
    /// The response is a number instead.
    Query(Query),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Query {
    Length,
    /// The next offset with data or without; the length if there is none.
    Seek {
        from: u64,
        finds_data: bool,
    },
    /// The response is the number of bytes that follow it.
    Read {
        offset: u64,
        len: u64,
    },
}

/// A command that concerns the server's main thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    Configured { daemon_pid: i32 },
    Restart,
}

/// Passes on a path to the socket that is short enough for any directory.
fn with_socket_path<T>(dir: &Path, work: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let dir = File::open(dir)?;
    work(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()).into())
}

fn write_line(mut to: &UnixStream, value: &impl Serialize) -> io::Result<()> {
    to.write_all((serde_json::to_string(value)? + "\n").as_bytes())
}

fn read_line<T: DeserializeOwned>(from: &mut impl BufRead) -> io::Result<Option<T>> {
    let mut line = String::new();
    Ok(if from.take(LINE_BYTES_MAX).read_line(&mut line)? == 0 { None } else { Some(serde_json::from_str(&line)?) })
}

/// A blocking connection to the block server of a volume.
#[derive(Debug)]
pub struct Client(BufReader<UnixStream>);

impl Client {
    pub fn connect(dir: &Path) -> io::Result<Self> {
        with_socket_path(dir, UnixStream::connect).map(BufReader::new).map(Client)
    }

    pub fn call(&mut self, command: &Command) -> io::Result<Report> {
        write_line(self.0.get_ref(), command)?;
        let response: Result<Report, String> = read_line(&mut self.0)?.ok_or(io::ErrorKind::UnexpectedEof)?;
        response.map_err(io::Error::other)
    }

    /// The outer error is that of the connection. A read fills the start of `data`.
    pub(super) fn query(&mut self, query: Query, data: &mut [u8]) -> io::Result<Result<u64, String>> {
        write_line(self.0.get_ref(), &Command::Query(query))?;
        let response: Result<u64, String> = read_line(&mut self.0)?.ok_or(io::ErrorKind::UnexpectedEof)?;
        if let (Query::Read { .. }, Ok(len)) = (query, &response) {
            self.0.read_exact(data.get_mut(..*len as usize).ok_or(io::ErrorKind::InvalidData)?)?;
        }
        Ok(response)
    }

    pub fn server_pid(&self) -> io::Result<i32> {
        Ok(getsockopt(self.0.get_ref(), PeerCredentials)?.pid())
    }

    /// Returns the stream to relay to the copy on `node`.
    pub fn into_link(self, node: NodeId) -> io::Result<UnixStream> {
        write_line(self.0.get_ref(), &Command::Connect(node))?;
        Ok(self.0.into_inner())
    }
}

/// Sends one command on a new connection.
pub fn call(dir: &Path, command: &Command) -> io::Result<Report> {
    let mut client = Client::connect(dir)?;
    client.0.get_ref().set_read_timeout(Some(CALL_TIMEOUT))?;
    client.call(command)
}

/// Brings the image up to date if the volume is served, for its size and disk usage.
pub fn checkpoint(dir: &Path) -> io::Result<()> {
    Parent::find(dir).map_or(Ok(()), |_| call(dir, &Command::Checkpoint).map(drop))
}

/// Serves the socket on new threads. The caller must have locked the store.
pub(super) fn listen(dir: &Path, volume: Arc<Volume>, events: Sender<Event>) -> io::Result<()> {
    fabric::ignore_not_found(fs::remove_file(dir.join(SOCKET)))?;
    let listener = with_socket_path(dir, UnixListener::bind)?;
    let verifier = Arc::new(Verifier::default());
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let (volume, verifier, events) = (volume.clone(), verifier.clone(), events.clone());
            thread::spawn(move || {
                if let Err(error) = serve_connection(&volume, &verifier, &stream, &events) {
                    tracing::debug!(%error, "a connection from the daemon failed");
                }
            });
        }
    });
    Ok(())
}

fn serve_connection(
    volume: &Arc<Volume>,
    verifier: &Arc<Verifier>,
    stream: &UnixStream,
    events: &Sender<Event>,
) -> io::Result<()> {
    let (mut from, mut buffer) = (BufReader::new(stream), None);
    while let Some(command) = read_line(&mut from)? {
        let result = match &command {
            Command::Report | Command::Restart => Ok(()),
            Command::Configure(set) => {
                let daemon_pid = getsockopt(stream, PeerCredentials)?.pid();
                events.send(Event::Configured { daemon_pid }).map_err(io::Error::other)?;
                volume.configure(set)
            }
            Command::Checkpoint => volume.store.checkpoint(),
            Command::Verify(is_wanted) => verifier.set(volume, *is_wanted).map_err(Into::into),
            Command::Query(query) => {
                serve_query(volume, *query, &mut buffer, stream)?;
                continue;
            }
            Command::Connect(node) => return links::run(volume, *node, from, stream),
        };
        let report = |()| Report { is_verified: verifier.is_done(), ..volume.report() };
        write_line(stream, &result.map(report).map_err(|error| with_causes(&error)))?;
        if command == Command::Restart {
            events.send(Event::Restart).map_err(io::Error::other)?;
        }
    }
    Ok(())
}

fn serve_query(volume: &Volume, query: Query, buffer: &mut Option<BlockBuffer>, mut to: &UnixStream) -> io::Result<()> {
    let (number, data) = match query {
        Query::Length => (Ok(volume.size_bytes()), &[][..]),
        Query::Seek { from, finds_data } => (Ok(volume.seek(from, finds_data).unwrap_or(volume.size_bytes())), &[][..]),
        Query::Read { offset, len } => {
            match volume.read(offset, len, buffer.get_or_insert_with(|| BlockBuffer::new(Blocks::COUNT_MAX + 1))) {
                Ok(data) => (Ok(data.len() as u64), data),
                Err(error) => (Err(with_causes(&error)), &[][..]),
            }
        }
    };
    write_line(to, &number)?;
    to.write_all(data)
}
