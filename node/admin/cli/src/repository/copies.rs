//! The copies of a restored volume. Backups do not store these settings, since zones and labels differ between clusters.

use clap::Args;
use smartnode_api_types::ops;
use smartnode_api_types::types::{UpdateVolume, Volume};
use smartnode_settings::error::{CliError, Result};

use crate::constraint_flags::ConstraintFlags;
use crate::session::Session;

#[derive(Debug, Args)]
pub(super) struct CopyArgs {
    /// Number of copies to keep on other nodes
    #[arg(long, value_name = "N", default_value_t = 0)]
    copies: u32,
    #[command(flatten, next_help_heading = "Placement of copies")]
    placement: ConstraintFlags,
}

impl CopyArgs {
    fn is_constrained(&self) -> bool {
        self.placement.required().is_some() || self.placement.preferred().is_some()
    }

    /// The number of copies to create the volume with. No copy may start before its constraints are set.
    pub(super) fn initial_count(&self) -> u32 {
        if self.is_constrained() { 0 } else { self.copies }
    }

    /// Sets the constraints and the final number of copies in one request.
    pub(super) async fn apply(&self, session: &mut Session, volume: Volume) -> Result<Volume> {
        if !self.is_constrained() {
            return Ok(volume);
        }
        let update = UpdateVolume {
            constraints: self.placement.required(),
            preferences: self.placement.preferred(),
            copies: (self.copies > 0).then_some(self.copies),
            ..UpdateVolume::default()
        };
        // The upload has used the key.
        session.client.idempotency_key = None;
        let call = ops::UpdateVolume::at(session.tenant(), &volume.name).body(&update);
        session.client.call(call).await.map_err(|failure| {
            CliError::from(failure).hint(format!(
                "the data is restored; pass the constraints to `smartnode volume copies {} {}`",
                volume.name, self.copies
            ))
        })
    }
}
