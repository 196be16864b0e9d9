//! Ends snapshots and clones whose source failed over before they were copied, or cannot be read.
//!
//! They are not taken again from the promoted copy, which may lack writes from before the request. Only their own node
//! knows whether they are complete, so it settles them or reports them as lost. Neither removes any data.

use fabric::model::{EpochOrigin, VolumePrimary, VolumeRecord};
use fabric::{Code, Refusal, VolumeId};
use raft_store::command::{Command, VolumeCommand};
use raft_store::state::State;

use crate::lookup::local_primary;
use crate::manager::VolumeManager;
use crate::server_checks;

/// The primary and the source of a new snapshot or clone that has not settled.
fn unfinished(volume: &VolumeRecord) -> Option<(VolumePrimary, VolumeId)> {
    let primary = volume.primary.filter(|primary| primary.epoch == 1 && !primary.settled && !volume.deleted)?;
    let EpochOrigin::Volume(source) = primary.origin else { return None };
    Some((primary, source))
}

/// Whether a snapshot or clone has ended without data.
pub(crate) fn has_failed(volume: &VolumeRecord) -> bool {
    unfinished(volume).is_some_and(|(primary, _)| primary.lost)
}

/// Whether the source of an unfinished snapshot or clone is damaged, or has started another epoch since the request, even
/// on the same node. False if the ledger has no record of the source.
pub(crate) fn is_source_replaced(state: &State, volume: &VolumeRecord) -> bool {
    let Some((own, source)) = unfinished(volume) else { return false };
    let Some(source) = state.volumes.get(&source) else { return false };
    // An epoch that began in the future predates a time correction.
    let is_later = |since_ms: u64| since_ms > own.since_ms && since_ms <= state.now_ms();
    source.deleted
        || source.damage().is_some()
        || source.primary.is_none_or(|primary| primary.node != own.node || is_later(primary.since_ms))
}

/// Why a snapshot or clone has failed or is about to fail.
pub(crate) fn problem(state: &State, volume: &VolumeRecord) -> Option<String> {
    let (primary, source) = unfinished(volume)?;
    if state.volumes.get(&source).is_some_and(|source| source.damage().is_some()) {
        return Some("its source is damaged; delete it, repair the source and try again".to_owned());
    }
    if let Some(source) = state.volumes.get(&source).filter(|source| primary.lost && source.options.sync.is_some()) {
        let cause = "its source has a corrupt block, or failed over before it was copied";
        return Some(format!(
            "{cause}; check `smartnode volume inspect {}`, then delete it and try again",
            source.name
        ));
    }
    if primary.lost {
        return Some("its source failed over or was replaced before it was copied; delete it and try again".to_owned());
    }
    is_source_replaced(state, volume).then(|| {
        let node = state.name_of(primary.node);
        format!("its source failed over or was replaced; waiting for {node} to report whether the copy had finished")
    })
}

/// Why a snapshot or clone waits for its synchronous source on this node.
pub(crate) fn wait_reason(manager: &VolumeManager, volume: &VolumeRecord) -> Option<String> {
    let (_, source) = unfinished(volume).filter(|(primary, _)| !primary.lost)?;
    let source = server_checks::current(manager, source)?;
    local_primary(&manager.cluster, &source)?;
    let refusal = server_checks::check_writable(manager, &source).err()?;
    Some(format!("waiting, because {}", refusal.message))
}

/// Reports that snapshots or clones on this node cannot be filled. Returns the error for the attempt to fill them.
pub(crate) async fn fail(manager: &VolumeManager, volumes: &[VolumeRecord]) -> Refusal {
    for volume in volumes {
        let lost = VolumeCommand::Lost { volume: volume.id, epoch: 1 };
        if let Err(refusal) = manager.cluster.submit(Command::Volume(Box::new(lost))).await {
            return refusal;
        }
        tracing::warn!(volume = %volume.name, "failed to create a snapshot or clone because its source failed over or is corrupt");
    }
    Refusal::new(Code::Volume, "the source volume failed over, was replaced or is corrupt")
}

/// Passes on the result of copying snapshots or clones. Fails them for good if a retry would meet a corrupt block.
pub(crate) async fn fail_if_corrupt(
    manager: &VolumeManager,
    volumes: &[VolumeRecord],
    copied: Result<(), Refusal>,
) -> Result<(), Refusal> {
    let mut sources = volumes.iter().filter_map(unfinished).map(|(_, source)| source);
    if copied.is_err() && sources.any(|source| server_checks::has_lost_blocks(manager, source)) {
        return Err(fail(manager, volumes).await);
    }
    copied
}

/// Keeps a snapshot or clone that was copied completely before its source was replaced, and fails it otherwise.
pub(crate) async fn keep_or_fail(manager: &VolumeManager, volume: &VolumeRecord) -> Result<(), Refusal> {
    if manager.store.list_local().await?.get(&volume.id).is_some_and(|stored| stored.epoch > 0) {
        return Ok(manager.store.promote_clone(volume.id, 1).await?);
    }
    Err(fail(manager, std::slice::from_ref(volume)).await)
}

#[cfg(test)]
mod tests {
    use fabric::NodeId;
    use smartnode_cluster::fixtures;

    use super::*;

    #[test]
    fn source_is_replaced_by_any_epoch_that_began_after_the_request() {
        let primary = |node: u8, origin: EpochOrigin, since_ms: u64| {
            let (node, settled) = (NodeId([node; 32]), origin == EpochOrigin::Empty);
            Some(VolumePrimary { node, epoch: 1, origin, previous_node: None, settled, lost: false, since_ms })
        };
        let is_replaced = |node, since_ms| {
            let source = fixtures::volume("data", primary(node, EpochOrigin::Empty, since_ms));
            let clone = fixtures::volume("trial", primary(1, EpochOrigin::Volume(source.id), 50));
            let mut state = State::default();
            state.settings.at_ms = 100;
            state.volumes.insert(source.id, source);
            is_source_replaced(&state, &clone)
        };
        assert!(!is_replaced(1, 50));
        assert!(is_replaced(2, 60), "failed over");
        assert!(is_replaced(1, 60), "failed over and returned");
        assert!(!is_replaced(1, 900), "placed before a time correction");
    }
}
