//! A QEMU Machine Protocol (QMP) client.

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::{Mutex, mpsc, watch};

use crate::qemu::QMP_SOCKET;

/// Delay between connection attempts while QEMU starts.
const RETRY_DELAY: Duration = Duration::from_millis(5);

pub(crate) struct Qmp {
    connection: Mutex<(OwnedWriteHalf, mpsc::Receiver<Value>, u64)>,
    /// Notified whenever QEMU emits an event.
    pub events: watch::Receiver<()>,
}

impl Qmp {
    /// Waits for QEMU to listen.
    pub(crate) async fn connect() -> io::Result<Self> {
        let (reader, writer) = loop {
            match UnixStream::connect(QMP_SOCKET).await {
                Ok(stream) => break stream.into_split(),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        };
        let ((response_tx, responses), (event_tx, events)) = (mpsc::channel(16), watch::channel(()));
        tokio::spawn(async move {
            let mut lines = BufReader::new(reader).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                match serde_json::from_str::<Value>(&line) {
                    Ok(message) if message["id"].is_u64() => _ = response_tx.send(message).await,
                    _ => event_tx.send_replace(()),
                }
            }
        });
        let qmp = Qmp { connection: Mutex::new((writer, responses, 0)), events };
        qmp.execute("qmp_capabilities", json!({})).await?;
        Ok(qmp)
    }

    /// Runs a command. Cancel-safe.
    pub(crate) async fn execute(&self, command: &str, arguments: Value) -> io::Result<Value> {
        self.execute_with(command, arguments, &[]).await
    }

    /// Passes a named descriptor to QEMU.
    pub(crate) async fn pass_fd(&self, name: &str, fd: OwnedFd) -> io::Result<()> {
        self.execute_with("getfd", json!({ "fdname": name }), &[ControlMessage::ScmRights(&[fd.as_raw_fd()])])
            .await
            .map(drop)
    }

    async fn execute_with(&self, command: &str, arguments: Value, control: &[ControlMessage<'_>]) -> io::Result<Value> {
        let (writer, responses, id) = &mut *self.connection.lock().await;
        *id += 1;
        let line = format!("{}\n", json!({ "execute": command, "arguments": arguments, "id": *id }));
        // The socket buffer holds many commands, so a single send does not block.
        sendmsg::<()>(
            writer.as_ref().as_raw_fd(),
            &[IoSlice::new(line.as_bytes())],
            control,
            MsgFlags::MSG_NOSIGNAL,
            None,
        )?;
        while let Some(mut message) = responses.recv().await {
            match message["error"]["desc"].as_str() {
                _ if message["id"] != *id => {}
                Some(error) => return Err(io::Error::other(format!("{command}: {error}"))),
                None => return Ok(message["return"].take()),
            }
        }
        Err(io::Error::other("QEMU has exited"))
    }
}
