//! Holds back a machine whose standby may have been promoted while this site was down.
//!
//! A cold start of the site restarts this daemon too, so one confirmation per volume lasts until it exits.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use fabric::model::VolumeRecord;
use fabric::{BoxFuture, Refusal, VolumeId};
use parking_lot::Mutex;
use smartnode_agent::VOLUME_POPULATING;

use crate::manager::VolumeManager;

type Confirm = Box<dyn Fn(VolumeId) -> BoxFuture<Result<(), Refusal>> + Send + Sync>;

#[derive(Default)]
pub(crate) struct StartGate {
    confirm: OnceLock<Confirm>,
    confirmed: Mutex<BTreeSet<VolumeId>>,
}

impl StartGate {
    /// Fails while the machines of a volume must wait for the other site.
    pub(crate) async fn check(&self, volume: &VolumeRecord) -> Result<(), Refusal> {
        let Some(site) = volume.options.site.as_ref().filter(|site| site.options.waits_for_peer) else { return Ok(()) };
        if self.confirmed.lock().contains(&volume.id) {
            return Ok(());
        }
        // With this code, the wait does not count as a failed start.
        let waiting =
            || Refusal::new(VOLUME_POPULATING, format!("waiting for site {} to confirm the primary", site.name));
        let confirm = self.confirm.get().ok_or_else(waiting)?;
        if let Err(cause) = confirm(volume.id).await {
            tracing::info!(volume = %volume.name, reason = %cause, "delayed a start until the standby's site responds");
            return Err(waiting());
        }
        self.confirmed.lock().insert(volume.id);
        Ok(())
    }
}

impl VolumeManager {
    /// Sets the check that this site is still the primary of a volume.
    pub fn bind_start_gate(
        &self,
        confirm: impl Fn(VolumeId) -> BoxFuture<Result<(), Refusal>> + Send + Sync + 'static,
    ) {
        let _ = self.start_gate.confirm.set(Box::new(confirm));
    }
}
