//! Replays the journal in memory. Only a volume that was not mounted again after a crash needs that. Offsets are those
//! of the kernel's `include/linux/jbd2.h`.

use std::collections::BTreeMap;
use std::io;

use super::reader::{BLOCK, FileSystem, Inode, JournaledBlock, corrupt, field, unsupported};

const MAGIC: [u8; 4] = [0xc0, 0x3b, 0x39, 0x98];
const DESCRIPTOR_BLOCK: u64 = 1;
const COMMIT_BLOCK: u64 = 2;
const REVOKE_BLOCK: u64 = 5;

const FEATURE_REVOKE: u64 = 0x1;
const FEATURE_64BIT: u64 = 0x2;
const FEATURE_CHECKSUM_V2: u64 = 0x8;
const FEATURE_CHECKSUM_V3: u64 = 0x10;
const TAG_ESCAPED: u64 = 0x1;
const TAG_SAME_UUID: u64 = 0x2;
const TAG_LAST: u64 = 0x8;

/// Four times the largest journal that `mkfs.ext4` creates by default.
const JOURNAL_BLOCKS_MAX: u64 = 1 << 20;
/// Per transaction.
const REVOKED_BLOCKS_MAX: usize = 1 << 22;

fn be32(bytes: &[u8], at: usize) -> u64 {
    u32::from_be_bytes(field(bytes, at)).into()
}

/// The block numbers and flags of the blocks that follow a descriptor block.
fn parse_tags(block: &[u8], features: u64) -> Vec<(u64, u64)> {
    let has = |feature: u64| features & feature != 0;
    let tag_bytes = match has(FEATURE_CHECKSUM_V3) {
        true => 16,
        false => 8 + 4 * usize::from(has(FEATURE_64BIT)) + 2 * usize::from(has(FEATURE_CHECKSUM_V2)),
    };
    let end = block.len() - 4 * usize::from(has(FEATURE_CHECKSUM_V2 | FEATURE_CHECKSUM_V3));
    let (mut tags, mut at) = (Vec::new(), 12);
    while at + tag_bytes <= end {
        let (high, flags) = (if has(FEATURE_64BIT) { be32(block, at + 8) } else { 0 }, be32(block, at + 4) & 0xffff);
        tags.push(((high << 32) | be32(block, at), flags));
        if flags & TAG_LAST != 0 {
            break;
        }
        at += tag_bytes + if flags & TAG_SAME_UUID == 0 { 16 } else { 0 };
    }
    tags
}

/// The blocks whose earlier versions in the journal must not be replayed.
fn parse_revoked(block: &[u8], features: u64) -> Vec<u64> {
    let records = block.get(16..be32(block, 12) as usize).unwrap_or_default();
    let number = |record: &[u8]| record.iter().fold(0u64, |number, byte| (number << 8) | u64::from(*byte));
    records.chunks_exact(if features & FEATURE_64BIT != 0 { 8 } else { 4 }).map(number).collect()
}

/// A position in the circular log.
struct Log {
    inode: Inode,
    first: u64,
    end: u64,
    next: u64,
    blocks_left: u64,
}

impl Log {
    /// The next block on the device; `None` after one round.
    fn advance(&mut self, fs: &mut FileSystem<'_>) -> io::Result<Option<u64>> {
        if self.blocks_left == 0 {
            return Ok(None);
        }
        let block = fs.find_run(&self.inode, self.next)?.start.ok_or_else(|| corrupt("journal"))?;
        self.next = if self.next + 1 < self.end { self.next + 1 } else { self.first };
        self.blocks_left -= 1;
        Ok(Some(block))
    }
}

/// Makes the committed transactions visible, as a mount would.
pub(super) fn replay(fs: &mut FileSystem<'_>) -> io::Result<()> {
    let Some(number) = fs.journal_inode() else { return Ok(()) };
    let inode = fs.inode(number)?;
    let start = fs.find_run(&inode, 0)?.start.ok_or_else(|| corrupt("journal"))?;
    let header = fs.block(start)?;
    let (end, first, next, features) =
        (be32(&header, 0x10), be32(&header, 0x14), be32(&header, 0x1c), be32(&header, 0x28));
    if !header.starts_with(&MAGIC) || be32(&header, 0xc) != BLOCK || first >= end || next >= end {
        return Err(corrupt("journal"));
    }
    if next == 0 {
        return Ok(());
    }
    let known = FEATURE_REVOKE | FEATURE_64BIT | FEATURE_CHECKSUM_V2 | FEATURE_CHECKSUM_V3;
    if features & !known != 0 || end > JOURNAL_BLOCKS_MAX {
        return Err(unsupported("an unknown kind of journal"));
    }
    let log = Log { inode, first, end, next, blocks_left: end - first };
    let committed = read_transactions(fs, log, be32(&header, 0x18) as u32, features)?;
    fs.apply_journal(committed)
}

/// A commit block is written only once the rest of its transaction is on disk, so its presence suffices.
fn read_transactions(
    fs: &mut FileSystem<'_>,
    mut log: Log,
    mut sequence: u32,
    features: u64,
) -> io::Result<BTreeMap<u64, JournaledBlock>> {
    let (mut committed, mut written, mut revoked) = (BTreeMap::new(), Vec::new(), Vec::<u64>::new());
    while let Some(at) = log.advance(fs)? {
        let block = fs.block(at)?;
        if !block.starts_with(&MAGIC) || be32(&block, 8) != u64::from(sequence) {
            break;
        }
        match be32(&block, 4) {
            DESCRIPTOR_BLOCK => {
                for (number, flags) in parse_tags(&block, features) {
                    let Some(at) = log.advance(fs)? else { break };
                    written.push((number, JournaledBlock { at, prefix: (flags & TAG_ESCAPED != 0).then_some(MAGIC) }));
                }
            }
            REVOKE_BLOCK if revoked.len() >= REVOKED_BLOCKS_MAX => return Err(corrupt("journal")),
            REVOKE_BLOCK => revoked.extend(parse_revoked(&block, features)),
            COMMIT_BLOCK => {
                committed.extend(std::mem::take(&mut written));
                for number in std::mem::take(&mut revoked) {
                    committed.remove(&number);
                }
                sequence = sequence.wrapping_add(1);
            }
            _ => break,
        }
    }
    Ok(committed)
}
