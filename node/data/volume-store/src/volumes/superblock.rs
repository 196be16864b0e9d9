//! Parses an ext4 superblock for the file system's size and error state.

/// Offset of the superblock in the file system.
pub(crate) const OFFSET: u64 = 1024;
/// Size of the superblock.
pub(crate) const BYTES: usize = 1024;

const MAGIC: u16 = 0xEF53;
/// `s_state`: the kernel or an interrupted tool has found errors.
const HAS_ERRORS: u16 = 2;
/// `s_feature_ro_compat`: the file system has checksums.
const HAS_CHECKSUMS: u32 = 0x400;
const CHECKSUM_OFFSET: usize = 0x3FC;

/// The first superblock of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Superblock {
    /// Size of the file system.
    pub bytes: u64,
    /// The file system has to be checked before it is used.
    pub has_errors: bool,
    /// While the file system is mounted, a bad checksum may only mean that the kernel is writing the superblock.
    pub is_checksum_ok: bool,
}

/// Size of a block group. A remainder shorter than `LAST_GROUP_BYTES_MIN` at the end of a device is not used.
pub(crate) const GROUP_BYTES: u64 = 128 << 20;
const LAST_GROUP_BYTES_MIN: u64 = 8 << 20;

impl Superblock {
    /// The file system's size, given an image of `length` bytes. Returns `length` if the unused remainder is too small
    /// to form a block group.
    pub(crate) fn effective_size(&self, length: u64) -> u64 {
        let fills_file =
            self.bytes.is_multiple_of(GROUP_BYTES) && (self.bytes..self.bytes + LAST_GROUP_BYTES_MIN).contains(&length);
        if fills_file { length } else { self.bytes }
    }

    /// Parses the superblock; `None` if this is not ext4.
    pub(crate) fn parse(block: &[u8; BYTES]) -> Option<Self> {
        let u16_at = |at: usize| u16::from_le_bytes([block[at], block[at + 1]]);
        let u32_at = |at: usize| u32::from(u16_at(at)) | (u32::from(u16_at(at + 2)) << 16);
        let blocks = u64::from(u32_at(0x4)) | (u64::from(u32_at(0x150)) << 32);
        let is_checksum_ok =
            u32_at(0x64) & HAS_CHECKSUMS == 0 || u32_at(CHECKSUM_OFFSET) == crc32c(&block[..CHECKSUM_OFFSET]);
        (u16_at(0x38) == MAGIC).then(|| Superblock {
            bytes: blocks << (10 + u32_at(0x18).min(6)),
            has_errors: u16_at(0x3A) & HAS_ERRORS != 0,
            is_checksum_ok,
        })
    }
}

/// The block size of the file system; `None` if this is not ext4.
pub(crate) fn block_bytes(block: &[u8; BYTES]) -> Option<u32> {
    Superblock::parse(block).map(|_| 1024 << block[0x18].min(6))
}

/// CRC-32C as in ext4: it starts with all ones and is not inverted at the end.
fn crc32c(bytes: &[u8]) -> u32 {
    bytes.iter().fold(u32::MAX, |sum, byte| {
        (0..8).fold(sum ^ u32::from(*byte), |sum, _| (sum >> 1) ^ (0x82F6_3B78 & (sum & 1).wrapping_neg()))
    })
}

/// A minimal superblock, for tests without a file system.
#[cfg(test)]
pub(crate) fn fake(bytes: u64) -> Vec<u8> {
    let mut block = vec![0; 4096];
    let at = OFFSET as usize;
    block[at + 0x4..at + 0x8].copy_from_slice(&((bytes / 4096) as u32).to_le_bytes());
    block[at + 0x18] = 2;
    block[at + 0x38..at + 0x3A].copy_from_slice(&MAGIC.to_le_bytes());
    block
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32c_matches_the_kernel() {
        // RFC 3720, B.4; the values there are inverted at the end.
        assert_eq!(!crc32c(&[0; 32]), 0x8A91_36AA);
        assert_eq!(!crc32c(b"123456789"), 0xE306_9283);
    }

    #[test]
    fn size_errors_and_bad_checksum_are_parsed() {
        let block = fake(64 << 20);
        let mut block: [u8; BYTES] = block[OFFSET as usize..2 * BYTES].try_into().unwrap();
        let good = Superblock { bytes: 64 << 20, has_errors: false, is_checksum_ok: true };
        assert_eq!(Superblock::parse(&block), Some(good));
        block[0x3A] = 2;
        assert_eq!(Superblock::parse(&block), Some(Superblock { has_errors: true, ..good }));
        block[0x65] = 4;
        let sum = crc32c(&block[..CHECKSUM_OFFSET]);
        assert!(!Superblock::parse(&block).unwrap().is_checksum_ok);
        block[CHECKSUM_OFFSET..].copy_from_slice(&sum.to_le_bytes());
        assert!(Superblock::parse(&block).unwrap().is_checksum_ok);
        assert_eq!(Superblock::parse(&[0; BYTES]), None);
        assert_eq!((good.effective_size(68 << 20), good.effective_size(64 << 20)), (64 << 20, 64 << 20));
        let large = Superblock { bytes: 256 << 20, ..good };
        assert_eq!((large.effective_size(258 << 20), large.effective_size(300 << 20)), (258 << 20, 256 << 20));
    }
}
