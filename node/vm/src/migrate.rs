//! Both ends of a live move, as commands of QEMU. It moves the memory; the node moves the volumes.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::plan::Hardware;
use crate::qmp::Qmp;
use crate::{qemu, talk};

/// The guest is paused once the rest of its memory takes so long. One that writes too much for that is slowed down.
const PAUSE_MS: u64 = 30;
/// Longest time between two looks.
const LOOK: Duration = Duration::from_millis(250);

/// The state of the move, after news or a while.
async fn look(qmp: &Qmp, events: &mut tokio::sync::watch::Receiver<()>) -> io::Result<Value> {
    let _ = tokio::time::timeout(LOOK, events.changed()).await;
    qmp.ask("query-migrate", json!({})).await
}

fn failed(state: &Value) -> io::Error {
    io::Error::other(state["error-desc"].as_str().unwrap_or("QEMU has given the move up").to_owned())
}

async fn begin(qmp: &Qmp, abilities: &[&str], memory: OwnedFd) -> io::Result<()> {
    let abilities: Vec<Value> = abilities.iter().map(|name| json!({ "capability": name, "state": true })).collect();
    qmp.ask("migrate-set-capabilities", json!({ "capabilities": abilities })).await?;
    qmp.give("memory", memory).await
}

/// Sends the memory, and tells the node how that goes. The guest stands afterwards.
pub async fn send(qmp: &Qmp, memory: OwnedFd, node: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let mut events = qmp.events.clone();
    begin(qmp, &["events", "pause-before-switchover", "auto-converge"], memory).await?;
    qmp.ask("migrate-set-parameters", json!({ "downtime-limit": PAUSE_MS, "max-bandwidth": 1_u64 << 40 })).await?;
    qmp.ask("migrate", json!({ "uri": "fd:memory" })).await?;
    let mut is_paused = false;
    loop {
        let state = look(qmp, &mut events).await?;
        match state["status"].as_str().unwrap_or_default() {
            "completed" => return Ok(()),
            "failed" | "cancelled" => return Err(failed(&state)),
            _ if is_paused => {}
            "pre-switchover" => {
                is_paused = true;
                node.write_all(format!("{}\n", talk::PAUSED).as_bytes()).await?;
                qmp.ask("migrate-continue", json!({ "state": "pre-switchover" })).await?;
            }
            _ => {
                let left = state["ram"]["remaining"].as_u64().unwrap_or(u64::MAX);
                node.write_all(format!("{} {left}\n", talk::LEFT).as_bytes()).await?;
            }
        }
    }
}

/// Lets the guest go on here, however far its move has come.
pub async fn stay(qmp: &Qmp) -> io::Result<()> {
    let mut events = qmp.events.clone();
    qmp.ask("migrate_cancel", json!({})).await?;
    let is_over = |state: &Value| matches!(state["status"].as_str(), None | Some("completed" | "failed" | "cancelled"));
    // QEMU refuses while it finishes.
    while !is_over(&qmp.ask("query-migrate", json!({})).await?)
        || qmp.ask("query-status", json!({})).await?["status"] == "finish-migrate"
    {
        let _ = tokio::time::timeout(LOOK, events.changed()).await;
    }
    qmp.ask("cont", json!({})).await.map(drop)
}

/// Receives the memory. The guest stands afterwards.
pub async fn receive(qmp: &Qmp, memory: OwnedFd, node: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let mut events = qmp.events.clone();
    begin(qmp, &["events"], memory).await?;
    qmp.ask("migrate-incoming", json!({ "uri": "fd:memory" })).await?;
    node.write_all(format!("{}\n", talk::READY).as_bytes()).await?;
    loop {
        let state = look(qmp, &mut events).await?;
        match state["status"].as_str() {
            Some("completed") => return Ok(()),
            Some("failed") => return Err(failed(&state)),
            _ => {}
        }
    }
}

/// Gives a guest that was received its disks, which are below `volumes`, and lets it run.
pub async fn run(qmp: &Qmp, hardware: &Hardware, volumes: &OwnedFd) -> io::Result<()> {
    let mut disks = Vec::new();
    for (number, (path, read_only)) in hardware.files().into_iter().enumerate() {
        let path = format!("/proc/{}/fd/{}/{path}", std::process::id(), volumes.as_raw_fd());
        qmp.ask("blockdev-add", qemu::file(number, &path, read_only)).await?;
        disks.push(qemu::disk(number, "file", read_only));
    }
    qmp.ask("blockdev-reopen", json!({ "options": disks })).await?;
    qmp.ask("cont", json!({})).await.map(drop)
}
