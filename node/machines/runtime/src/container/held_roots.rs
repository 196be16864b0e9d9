//! Keeps the root file systems of stopped machines open for a while. Closing one makes the kernel flush the whole host
//! disk, which would delay the next step, such as a move.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use fabric::MachineId;

use super::entry::Shared;

const HOLD_TIME: Duration = Duration::from_secs(5);

impl Shared {
    /// Holds the root of a machine that was stopped.
    pub(crate) fn hold_root(self: &Arc<Self>, id: MachineId, root: OwnedFd) {
        close(self.roots.lock().insert(id, root));
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            tokio::time::sleep(HOLD_TIME).await;
            shared.release_root(id);
        });
    }

    /// Closes a machine's root before its directory is used again.
    pub(crate) fn release_root(&self, id: MachineId) {
        close(self.roots.lock().remove(&id));
    }
}

/// Closes a root on another thread, since closing waits for the disk.
#[expect(clippy::disallowed_methods, reason = "waits for the kernel to unmount")]
fn close(root: Option<OwnedFd>) {
    if let Some(root) = root {
        tokio::task::spawn_blocking(move || drop(root));
    }
}
