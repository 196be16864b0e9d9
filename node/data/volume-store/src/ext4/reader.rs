//! Parses the superblock, inodes, block maps and directories. Offsets are those of the kernel's `fs/ext4/ext4.h`.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use super::Device;

/// All versions create volumes with this block size.
pub(super) const BLOCK: u64 = 4096;
pub(super) const ROOT_INODE: u32 = 2;
const FILE_BLOCKS_MAX: u64 = 1 << 32;
/// Blocks of a file that are read at once (4 MiB).
const READ_BLOCKS_MAX: u64 = 1_024;
const CACHED_BLOCKS_MAX: usize = 1_024;
const EXTENT_DEPTH_MAX: usize = 5;
/// A longer extent is preallocated, and reads as zeros.
const EXTENT_BLOCKS_MAX: u64 = 32_768;
const DIRECT_BLOCKS: u64 = 12;
const POINTERS_PER_BLOCK: u64 = BLOCK / 4;
const MAP_BYTES: usize = 60;

const INCOMPAT_RECOVER: u32 = 0x4;
const INCOMPAT_META_BG: u32 = 0x10;
const INCOMPAT_64BIT: u32 = 0x80;
/// Also filetype, extent, mmp, flex_bg, ea_inode, metadata_csum_seed, large_dir, inline_data and casefold.
const INCOMPAT_KNOWN: u32 = INCOMPAT_RECOVER | INCOMPAT_META_BG | INCOMPAT_64BIT | 0x2_e742;
const RO_COMPAT_SPARSE_SUPER: u32 = 0x1;
const INODE_EXTENTS: u32 = 0x8_0000;
const INODE_INLINE_DATA: u32 = 0x1000_0000;

pub(super) fn corrupt(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the file system is corrupt: invalid {what}"))
}

pub(super) fn unsupported(what: &str) -> io::Error {
    let message = format!("the file system uses {what}; restore or clone the volume, and mount it in a machine");
    io::Error::new(io::ErrorKind::Unsupported, message)
}

/// The bytes at an offset, or zeros if they are out of range.
pub(super) fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes.get(at..).and_then(|rest| rest.first_chunk::<N>()).copied().unwrap_or([0; N])
}

fn le16(bytes: &[u8], at: usize) -> u64 {
    u16::from_le_bytes(field(bytes, at)).into()
}

fn le32(bytes: &[u8], at: usize) -> u64 {
    u32::from_le_bytes(field(bytes, at)).into()
}

#[derive(Debug, Clone, Copy, Default)]
struct Superblock {
    blocks_per_group: u64,
    inodes_per_group: u64,
    inode_bytes: u64,
    descriptor_bytes: u64,
    /// Descriptor blocks from this one on are in the groups that they describe.
    first_meta_group: u64,
    has_sparse_backups: bool,
    /// Set if the journal must be replayed.
    journal_inode: Option<u32>,
}

impl Superblock {
    fn parse(bytes: &[u8]) -> io::Result<Self> {
        let incompatible = le32(bytes, 0x60) as u32;
        let has = |feature: u32| incompatible & feature != 0;
        let found = Superblock {
            blocks_per_group: le32(bytes, 0x20),
            inodes_per_group: le32(bytes, 0x28),
            inode_bytes: le16(bytes, 0x58),
            descriptor_bytes: if has(INCOMPAT_64BIT) { le16(bytes, 0xfe) } else { 32 },
            first_meta_group: if has(INCOMPAT_META_BG) { le32(bytes, 0x104) } else { u64::MAX },
            has_sparse_backups: le32(bytes, 0x64) as u32 & RO_COMPAT_SPARSE_SUPER != 0,
            journal_inode: has(INCOMPAT_RECOVER).then_some(le32(bytes, 0xe0) as u32),
        };
        let is_size = |bytes: u64, min: u64| bytes.is_power_of_two() && (min..=BLOCK).contains(&bytes);
        let is_valid = le16(bytes, 0x38) == 0xef53
            && le32(bytes, 0x18) == 2
            && found.inodes_per_group > 0
            && is_size(found.inode_bytes, 128)
            && is_size(found.descriptor_bytes, 32);
        if !is_valid {
            return Err(corrupt("superblock"));
        }
        if has(!INCOMPAT_KNOWN) { Err(unsupported("an unknown feature")) } else { Ok(found) }
    }

    /// The block with a group's descriptor, and the offset in it.
    fn descriptor_position(&self, group: u64) -> (u64, usize) {
        let per_block = BLOCK / self.descriptor_bytes;
        let (index, offset) = (group / per_block, (group % per_block * self.descriptor_bytes) as usize);
        if index < self.first_meta_group {
            return (1 + index, offset);
        }
        // Sparse backups of the superblock are in odd groups only.
        let has_superblock = index == 0 || !self.has_sparse_backups;
        (index * per_block * self.blocks_per_group + u64::from(has_superblock), offset)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileKind {
    Regular,
    Directory,
    Symlink,
    Fifo,
    /// A device or socket.
    Other,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Inode {
    pub number: u32,
    pub kind: FileKind,
    pub permissions: u32,
    pub uid: u64,
    pub gid: u64,
    pub modified_secs: i64,
    pub links: u64,
    pub size_bytes: u64,
    flags: u32,
    /// An extent tree, block pointers, or the target of a short symbolic link.
    map: [u8; MAP_BYTES],
}

impl Inode {
    fn parse(number: u32, bytes: &[u8]) -> io::Result<Self> {
        let kind = match le16(bytes, 0) >> 12 {
            0x8 => FileKind::Regular,
            0x4 => FileKind::Directory,
            0xa => FileKind::Symlink,
            0x1 => FileKind::Fifo,
            0x2 | 0x6 | 0xc => FileKind::Other,
            _ => return Err(corrupt("inode")),
        };
        let epoch = if le16(bytes, 0x80) >= 12 { le32(bytes, 0x88) & 3 } else { 0 };
        let inode = Inode {
            number,
            kind,
            permissions: le16(bytes, 0) as u32 & 0o7777,
            uid: le16(bytes, 0x2) | (le16(bytes, 0x78) << 16),
            gid: le16(bytes, 0x18) | (le16(bytes, 0x7a) << 16),
            modified_secs: i64::from(i32::from_le_bytes(field(bytes, 0x10))) + (epoch << 32) as i64,
            links: le16(bytes, 0x1a),
            size_bytes: le32(bytes, 0x4) | (le32(bytes, 0x6c) << 32),
            flags: le32(bytes, 0x20) as u32,
            map: field(bytes, 0x28),
        };
        if inode.size_bytes > FILE_BLOCKS_MAX * BLOCK { Err(corrupt("file size")) } else { Ok(inode) }
    }
}

/// At least one consecutive block of a file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Run {
    /// The first block on the device; `None` for zeros.
    pub start: Option<u64>,
    pub count: u64,
}

/// Where the journal has a newer version of a block.
#[derive(Debug, Clone, Copy)]
pub(super) struct JournaledBlock {
    pub at: u64,
    /// Replaces the first bytes, which the journal had to clear.
    pub prefix: Option<[u8; 4]>,
}

pub(super) struct DirEntry {
    pub inode: u32,
    pub name: Vec<u8>,
}

/// Omits `.` and `..`. The index blocks of a hashed directory look like deleted entries.
fn parse_entries(mut block: &[u8]) -> io::Result<Vec<DirEntry>> {
    let mut entries = Vec::new();
    while !block.is_empty() {
        let (inode, length) = (le32(block, 0) as u32, le16(block, 4) as usize);
        let (entry, rest) = block.split_at_checked(length).ok_or_else(|| corrupt("directory entry"))?;
        let name = entry.get(8..8 + usize::from(field::<1>(entry, 6)[0])).ok_or_else(|| corrupt("directory entry"))?;
        if inode != 0 && name != b"." && name != b".." {
            if name.is_empty() || name.contains(&b'/') || name.contains(&0) {
                return Err(corrupt("file name"));
            }
            entries.push(DirEntry { inode, name: name.to_vec() });
        }
        block = rest;
    }
    Ok(entries)
}

pub(super) struct FileSystem<'a> {
    device: &'a mut dyn Device,
    is_cancelled: &'a dyn Fn() -> bool,
    superblock: Superblock,
    journaled: BTreeMap<u64, JournaledBlock>,
    cache: BTreeMap<u64, Rc<[u8]>>,
    /// Directory blocks that may still be read. A valid file system has fewer than the device has blocks.
    directory_budget: u64,
}

impl<'a> FileSystem<'a> {
    /// Ignores the journal until [`FileSystem::apply_journal`].
    pub(super) fn open(device: &'a mut dyn Device, is_cancelled: &'a dyn Fn() -> bool) -> io::Result<Self> {
        let (directory_budget, superblock) = (2 * (device.size_bytes() / BLOCK), Superblock::default());
        let (journaled, cache) = (BTreeMap::new(), BTreeMap::new());
        let mut opened = FileSystem { device, is_cancelled, superblock, journaled, cache, directory_budget };
        opened.apply_journal(BTreeMap::new())?;
        Ok(opened)
    }

    /// The journal's inode, if the journal must be replayed.
    pub(super) fn journal_inode(&self) -> Option<u32> {
        self.superblock.journal_inode
    }

    pub(super) fn apply_journal(&mut self, journaled: BTreeMap<u64, JournaledBlock>) -> io::Result<()> {
        (self.journaled, self.cache) = (journaled, BTreeMap::new());
        self.superblock = Superblock::parse(&self.block(0)?[1_024..])?;
        Ok(())
    }

    fn read_device(&mut self, first: u64, buffer: &mut [u8]) -> io::Result<()> {
        if first.saturating_add(buffer.len() as u64 / BLOCK) > self.device.size_bytes() / BLOCK {
            return Err(corrupt("block number"));
        }
        self.device.read_at(first * BLOCK, buffer)
    }

    fn read_blocks(&mut self, first: u64, count: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (count * BLOCK) as usize];
        self.read_device(first, &mut bytes)?;
        let newer: Vec<(u64, JournaledBlock)> =
            self.journaled.range(first..first + count).map(|(block, source)| (*block, *source)).collect();
        for (block, source) in newer {
            let part = &mut bytes[((block - first) * BLOCK) as usize..][..BLOCK as usize];
            self.read_device(source.at, part)?;
            if let Some(prefix) = source.prefix {
                part[..prefix.len()].copy_from_slice(&prefix);
            }
        }
        Ok(bytes)
    }

    /// Reads a block of metadata. Every loop over metadata passes here, and so can be cancelled.
    pub(super) fn block(&mut self, number: u64) -> io::Result<Rc<[u8]>> {
        if (self.is_cancelled)() {
            return Err(io::Error::other("the copy was cancelled"));
        }
        if let Some(block) = self.cache.get(&number) {
            return Ok(block.clone());
        }
        if self.cache.len() >= CACHED_BLOCKS_MAX {
            self.cache.clear();
        }
        let block: Rc<[u8]> = self.read_blocks(number, 1)?.into();
        self.cache.insert(number, block.clone());
        Ok(block)
    }

    pub(super) fn inode(&mut self, number: u32) -> io::Result<Inode> {
        let Superblock { inodes_per_group, inode_bytes, descriptor_bytes, .. } = self.superblock;
        let index = u64::from(number.checked_sub(1).ok_or_else(|| corrupt("inode number"))?);
        let (block, offset) = self.superblock.descriptor_position(index / inodes_per_group);
        let descriptors = self.block(block)?;
        let descriptor = &descriptors[offset..][..descriptor_bytes as usize];
        let table = le32(descriptor, 0x8) | (le32(descriptor, 0x28) << 32);
        let position = index % inodes_per_group * inode_bytes;
        let inodes = self.block(table.saturating_add(position / BLOCK))?;
        Inode::parse(number, &inodes[(position % BLOCK) as usize..][..inode_bytes as usize])
    }

    /// Finds the run that starts at a block of a file. `index` is below 2^32.
    pub(super) fn find_run(&mut self, inode: &Inode, index: u64) -> io::Result<Run> {
        if inode.flags & INODE_INLINE_DATA != 0 {
            return Err(unsupported("inline data"));
        }
        if inode.flags & INODE_EXTENTS != 0 { self.find_extent(inode, index) } else { self.find_pointer(inode, index) }
    }

    fn find_extent(&mut self, inode: &Inode, index: u64) -> io::Result<Run> {
        let (mut node, mut limit): (Rc<[u8]>, u64) = (Rc::from(inode.map.as_slice()), FILE_BLOCKS_MAX);
        for _ in 0..=EXTENT_DEPTH_MAX {
            let entries = node[12..].as_chunks::<12>().0.get(..le16(&node, 2) as usize);
            let Some(entries) = entries.filter(|_| le16(&node, 0) == 0xf30a) else { break };
            let next = entries.iter().position(|entry| le32(entry, 0) > index).unwrap_or(entries.len());
            limit = entries.get(next).map_or(limit, |entry| limit.min(le32(entry, 0)));
            let hole = Run { start: None, count: limit - index };
            let Some(entry) = entries[..next].last().copied() else { return Ok(hole) };
            if le16(&node, 6) > 0 {
                node = self.block(le32(&entry, 4) | (le16(&entry, 8) << 32))?;
                continue;
            }
            let (skipped, length) = (index - le32(&entry, 0), le16(&entry, 4));
            let is_written = length <= EXTENT_BLOCKS_MAX;
            let left = (if is_written { length } else { length - EXTENT_BLOCKS_MAX }).saturating_sub(skipped);
            let start = is_written.then_some((le32(&entry, 8) | (le16(&entry, 6) << 32)) + skipped);
            return Ok(if left == 0 { hole } else { Run { start, count: left.min(hole.count) } });
        }
        Err(corrupt("extent tree"))
    }

    /// For a file without extents, whose last three pointers lead to trees of increasing depth.
    fn find_pointer(&mut self, inode: &Inode, index: u64) -> io::Result<Run> {
        let (mut slot, mut rest, mut covered) = (index, 0, 1);
        if index >= DIRECT_BLOCKS {
            (slot, rest, covered) = (DIRECT_BLOCKS, index - DIRECT_BLOCKS, POINTERS_PER_BLOCK);
            while rest >= covered {
                (slot, rest, covered) = (slot + 1, rest - covered, covered * POINTERS_PER_BLOCK);
            }
        }
        let mut pointer = le32(&inode.map, slot as usize * 4);
        while covered > 1 && pointer != 0 {
            covered /= POINTERS_PER_BLOCK;
            pointer = le32(&self.block(pointer)?, (rest / covered) as usize * 4);
            rest %= covered;
        }
        Ok(Run { start: (pointer != 0).then_some(pointer), count: covered - rest })
    }

    /// Reads at least one byte of a file. `offset` is within the file, and at the start of a block.
    pub(super) fn read_file(&mut self, inode: &Inode, offset: u64) -> io::Result<Vec<u8>> {
        let (run, left) = (self.find_run(inode, offset / BLOCK)?, inode.size_bytes - offset);
        let count = run.count.min(READ_BLOCKS_MAX).min(left.div_ceil(BLOCK));
        let mut bytes = match run.start {
            Some(start) => self.read_blocks(start, count)?,
            None => vec![0; (count * BLOCK) as usize],
        };
        bytes.truncate(left.min(count * BLOCK) as usize);
        Ok(bytes)
    }

    pub(super) fn link_target(&mut self, link: &Inode) -> io::Result<Vec<u8>> {
        match link.size_bytes as usize {
            length @ 1..MAP_BYTES => Ok(link.map[..length].to_vec()),
            _ if (1..BLOCK).contains(&link.size_bytes) => self.read_file(link, 0),
            _ => Err(corrupt("symbolic link")),
        }
    }

    /// Returns the entries of a directory's next block from `index` on, and advances `index`. `None` at the end.
    pub(super) fn read_directory(&mut self, directory: &Inode, index: &mut u64) -> io::Result<Option<Vec<DirEntry>>> {
        while *index < directory.size_bytes / BLOCK {
            self.directory_budget = self.directory_budget.checked_sub(1).ok_or_else(|| corrupt("directory tree"))?;
            let run = self.find_run(directory, *index)?;
            if let Some(start) = run.start {
                *index += 1;
                return parse_entries(&self.block(start)?).map(Some);
            }
            *index += run.count;
        }
        Ok(None)
    }
}
