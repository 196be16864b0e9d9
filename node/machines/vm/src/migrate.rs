//! The QMP commands for both sides of a live migration. QEMU transfers the memory; the node transfers the volumes.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::plan::Hardware;
use crate::qmp::Qmp;
use crate::{protocol, qemu};

/// The guest is paused once its remaining memory can be sent in this time. A guest that dirties memory too fast is
/// throttled.
const DOWNTIME_LIMIT_MS: u64 = 30;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Queries the migration state after the next event or the poll interval.
async fn poll_state(qmp: &Qmp, events: &mut tokio::sync::watch::Receiver<()>) -> io::Result<Value> {
    let _ = tokio::time::timeout(POLL_INTERVAL, events.changed()).await;
    qmp.execute("query-migrate", json!({})).await
}

fn migration_error(state: &Value) -> io::Error {
    io::Error::other(state["error-desc"].as_str().unwrap_or("QEMU aborted the migration").to_owned())
}

async fn configure_migration(qmp: &Qmp, capabilities: &[&str], memory: OwnedFd) -> io::Result<()> {
    let capabilities: Vec<Value> =
        capabilities.iter().map(|name| json!({ "capability": name, "state": true })).collect();
    qmp.execute("migrate-set-capabilities", json!({ "capabilities": capabilities })).await?;
    qmp.pass_fd("memory", memory).await
}

/// Sends the memory and reports progress to the node. Leaves the guest paused.
pub(crate) async fn send(qmp: &Qmp, memory: OwnedFd, node: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let mut events = qmp.events.clone();
    configure_migration(qmp, &["events", "pause-before-switchover", "auto-converge"], memory).await?;
    qmp.execute("migrate-set-parameters", json!({ "downtime-limit": DOWNTIME_LIMIT_MS, "max-bandwidth": 1_u64 << 40 }))
        .await?;
    qmp.execute("migrate", json!({ "uri": "fd:memory" })).await?;
    let mut is_paused = false;
    loop {
        let state = poll_state(qmp, &mut events).await?;
        match state["status"].as_str().unwrap_or_default() {
            "completed" => return Ok(()),
            "failed" | "cancelled" => return Err(migration_error(&state)),
            _ if is_paused => {}
            "pre-switchover" => {
                is_paused = true;
                node.write_all(format!("{}\n", protocol::PAUSED).as_bytes()).await?;
                qmp.execute("migrate-continue", json!({ "state": "pre-switchover" })).await?;
            }
            _ => {
                let remaining = state["ram"]["remaining"].as_u64().unwrap_or(u64::MAX);
                node.write_all(format!("{} {remaining}\n", protocol::REMAINING).as_bytes()).await?;
            }
        }
    }
}

/// Cancels the migration at any stage and resumes the guest here.
pub(crate) async fn abort(qmp: &Qmp) -> io::Result<()> {
    let mut events = qmp.events.clone();
    qmp.execute("migrate_cancel", json!({})).await?;
    let is_finished =
        |state: &Value| matches!(state["status"].as_str(), None | Some("completed" | "failed" | "cancelled"));
    // QEMU rejects `cont` until the migration has finished.
    while !is_finished(&qmp.execute("query-migrate", json!({})).await?)
        || qmp.execute("query-status", json!({})).await?["status"] == "finish-migrate"
    {
        let _ = tokio::time::timeout(POLL_INTERVAL, events.changed()).await;
    }
    qmp.execute("cont", json!({})).await.map(drop)
}

/// Receives the memory. Leaves the guest paused.
pub(crate) async fn receive(qmp: &Qmp, memory: OwnedFd, node: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let mut events = qmp.events.clone();
    configure_migration(qmp, &["events"], memory).await?;
    qmp.execute("migrate-incoming", json!({ "uri": "fd:memory" })).await?;
    node.write_all(format!("{}\n", protocol::READY).as_bytes()).await?;
    loop {
        let state = poll_state(qmp, &mut events).await?;
        match state["status"].as_str() {
            Some("completed") => return Ok(()),
            Some("failed") => return Err(migration_error(&state)),
            _ => {}
        }
    }
}

/// Attaches the disk files in the `volumes` directory to a migrated guest, and resumes the guest.
pub(crate) async fn resume_received(qmp: &Qmp, hardware: &Hardware, volumes: &OwnedFd) -> io::Result<()> {
    let mut disks = Vec::new();
    for (number, (path, read_only)) in hardware.files().into_iter().enumerate() {
        let path = format!("/proc/{}/fd/{}/{path}", std::process::id(), volumes.as_raw_fd());
        qmp.execute("blockdev-add", qemu::file_node(number, &path, read_only)).await?;
        disks.push(qemu::disk_node(number, "file", read_only));
    }
    qmp.execute("blockdev-reopen", json!({ "options": disks })).await?;
    qmp.execute("cont", json!({})).await.map(drop)
}
