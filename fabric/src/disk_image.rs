//! Detects truncated disk images by comparing their allocation tables with the file length.
//!
//! QEMU reads data past the end of a file as zeros, so a truncated image would convert and boot without an error.

use std::io;

use thiserror::Error;

const SECTOR_BYTES: u64 = 512;
/// The largest table that is loaded. QEMU has the same limit for qcow2.
const TABLE_BYTES_MAX: u64 = 32 << 20;

/// Why a disk image is unusable.
#[derive(Debug, Error)]
pub enum DiskImageError {
    /// A table refers to data past the end of the file.
    #[error("the disk image is truncated: the file has {length} bytes, expected at least {expected}")]
    Truncated {
        /// The file length in bytes.
        length: u64,
        /// The minimum length of the complete file, in bytes.
        expected: u64,
    },
    /// The format requires a footer, but the file has none.
    #[error("the disk image is truncated: the footer is missing")]
    MissingFooter,
    /// A header field is out of range.
    #[error("the disk image is corrupt: invalid header or allocation table")]
    Corrupt,
    #[error(transparent)]
    Io(#[from] io::Error),
}

type Result<T = ()> = std::result::Result<T, DiskImageError>;

/// Fills a buffer from an offset. The range is always within the file.
pub(crate) type ReadAt<'a> = &'a mut dyn FnMut(u64, &mut [u8]) -> io::Result<()>;

/// Checks that a file of `length` bytes holds all data that its tables refer to. `format` is a QEMU format name or
/// `iso`.
pub fn check_disk_image(format: &str, length: u64, read_at: ReadAt<'_>) -> Result {
    let mut file = ImageFile { length, read_at, budget_bytes: length.saturating_mul(2) };
    let header = file.read(0, SECTOR_BYTES)?;
    match format {
        "qcow2" => check_qcow2(&mut file, &header),
        "vmdk" => check_vmdk(&mut file, header),
        "vhdx" => check_vhdx(&mut file),
        "vdi" => {
            let (data_offset, block_bytes, allocated) =
                (read_le(&header, 0x158, 4), read_le(&header, 0x178, 4), read_le(&header, 0x184, 4));
            file.require_range(data_offset, block_bytes * allocated)
        }
        "vpc" => {
            file.require_range(SECTOR_BYTES, SECTOR_BYTES)?;
            let footer = file.read(length - SECTOR_BYTES, 9)?;
            // Early versions of Virtual PC wrote a footer of 511 bytes.
            footer.windows(8).any(|magic| magic == b"conectix").then_some(()).ok_or(DiskImageError::MissingFooter)
        }
        "iso" => {
            let descriptor = file.read(32_768, SECTOR_BYTES)?;
            let is_primary = descriptor[0] == 1;
            file.require_range(
                0,
                if is_primary { read_le(&descriptor, 80, 4) * read_le(&descriptor, 128, 2) } else { 0 },
            )
        }
        _ => check_partitions(&mut file, &header),
    }
}

struct ImageFile<'a> {
    length: u64,
    read_at: ReadAt<'a>,
    /// Bytes that may still be read. Bounds the work on a file whose tables overlap.
    budget_bytes: u64,
}

impl ImageFile<'_> {
    fn require_range(&self, offset: u64, bytes: u64) -> Result {
        let (length, expected) = (self.length, offset.saturating_add(bytes));
        if expected > length { Err(DiskImageError::Truncated { length, expected }) } else { Ok(()) }
    }

    fn read(&mut self, offset: u64, bytes: u64) -> Result<Vec<u8>> {
        self.require_range(offset, bytes)?;
        ensure_valid(bytes <= TABLE_BYTES_MAX.min(self.budget_bytes))?;
        self.budget_bytes -= bytes;
        let mut buffer = vec![0; bytes as usize];
        (self.read_at)(offset, &mut buffer)?;
        Ok(buffer)
    }
}

fn ensure_valid(condition: bool) -> Result {
    condition.then_some(()).ok_or(DiskImageError::Corrupt)
}

/// A big-endian field of `width` bytes.
fn read_be(bytes: &[u8], offset: usize, width: usize) -> u64 {
    bytes[offset..offset + width].iter().fold(0, |value, byte| (value << 8) | u64::from(*byte))
}

/// A little-endian field of `width` bytes.
fn read_le(bytes: &[u8], offset: usize, width: usize) -> u64 {
    read_be(bytes, offset, width).swap_bytes() >> (64 - 8 * width)
}

/// The nonzero table offsets with their indexes, sorted so that the file is read in one pass.
fn in_file_order(offsets: impl Iterator<Item = u64>) -> Vec<(u64, u64)> {
    let mut tables: Vec<(u64, u64)> = offsets.zip(0..).filter(|(offset, _)| *offset != 0).collect();
    tables.sort_unstable();
    tables.dedup_by_key(|(offset, _)| *offset);
    tables
}

fn check_qcow2(file: &mut ImageFile<'_>, header: &[u8]) -> Result {
    const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
    const COMPRESSED: u64 = 1 << 62;
    const ALL_ZEROS: u64 = 1;
    let (cluster_bits, disk_bytes) = (read_be(header, 20, 4), read_be(header, 24, 8));
    ensure_valid((9..=21).contains(&cluster_bits))?;
    let cluster = 1 << cluster_bits;
    let has_subclusters = read_be(header, 4, 4) >= 3 && read_be(header, 72, 8) & 16 != 0;
    let entry_bytes = if has_subclusters { 16 } else { 8 };
    let l1 = file.read(read_be(header, 40, 8), read_be(header, 36, 4) * 8)?;
    for (table, index) in in_file_order(l1.as_chunks::<8>().0.iter().map(|entry| read_be(entry, 0, 8) & OFFSET_MASK)) {
        let first = index * (cluster / entry_bytes as u64);
        for (entry, number) in file.read(table, cluster)?.chunks_exact(entry_bytes).zip(first..) {
            let descriptor = read_be(entry, 0, 8);
            if descriptor & COMPRESSED != 0 {
                let offset_bits = 70 - cluster_bits;
                let offset = descriptor & ((1 << offset_bits) - 1);
                let extra_sectors = (descriptor & (COMPRESSED - 1)) >> offset_bits;
                // The data may end anywhere in the last sector. Truncation within that sector is caught by
                // decompression.
                file.require_range((offset / SECTOR_BYTES + extra_sectors) * SECTOR_BYTES, 1)?;
            } else if descriptor & OFFSET_MASK != 0 && descriptor & ALL_ZEROS == 0 {
                let subclusters = if has_subclusters { 64 - read_be(entry, 12, 4).leading_zeros() } else { 32 };
                let bytes = (cluster / 32 * u64::from(subclusters)).min(disk_bytes.saturating_sub(number * cluster));
                if bytes > 0 {
                    file.require_range(descriptor & OFFSET_MASK, bytes)?;
                }
            }
        }
    }
    Ok(())
}

fn check_vmdk(file: &mut ImageFile<'_>, mut header: Vec<u8>) -> Result {
    const COMPRESSED: u64 = 1 << 16;
    const MARKER_BYTES: u64 = 12;
    // A stream-optimized VMDK stores the offset of its grain directory in a footer.
    if read_le(&header, 56, 8) == u64::MAX {
        file.require_range(SECTOR_BYTES, 2 * SECTOR_BYTES)?;
        header = file.read(file.length - 2 * SECTOR_BYTES, SECTOR_BYTES)?;
        if !header.starts_with(b"KDMV") {
            return Err(DiskImageError::MissingFooter);
        }
    }
    let (disk_sectors, grain_sectors, entries) =
        (read_le(&header, 12, 8), read_le(&header, 20, 8), read_le(&header, 44, 4));
    ensure_valid((1..=1 << 21).contains(&grain_sectors) && (1..=512).contains(&entries))?;
    let directory_bytes = disk_sectors.div_ceil(grain_sectors * entries).saturating_mul(4);
    let directory = file.read(read_le(&header, 56, 8).saturating_mul(SECTOR_BYTES), directory_bytes)?;
    let mut last = None;
    for (table, index) in in_file_order(directory.as_chunks::<4>().0.iter().map(|entry| read_le(entry, 0, 4))) {
        let table = file.read(table * SECTOR_BYTES, entries * 4)?;
        let grains = table.as_chunks::<4>().0.iter().map(|entry| read_le(entry, 0, 4)).zip(index * entries..);
        // 0 is an unallocated grain, and 1 a grain of zeros.
        last = last.max(grains.filter(|(sector, _)| *sector > 1).max());
    }
    let Some((sector, number)) = last else { return Ok(()) };
    let bytes = match read_le(&header, 8, 4) & COMPRESSED {
        0 => grain_sectors.min(disk_sectors.saturating_sub(number * grain_sectors)) * SECTOR_BYTES,
        _ => MARKER_BYTES + read_le(&file.read(sector * SECTOR_BYTES, MARKER_BYTES)?, 8, 4),
    };
    file.require_range(sector * SECTOR_BYTES, bytes)
}

/// The entry of a VHDX region or metadata table whose GUID starts with `id`.
fn vhdx_entry(entries: &[u8], id: u64) -> Result<&[u8; 32]> {
    entries.as_chunks::<32>().0.iter().find(|entry| read_le(*entry, 0, 4) == id).ok_or(DiskImageError::Corrupt)
}

fn check_vhdx(file: &mut ImageFile<'_>) -> Result {
    const FULLY_PRESENT: u64 = 6;
    let regions = file.read(192 << 10, 64 << 10)?;
    let allocation = vhdx_entry(&regions[16..], 0x2dc2_7766)?;
    let metadata = read_le(vhdx_entry(&regions[16..], 0x8b7c_a206)?, 16, 8);
    let items = file.read(metadata, 64 << 10)?;
    let mut item = |id, width: usize| -> Result<u64> {
        let offset = metadata + read_le(vhdx_entry(&items[32..], id)?, 16, 4);
        Ok(read_le(&file.read(offset, width as u64)?, 0, width))
    };
    let (block_bytes, disk_bytes, sector_bytes) = (item(0xcaa1_6737, 4)?, item(0x2fa5_4224, 8)?, item(0x8141_bf1d, 4)?);
    ensure_valid(block_bytes > 0)?;
    // One entry for a sector bitmap follows each chunk of blocks.
    let chunk_blocks = (sector_bytes << 23) / block_bytes;
    let table = file.read(read_le(allocation, 16, 8), read_le(allocation, 24, 4))?;
    let entries = table.as_chunks::<8>().0.iter().map(|entry| read_le(entry, 0, 8)).zip(0..);
    let blocks = entries.filter(|(_, index)| index % (chunk_blocks + 1) != chunk_blocks).map(|(entry, _)| entry);
    for (entry, number) in blocks.zip(0_u64..).filter(|(entry, _)| entry & 7 == FULLY_PRESENT) {
        file.require_range(entry >> 20 << 20, block_bytes.min(disk_bytes.saturating_sub(number * block_bytes)))?;
    }
    Ok(())
}

/// Checks that a raw image is long enough for all its partitions. The backup GPT is not required, since shrunk images
/// lack it.
fn check_partitions(file: &mut ImageFile<'_>, mbr: &[u8]) -> Result {
    const GPT_PROTECTIVE_TYPE: u8 = 0xee;
    let entries = || mbr[446..510].as_chunks::<16>().0.iter();
    // Invalid boot flags mean that these bytes are boot code and there is no partition table.
    if entries().any(|entry| entry[0] & 0x7f != 0) {
        return Ok(());
    }
    if entries().all(|entry| entry[4] != GPT_PROTECTIVE_TYPE) {
        let ends = entries().filter(|entry| entry[4] != 0).map(|entry| read_le(entry, 8, 4) + read_le(entry, 12, 4));
        return file.require_range(0, ends.max().unwrap_or(0) * SECTOR_BYTES);
    }
    let gpt = file.read(SECTOR_BYTES, SECTOR_BYTES)?;
    if !gpt.starts_with(b"EFI PART") {
        return Ok(());
    }
    let entry_bytes = read_le(&gpt, 84, 4);
    ensure_valid(entry_bytes >= 128)?;
    let table = file.read(read_le(&gpt, 72, 8).saturating_mul(SECTOR_BYTES), read_le(&gpt, 80, 4) * entry_bytes)?;
    let used = table.chunks_exact(entry_bytes as usize).filter(|entry| entry[..16] != [0; 16]);
    let last_sector = used.map(|entry| read_le(entry, 40, 8)).max().unwrap_or(0);
    file.require_range(last_sector.saturating_mul(SECTOR_BYTES), SECTOR_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: usize = 65_536;

    fn check(format: &str, file: &[u8]) -> Result {
        check_disk_image(format, file.len() as u64, &mut |offset, buffer| {
            buffer.copy_from_slice(&file[offset as usize..][..buffer.len()]);
            Ok(())
        })
    }

    /// Images whose data ends with the last byte of the file.
    fn samples() -> Vec<(&'static str, Vec<u8>)> {
        let file = |fields: &[(usize, &[u8])]| {
            let mut file = vec![0; LENGTH];
            fields.iter().for_each(|(offset, bytes)| file[*offset..][..bytes.len()].copy_from_slice(bytes));
            file
        };
        let stream = [(56, &[0xff; 8][..]), (LENGTH - 1024, b"KDMV"), (LENGTH - 1004, &[8]), (LENGTH - 980, &[1])];
        vec![
            ("qcow2", file(&[(23, &[9]), (29, &[1]), (39, &[1]), (46, &[2]), (518, &[4]), (1030, &[0xfe])])),
            ("vmdk", file(&[(12, &[8]), (20, &[8]), (44, &[1]), (56, &[1]), (512, &[2]), (1024, &[120])])),
            ("vmdk", file(&stream)),
            ("vdi", file(&[(0x159, &[2]), (0x179, &[2]), (0x184, &[127])])),
            ("iso", file(&[(32_768, &[1]), (32_848, &[32]), (32_897, &[8])])),
            ("raw", file(&[(450, &[0x83]), (454, &[1]), (458, &[127])])),
            (
                "raw",
                file(&[
                    (450, &[0xee]),
                    (512, b"EFI PART"),
                    (584, &[2]),
                    (592, &[1]),
                    (596, &[128]),
                    (1024, &[1]),
                    (1064, &[127]),
                ]),
            ),
        ]
    }

    #[test]
    fn truncated_images_are_refused() {
        for (format, file) in samples() {
            check(format, &file).unwrap();
            for length in (0..LENGTH).step_by(256).chain([LENGTH - 1]) {
                let error = check(format, &file[..length]).unwrap_err().to_string();
                assert!(error.contains("truncated"), "{format} of {length} bytes: {error}");
            }
        }
    }

    #[test]
    fn corrupt_tables_do_not_panic() {
        for (format, file) in samples() {
            for offset in (0..1_100).step_by(4) {
                for byte in [0, 0xff] {
                    let mut file = file.clone();
                    file[offset..offset + 8].fill(byte);
                    let _ = check(format, &file);
                }
            }
        }
    }
}
