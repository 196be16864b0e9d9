//! A sparse bitmap of volume block numbers.

use std::collections::BTreeMap;
use std::ops::Range;

/// Bytes of a block: the size of a page, and of the blocks of most file systems.
pub const BLOCK: u64 = 4096;
/// Blocks per chunk (1 MiB). A chunk is the unit of digests, and the largest block run in a stream.
pub const CHUNK_BLOCKS: u64 = 256;
/// Blocks per bitmap section. A section covers 128 MiB of a volume and takes 4 KiB of memory.
const BLOCKS_PER_SECTION: u64 = 32_768;
const WORDS_PER_SECTION: usize = BLOCKS_PER_SECTION as usize / 64;

/// A set of block numbers. Memory is allocated only for sections that contain a block.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlockSet(BTreeMap<u64, Box<[u64; WORDS_PER_SECTION]>>);

/// A mask of `count` bits, beginning with `bit`; `count` is 1 to 64.
fn mask(bit: u64, count: u64) -> u64 {
    (u64::MAX >> (64 - count)) << bit
}

impl BlockSet {
    /// Adds `count` blocks, beginning with `first`; returns how many of them are new.
    pub fn insert(&mut self, first: u64, count: u64) -> u64 {
        let (mut at, end, mut new) = (first, first.saturating_add(count), 0);
        while at < end {
            let words = self.0.entry(at / BLOCKS_PER_SECTION).or_insert_with(|| Box::new([0; WORDS_PER_SECTION]));
            let (word, bit) = ((at % BLOCKS_PER_SECTION / 64) as usize, at % 64);
            let length = (64 - bit).min(end - at);
            let added = mask(bit, length) & !words[word];
            words[word] |= added;
            new += u64::from(added.count_ones());
            at += length;
        }
        new
    }

    /// Adds all blocks of another set.
    pub(crate) fn union_with(&mut self, other: &BlockSet) {
        for (section, added) in &other.0 {
            let words = self.0.entry(*section).or_insert_with(|| Box::new([0; WORDS_PER_SECTION]));
            words.iter_mut().zip(added.iter()).for_each(|(word, added)| *word |= added);
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.values().flat_map(|words| words.iter()).map(|word| u64::from(word.count_ones())).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.values().all(|words| words.iter().all(|word| *word == 0))
    }

    /// A bitmap of the 256 blocks that begin with `first`, which must be a multiple of 256.
    pub(crate) fn chunk_bitmap(&self, first: u64) -> [u64; 4] {
        let word = (first % BLOCKS_PER_SECTION / 64) as usize;
        let words = self.0.get(&(first / BLOCKS_PER_SECTION)).and_then(|words| words[word..].first_chunk());
        words.copied().unwrap_or_default()
    }

    /// Removes the blocks of another set.
    pub(crate) fn subtract(&mut self, other: &BlockSet) {
        for (section, words) in &mut self.0 {
            let removed = other.0.get(section).into_iter().flat_map(|removed| removed.iter());
            words.iter_mut().zip(removed).for_each(|(word, removed)| *word &= !removed);
        }
    }

    /// Removes all blocks of these chunks.
    pub(crate) fn remove_chunks(&mut self, chunks: Range<u64>) {
        let blocks = chunks.start.saturating_mul(CHUNK_BLOCKS)..chunks.end.saturating_mul(CHUNK_BLOCKS);
        for (section, words) in self.0.range_mut(blocks.start / BLOCKS_PER_SECTION..=blocks.end / BLOCKS_PER_SECTION) {
            let numbered = words.iter_mut().zip((section * BLOCKS_PER_SECTION..).step_by(64));
            numbered.filter(|(_, first)| blocks.contains(first)).for_each(|(word, _)| *word = 0);
        }
    }

    /// The first chunk at or after `first` that has a block of this set.
    pub(crate) fn next_chunk(&self, first: u64) -> Option<u64> {
        const CHUNKS_PER_SECTION: u64 = BLOCKS_PER_SECTION / CHUNK_BLOCKS;
        let sections = self.0.range(first / CHUNKS_PER_SECTION..).map(|(section, _)| section * CHUNKS_PER_SECTION);
        let mut chunks = sections.flat_map(|start| start.max(first)..start + CHUNKS_PER_SECTION);
        chunks.find(|chunk| self.chunk_bitmap(chunk * CHUNK_BLOCKS) != [0; 4])
    }

    /// Removes and returns the runs of the first chunks, until they have at least `count` blocks. No run spans two chunks.
    pub(crate) fn pop_runs(&mut self, count: u64) -> Vec<(u64, u64)> {
        let (mut runs, mut taken) = (Vec::<(u64, u64)>::new(), 0);
        while let Some(mut entry) = self.0.first_entry() {
            let start = entry.key() * BLOCKS_PER_SECTION;
            for (word, base) in entry.get_mut().iter_mut().zip((start..).step_by(64)) {
                if taken >= count && base.is_multiple_of(CHUNK_BLOCKS) {
                    return runs;
                }
                while *word != 0 {
                    let bit = u64::from(word.trailing_zeros());
                    let (first, length) = (base + bit, u64::from((*word >> bit).trailing_ones()));
                    *word &= !mask(bit, length);
                    taken += length;
                    match runs.last_mut() {
                        Some(run) if run.0 + run.1 == first && !first.is_multiple_of(CHUNK_BLOCKS) => run.1 += length,
                        _ => runs.push((first, length)),
                    }
                }
            }
            entry.remove();
        }
        runs
    }

    /// The blocks as ascending runs of at most `longest` blocks, each with its first block and its length.
    pub(crate) fn runs(&self, longest: u64) -> Vec<(u64, u64)> {
        let mut runs: Vec<(u64, u64)> = Vec::new();
        for (section, words) in &self.0 {
            for (at, word) in words.iter().enumerate() {
                let mut rest = *word;
                while rest != 0 {
                    let bit = u64::from(rest.trailing_zeros());
                    let count = u64::from((rest >> bit).trailing_ones());
                    rest &= !mask(bit, count);
                    let first = section * BLOCKS_PER_SECTION + at as u64 * 64 + bit;
                    match runs.last_mut() {
                        Some((start, length)) if *start + *length == first && *length + count <= longest => {
                            *length += count;
                        }
                        _ => runs.push((first, count)),
                    }
                }
            }
        }
        runs
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn adjacent_blocks_merge_into_limited_runs() {
        let mut blocks = BlockSet::default();
        assert_eq!((blocks.insert(60, 10), blocks.insert(58, 4)), (10, 2));
        blocks.insert(BLOCKS_PER_SECTION - 1, 2);
        assert_eq!(blocks.runs(256), [(58, 12), (BLOCKS_PER_SECTION - 1, 2)]);
        blocks.insert(1_000, 200);
        assert_eq!(blocks.runs(128).iter().map(|(_, count)| count).sum::<u64>(), blocks.count());
        assert!(blocks.runs(128).iter().all(|(_, count)| *count <= 128));
    }

    #[test]
    fn chunk_bitmap_covers_only_its_chunk() {
        let mut blocks = BlockSet::default();
        blocks.insert(BLOCKS_PER_SECTION + 256 + 62, 4);
        assert_eq!(blocks.chunk_bitmap(BLOCKS_PER_SECTION + 256), [3 << 62, 3, 0, 0]);
        assert_eq!((blocks.chunk_bitmap(BLOCKS_PER_SECTION), blocks.chunk_bitmap(0)), ([0; 4], [0; 4]));
    }

    #[test]
    fn removal_of_chunks_keeps_their_neighbours() {
        let mut blocks = BlockSet::default();
        blocks.insert(250, BLOCKS_PER_SECTION + 10);
        blocks.remove_chunks(1..BLOCKS_PER_SECTION / CHUNK_BLOCKS + 1);
        assert_eq!(blocks.runs(256), [(250, 6), (BLOCKS_PER_SECTION + 256, 4)]);
    }

    #[test]
    fn pop_runs_takes_whole_chunks_from_the_front() {
        let mut blocks = BlockSet::default();
        blocks.insert(200, 100);
        blocks.insert(5 * BLOCKS_PER_SECTION, 7);
        assert_eq!(
            (blocks.next_chunk(0), blocks.next_chunk(2)),
            (Some(0), Some(5 * BLOCKS_PER_SECTION / CHUNK_BLOCKS))
        );
        assert_eq!(blocks.pop_runs(50), [(200, 56)]);
        assert_eq!(blocks.pop_runs(50), [(256, 44), (5 * BLOCKS_PER_SECTION, 7)]);
        assert_eq!((blocks.pop_runs(50), blocks.is_empty(), blocks.next_chunk(0)), (vec![], true, None));
    }

    proptest! {
        #[test]
        fn set_contains_exactly_the_inserted_blocks(ranges in proptest::collection::vec((0u64..100_000, 1u64..300), 0..20)) {
            let (mut blocks, mut expected) = (BlockSet::default(), std::collections::BTreeSet::new());
            for (first, count) in ranges {
                let mut more = BlockSet::default();
                more.insert(first, count);
                blocks.union_with(&more);
                expected.extend(first..first + count);
            }
            let found: Vec<u64> = blocks.runs(256).into_iter().flat_map(|(first, count)| first..first + count).collect();
            prop_assert_eq!(found, expected.into_iter().collect::<Vec<_>>());
        }
    }
}
