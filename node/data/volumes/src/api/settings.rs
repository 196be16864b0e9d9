//! Chooses the ledger command for a volume's settings.

use fabric::model::{VolumeRecord, VolumeSettings};
use raft_store::command::{Command, ConfigureVolume, FailoverCommand, MaintenanceCommand, VolumeCommand};

/// The narrowest command that can express the request.
pub(super) fn configure_command(request: ConfigureVolume, settings: VolumeSettings) -> VolumeCommand {
    let (request, others) = (Box::new(request), VolumeSettings { max_loss: None, ..settings });
    if !others.is_empty() {
        return VolumeCommand::Maintenance(Box::new(MaintenanceCommand::Configure { request, settings }));
    }
    match settings.max_loss {
        Some(max_loss) => VolumeCommand::Failover(Box::new(FailoverCommand::Configure { request, max_loss })),
        None => VolumeCommand::Configure(request),
    }
}

/// Gives an undeleted volume the former settings for which `Undelete` has no fields, if it had any.
pub(super) fn restore_command(deleted: &VolumeRecord) -> Option<Command> {
    let request = ConfigureVolume {
        new_id: None,
        tenant: deleted.tenant.clone(),
        name: deleted.name.clone(),
        size_bytes: None,
        copies: None,
        sync_interval_ms: None,
        constraints: None,
        preferences: None,
        expected_revision: None,
    };
    let settings = VolumeSettings::of(deleted);
    (!settings.is_empty()).then(|| Command::Volume(Box::new(configure_command(request, settings))))
}
