//! Records the writes between a volume's recent checkpoints, so that a copy at one of them receives only the changed
//! blocks. Pure.

use std::collections::VecDeque;

use super::blocks::BlockSet;
use super::messages::Stamp;

/// Number of checkpoints to keep. A copy at an older checkpoint must be compared in full.
const CHECKPOINTS_MAX: usize = 8;

/// Recent checkpoints, oldest first, each with the blocks written until the next one.
#[derive(Debug, Default)]
pub(crate) struct History {
    entries: VecDeque<(Stamp, BlockSet)>,
    /// The checkpoints that another site may have. They never expire, since that site syncs on its own schedule.
    pinned: [Option<Stamp>; 2],
}

impl History {
    /// Starts a checkpoint at the volume's current content.
    pub(crate) fn add_checkpoint(&mut self, stamp: Stamp) {
        self.entries.push_back((stamp, BlockSet::default()));
        if self.entries.len() > CHECKPOINTS_MAX {
            let at = self.entries.iter().position(|(stamp, _)| !self.pinned.contains(&Some(*stamp))).unwrap_or(0);
            if let (Some((_, written)), Some(before)) = (self.entries.remove(at), at.checked_sub(1)) {
                self.entries[before].1.union_with(&written);
            }
        }
    }

    pub(crate) fn pin(&mut self, stamps: [Option<Stamp>; 2]) {
        self.pinned = stamps;
    }

    /// Records written blocks. `None` means that the writes are unknown, which clears the history.
    pub(crate) fn record_writes(&mut self, written: Option<&BlockSet>) {
        match (written, self.entries.back_mut()) {
            (Some(written), Some((_, since))) => since.union_with(written),
            (Some(_), None) => {}
            (None, _) => self.entries.clear(),
        }
    }

    /// The checkpoints, oldest first, each with the blocks written until the next one.
    pub(crate) fn checkpoints(&self) -> impl Iterator<Item = &(Stamp, BlockSet)> {
        self.entries.iter()
    }

    /// The blocks written since a checkpoint; `None` if unknown.
    pub(crate) fn since(&self, stamp: Stamp) -> Option<BlockSet> {
        let first = self.entries.iter().position(|(other, _)| *other == stamp)?;
        let mut written = BlockSet::default();
        self.entries.range(first..).for_each(|(_, blocks)| written.union_with(blocks));
        Some(written)
    }

    /// Returns the last checkpoint, if nothing but block 0 was written since. After each checkpoint the kernel sets the
    /// in-use flag in block 0; a real change always writes other blocks too.
    pub(crate) fn unchanged_checkpoint(&self) -> Option<Stamp> {
        let is_same = |written: &BlockSet| written.count() == written.chunk_bitmap(0)[0] & 1;
        self.entries.back().filter(|(_, written)| is_same(written)).map(|(stamp, _)| *stamp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(nonce: u64) -> Stamp {
        Stamp { epoch: 1, at_ms: 0, nonce }
    }

    fn block(number: u64) -> BlockSet {
        let mut blocks = BlockSet::default();
        blocks.insert(number, 1);
        blocks
    }

    #[test]
    fn since_returns_the_writes_after_a_checkpoint() {
        let mut history = History::default();
        history.record_writes(Some(&block(1)));
        history.add_checkpoint(stamp(1));
        assert_eq!(history.unchanged_checkpoint(), Some(stamp(1)));
        history.record_writes(Some(&block(0)));
        assert_eq!(history.unchanged_checkpoint(), Some(stamp(1)));
        history.record_writes(Some(&block(2)));
        assert_eq!(history.unchanged_checkpoint(), None);
        history.add_checkpoint(stamp(2));
        history.record_writes(Some(&block(3)));
        assert_eq!(history.since(stamp(1)).unwrap().runs(9), [(0, 1), (2, 2)]);
        assert_eq!(history.since(stamp(2)).unwrap().runs(9), [(3, 1)]);
        assert_eq!(history.since(stamp(3)), None);
        history.record_writes(None);
        assert_eq!(history.since(stamp(2)), None, "who knows what was written");
    }

    #[test]
    fn a_pinned_checkpoint_outlives_later_ones_and_keeps_their_writes() {
        let mut history = History::default();
        history.pin([Some(stamp(1)), None]);
        for nonce in 0..20 {
            history.add_checkpoint(stamp(nonce));
            history.record_writes(Some(&block(nonce)));
        }
        assert_eq!(history.since(stamp(1)).unwrap().runs(99), [(1, 19)]);
        assert!(history.since(stamp(0)).is_none() && history.since(stamp(2)).is_none());
    }

    #[test]
    fn old_checkpoints_are_dropped() {
        let mut history = History::default();
        (0..20).for_each(|nonce| history.add_checkpoint(stamp(nonce)));
        assert!(history.since(stamp(11)).is_none() && history.since(stamp(12)).is_some());
    }
}
