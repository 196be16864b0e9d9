//! Finds the cause of a daemon's exit.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fabric::IdentityError;
use fabric::wire::WireError;
use raft_store::ledger::{HaltKind, HaltReason};
use smartnode_cluster::{BootstrapError, StartError};
use smartnode_settings::cluster_file::DataDirError;
use tokio::time::sleep;

use crate::actor::Boot;

/// A daemon exit within this time after a disk failure counts as caused by that failure.
const DISK_FAILURE_WINDOW: Duration = Duration::from_secs(2);

/// Keeps `failures` trailing the disk's failure count by at least `DISK_FAILURE_WINDOW`. An exit is accepted only if
/// the current count is higher, which means that the disk failed recently. Never returns.
pub(super) async fn expire_failures<T>(boot: &Boot, failures: &AtomicU64) -> T {
    loop {
        let count = boot.disk.counts().failures();
        sleep(DISK_FAILURE_WINDOW).await;
        failures.store(count, Ordering::Relaxed);
    }
}

/// Classifies the error with which a daemon exited.
pub(super) fn exit_kind(error: &anyhow::Error) -> HaltKind {
    error.chain().find_map(cause_kind).unwrap_or(HaltKind::Other)
}

fn cause_kind(cause: &(dyn std::error::Error + 'static)) -> Option<HaltKind> {
    // `Error::source` skips errors wrapped in `#[error(transparent)]` variants, so unwrap those explicitly.
    match (cause.downcast_ref(), cause.downcast_ref()) {
        (Some(StartError::Dir(inner)), _) | (_, Some(BootstrapError::Dir(inner))) => cause_kind(inner),
        (Some(StartError::Identity(inner)), _) | (_, Some(BootstrapError::Identity(inner))) => cause_kind(inner),
        (Some(StartError::Ledger(inner)), _) => Some(inner.kind()),
        (Some(StartError::Boot(_) | StartError::Moves { .. }), _) => Some(HaltKind::Corrupt),
        _ if matches!(cause.downcast_ref(), Some(DataDirError::Damaged { .. })) => Some(HaltKind::Corrupt),
        _ if matches!(cause.downcast_ref(), Some(IdentityError::Damaged { .. })) => Some(HaltKind::Corrupt),
        _ if matches!(cause.downcast_ref(), Some(WireError::Protocol(_))) => Some(HaltKind::Outdated),
        _ => cause.downcast_ref::<HaltReason>().map(|reason| reason.kind),
    }
}
