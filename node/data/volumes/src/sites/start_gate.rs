//! Holds back a machine whose standby may have been promoted while this site was down.
//!
//! A cold start of the site restarts this daemon too, so one confirmation per volume lasts until it exits.

use fabric::model::VolumeRecord;
use fabric::{BoxFuture, Code, Refusal, VolumeId};

use crate::manager::VolumeManager;

impl VolumeManager {
    /// Fails while the machines of a volume must wait for the other site.
    pub(crate) async fn check_start_gate(&self, volume: &VolumeRecord) -> Result<(), Refusal> {
        let Some(site) = volume.options.site.as_ref().filter(|site| site.options.waits_for_peer) else { return Ok(()) };
        if self.confirmed_starts.lock().contains(&volume.id) {
            return Ok(());
        }
        // With this code, the wait does not count as a failed start.
        let waiting = || Refusal::new(Code::Filling, format!("waiting for site {} to confirm the primary", site.name));
        let confirm = self.start_gate.get().ok_or_else(waiting)?;
        if let Err(cause) = confirm(volume.id).await {
            tracing::info!(volume = %volume.name, reason = %cause, "delayed a start until the standby's site responds");
            return Err(waiting());
        }
        self.confirmed_starts.lock().insert(volume.id);
        Ok(())
    }

    /// Sets the check that this site is still the primary of a volume.
    pub fn bind_start_gate(
        &self,
        confirm: impl Fn(VolumeId) -> BoxFuture<Result<(), Refusal>> + Send + Sync + 'static,
    ) {
        let _ = self.start_gate.set(Box::new(confirm));
    }
}
