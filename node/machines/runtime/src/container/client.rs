//! The daemon's side of the supervisor's socket.
#![expect(clippy::disallowed_methods, reason = "opens the machine's own directory")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use fabric::MachineId;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::limits::CONTROL_LINE_BYTES_MAX;
use crate::protocol::Request;
use crate::record::SOCKET;
use crate::{RuntimeError, fd_passing};

/// Released text: supervisors up to version 0.3 report an unknown request only by this suffix.
const LEGACY_UNKNOWN_REQUEST: &str = " is unknown to this supervisor";

/// Why a request to a supervisor has failed.
#[derive(Debug, derive_more::From)]
pub(crate) enum ClientError {
    /// The supervisor is gone.
    #[from]
    Gone(io::Error),
    /// The supervisor rejected the request, for this reason.
    Refused(String),
    /// The supervisor is an older version that does not support the request.
    Unsupported,
    Timeout,
}

/// Connects to the supervisor's socket in the machine directory `dir`. Works with paths of any length.
pub(crate) async fn dial(dir: &Path) -> io::Result<UnixStream> {
    // Socket paths are limited to 107 bytes, so connect through the directory's file descriptor.
    let dir = File::options().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(dir)?;
    UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd())).await
}

/// Sends a request and waits for `ok`. Returns the descriptor that came with it, if any.
pub(crate) async fn send_request(
    dir: &Path,
    request: Request,
    limit: Duration,
) -> Result<Option<OwnedFd>, ClientError> {
    let exchange = async {
        let mut stream = dial(dir).await?;
        stream.write_all(format!("{request}\n").as_bytes()).await?;
        let (line, fd) = read_response(&stream).await?;
        match line.split_once(' ') {
            _ if line == "ok" => Ok(fd),
            Some(("unknown", _)) => Err(ClientError::Unsupported),
            Some(("err", reason)) if reason.ends_with(LEGACY_UNKNOWN_REQUEST) => Err(ClientError::Unsupported),
            Some(("err", reason)) => Err(ClientError::Refused(reason.to_owned())),
            _ => Err(ClientError::Refused(format!("{line:?}"))),
        }
    };
    timeout(limit, exchange).await.unwrap_or(Err(ClientError::Timeout))
}

/// Like [`send_request`], with errors for users. `what` is the operation's name in their messages.
pub(crate) async fn call(
    id: MachineId,
    dir: &Path,
    request: Request,
    what: &'static str,
    limit: Duration,
) -> Result<Option<OwnedFd>, RuntimeError> {
    send_request(dir, request, limit).await.map_err(|error| match error {
        ClientError::Refused(reason) => RuntimeError::Supervisor { id, reason },
        ClientError::Unsupported => RuntimeError::Outdated { id, what },
        ClientError::Timeout => RuntimeError::Timeout { id, what, after: limit },
        ClientError::Gone(source) => {
            RuntimeError::Io { what: format!("send the {what} request because machine {id:?} has exited"), source }
        }
    })
}

/// The next line from the supervisor, with the descriptor that came with it, if any.
pub(crate) async fn read_response(stream: &UnixStream) -> io::Result<(String, Option<OwnedFd>)> {
    let mut bytes = Vec::new();
    let mut passed = None;
    while bytes.last() != Some(&b'\n') && bytes.len() <= CONTROL_LINE_BYTES_MAX {
        stream.ready(Interest::READABLE).await?;
        let received = stream.try_io(Interest::READABLE, || fd_passing::receive(stream, CONTROL_LINE_BYTES_MAX));
        match received {
            Ok((chunk, _)) if chunk.is_empty() => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok((chunk, fd)) => {
                bytes.extend_from_slice(&chunk);
                passed = fd.or(passed);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok((String::from_utf8_lossy(&bytes).trim_end().to_owned(), passed))
}

/// The status lines of a supervisor, each of a bounded length.
#[derive(Debug)]
pub(crate) struct StatusFeed {
    stream: UnixStream,
    buffer: Vec<u8>,
}

impl StatusFeed {
    /// Subscribes to the supervisor's status.
    pub(crate) async fn subscribe(mut stream: UnixStream) -> io::Result<Self> {
        stream.write_all(format!("{}\n", Request::Watch).as_bytes()).await?;
        Ok(StatusFeed { stream, buffer: Vec::new() })
    }

    /// Pid of the process at the other end.
    pub(crate) fn peer_pid(&self) -> Option<u32> {
        self.stream.peer_cred().ok()?.pid().and_then(|pid| u32::try_from(pid).ok())
    }

    /// The next line; `None` at the end of the stream or on a protocol violation.
    pub(crate) async fn next_line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(String::from_utf8_lossy(&line[..end]).into_owned());
            }
            if self.buffer.len() > CONTROL_LINE_BYTES_MAX || self.stream.read_buf(&mut self.buffer).await.ok()? == 0 {
                return None;
            }
        }
    }
}
