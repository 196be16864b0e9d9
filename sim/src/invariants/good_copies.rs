//! Invariant I12: the last good copy of a volume is destroyed only by a command that targets it, even when copies are
//! corrupted or a restore is running.
//!
//! Source: docs/guides/volumes.md. A copy is good if the ledger lists it and its content on the simulated disk is
//! intact. It counts as destroyed when it is overwritten, deleted or no longer listed. A restore targets only the
//! primary's content. Removed nodes are covered by [`super::last_copies`]. Injected corruption always leaves one good
//! copy.
//!
//! A volume rolls back together with a damaged sibling, and its copy is verified only afterwards. Until the rollback
//! settles, the former primary counts as good while its data is on disk, from where `volume retained restore` gets it.
//! Unlisted and retained data counts in the same way after a corrupt copy was promoted without verification.

use std::collections::BTreeSet;

use fabric::NodeId;
use fabric::model::{EpochOrigin, VolumeRecord};

/// The primary whose content an unfinished restore replaces.
fn restoring_node(volume: &VolumeRecord) -> Option<NodeId> {
    volume
        .primary
        .filter(|primary| !primary.settled && matches!(primary.origin, EpochOrigin::Volume(_)))
        .map(|primary| primary.node)
}

/// The nodes with a good copy of one volume at the last check.
#[derive(Debug, Default)]
pub struct GoodCopies(BTreeSet<NodeId>);

impl GoodCopies {
    /// Records the nodes that now have a `good` copy. Returns a violation if the last one was just destroyed.
    pub fn check(
        &mut self,
        volume: &VolumeRecord,
        mut good: BTreeSet<NodeId>,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Option<String> {
        let is_relevant = |node: &NodeId| is_member(*node) && Some(*node) != restoring_node(volume);
        good.retain(is_relevant);
        let last = std::mem::replace(&mut self.0, good).into_iter().find(is_relevant)?;
        self.0.is_empty().then(|| {
            format!(
                "I12: the last good copy of volume {} on {} was destroyed without an explicit command",
                volume.name,
                last.short()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use fabric::VolumeId;
    use fabric::model::VolumePrimary;

    use super::*;

    const PRIMARY: NodeId = NodeId([1; 32]);
    const COPY: NodeId = NodeId([2; 32]);
    const REMOVED: NodeId = NodeId([3; 32]);

    fn violates(before: &[NodeId], after: &[NodeId], is_restoring: bool) -> bool {
        let key = (VolumeId([1; 16]), "default".parse().unwrap(), "data".parse().unwrap());
        let (origin, settled) = (EpochOrigin::Volume(VolumeId([2; 16])), !is_restoring);
        let primary =
            VolumePrimary { node: PRIMARY, epoch: 2, origin, previous_node: None, settled, lost: false, since_ms: 0 };
        let volume = VolumeRecord { primary: Some(primary), ..VolumeRecord::new(key, 1 << 30, (1, 1_000), 0) };
        let mut copies = GoodCopies(before.iter().copied().collect());
        copies.check(&volume, after.iter().copied().collect(), |node| node != REMOVED).is_some()
    }

    #[test]
    fn the_last_good_copy_may_only_be_replaced_or_removed_with_its_node() {
        assert!(violates(&[COPY], &[], false));
        assert!(!violates(&[COPY], &[PRIMARY], false));
        assert!(!violates(&[REMOVED], &[], false));
    }

    #[test]
    fn an_unfinished_restore_must_keep_a_copy() {
        assert!(violates(&[PRIMARY, COPY], &[PRIMARY], true));
        assert!(!violates(&[PRIMARY, COPY], &[PRIMARY, COPY], true));
        assert!(!violates(&[PRIMARY], &[PRIMARY], true));
    }
}
