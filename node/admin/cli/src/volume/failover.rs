//! `--max-loss` and `volume accept-loss`.

use std::time::Duration;

use fabric::human;
use fabric::model::MaxLoss;
use smartnode_api_types::ops;
use smartnode_api_types::types::Volume;
use smartnode_settings::error::{CliError, Exit};
use smartnode_settings::units::{self, ParseValueError};

use crate::flags::millis;
use crate::output;
use crate::session::Session;
use crate::waiting::wait_for_volume;

/// Converts the flag's value to the API's form, which has a single unit.
pub(super) fn parse_max_loss(text: &str) -> Result<String, ParseValueError> {
    match MaxLoss::parse(text) {
        Some(max_loss) => Ok(max_loss.to_string()),
        None => Ok(MaxLoss::Millis(millis(units::parse_duration(text)?)).to_string()),
    }
}

fn failover_complete(volume: &Volume, from: Option<&str>) -> Result<Option<String>, CliError> {
    // A primary that responds reports its disk usage.
    if volume.failover.is_none() && volume.used_bytes.is_none() {
        let name = &volume.name;
        return match volume.copies.is_empty() && (volume.lost || volume.node.as_deref() == from) {
            true => Err(CliError::new(Exit::Conflict, format!("volume {name} has no copy left to fail over to"))),
            false => Ok(Some(format!("waiting for volume {name} to fail over"))),
        };
    }
    Ok(volume.failover.as_ref().map(|it| format!("waiting for volume {} to fail over to {}", volume.name, it.to)))
}

pub(super) async fn accept_loss(session: &mut Session, name: &str) -> Result<(), CliError> {
    let volume = session.client.call(ops::GetVolume::at(session.tenant(), name)).await?.item;
    if let Some(failover) = volume.failover.as_ref().filter(|failover| failover.blocked) {
        let loss_ms = failover.until_ms.saturating_sub(failover.synced_ms);
        let loss = human::duration(Duration::from_secs(loss_ms.div_ceil(1000)));
        let names = [std::slice::from_ref(&volume.name), &failover.group].concat().join(", ");
        let (from, to) = (&failover.from, &failover.to);
        if volume.is_synchronous() {
            session.info(&format!("No copy of {name} is in sync. The copy on {to} may lack writes that were flushed."));
        }
        session.info(&format!("Failing over from {from} to {to} discards up to {loss} of writes to {names}."));
    }
    let from = volume.node;
    session.confirm(&format!("Accept the loss of writes to volume {name}"))?;
    let volume = session.write(ops::AcceptVolumeLoss::at(session.tenant(), name)).await?;
    let volume = wait_for_volume(session, volume, &|volume| failover_complete(volume, from.as_deref())).await?;
    output::print_name(session.global.output, &volume, &volume.name)
}
