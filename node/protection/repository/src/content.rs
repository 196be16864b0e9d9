//! The content list of a backup, which names the stored block for each part of a volume. Performs no I/O.
//!
//! A list is complete in itself, and refers to no other backup. It has one of two formats:
//!
//! - Format 1 has a name for every chunk up to the last with data, and at most one overlay per chunk.
//! - Format 2 lists only chunks with data, and the newest patch of each 4 KiB block that has changed since its chunk
//!   was stored. A block thus has one source, however often it changed. Version 0.5 cannot parse the header of such a
//!   list, so it neither restores the backup nor prunes its blocks.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use smartnode_volume_store::{CHUNK_BLOCKS, Stamp};

use super::keys::BlockName;

/// The part of a stored list that precedes its binary entries.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum ContentHeader {
    /// The overlays, each with its chunk number. The name of each chunk follows.
    Dense(Vec<(u64, [u8; 16])>),
    /// The names of the patches follow, and then for each chunk its number, name and spans.
    Sparse { epoch: u64, at_ms: u64, nonce: u64, patches: u32 },
}

/// Consecutive blocks of a chunk that are read from one patch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span {
    first: u8,
    last: u8,
    /// An index into the list's patches.
    patch: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupContent {
    /// The volume's checkpoint. A list with a stamp is stored in format 2.
    pub(super) stamp: Option<Stamp>,
    /// Chunks of zeros are absent.
    pub(super) chunks: BTreeMap<u64, BlockName>,
    /// By chunk number; only in format 1.
    pub(super) overlays: BTreeMap<u64, BlockName>,
    /// Only in format 2, like `spans`.
    pub(super) patches: Vec<BlockName>,
    /// Ascending, for some of `chunks`.
    spans: BTreeMap<u64, Vec<Span>>,
    /// Patches added since the list was read.
    pub(super) new_patches: u64,
}

fn take<const N: usize>(from: &mut &[u8]) -> Option<[u8; N]> {
    let (bytes, rest) = from.split_first_chunk::<N>()?;
    *from = rest;
    Some(*bytes)
}

impl BackupContent {
    /// Replaces a whole chunk.
    pub(super) fn set_chunk(&mut self, chunk: u64, name: BlockName) {
        self.spans.remove(&chunk);
        self.overlays.remove(&chunk);
        if name == BlockName::ZEROS {
            self.chunks.remove(&chunk);
        } else {
            self.chunks.insert(chunk, name);
        }
    }

    /// Makes a patch the source of these ascending blocks. Their chunks must be in the list.
    pub(super) fn add_patch(&mut self, name: BlockName, blocks: &[u64]) {
        let patch = self.patches.len() as u32;
        self.patches.push(name);
        self.new_patches += 1;
        for run in blocks.chunk_by(|a, b| a + 1 == *b && !b.is_multiple_of(CHUNK_BLOCKS)) {
            let (first, last) = ((run[0] % CHUNK_BLOCKS) as u8, (run[run.len() - 1] % CHUNK_BLOCKS) as u8);
            let spans = self.spans.entry(run[0] / CHUNK_BLOCKS).or_default();
            let start = spans.partition_point(|span| span.last < first);
            let end = spans.partition_point(|span| span.first <= last);
            let replaced = &spans[start..end];
            let before = replaced.first().filter(|it| it.first < first).map(|it| Span { last: first - 1, ..*it });
            let after = replaced.last().filter(|it| it.last > last).map(|it| Span { first: last + 1, ..*it });
            spans.splice(start..end, [before, Some(Span { first, last, patch }), after].into_iter().flatten());
        }
    }

    /// The index of the patch that has a block's content, if its chunk does not.
    pub(super) fn patch_of(&self, block: u64) -> Option<usize> {
        let (spans, index) = (self.spans.get(&(block / CHUNK_BLOCKS))?, (block % CHUNK_BLOCKS) as u8);
        let span = spans.get(spans.partition_point(|span| span.last < index))?;
        (span.first <= index).then_some(span.patch as usize)
    }

    /// Ascending.
    pub(super) fn patched_chunks(&self) -> Vec<u64> {
        self.spans.keys().copied().collect()
    }

    /// The stored blocks that the list refers to.
    pub(super) fn names(&self) -> impl Iterator<Item = BlockName> {
        self.chunks.values().chain(self.overlays.values()).chain(&self.patches).copied()
    }

    /// Omits patches that are no block's source any more.
    pub(super) fn encode(&self) -> (ContentHeader, Vec<u8>) {
        let mut entries = Vec::new();
        let Some(Stamp { epoch, at_ms, nonce }) = self.stamp else {
            for (chunk, name) in &self.chunks {
                entries.resize(*chunk as usize * size_of::<BlockName>(), 0);
                entries.extend(name.0);
            }
            let overlays = self.overlays.iter().map(|(chunk, name)| (*chunk, name.0)).collect();
            return (ContentHeader::Dense(overlays), entries);
        };
        let used: BTreeSet<u32> = self.spans.values().flatten().map(|span| span.patch).collect();
        let mut renumbered = vec![0u32; self.patches.len()];
        for (number, patch) in (0..).zip(&used) {
            renumbered[*patch as usize] = number;
            entries.extend(self.patches[*patch as usize].0);
        }
        for (chunk, name) in &self.chunks {
            let spans = self.spans.get(chunk).map(Vec::as_slice).unwrap_or_default();
            entries.extend((*chunk as u32).to_le_bytes());
            entries.extend(name.0);
            entries.extend((spans.len() as u16).to_le_bytes());
            for span in spans {
                entries.extend([span.first, span.last]);
                entries.extend(renumbered[span.patch as usize].to_le_bytes());
            }
        }
        (ContentHeader::Sparse { epoch, at_ms, nonce, patches: used.len() as u32 }, entries)
    }

    /// Returns `None` if the entries are inconsistent.
    pub(super) fn decode(header: ContentHeader, mut entries: &[u8]) -> Option<Self> {
        let mut content = BackupContent::default();
        match header {
            ContentHeader::Dense(overlays) => {
                let names = (0u64..).zip(entries.as_chunks::<16>().0).map(|(chunk, name)| (chunk, BlockName(*name)));
                content.chunks.extend(names.filter(|(_, name)| *name != BlockName::ZEROS));
                content.overlays.extend(overlays.into_iter().map(|(chunk, name)| (chunk, BlockName(name))));
            }
            ContentHeader::Sparse { epoch, at_ms, nonce, patches } => {
                content.stamp = Some(Stamp { epoch, at_ms, nonce });
                for _ in 0..patches {
                    content.patches.push(BlockName(take(&mut entries)?));
                }
                while !entries.is_empty() {
                    content.decode_chunk(&mut entries)?;
                }
            }
        }
        Some(content)
    }

    fn decode_chunk(&mut self, entries: &mut &[u8]) -> Option<()> {
        let chunk = u64::from(u32::from_le_bytes(take(entries)?));
        self.chunks.insert(chunk, BlockName(take(entries)?));
        let mut spans: Vec<Span> = Vec::new();
        for _ in 0..u16::from_le_bytes(take(entries)?) {
            let [first, last] = take::<2>(entries)?;
            let patch = u32::from_le_bytes(take(entries)?);
            let overlaps = spans.last().is_some_and(|previous| previous.last >= first);
            if overlaps || first > last || patch as usize >= self.patches.len() {
                return None;
            }
            spans.push(Span { first, last, patch });
        }
        if !spans.is_empty() {
            self.spans.insert(chunk, spans);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const STAMP: Stamp = Stamp { epoch: 1, at_ms: 2, nonce: u64::MAX };

    fn name(n: u8) -> BlockName {
        BlockName([n; 16])
    }

    fn stored(content: &BackupContent) -> BackupContent {
        let (header, entries) = content.encode();
        let header = serde_json::from_slice(&serde_json::to_vec(&header).unwrap()).unwrap();
        BackupContent::decode(header, &entries).unwrap()
    }

    #[test]
    fn version_0_5_parses_only_format_1() {
        let released_header = |content: &BackupContent| {
            serde_json::from_slice::<Vec<(u64, [u8; 16])>>(&serde_json::to_vec(&content.encode().0).unwrap()).ok()
        };
        let mut content = BackupContent::default();
        content.set_chunk(1, name(7));
        content.overlays.insert(1, name(8));
        assert_eq!(released_header(&content), Some(vec![(1, [8; 16])]));
        assert_eq!(content.encode().1, [[0u8; 16], [7; 16]].concat());
        assert_eq!(stored(&content), content);
        assert_eq!(released_header(&BackupContent { stamp: Some(STAMP), ..BackupContent::default() }), None);
    }

    #[test]
    fn holes_and_superseded_patches_take_no_space() {
        let mut content = BackupContent { stamp: Some(STAMP), ..BackupContent::default() };
        content.set_chunk(1 << 20, name(1));
        for patch in 2..200 {
            content.add_patch(name(patch), &[CHUNK_BLOCKS << 20]);
        }
        let (header, entries) = content.encode();
        assert_eq!((entries.len(), stored(&content).patches), (44, vec![name(199)]));
        assert_eq!(BackupContent::decode(header, &entries[..43]), None);
    }

    proptest! {
        #[test]
        fn each_block_is_read_from_its_newest_patch(runs in proptest::collection::vec((0u64..500, 1u64..13), 0..60)) {
            let mut content = BackupContent { stamp: Some(STAMP), ..BackupContent::default() };
            content.chunks.extend([(0, name(255)), (1, name(255))]);
            let mut expected = vec![None; 512];
            for (patch, (first, count)) in (1u8..).zip(runs) {
                content.add_patch(name(patch), &Vec::from_iter(first..first + count));
                expected[first as usize..][..count as usize].fill(Some(name(patch)));
            }
            let content = stored(&content);
            let found: Vec<_> = (0..512).map(|block| content.patch_of(block).map(|at| content.patches[at])).collect();
            prop_assert_eq!(found, expected);
        }
    }
}
