//! The index of the changes that are in the log, but not yet in the image.

use std::collections::BTreeMap;
use std::ops::Range;

use super::log::Record;
use crate::block::{BLOCK_BYTES, Checksum, ZEROS};
use crate::change::Change;

/// Where a block's current content is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Image,
    Zeros,
    Log { position: u64, checksum: Checksum },
    Corrupt { checksum: Checksum },
}

impl Source {
    /// Whether one read covers both this block and the next.
    pub(super) fn continues_with(&self, next: &Source) -> bool {
        match (self, next) {
            (Source::Log { position, .. }, Source::Log { position: next, .. }) => position + BLOCK_BYTES == *next,
            _ => self == next,
        }
    }

    /// `None` for a block of the image.
    pub(super) fn checksum(&self) -> Option<Checksum> {
        match self {
            Source::Image => None,
            Source::Zeros => Some(ZEROS),
            Source::Log { checksum, .. } | Source::Corrupt { checksum } => Some(*checksum),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Layer {
    /// The volume's size.
    pub blocks: u64,
    /// The start and end of disjoint ranges.
    zeroed: BTreeMap<u64, u64>,
    /// These are newer than `zeroed`.
    written: BTreeMap<u64, Source>,
}

impl Layer {
    pub(super) fn new(blocks: u64) -> Self {
        Layer { blocks, ..Layer::default() }
    }

    pub(super) fn add(&mut self, record: &Record) {
        match &record.change {
            Change::Write { first, blocks } => {
                let positions = (record.data_position()..).step_by(BLOCK_BYTES as usize);
                for ((block, checksum), position) in (*first..).zip(blocks.checksums()).zip(positions) {
                    match checksum {
                        ZEROS => self.zero(block..block + 1),
                        checksum => drop(self.written.insert(block, Source::Log { position, checksum })),
                    }
                }
            }
            Change::Zero(blocks) => self.zero(blocks.clone()),
            &Change::Corrupt { block, checksum } => drop(self.written.insert(block, Source::Corrupt { checksum })),
            Change::Grow(blocks) => {
                self.zero(self.blocks..*blocks);
                self.blocks = self.blocks.max(*blocks);
            }
        }
    }

    fn zero(&mut self, mut blocks: Range<u64>) {
        if blocks.is_empty() {
            return;
        }
        self.written.extract_if(blocks.clone(), |_, _| true).for_each(drop);
        while let Some((&start, &end)) = self.zeroed.range(..=blocks.end).next_back().filter(|it| *it.1 >= blocks.start)
        {
            self.zeroed.remove(&start);
            blocks = start.min(blocks.start)..end.max(blocks.end);
        }
        self.zeroed.insert(blocks.start, blocks.end);
    }

    fn has_zeroed(&self, blocks: &Range<u64>) -> bool {
        self.zeroed.range(..blocks.end).next_back().is_some_and(|(_, end)| *end > blocks.start)
    }

    pub(super) fn touches(&self, blocks: &Range<u64>) -> bool {
        self.has_zeroed(blocks) || self.written.range(blocks.clone()).next().is_some()
    }

    pub(super) fn source(&self, block: u64) -> Option<Source> {
        self.written.get(&block).copied().or_else(|| self.has_zeroed(&(block..block + 1)).then_some(Source::Zeros))
    }

    pub(super) fn zeroed(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.zeroed.iter().map(|(start, end)| *start..*end)
    }

    pub(super) fn written(&self) -> impl Iterator<Item = u64> + '_ {
        self.written.keys().copied()
    }
}
