//! The repository index, which maps each block to its position in a pack (an object that holds many blocks). Performs
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};

use fabric::Digest;
use serde::{Deserialize, Serialize};

use super::keys::BlockName;
use super::pack::{Extent, Table, take_table, write_table};

/// A pack is rewritten when less than `1 / SPARSE_DIVISOR` of it is still needed.
const SPARSE_DIVISOR: u64 = 2;
/// No pack is rewritten unless that frees `1 / WASTE_DIVISOR` of the repository. Most sparse packs soon become unused.
const WASTE_DIVISOR: u64 = 4;

/// The header of an index object, which precedes its tables.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct IndexHeader {
    /// Packs, each with the number of blocks in its table.
    pub packs: Vec<(Digest, usize)>,
    /// Unused packs, each with the time it became unused, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dropped: Vec<(Digest, u64)>,
}

/// Encodes an index object for these packs, and returns its header and serialized block tables.
pub(crate) fn encode_index(packs: &[(Digest, Table)]) -> (IndexHeader, Vec<u8>) {
    let mut tables = Vec::new();
    packs.iter().for_each(|(_, table)| write_table(table, &mut tables));
    let packs = packs.iter().map(|(pack, table)| (*pack, table.len())).collect();
    (IndexHeader { packs, dropped: Vec::new() }, tables)
}

/// The packs in the index, without those that are about to be removed.
pub(crate) fn live_packs(objects: &[(IndexHeader, Vec<u8>)]) -> BTreeSet<Digest> {
    let dropped: BTreeSet<Digest> =
        objects.iter().flat_map(|(header, _)| header.dropped.iter().map(|(pack, _)| *pack)).collect();
    let packs = objects.iter().flat_map(|(header, _)| header.packs.iter().map(|(pack, _)| *pack));
    packs.filter(|pack| !dropped.contains(pack)).collect()
}

/// The locations of blocks.
#[derive(Debug, Default)]
pub struct Index {
    packs: Vec<Digest>,
    /// Each block's pack number and position in that pack.
    blocks: BTreeMap<BlockName, (u32, Extent)>,
    /// Packs pending removal, each with the time it became unused.
    pub dropped: BTreeMap<Digest, u64>,
}

impl Index {
    /// Adds a pack. If several packs have the same block, the last one is used.
    pub fn add(&mut self, pack: Digest, table: &[(BlockName, Extent)]) {
        let number = self.packs.len() as u32;
        self.packs.push(pack);
        self.blocks.extend(table.iter().map(|(name, extent)| (*name, (number, *extent))));
    }

    /// Merges all index objects; `None` if one is inconsistent. Packs that are not in `existing` or are pending removal
    /// contribute no blocks.
    pub fn merge(objects: &[(IndexHeader, Vec<u8>)], existing: &BTreeMap<Digest, u64>) -> Option<Self> {
        let mut index = Index::default();
        index.dropped.extend(objects.iter().flat_map(|(header, _)| header.dropped.iter().copied()));
        for (header, tables) in objects {
            let mut tables = tables.as_slice();
            for (pack, count) in &header.packs {
                let table = take_table(&mut tables, *count)?;
                if existing.contains_key(pack) && !index.dropped.contains_key(pack) {
                    index.add(*pack, &table);
                }
            }
        }
        Some(index)
    }

    pub fn find(&self, name: BlockName) -> Option<(u32, Extent)> {
        self.blocks.get(&name).copied()
    }

    pub fn pack_digest(&self, number: u32) -> Digest {
        self.packs.get(number as usize).copied().unwrap_or_default()
    }

    pub fn pack_of(&self, name: BlockName) -> Option<Digest> {
        Some(self.pack_digest(self.find(name)?.0))
    }

    /// Adds the blocks that only `other` has. The others keep their positions, since a second copy may be corrupt.
    pub fn fill_from(&mut self, other: &Index) {
        let mut numbers: BTreeMap<Digest, u32> = self.packs.iter().copied().zip(0..).collect();
        for (name, (pack, extent)) in &other.blocks {
            let pack = other.pack_digest(*pack);
            let number = *numbers.entry(pack).or_insert_with(|| {
                self.packs.push(pack);
                self.packs.len() as u32 - 1
            });
            self.blocks.entry(*name).or_insert((number, *extent));
        }
    }

    pub fn remove_pack(&mut self, pack: Digest) {
        self.blocks.retain(|_, (number, _)| self.packs.get(*number as usize) != Some(&pack));
    }

    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Removes all blocks except those in `needed`.
    pub fn retain(&mut self, needed: &BTreeSet<BlockName>) {
        self.blocks.retain(|name, _| needed.contains(name));
    }

    /// The packs with their blocks in this index.
    pub fn tables(&self) -> Vec<(Digest, Table)> {
        let mut tables: BTreeMap<u32, Table> = BTreeMap::new();
        for (name, (pack, extent)) in &self.blocks {
            tables.entry(*pack).or_default().push((*name, *extent));
        }
        tables.into_iter().map(|(pack, table)| (self.pack_digest(pack), table)).collect()
    }

    /// Returns the packs to rewrite, each with its remaining blocks. `sizes` holds each pack's total size in bytes.
    pub fn sparse_packs(&self, sizes: &BTreeMap<Digest, u64>) -> Vec<(Digest, Table)> {
        let (mut sparse, mut total, mut wasted) = (Vec::new(), 0, 0);
        for (pack, table) in self.tables() {
            let needed: u64 = table.iter().map(|(_, extent)| u64::from(extent.bytes)).sum();
            let size = sizes.get(&pack).copied().unwrap_or_default();
            total += size;
            if needed * SPARSE_DIVISOR < size {
                wasted += size - needed;
                sparse.push((pack, table));
            }
        }
        if wasted * WASTE_DIVISOR >= total { sparse } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(n: u8) -> BlockName {
        BlockName([n; 16])
    }

    fn table(blocks: &[u8]) -> Table {
        blocks.iter().map(|n| (name(*n), Extent { offset: u32::from(*n) * 100, bytes: 100 })).collect()
    }

    #[test]
    fn index_merges_several_objects() {
        let [a, b, c, lost] = [1, 2, 3, 4].map(|n| Digest([n; 32]));
        let existing = [(a, 1), (b, 1), (c, 1)].into();
        let first = encode_index(&[(a, table(&[1, 2])), (b, table(&[3]))]);
        let (mut second, tables) = encode_index(&[(c, table(&[2, 4]))]);
        second.dropped = vec![(b, 70)];
        let third = encode_index(&[(lost, table(&[1, 5]))]);
        let index = Index::merge(&[first, (second, tables), third], &existing).unwrap();
        assert_eq!(index.find(name(1)).map(|(pack, _)| index.pack_digest(pack)), Some(a));
        assert_eq!(index.find(name(2)).map(|(pack, _)| index.pack_digest(pack)), Some(c), "the last one counts");
        assert_eq!([3, 5].map(|n| index.find(name(n))), [None, None], "they go, or are gone, with their packs");
        let (short, _) = encode_index(&[(a, table(&[1]))]);
        assert!(Index::merge(&[(short, vec![0; 5])], &existing).is_none());
    }

    #[test]
    fn mostly_unused_packs_are_reported() {
        let [a, b] = [1, 2].map(|n| Digest([n; 32]));
        let mut index = Index::default();
        index.add(a, &table(&[1, 2, 3]));
        index.add(b, &table(&[4, 5, 6]));
        index.retain(&[name(1), name(4), name(5)].into());
        let sizes = [(a, 300), (b, 300)].into();
        assert_eq!(index.sparse_packs(&sizes), [(a, table(&[1]))]);
        assert_eq!(index.tables().len(), 2);
        let large = Digest([3; 32]);
        index.add(large, &table(&[7, 8, 9]));
        assert!(index.sparse_packs(&[(a, 300), (b, 300), (large, 300)].into()).is_empty(), "too little to gain");
    }

    #[test]
    fn a_removed_pack_supplies_only_blocks_without_another_copy() {
        let [corrupt, good] = [1, 2].map(|n| Digest([n; 32]));
        let (mut index, mut rebuilt) = (Index::default(), Index::default());
        index.add(corrupt, &table(&[1, 2]));
        index.remove_pack(corrupt);
        assert!(index.is_empty());
        index.add(good, &table(&[1]));
        rebuilt.add(corrupt, &table(&[1, 2]));
        index.fill_from(&rebuilt);
        assert_eq!([1, 2].map(|n| index.pack_of(name(n))), [Some(good), Some(corrupt)]);
    }
}
