//! A pack is an object that holds many blocks, which keeps the number of objects in a target low.
//!
//! Layout: the encrypted blocks, the sealed block table, and the table's length as a little-endian u32. A pack is named
//! by the digest of its bytes, so anyone can verify it.

use fabric::{Digest, Entropy};

use super::keys::{BlockName, WriteKey};

/// A pack with this many bytes is full.
const FULL_BYTES: usize = 16 << 20;
/// Maximum blocks per pack.
const BLOCKS_MAX: usize = 1024;
/// Size of one block table entry.
const ENTRY_BYTES: usize = 24;
/// The block table always fits in this many bytes at the end of a pack.
pub(crate) const TAIL_BYTES: u64 = 32 << 10;
/// Associated data for sealing tables.
const TABLE_CONTEXT: &str = "table";

/// The position of a block in its pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Extent {
    pub offset: u32,
    pub bytes: u32,
}

/// The blocks of a pack, with their positions.
pub(crate) type Table = Vec<(BlockName, Extent)>;

pub(crate) fn write_table(table: &[(BlockName, Extent)], to: &mut Vec<u8>) {
    for (name, extent) in table {
        to.extend_from_slice(&name.0);
        to.extend_from_slice(&extent.offset.to_le_bytes());
        to.extend_from_slice(&extent.bytes.to_le_bytes());
    }
}

/// Consumes a table of `count` entries from the start of `from`; `None` if there are too few bytes.
pub(crate) fn take_table(from: &mut &[u8], count: usize) -> Option<Table> {
    let (table, rest) = from.split_at_checked(count.checked_mul(ENTRY_BYTES)?)?;
    *from = rest;
    let entry = |entry: &[u8; ENTRY_BYTES]| {
        let word = |at: usize| Some(u32::from_le_bytes(*entry.get(at..)?.first_chunk()?));
        Some((BlockName(*entry.first_chunk()?), Extent { offset: word(16)?, bytes: word(20)? }))
    };
    table.as_chunks::<ENTRY_BYTES>().0.iter().map(entry).collect()
}

/// A pack that is being filled.
#[derive(Debug, Default)]
pub(crate) struct Pack {
    content: Vec<u8>,
    table: Table,
}

/// A finished pack, ready to be stored.
#[derive(Debug)]
pub(crate) struct FinishedPack {
    pub name: Digest,
    pub content: Vec<u8>,
    pub table: Table,
}

impl Pack {
    pub(crate) fn add(&mut self, name: BlockName, encrypted: &[u8]) {
        self.table.push((name, Extent { offset: self.content.len() as u32, bytes: encrypted.len() as u32 }));
        self.content.extend_from_slice(encrypted);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.content.len() >= FULL_BYTES || self.table.len() >= BLOCKS_MAX
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    pub(crate) fn has(&self, name: BlockName) -> bool {
        self.table.iter().any(|(other, _)| *other == name)
    }

    /// Finishes the pack: appends the table.
    pub(crate) fn finish(self, key: &WriteKey, entropy: &dyn Entropy) -> FinishedPack {
        let Pack { mut content, table } = self;
        let mut encoded = Vec::with_capacity(table.len() * ENTRY_BYTES);
        write_table(&table, &mut encoded);
        let encoded = key.seal(TABLE_CONTEXT, encoded, entropy);
        content.extend_from_slice(&encoded);
        content.extend_from_slice(&(encoded.len() as u32).to_le_bytes());
        FinishedPack { name: Digest::of(&content), content, table }
    }
}

/// Reads a pack's block table from the last [`TAIL_BYTES`] of the pack. Returns `None` if the table is corrupt.
pub(crate) fn read_table(key: &WriteKey, tail: &[u8]) -> Option<Table> {
    let (rest, length) = tail.split_last_chunk()?;
    let start = rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?;
    let encoded = key.unseal(TABLE_CONTEXT, rest[start..].to_vec())?;
    take_table(&mut encoded.as_slice(), encoded.len() / ENTRY_BYTES)
}

#[cfg(test)]
mod tests {
    use fabric::KernelEntropy;

    use super::*;
    use crate::BackupKey;

    #[test]
    fn pack_table_is_readable_from_its_tail() {
        let key: BackupKey = BackupKey::generate().parse().unwrap();
        let mut pack = Pack::default();
        for n in 0..BLOCKS_MAX {
            assert!(!pack.is_full(), "{n}");
            pack.add(BlockName([(n % 251) as u8; 16]), &[7; 10]);
        }
        assert!(pack.is_full() && pack.has(BlockName([250; 16])) && !pack.has(BlockName([255; 16])));
        let finished = pack.finish(key.write_key(), &KernelEntropy);
        let tail = &finished.content[finished.content.len().saturating_sub(TAIL_BYTES as usize)..];
        assert_eq!(read_table(key.write_key(), tail), Some(finished.table.clone()), "the largest one is in the tail");
        assert_eq!(finished.table[2].1, Extent { offset: 20, bytes: 10 });
        assert_eq!(read_table(key.write_key(), &tail[..tail.len() - 1]), None);
        assert_eq!(read_table(key.write_key(), b"abc"), None);
    }
}
