//! The last good content of a volume ends only by a command that names the volume. Neither a leaving node nor an
//! incoming copy ends it.
//!
//! Source: docs/volumes.md and docs/operating.md. The loss of a host's disk is no command, and not judged here. The
//! upper bits of a content tell when it was created, and the lower ones how often a machine attached it.

use fabric::ids::{NodeId, VolumeId};
use raft_store::state::State;

/// Whether `other` is this content or a later state of it.
fn covers(other: u64, content: u64, attach_bits: u32) -> bool {
    other >> attach_bits == content >> attach_bits && other >= content
}

/// Describes the violation when a node overwrites a content that only it was writing to. `others` are all contents of
/// the volume on other disks, and those that this disk keeps aside.
pub fn check_overwrite(
    volume: VolumeId,
    (content, attach_bits): (u64, u32),
    others: impl IntoIterator<Item = u64>,
) -> Option<String> {
    let is_elsewhere = others.into_iter().any(|other| covers(other, content, attach_bits));
    (!is_elsewhere)
        .then(|| format!("the last content {content} of volume {volume:?} is written over, and kept nowhere"))
}

/// Describes a volume that was lost with a node that left, although no command had named the volume.
pub fn check_leave(state: &State, node: NodeId) -> Option<String> {
    let has_left = |primary: NodeId| primary == node && state.tombstones.contains_key(&node);
    let mut volumes = state.volumes.values();
    let lost = volumes.find(|volume| {
        state.is_lost(volume) && volume.primary.is_some_and(|primary| !primary.lost && has_left(primary.node))
    })?;
    Some(format!("volume {} ended with {}, which left, and nobody had named it", lost.name, node.short()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overwriting_the_only_content_is_reported() {
        let volume = VolumeId([1; 16]);
        let check = |others: &[u64]| check_overwrite(volume, (0x105, 8), others.iter().copied());
        assert!(check(&[0x104, 0x205]).unwrap().contains("261"));
        assert_eq!(check(&[0x106]), None);
    }
}
