//! The block server's socket. Commands and their responses are lines of JSON.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread;

use fabric::NodeId;
use fabric::human::with_causes;
use fabric::model::CopySet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::links;
use super::volume::Volume;
use crate::replication::Report;

const SOCKET: &str = "server.sock";
const LINE_BYTES_MAX: u64 = 64 << 10;

/// A response is a [`Report`], whose version is 0 until the server has been configured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    Report,
    /// All I/O waits for this after each start of the server.
    Configure(CopySet),
    Scrub {
        region: u64,
    },
    /// Finishes the requests in progress, and lets the parent start the current binary.
    Restart,
    /// Has no response: the connection then carries the replication protocol.
    Connect(NodeId),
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

    /// Returns the stream to relay to the copy on `node`.
    pub fn into_link(self, node: NodeId) -> io::Result<UnixStream> {
        write_line(self.0.get_ref(), &Command::Connect(node))?;
        Ok(self.0.into_inner())
    }
}

/// Serves the socket on new threads. The caller must have locked the store.
pub(super) fn listen(dir: &Path, volume: Arc<Volume>, restart: Sender<()>) -> io::Result<()> {
    fabric::ignore_not_found(fs::remove_file(dir.join(SOCKET)))?;
    let listener = with_socket_path(dir, UnixListener::bind)?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let (volume, restart) = (volume.clone(), restart.clone());
            thread::spawn(move || {
                if let Err(error) = serve_connection(&volume, &stream, &restart) {
                    tracing::debug!(%error, "a connection from the daemon failed");
                }
            });
        }
    });
    Ok(())
}

fn serve_connection(volume: &Volume, stream: &UnixStream, restart: &Sender<()>) -> io::Result<()> {
    let mut from = BufReader::new(stream);
    while let Some(command) = read_line(&mut from)? {
        let result = match &command {
            Command::Report | Command::Restart => Ok(()),
            Command::Configure(set) => volume.configure(set),
            Command::Scrub { region } => volume.update(|primary| primary.scrub(*region)).unwrap_or(Ok(())),
            Command::Connect(node) => return links::run(volume, *node, from, stream),
        };
        let report = volume.primary.lock().as_ref().map(|primary| primary.report()).unwrap_or_default();
        write_line(stream, &result.map(|()| report).map_err(|error| with_causes(&error)))?;
        if command == Command::Restart {
            restart.send(()).map_err(io::Error::other)?;
        }
    }
    Ok(())
}
