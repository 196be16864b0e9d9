//! Invariant: the last good content of a volume is destroyed only by a command that targets the volume, never by a
//! leaving node or an incoming copy.
//!
//! Source: docs/guides/volumes.md and docs/operations/nodes.md. Disk loss is not checked here. Simulated volume content
//! is a single number: the upper bits are a creation id, and the lower bits identify the last write.

use fabric::{NodeId, VolumeId};
use raft_store::state::State;

/// Whether `other` equals `content` or is a later version of it.
fn covers(other: u64, content: u64, write_bits: u32) -> bool {
    other >> write_bits == content >> write_bits && other >= content
}

/// Returns a violation if a node overwrites `content` that exists nowhere else. `others` holds the volume's contents on
/// all other disks, and the quarantined contents on this node's disk.
pub fn check_overwrite(
    volume: VolumeId,
    (content, write_bits): (u64, u32),
    others: impl IntoIterator<Item = u64>,
) -> Option<String> {
    let is_elsewhere = others.into_iter().any(|other| covers(other, content, write_bits));
    (!is_elsewhere).then(|| format!("the last copy of content {content} of volume {volume:?} was overwritten"))
}

/// Reports a volume that was lost when a node left, although no command targeted it.
pub fn check_leave(state: &State, node: NodeId) -> Option<String> {
    let has_left = |primary: NodeId| primary == node && state.tombstones.contains_key(&node);
    let mut volumes = state.volumes.values();
    let lost = volumes.find(|volume| {
        state.is_lost(volume) && volume.primary.is_some_and(|primary| !primary.lost && has_left(primary.node))
    })?;
    Some(format!("volume {} was lost without confirmation when node {} left", lost.name, node.short()))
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
