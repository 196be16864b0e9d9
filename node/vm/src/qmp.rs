//! A client of QEMU's machine protocol.

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::{Mutex, mpsc, watch};

use crate::qemu::CONTROL;

/// Pause between two tries to reach a QEMU that starts.
const LOOK: Duration = Duration::from_millis(5);

/// A connection to QEMU.
pub struct Qmp {
    talk: Mutex<(OwnedWriteHalf, mpsc::Receiver<Value>, u64)>,
    /// Changes with every event.
    pub events: watch::Receiver<()>,
}

impl Qmp {
    /// Waits for QEMU to listen.
    pub async fn connect() -> io::Result<Self> {
        let (reader, writer) = loop {
            match UnixStream::connect(CONTROL).await {
                Ok(stream) => break stream.into_split(),
                Err(_) => tokio::time::sleep(LOOK).await,
            }
        };
        let ((answer, answers), (event, events)) = (mpsc::channel(16), watch::channel(()));
        tokio::spawn(async move {
            let mut lines = BufReader::new(reader).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                match serde_json::from_str::<Value>(&line) {
                    Ok(said) if said["id"].is_u64() => _ = answer.send(said).await,
                    _ => event.send_replace(()),
                }
            }
        });
        let qmp = Qmp { talk: Mutex::new((writer, answers, 0)), events };
        qmp.ask("qmp_capabilities", json!({})).await?;
        Ok(qmp)
    }

    /// Runs a command. The caller may give up at any time.
    pub async fn ask(&self, command: &str, arguments: Value) -> io::Result<Value> {
        self.ask_with(command, arguments, &[]).await
    }

    /// Gives QEMU a descriptor under a name.
    pub async fn give(&self, name: &str, fd: OwnedFd) -> io::Result<()> {
        self.ask_with("getfd", json!({ "fdname": name }), &[ControlMessage::ScmRights(&[fd.as_raw_fd()])])
            .await
            .map(drop)
    }

    async fn ask_with(&self, command: &str, arguments: Value, with: &[ControlMessage<'_>]) -> io::Result<Value> {
        let (writer, answers, id) = &mut *self.talk.lock().await;
        *id += 1;
        let line = format!("{}\n", json!({ "execute": command, "arguments": arguments, "id": *id }));
        // The socket has room for many such lines.
        sendmsg::<()>(
            writer.as_ref().as_raw_fd(),
            &[IoSlice::new(line.as_bytes())],
            with,
            MsgFlags::MSG_NOSIGNAL,
            None,
        )?;
        while let Some(mut said) = answers.recv().await {
            match said["error"]["desc"].as_str() {
                _ if said["id"] != *id => {}
                Some(error) => return Err(io::Error::other(format!("{command}: {error}"))),
                None => return Ok(said["return"].take()),
            }
        }
        Err(io::Error::other("QEMU has ended"))
    }
}
