//! Failovers and the maximum loss in the admin API.

use fabric::model::{MAX_LOSS_LEVEL, MaxLoss, VolumeRecord};
use raft_store::command::{Command, ConfigureVolume, FailoverCommand, VolumeCommand};
use raft_store::state::State;
use smartnode_api_types::types::{VolumeFailover, VolumeLoss};

pub(super) fn configure_command(request: ConfigureVolume, max_loss: Option<MaxLoss>) -> VolumeCommand {
    let request = Box::new(request);
    match max_loss {
        Some(max_loss) => VolumeCommand::Failover(Box::new(FailoverCommand::Configure { request, max_loss })),
        None => VolumeCommand::Configure(request),
    }
}

/// Gives an undeleted volume its former maximum loss, for which `Undelete` has no field.
pub(super) fn restore_max_loss(deleted: &VolumeRecord) -> Command {
    let request = Box::new(ConfigureVolume {
        new_id: None,
        tenant: deleted.tenant.clone(),
        name: deleted.name.clone(),
        size_bytes: None,
        copies: None,
        sync_interval_ms: None,
        constraints: None,
        preferences: None,
        expected_revision: None,
    });
    FailoverCommand::Configure { request, max_loss: deleted.options.max_loss }.into()
}

/// Whether the maximum loss applies to a volume.
pub(super) fn is_bounded(state: &State, volume: &VolumeRecord) -> bool {
    state.settings.feature_level >= MAX_LOSS_LEVEL && volume.options.outside.is_none()
}

pub(super) fn pending_view(state: &State, volume: &VolumeRecord) -> Option<VolumeFailover> {
    let pending = state.pending_failover(volume)?;
    Some(VolumeFailover {
        from: state.name_of(pending.from).into(),
        to: state.name_of(pending.to).into(),
        synced_ms: pending.synced_ms,
        until_ms: pending.until_ms,
        blocked: volume.blocked_failover().is_some(),
        group: state.sibling_volumes(volume).iter().map(|other| other.name.to_string()).collect(),
    })
}

pub(super) fn loss_views(state: &State, volume: &VolumeRecord) -> Vec<VolumeLoss> {
    let views = volume.options.losses.iter().map(|loss| VolumeLoss {
        from: state.name_of(loss.from).into(),
        to: state.name_of(loss.to).into(),
        synced_ms: loss.synced_ms,
        until_ms: loss.until_ms,
        at_ms: loss.at_ms,
        accepted: loss.is_accepted,
        acknowledged: loss.is_acknowledged,
        retained: loss.retained.map(|id| id.short()),
    });
    views.collect()
}
