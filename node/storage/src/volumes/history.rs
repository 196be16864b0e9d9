//! Records the writes to a volume between its last moments, so that a copy of one of them gets only the changed blocks.
//! Pure.

use std::collections::VecDeque;

use super::blocks::Blocks;
use super::messages::Stamp;

/// Moments that are remembered: a copy of an earlier one is compared completely.
const MOMENTS_MAX: usize = 8;

/// The last moments, oldest first, each with the blocks written until the next one.
#[derive(Debug, Default)]
pub struct History(VecDeque<(Stamp, Blocks)>);

impl History {
    /// Starts a new moment: the volume's present content.
    pub fn begin(&mut self, stamp: Stamp) {
        self.0.push_back((stamp, Blocks::default()));
        if self.0.len() > MOMENTS_MAX {
            self.0.pop_front();
        }
    }

    /// Records written blocks; none when any block may have been written.
    pub fn note(&mut self, written: Option<&Blocks>) {
        match (written, self.0.back_mut()) {
            (Some(written), Some((_, since))) => since.add(written),
            (Some(_), None) => {}
            (None, _) => self.0.clear(),
        }
    }

    /// The checkpoints, oldest first, each with the blocks written until the next one.
    pub fn checkpoints(&self) -> impl Iterator<Item = &(Stamp, Blocks)> {
        self.0.iter()
    }

    /// The blocks written since a moment; none when that is unknown.
    pub fn since(&self, stamp: Stamp) -> Option<Blocks> {
        let first = self.0.iter().position(|(known, _)| *known == stamp)?;
        let mut written = Blocks::default();
        self.0.range(first..).for_each(|(_, blocks)| written.add(blocks));
        Some(written)
    }

    /// The last moment, if nothing was written since, apart from the first block. After each moment the kernel marks there
    /// that the file system is in use again; all other writes change other blocks as well.
    pub fn unchanged(&self) -> Option<Stamp> {
        let is_same = |written: &Blocks| written.count() == written.bits(0)[0] & 1;
        self.0.back().filter(|(_, written)| is_same(written)).map(|(stamp, _)| *stamp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(nonce: u64) -> Stamp {
        Stamp { epoch: 1, at_ms: 0, nonce }
    }

    fn block(number: u64) -> Blocks {
        let mut blocks = Blocks::default();
        blocks.insert(number, 1);
        blocks
    }

    #[test]
    fn a_copy_gets_what_was_written_since_its_moment() {
        let mut history = History::default();
        history.note(Some(&block(1)));
        history.begin(stamp(1));
        assert_eq!(history.unchanged(), Some(stamp(1)));
        history.note(Some(&block(0)));
        assert_eq!(history.unchanged(), Some(stamp(1)));
        history.note(Some(&block(2)));
        assert_eq!(history.unchanged(), None);
        history.begin(stamp(2));
        history.note(Some(&block(3)));
        assert_eq!(history.since(stamp(1)).unwrap().runs(9), [(0, 1), (2, 2)]);
        assert_eq!(history.since(stamp(2)).unwrap().runs(9), [(3, 1)]);
        assert_eq!(history.since(stamp(3)), None);
        history.note(None);
        assert_eq!(history.since(stamp(2)), None, "who knows what was written");
    }

    #[test]
    fn old_moments_are_forgotten() {
        let mut history = History::default();
        (0..20).for_each(|nonce| history.begin(stamp(nonce)));
        assert!(history.since(stamp(11)).is_none() && history.since(stamp(12)).is_some());
    }
}
