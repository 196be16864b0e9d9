//! Records the writes between a volume's recent checkpoints, so that a copy at one of them receives only the changed
//! blocks. Pure.

use std::collections::VecDeque;

use fabric::NodeId;

use super::blocks::BlockSet;
use super::messages::Stamp;
use super::{is_backup, is_real_node, is_remote};

/// Number of checkpoints to keep besides the pinned ones. A copy at an older checkpoint must be compared in full.
const CHECKPOINTS_MAX: usize = 8;
/// Nodes that can pin checkpoints: all copies, and as many former ones.
const PINNING_NODES_MAX: usize = 8;

/// A reader that needs the writes since a checkpoint, however many others follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reader(pub u64);

impl Reader {
    pub(crate) const VERIFICATION: Reader = Reader(0);
    const SITE: Reader = Reader(1);
    const BACKUP: Reader = Reader(2);
    const NODE_BIT: u64 = 1 << 63;

    /// `None` for a clone, which reads only once.
    pub(crate) fn of(copy: NodeId) -> Option<Self> {
        match copy.0.first_chunk() {
            _ if is_remote(&copy) => Some(Reader::SITE),
            _ if is_backup(&copy) => Some(Reader::BACKUP),
            prefix => prefix.filter(|_| is_real_node(&copy)).map(|it| Reader(u64::from_le_bytes(*it) | Self::NODE_BIT)),
        }
    }

    fn is_node(self) -> bool {
        self.0 & Self::NODE_BIT != 0
    }
}

/// The nonces of the checkpoints that a reader may be at. There are two, since an acknowledgement can be lost.
pub(crate) type Pin = (Reader, [u64; 2]);

/// Recent checkpoints, oldest first, each with the blocks written until the next one.
#[derive(Debug, Default)]
pub(crate) struct History {
    entries: VecDeque<(Stamp, BlockSet)>,
    /// Least recently set first.
    pins: Vec<Pin>,
}

impl History {
    /// Starts a checkpoint at the volume's current content.
    pub(crate) fn add_checkpoint(&mut self, stamp: Stamp) {
        self.entries.push_back((stamp, BlockSet::default()));
        let pins = &self.pins;
        let is_unpinned =
            |(stamp, _): &(Stamp, BlockSet)| !pins.iter().any(|(_, pinned)| pinned.contains(&stamp.nonce));
        while self.entries.iter().filter(|entry| is_unpinned(entry)).count() > CHECKPOINTS_MAX {
            let at = self.entries.iter().position(is_unpinned).unwrap_or(0);
            if let (Some((_, written)), Some(before)) = (self.entries.remove(at), at.checked_sub(1)) {
                self.entries[before].1.union_with(&written);
            }
        }
    }

    /// Replaces a reader's pin.
    pub(crate) fn pin(&mut self, pin: Pin) {
        self.pins.retain(|(reader, _)| *reader != pin.0);
        self.pins.push(pin);
        if self.pins.iter().filter(|(reader, _)| reader.is_node()).count() > PINNING_NODES_MAX
            && let Some(oldest) = self.pins.iter().position(|(reader, _)| reader.is_node())
        {
            self.pins.remove(oldest);
        }
    }

    pub(crate) fn pins(&self) -> &[Pin] {
        &self.pins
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

    /// Whether the writes since a checkpoint are known.
    pub(crate) fn has(&self, stamp: Stamp) -> bool {
        self.entries.iter().any(|(other, _)| *other == stamp)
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
        history.pin((Reader::SITE, [1; 2]));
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
