//! Sets the constraints of a volume's copies in the same entry as their number, so that no copy starts without them.

use fabric::Refusal;
use fabric::model::{VOLUME_BYTES_DEFAULT, VOLUME_SYNC_INTERVAL_MS, check_constraints};

use crate::command::{ConfigureVolume, Outcome, VolumeCommand};
use crate::state::State;

impl State {
    pub(super) fn configure_volume(&mut self, request: &ConfigureVolume) -> Result<Outcome, Refusal> {
        let ConfigureVolume { tenant, name, constraints, preferences, .. } = request;
        check_constraints(constraints.as_deref().unwrap_or_default(), preferences.as_deref().unwrap_or_default())?;
        if let Some(id) = request.new_id {
            self.create_volume(&VolumeCommand::Create {
                id,
                tenant: tenant.clone(),
                name: name.clone(),
                size_bytes: request.size_bytes.unwrap_or(VOLUME_BYTES_DEFAULT),
                copies: request.copies.unwrap_or(0),
                sync_interval_ms: request.sync_interval_ms.unwrap_or(VOLUME_SYNC_INTERVAL_MS),
                source: None,
                snapshot: false,
            })?;
        }
        let expected = request.expected_revision.filter(|_| request.new_id.is_none());
        let mut volume = self.require_volume(tenant, name, expected)?.clone();
        self.check_not_external(&volume)?;
        volume.size_bytes = request.size_bytes.unwrap_or(volume.size_bytes);
        // A new volume already has its count, and 0 does not mean that a user stated one.
        volume = self.with_stated_copies(volume, request.copies.filter(|_| request.new_id.is_none()));
        volume.interval_ms = request.sync_interval_ms.unwrap_or(volume.interval_ms);
        volume.options.constraints = constraints.clone().unwrap_or(volume.options.constraints);
        volume.options.preferences = preferences.clone().unwrap_or(volume.options.preferences);
        self.change_volume(volume)
    }
}
