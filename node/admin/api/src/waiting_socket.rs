//! Responds on the admin socket of a node that cannot start yet, so that clients can show the reason.
#![expect(clippy::disallowed_methods, reason = "removes the socket")]

use std::io;
use std::path::Path;
use std::time::Duration;

use fabric::Refusal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use crate::failure::Failure;
use crate::limits::API_HEAD_BYTES_MAX;
use crate::port::{PortError, bind_unix};
use crate::types::Problem;

/// Clients are served one at a time.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);

/// An admin socket that refuses every request. Dropping it removes the socket.
#[derive(Debug)]
pub struct WaitingSocket<'a> {
    path: &'a Path,
    listener: UnixListener,
}

impl<'a> WaitingSocket<'a> {
    /// # Errors
    /// The socket cannot be created, or another daemon listens on it.
    pub async fn bind(path: &'a Path) -> Result<Self, PortError> {
        Ok(WaitingSocket { path, listener: bind_unix(path).await? })
    }

    /// Waits for the next client, and responds with the result of `reason`.
    pub async fn refuse_next(&self, reason: impl Fn() -> Refusal) -> io::Result<()> {
        let (stream, _) = self.listener.accept().await?;
        // A slow or departed client does not concern the others.
        let _ = timeout(CLIENT_TIMEOUT, respond(stream, reason())).await;
        Ok(())
    }
}

impl Drop for WaitingSocket<'_> {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(self.path);
    }
}

async fn respond(mut stream: UnixStream, refusal: Refusal) -> io::Result<()> {
    // Clients reject a response that precedes their request.
    stream.read_u8().await?;
    let problem = Problem::from(&Failure::from(refusal));
    let body = serde_json::to_string(&problem)?;
    let headers = format!("Content-Type: application/problem+json\r\nContent-Length: {}", body.len());
    let response =
        format!("HTTP/1.1 {} {}\r\n{headers}\r\nConnection: close\r\n\r\n{body}", problem.status, problem.title);
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Closing a socket with unread data sends a reset, which may make the client lose the response.
    tokio::io::copy(&mut stream.take(API_HEAD_BYTES_MAX as u64), &mut tokio::io::sink()).await?;
    Ok(())
}
