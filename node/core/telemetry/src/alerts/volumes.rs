//! Alerts for volumes with lost data, too few or stale copies, slowed writers, or late backups or snapshots.

use fabric::model::{EpochOrigin, VolumePrimary, VolumeRecord, backup_warning};
use raft_store::state::State;

use super::{Alert, Observed};

/// Describes a volume without a copy that may be promoted.
fn describe_missing_copy(volume: &VolumeRecord) -> &'static str {
    if volume.dropped_copies().next().is_some() { "no copy is in sync" } else { "no other node has a copy" }
}

/// Checks for a volume whose primary is lost and that has no copy.
fn check_data_loss(state: &State, volume: &VolumeRecord, primary: VolumePrimary) -> Option<(&'static str, String)> {
    let node = state.name_of(primary.node);
    let is_removed = !state.nodes.contains_key(&primary.node);
    let is_new_clone = primary.epoch == 1 && !primary.settled && matches!(primary.origin, EpochOrigin::Volume(_));
    let cause = match (primary.lost, is_removed) {
        (true, _) if is_new_clone => {
            format!("its source failed over, was replaced or became unreadable before {node} had copied it")
        }
        (true, _) => format!("data is missing from the disk of {node}"),
        (false, true) => format!("data was on {node}, which was removed from the cluster"),
        (false, false) => return None,
    };
    // No alert is needed if a copy exists, because the volume's machines fail over to it.
    let has_copy = volume
        .copies
        .iter()
        .map(|copy| copy.node)
        .chain(primary.previous_node)
        .any(|node| state.nodes.contains_key(&node));
    // A failover to a dropped copy has its own alert.
    let is_blocked = volume.options.sync.is_some() && volume.blocked_failover().is_some();
    (!has_copy && !is_blocked).then(|| ("lost", format!("{cause}, and {}", describe_missing_copy(volume))))
}

/// The alert for a damaged primary. It lasts until the content is replaced or accepted.
fn damage_alert(state: &State, volume: &VolumeRecord, primary: VolumePrimary) -> Option<Alert> {
    let damage = volume.damage()?;
    let (copy, verb) = match state.resume_plan(volume).nodes.first() {
        Some(node) => (format!("{} has a copy", state.name_of(*node)), "repair"),
        None => (describe_missing_copy(volume).to_owned(), "inspect"),
    };
    let reason = format!("damaged on {} ({}); {copy}", state.name_of(primary.node), damage.reason);
    Some(Alert::for_volume(volume, "damaged", reason, &format!("volume {verb} {}", volume.name)))
}

/// The alert for a strict volume without an in-sync copy.
fn blocked_alert(state: &State, volume: &VolumeRecord, observed: &Observed) -> Option<Alert> {
    let sync = volume.current_sync().filter(|sync| sync.set.is_strict)?;
    let has_lost_copy = volume.dropped_copies().chain(sync.set.in_sync()).next().is_some();
    // A removed node leaves no dropped copy. A new set changes its version once, when it becomes strict.
    let has_no_copy = sync.set.copies.is_empty() && sync.set.version > sync.first_version + 1;
    // A new volume has as much time for its first copy as the alert `copies` allows.
    let is_overdue = observed.volumes.contains_key(&volume.id);
    let is_blocked =
        (has_lost_copy || has_no_copy || is_overdue) && sync.set.in_sync().all(|node| observed.is_down(node));
    (is_blocked && state.is_volume_in_use(volume)).then(|| {
        let reason = "writes are blocked, because its replication is strict and no in-sync copy responds".to_owned();
        let command = format!("volume copies {} {} --replication sync", volume.name, volume.desired_copies);
        Alert::for_volume(volume, "writes-blocked", reason, &command)
    })
}

pub(crate) fn alerts(state: &State, volumes: &[&VolumeRecord], observed: &Observed, now_ms: u64) -> Vec<Alert> {
    let mut all = Vec::new();
    for &volume in volumes.iter().filter(|volume| !volume.deleted) {
        let Some(primary) = volume.primary else { continue };
        all.extend(super::failover::alerts(state, volume, observed));
        if let Some(alert) = damage_alert(state, volume, primary) {
            all.push(alert);
            continue;
        }
        let loss = check_data_loss(state, volume, primary);
        if let Some(alert) =
            loss.as_ref().and_then(|(code, cause)| super::sites::offer_promotion(state, volume, code, cause))
        {
            all.push(alert);
            continue;
        }
        // Missing data cannot be copied or backed up, so late copies and backups raise no additional alerts.
        let is_available = primary.settled && loss.is_none() && !observed.is_down(primary.node);
        let blocked = blocked_alert(state, volume, observed).filter(|_| is_available);
        let copies = observed.volumes.get(&volume.id).filter(|_| is_available && blocked.is_none());
        let copies = copies.map(|message| ("copies", message.clone()));
        all.extend(blocked);
        let backups =
            if is_available { volume.backup_schedule().and_then(|it| backup_warning(it, now_ms)) } else { None };
        let snapshots = volume.snapshot_warning(now_ms).filter(|_| is_available).map(|message| ("snapshot", message));
        let backups = backups.map(|message| ("backup", message));
        for (code, reason) in loss.into_iter().chain(copies).chain(backups).chain(snapshots) {
            all.push(Alert::for_volume(volume, code, reason, &format!("volume inspect {}", volume.name)));
        }
        if let Some(limit) = observed.write_limits.get(&volume.id).filter(|_| is_available) {
            let command = format!("volume copies {} {} --throttle off", volume.name, volume.desired_copies);
            all.push(Alert::for_volume(volume, "throttled", limit.to_string(), &command));
        }
    }
    all
}
