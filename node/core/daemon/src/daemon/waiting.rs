//! Reports to clients and to systemd why a node waits in the migration mode.

use std::convert::Infallible;
use std::path::Path;

use fabric::Refusal;
use sd_notify::NotifyState;
use smartnode_api::WaitingSocket;
use tokio::sync::watch;

/// Does nothing until `waiting` has a reason. Drop this future before the admin port starts.
pub(super) async fn report(socket: &Path, mut waiting: watch::Receiver<Option<Refusal>>) -> Infallible {
    if waiting.changed().await.is_ok() {
        // Otherwise `systemctl start` on this host would block until the operator has started the other hosts.
        let _ = sd_notify::notify(&[NotifyState::Ready]);
        tokio::join!(refuse_clients(socket, &waiting), ping_watchdog());
    }
    std::future::pending().await
}

async fn refuse_clients(path: &Path, waiting: &watch::Receiver<Option<Refusal>>) {
    let reason = || waiting.borrow().clone().expect("a reason is never withdrawn");
    match WaitingSocket::bind(path).await {
        Ok(socket) => while socket.refuse_next(reason).await.is_ok() {},
        Err(error) => tracing::warn!(%error, "failed to open the admin socket in migration mode"),
    }
}

async fn ping_watchdog() {
    let Some(interval) = sd_notify::watchdog_enabled() else { return };
    loop {
        let _ = sd_notify::notify(&[NotifyState::Watchdog]);
        tokio::time::sleep(interval / 2).await;
    }
}
