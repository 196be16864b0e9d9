//! Reports a volume's replication mode.

use fabric::model::VolumeMount;
use smartnode_api_types::ops;
use smartnode_api_types::types::{UpdateVolume, Volume, VolumeReplication};
use smartnode_settings::error::{CliError, Exit};

use crate::session::Session;
use crate::waiting::copies_complete;

/// The first volume with a synchronous mode that `mounts` write to.
pub(super) async fn find_synchronous(session: &mut Session, mounts: &[String]) -> Result<Option<Volume>, CliError> {
    let written = mounts.iter().filter_map(|text| VolumeMount::parse(text)).filter(|mount| !mount.read_only);
    for name in Vec::from_iter(written.filter_map(|mount| mount.volume())) {
        match session.client.call(ops::GetVolume::at(session.tenant(), name.as_str())).await.map_err(CliError::from) {
            Ok(volume) if volume.item.wants_synchronous() => return Ok(Some(volume.item)),
            Err(error) if error.exit != Exit::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

/// Refuses a `requested` mode for a machine's disk that differs from that of its `synchronous` volume.
pub(super) fn check_same_mode(
    requested: Option<VolumeReplication>,
    synchronous: Option<&Volume>,
) -> Result<(), CliError> {
    let Some((requested, volume)) = requested.zip(synchronous) else { return Ok(()) };
    let (name, mode) = (&volume.name, volume.replication.unwrap_or_default());
    if requested == mode {
        return Ok(());
    }
    let message = format!("volume {name} uses {mode} replication, and a machine's volumes need the same mode");
    Err(CliError::new(Exit::Conflict, message).hint(format!(
        "omit --replication, or first run: smartnode volume copies {name} {} --replication {requested}",
        volume.copies_wanted
    )))
}

/// The mode for a list, such as `sync` or `async, sync pending`. `None` for an asynchronous volume that stays so.
pub(super) fn format_mode(volume: &Volume) -> Option<String> {
    let configured = volume.replication.unwrap_or_default();
    match volume.active_replication {
        Some(active) => Some(format!("{active}, {configured} pending")),
        None => volume.is_synchronous().then(|| configured.to_string()),
    }
}

/// The lines to print after `request` has set a volume's copies.
pub(super) fn notes(volume: &Volume, request: &UpdateVolume) -> Vec<String> {
    let flags = [
        ("--every", request.every_ms.is_some()),
        ("--max-loss", request.max_loss.is_some()),
        ("--verify", request.verify.is_some()),
        ("--throttle", request.throttle.is_some()),
    ];
    let ignored = flags.into_iter().filter(|(_, is_set)| *is_set && volume.wants_synchronous());
    let warnings =
        ignored.map(|(flag, _)| format!("warning: {flag} has no effect while volume {} is synchronous", volume.name));
    warnings.chain(volume.commit_latency_note()).chain(volume.pending_replication_note()).collect()
}

/// Like [`copies_complete`], but first waits for a mode change that needs no restart.
pub(super) fn mode_and_copies_complete(volume: &Volume) -> Result<Option<String>, CliError> {
    if volume.active_replication.is_some() && volume.node.is_some() && volume.machines.is_empty() {
        let mode = volume.replication.unwrap_or_default();
        return Ok(Some(format!("waiting for volume {} to switch to {mode} replication", volume.name)));
    }
    copies_complete(volume)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn switching() -> Volume {
        Volume {
            name: "data".into(),
            node: Some(Default::default()),
            replication: Some(VolumeReplication::Sync),
            active_replication: Some(VolumeReplication::Async),
            ..Volume::default()
        }
    }

    #[test]
    fn only_a_switch_that_needs_no_restart_is_awaited() {
        assert!(mode_and_copies_complete(&switching()).unwrap().is_some());
        let in_use = Volume { machines: vec!["pg".into()], ..switching() };
        assert_eq!(mode_and_copies_complete(&in_use).unwrap(), None);
        assert_eq!(format_mode(&in_use).unwrap(), "async, sync pending");
    }

    #[test]
    fn disk_mode_must_match_a_mounted_synchronous_volume() {
        let accepts = |mode| check_same_mode(mode, Some(&switching())).is_ok();
        assert!(accepts(None) && accepts(Some(VolumeReplication::Sync)));
        assert!(!accepts(Some(VolumeReplication::Strict)) && !accepts(Some(VolumeReplication::Async)));
        assert!(check_same_mode(Some(VolumeReplication::Strict), None).is_ok());
    }

    #[test]
    fn flags_without_effect_are_reported() {
        let request = UpdateVolume { throttle: Some(false), ..UpdateVolume::default() };
        let expected = "warning: --throttle has no effect while volume data is synchronous";
        assert_eq!(notes(&switching(), &request), [expected]);
        assert!(notes(&Volume::default(), &request).is_empty());
    }
}
