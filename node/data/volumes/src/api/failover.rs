//! Failovers and the maximum loss in the admin API.

use fabric::model::VolumeRecord;
use raft_store::state::State;
use smartnode_api_types::types::{VolumeFailover, VolumeLoss};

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
