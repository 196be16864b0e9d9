//! Switches unmounted volumes between the asynchronous and the synchronous data path. The volumes of a placement group
//! switch together.

use std::time::Duration;

use fabric::model::VolumeRecord;
use fabric::{Code, Refusal, VolumeId};
use raft_store::command::{ModeSwitch, SyncCommand};
use raft_store::state::{State, Topic};
use smartnode_cluster::wait_for_topics;
use tokio::time::{Instant, sleep};

use super::status::volume_event;
use super::store;
use crate::lookup::{is_moving, settled_primaries};
use crate::manager::VolumeManager;
use crate::server_checks::is_verifying;
use crate::sets::members_on_node;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const UNMOUNT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Switches the volumes that no machine is about to use. Runs until shutdown.
pub(super) async fn run(manager: &VolumeManager) {
    let (cluster, me) = (&manager.cluster, manager.cluster.me());
    let pending = |state: &State| -> Vec<VolumeId> {
        let is_pending = |volume: &&VolumeRecord| volume.can_switch_mode() && !state.is_volume_in_use(volume);
        settled_primaries(state, me).filter(is_pending).map(|volume| volume.id).collect()
    };
    loop {
        wait_for_topics(cluster, &[Topic::Node(me)], |state| !pending(state).is_empty()).await;
        for id in cluster.ledger().read(pending) {
            if let Err(refusal) = switch(manager, id, &[], Duration::ZERO).await {
                tracing::info!(volume = %id.short(), reason = %refusal, "failed to change a volume's replication mode");
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The volumes of a group that have to switch; none unless all of them can. A new volume has content only if it is
/// among `activated`, and switches by itself otherwise.
fn pending_volumes(manager: &VolumeManager, id: VolumeId, activated: &[VolumeId]) -> Vec<VolumeRecord> {
    manager.cluster.ledger().read(|state| {
        let mut volumes = members_on_node(state, id, manager.cluster.me());
        volumes.retain(|volume| volume.is_switching_mode());
        let is_leaving = |it: &VolumeRecord| is_moving(state, it) || manager.replication.outgoing_to(it.id).is_some();
        let can_switch = volumes.iter().all(|volume| volume.can_switch_mode() && !is_leaving(volume));
        volumes.retain(|it| can_switch && (it.primary.is_some_and(|it| it.settled) || activated.contains(&it.id)));
        volumes.into_iter().cloned().collect()
    })
}

/// Waits until the group of a volume may lose its checksums, or `timeout` has passed.
pub(super) async fn wait_verified(manager: &VolumeManager, id: VolumeId, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    while pending_volumes(manager, id, &[]).iter().any(|it| is_verifying(manager, it)) && Instant::now() < deadline {
        sleep(UNMOUNT_POLL_INTERVAL).await;
    }
}

/// Logs only for a starting machine, since the loop retries every second.
fn log_deferral(volume: &VolumeRecord, activated: &[VolumeId], reason: &str) {
    if !activated.is_empty() {
        tracing::info!(volume = %volume.name, reason, "starting a machine with the previous replication mode");
    }
}

/// Switches the group of a volume if it is verified and is unmounted within `timeout`. Returns whether it did.
///
/// # Errors
/// If the outcome may be unknown. The volumes must not be mounted then.
pub(super) async fn switch(
    manager: &VolumeManager,
    id: VolumeId,
    activated: &[VolumeId],
    timeout: Duration,
) -> Result<bool, Refusal> {
    if pending_volumes(manager, id, activated).is_empty() {
        return Ok(false);
    }
    let (deadline, _switching) = (Instant::now() + timeout, manager.servers.mode_lock.lock().await);
    let volumes = pending_volumes(manager, id, activated);
    if let Some(volume) = volumes.iter().find(|volume| is_verifying(manager, volume)) {
        log_deferral(volume, activated, "it is being verified");
        return Ok(false);
    }
    for volume in &volumes {
        while store(manager)?.is_busy(volume.id).await {
            if Instant::now() >= deadline {
                log_deferral(volume, activated, "it is still mounted");
                return Ok(false);
            }
            sleep(UNMOUNT_POLL_INTERVAL).await;
        }
    }
    let switch = |volume: &VolumeRecord| {
        let tracked = manager.tracked_copies(volume.id).all;
        let synced_ms = |node| tracked.iter().find(|copy| copy.node == node).and_then(|copy| copy.at_ms);
        let oldest_ms = volume.copies.iter().map(|copy| synced_ms(copy.node)).min().flatten();
        let synced_ms = oldest_ms.map_or(volume.created_ms, |ms| manager.cluster.ledger().time_of(ms));
        ModeSwitch { volume: volume.id, revision: volume.revision, synced_ms }
    };
    if !volumes.is_empty() {
        let command = SyncCommand::SwitchMode(volumes.iter().map(switch).collect());
        let index = manager.cluster.propose(command.into()).await?.index;
        // The local replica decides how the volumes are mounted.
        if !manager.cluster.wait_for_index(index).await {
            return Err(Refusal::new(Code::NotReady, "this node is stopping"));
        }
    }
    for volume in &volumes {
        let message = format!("volume {} now uses {} replication", volume.name, volume.options.replication);
        manager.cluster.events().record(volume_event("volume-mode-changed", volume, message));
    }
    Ok(!volumes.is_empty())
}
