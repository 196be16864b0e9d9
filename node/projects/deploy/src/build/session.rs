//! A command that runs in a builder. The Dockerfile controls the builder, so its output is untrusted.

use std::io;

use bytes::Bytes;
use fabric::Code;
use futures_util::{StreamExt, stream};
use smartnode_api_types::backend::{Archive, Duplex, Result};
use smartnode_api_types::failure::Failure;
use smartnode_api_types::frames::ExecFrame;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::io::StreamReader;

use crate::node_context::{IDLE_TIMEOUT, STDERR_BYTES_MAX};

pub(super) struct Session {
    /// Names the command in errors.
    step: &'static str,
    stream: Duplex,
    stderr: Vec<u8>,
}

impl Session {
    pub(super) fn new(step: &'static str, stream: Duplex) -> Self {
        Session { step, stream, stderr: Vec::new() }
    }

    /// The next part of the standard output, or `None` once the command has succeeded.
    async fn next(&mut self) -> Result<Option<Bytes>> {
        let cause = loop {
            match timeout(IDLE_TIMEOUT, ExecFrame::read(&mut self.stream)).await {
                Ok(Ok(Some(ExecFrame::Stdout(bytes)))) if !bytes.is_empty() => return Ok(Some(bytes.into())),
                Ok(Ok(Some(ExecFrame::Stderr(bytes)))) => {
                    self.stderr.extend(bytes.into_iter().take(STDERR_BYTES_MAX - self.stderr.len()));
                }
                Ok(Ok(Some(ExecFrame::Exit(0)))) => return Ok(None),
                Ok(Ok(Some(ExecFrame::Exit(code)))) => break format!("exited with code {code}"),
                Ok(Ok(Some(ExecFrame::Failed(reason)))) => break format!("failed to start: {reason}"),
                Ok(Ok(Some(_))) => {}
                _ => return Err(Failure::unreachable("lost the connection to the builder")),
            }
        };
        let message = format!("{} {cause}: {}", self.step, String::from_utf8_lossy(&self.stderr).trim());
        Err(Failure::new(Code::Failed, message.trim_end_matches([':', ' '])))
    }

    pub(super) async fn wait(mut self) -> Result<()> {
        while self.next().await?.is_some() {}
        Ok(())
    }

    /// The standard output. It ends with an error unless the command succeeds, and the receiver then has the cause.
    pub(super) fn into_archive(self) -> (Archive, oneshot::Receiver<Failure>) {
        let (report, cause) = oneshot::channel();
        let parts = stream::try_unfold((self, report), |(mut session, report)| async {
            match session.next().await {
                Ok(part) => Ok(part.map(|bytes| (bytes, (session, report)))),
                Err(failure) => {
                    let error = io::Error::other(failure.to_string());
                    let _ = report.send(failure);
                    Err(error)
                }
            }
        });
        (Box::new(StreamReader::new(parts.fuse().boxed())), cause)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    async fn read_archive(frames: Vec<ExecFrame>) -> io::Result<Vec<u8>> {
        let (mut builder, node) = tokio::io::duplex(1 << 16);
        for frame in frames {
            frame.write(&mut builder).await?;
        }
        drop(builder);
        let mut archive = Vec::new();
        Session::new("export", Box::new(node)).into_archive().0.read_to_end(&mut archive).await.map(|_| archive)
    }

    #[tokio::test]
    async fn an_archive_is_complete_only_after_exit_code_0() {
        let part = |text: &str| ExecFrame::Stdout(text.into());
        assert_eq!(read_archive(vec![part("a"), part(""), part("b"), ExecFrame::Exit(0)]).await.unwrap(), b"ab");
        let failed = read_archive(vec![part("a"), ExecFrame::Stderr("no space\n".into()), ExecFrame::Exit(125)]);
        assert_eq!(failed.await.unwrap_err().to_string(), "export exited with code 125: no space");
        assert!(read_archive(vec![part("a")]).await.is_err());
    }
}
