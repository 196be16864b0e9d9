//! `volume repair`: rolls a damaged volume back to a good copy, or accepts the damage.

use fabric::human;
use smartnode_api_types::ops;
use smartnode_api_types::types::{RepairVolume, Volume, VolumeDamage};
use smartnode_settings::error::{CliError, Exit};

use super::POLL_INTERVAL;
use super::activity::TaskProgress;
use crate::output;
use crate::session::Session;

fn describe_rollback(volume: &Volume, damage: &VolumeDamage, now_ms: u64) -> String {
    let newest = volume.copies.iter().filter(|copy| copy.complete).filter_map(|copy| copy.as_of_ms).max();
    let age = newest.map(|at_ms| format!(" (synced {})", human::age(now_ms, at_ms))).unwrap_or_default();
    let names = [std::slice::from_ref(&volume.name), &damage.rolled_back].concat().join(", ");
    let mut impact = match volume.copies.iter().any(|copy| copy.in_sync == Some(true)) {
        true => format!("Resuming from the in-sync copy keeps all flushed writes to {}.", volume.name),
        false => format!("Resuming from the copy{age} rolls back all later writes to {names}."),
    };
    if !damage.uncopied.is_empty() {
        impact +=
            &format!(" Volumes without a copy keep newer, possibly inconsistent data: {}.", damage.uncopied.join(", "));
    }
    if !volume.machines.is_empty() {
        impact += " The placement group moves to the copy's node, and its running machines restart.";
    }
    impact
}

/// Prints the consequences of a repair, starts it, and waits for it.
pub(super) async fn run(session: &mut Session, name: &str, accept_damage: bool) -> Result<(), CliError> {
    let volume = session.client.call(ops::GetVolume::at(session.tenant(), name)).await?.item;
    let impact = match &volume.damage {
        Some(_) if accept_damage && volume.is_synchronous() => Some(format!(
            "The damaged content of {name} will overwrite its good copies. If its log is damaged, the latest writes \
             are lost."
        )),
        Some(_) if accept_damage => Some(format!("The damaged content of {name} will overwrite its good copies.")),
        damage => damage.as_ref().map(|damage| describe_rollback(&volume, damage, output::now_ms())),
    };
    impact.iter().for_each(|impact| session.info(impact));
    session.confirm(&format!("Repair volume {name}"))?;
    let request = RepairVolume { accept_damage };
    let mut volume = session.write(ops::RepairVolume::at(session.tenant(), name).body(&request)).await?;
    let timeout = session.global.timeout;
    let repaired = async {
        let mut progress = TaskProgress::new(&session.global);
        while !session.global.dry_run && (volume.damage.is_some() || !volume.ready) {
            tokio::time::sleep(POLL_INTERVAL).await;
            volume = session.client.call(ops::GetVolume::at(session.tenant(), name)).await?.item;
            progress.show(&volume);
        }
        Ok::<_, CliError>(())
    };
    tokio::time::timeout(timeout, repaired).await.map_err(|_| {
        CliError::new(Exit::Timeout, format!("timed out waiting for the repair of volume {name}"))
            .hint("smartnode status")
    })??;
    output::print_name(session.global.output, &volume, &volume.name)
}
