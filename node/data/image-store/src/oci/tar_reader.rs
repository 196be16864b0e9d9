//! Reads the members of a tar archive from a stream.
//!
//! Uses the `tar` crate only for the header layout. The crate's entry iterator is unsuitable: it reads names and
//! attributes of any length into memory, and splits attributes at newlines.

use std::io::{self, Read};

use smartnode_data_io::tree::confined::Xattrs;
use tar::{EntryType, Header};

use super::compression::fill_buffer;
use super::limits::*;
use super::pax::Pax;
use super::sparse::{self, Span};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberKind {
    File,
    Dir,
    Symlink,
    /// A hard link to another member.
    Hardlink,
    Fifo,
    /// A device node or an unknown type.
    Other,
}

/// A member of an archive. Its content must be read from [`TarReader`] before the next member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The path as it is in the archive.
    pub path: Vec<u8>,
    /// The target of a link.
    pub target: Vec<u8>,
    pub kind: MemberKind,
    /// Permission bits, including set-id and sticky.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Modification time: seconds since the epoch, and nanoseconds.
    pub mtime: (i64, u32),
    pub xattrs: Xattrs,
    /// The file's size in bytes.
    pub size: u64,
    /// Ranges of the file that have data, in order.
    pub spans: Vec<Span>,
}

pub struct TarReader<R> {
    input: R,
    /// Unread bytes of the current member's content.
    remaining: u64,
    /// Bytes of padding after the content.
    padding: u64,
}

/// Values from extended headers, which precede the header of their member.
#[derive(Default)]
struct ExtendedHeaders {
    path: Option<Vec<u8>>,
    target: Option<Vec<u8>>,
    pax: Pax,
}

fn corrupt_archive(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the archive is corrupt: {what}"))
}

/// Parses a number in a header: octal text, or binary if the highest bit is set. An empty field counts as 0, since tools
/// leave unused fields empty.
fn parse_signed(field: &[u8]) -> io::Result<i64> {
    let bad = || corrupt_archive("invalid number in a header");
    if field[0] & 0x80 == 0 {
        let text = field.split(|byte| *byte == 0).next().unwrap_or_default();
        let text = std::str::from_utf8(text).map_err(|_| bad())?.trim();
        return if text.is_empty() { Ok(0) } else { i64::from_str_radix(text, 8).map_err(|_| bad()) };
    }
    // The sign is the second-highest bit.
    let first = if field[0] & 0x40 == 0 { i128::from(field[0] & 0x3f) } else { i128::from(field[0]) - 0x100 };
    let value = field[1..].iter().fold(first, |value, byte| (value << 8) | i128::from(*byte));
    i64::try_from(value).map_err(|_| bad())
}

/// Parses a non-negative header number; see `parse_signed`.
pub(crate) fn parse_unsigned(field: &[u8]) -> io::Result<u64> {
    u64::try_from(parse_signed(field)?).map_err(|_| corrupt_archive("negative size"))
}

/// Verifies the header checksum. Also accepts a sum over signed bytes, which some tools write.
fn checksum_matches(header: &Header) -> io::Result<bool> {
    let bytes = header.as_bytes();
    let others = || bytes[..148].iter().chain(&bytes[156..]);
    let (unsigned, signed_sum) =
        others().fold((256i64, 256i64), |(a, b), byte| (a + i64::from(*byte), b + i64::from(*byte as i8)));
    let sum = parse_signed(&header.as_old().cksum)?;
    Ok(sum == unsigned || sum == signed_sum)
}

/// Whether these bytes begin a tar archive, which may be an empty one.
pub(crate) fn is_archive(head: &[u8]) -> bool {
    let Ok(bytes) = <&[u8; BLOCK_BYTES]>::try_from(head) else { return false };
    let mut header = Header::new_old();
    header.as_mut_bytes().copy_from_slice(bytes);
    bytes.iter().all(|byte| *byte == 0) || checksum_matches(&header).unwrap_or(false)
}

impl<R: Read> TarReader<R> {
    pub fn new(from: R) -> Self {
        TarReader { input: from, remaining: 0, padding: 0 }
    }

    /// Reads the next member's header. Returns `None` at the end of the archive.
    pub fn next_member(&mut self) -> io::Result<Option<Member>> {
        let (mut extended, mut expects_member) = (ExtendedHeaders::default(), false);
        loop {
            let (left, padding) = (std::mem::take(&mut self.remaining), std::mem::take(&mut self.padding));
            if self.skip(left)? < left {
                return Err(corrupt_archive("unexpected end of file"));
            }
            // Some tools, such as `umoci insert`, omit the last padding.
            self.skip(padding)?;
            let Some(header) = self.read_header()? else {
                return if expects_member {
                    Err(corrupt_archive("missing entry after an extended header"))
                } else {
                    Ok(None)
                };
            };
            let size = parse_unsigned(&header.as_old().size)?;
            expects_member = true;
            match header.entry_type() {
                EntryType::GNULongName => extended.path = Some(truncate_at_nul(self.read_extension(size)?)),
                EntryType::GNULongLink => extended.target = Some(truncate_at_nul(self.read_extension(size)?)),
                EntryType::XHeader => extended.pax = Pax::parse(&self.read_extension(size)?)?,
                // Skip global headers, which hold comments from tools such as git.
                EntryType::XGlobalHeader => {
                    self.start_content(size);
                    expects_member = !extended.pax.is_empty() || extended.path.is_some() || extended.target.is_some();
                }
                kind => return self.parse_member(&header, kind, extended, size).map(Some),
            }
        }
    }

    /// Skips up to `bytes` bytes, and returns the number skipped.
    fn skip(&mut self, bytes: u64) -> io::Result<u64> {
        io::copy(&mut (&mut self.input).take(bytes), &mut io::sink())
    }

    /// Returns `None` at the end of the archive.
    fn read_header(&mut self) -> io::Result<Option<Header>> {
        let mut header = Header::new_old();
        match fill_buffer(&mut self.input, header.as_mut_bytes())? {
            0 => return Ok(None),
            BLOCK_BYTES => {}
            _ => return Err(corrupt_archive("unexpected end of file")),
        }
        if header.as_bytes().iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        match checksum_matches(&header)? {
            true => Ok(Some(header)),
            false => Err(corrupt_archive("header checksum mismatch")),
        }
    }

    /// Sets the size of the content that follows.
    fn start_content(&mut self, size: u64) {
        self.remaining = size;
        self.padding = size.wrapping_neg() % BLOCK_BYTES as u64;
    }

    /// Reads the content of an extended header.
    fn read_extension(&mut self, size: u64) -> io::Result<Vec<u8>> {
        if size > EXTENSION_BYTES_MAX {
            return Err(corrupt_archive("an extended tar header is too large"));
        }
        self.start_content(size);
        let mut content = vec![0; size as usize];
        self.read_exact(&mut content)?;
        Ok(content)
    }

    fn parse_member(
        &mut self,
        header: &Header,
        kind: EntryType,
        extended: ExtendedHeaders,
        size: u64,
    ) -> io::Result<Member> {
        let (old, pax) = (header.as_old(), extended.pax);
        let text = |extended: Option<Vec<u8>>, key: &str| extended.or_else(|| pax.get(key).map(<[u8]>::to_vec));
        let path = text(extended.path, "GNU.sparse.name").or_else(|| text(None, "path"));
        let path = path.unwrap_or_else(|| header.path_bytes().into_owned());
        let target = text(extended.target, "linkpath");
        let target = target.unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into_owned());
        let kind = match kind {
            // Old archives have no type for directories: these are files whose name ends in a slash.
            EntryType::Regular if path.ends_with(b"/") => MemberKind::Dir,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => MemberKind::File,
            EntryType::Directory => MemberKind::Dir,
            EntryType::Symlink => MemberKind::Symlink,
            EntryType::Link => MemberKind::Hardlink,
            EntryType::Fifo => MemberKind::Fifo,
            _ => MemberKind::Other,
        };
        // Only files have content, even if the header of another type gives a size.
        let mut data = match kind {
            MemberKind::File => pax.number("size")?.unwrap_or(size),
            _ => 0,
        };
        let padding = data.wrapping_neg() % BLOCK_BYTES as u64;
        let (size, spans) = match kind {
            MemberKind::File if header.entry_type() == EntryType::GNUSparse => {
                sparse::read_gnu_map(header, &mut self.input)?
            }
            MemberKind::File if sparse::is_pax_sparse(&pax) => sparse::read_pax_map(&pax, &mut self.input, &mut data)?,
            _ => (data, vec![(0, data)]),
        };
        sparse::check(&spans, size, data)?;
        (self.remaining, self.padding) = (data, padding);
        let id = |key, field| -> io::Result<u32> {
            let id = pax.number(key)?.map_or_else(|| parse_unsigned(field), Ok)?;
            u32::try_from(id).map_err(|_| corrupt_archive("user or group id is out of range"))
        };
        let mtime = match pax.mtime()? {
            Some(time) => time,
            None => (parse_signed(&old.mtime)?, 0),
        };
        Ok(Member {
            path,
            target,
            kind,
            mode: parse_unsigned(&old.mode)? as u32 & 0o7777,
            uid: id("uid", &old.uid)?,
            gid: id("gid", &old.gid)?,
            mtime,
            xattrs: pax.xattrs().map(|(name, value)| (name.to_vec(), value.to_vec())).collect(),
            size,
            spans,
        })
    }
}

fn truncate_at_nul(mut text: Vec<u8>) -> Vec<u8> {
    text.truncate(text.iter().position(|byte| *byte == 0).unwrap_or(text.len()));
    // Free the spare capacity, since the memory budget counts only the length.
    text.shrink_to_fit();
    text
}

impl<R: Read> Read for TarReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let limit = into.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        if limit == 0 {
            return Ok(0);
        }
        let read = self.input.read(&mut into[..limit])?;
        if read == 0 {
            return Err(corrupt_archive("unexpected end of file"));
        }
        self.remaining -= read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read_all(archive: &[u8]) -> io::Result<Vec<(Member, Vec<u8>)>> {
        let (mut members, mut out) = (TarReader::new(archive), Vec::new());
        while let Some(member) = members.next_member()? {
            let mut content = Vec::new();
            members.read_to_end(&mut content)?;
            out.push((member, content));
        }
        Ok(out)
    }

    fn header(kind: EntryType, size: u64) -> Header {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(size);
        header.set_mode(0o4755);
        header
    }

    #[test]
    fn long_names_and_attributes_belong_to_the_next_member() {
        let mut archive = tar::Builder::new(Vec::new());
        let long = format!("{}/file", ["deep"; 40].join("/"));
        archive.append_data(&mut header(EntryType::Regular, 3), &long, &b"abc"[..]).unwrap();
        let attributes = [("uid", "4000000000"), ("mtime", "5.5"), ("SCHILY.xattr.user.x", "\n\0"), ("path", "p")];
        archive.append_pax_extensions(attributes.map(|(key, value)| (key, value.as_bytes()))).unwrap();
        let mut second = header(EntryType::Regular, 0);
        second.set_cksum();
        archive.append(&second, io::empty()).unwrap();
        let found = read_all(&archive.into_inner().unwrap()).unwrap();
        let (first, second) = (&found[0], &found[1].0);
        assert_eq!((&first.0.path[..], &first.1[..], first.0.mode), (long.as_bytes(), &b"abc"[..], 0o4755));
        assert_eq!((&second.path[..], second.uid, second.mtime), (&b"p"[..], 4_000_000_000, (5, 500_000_000)));
        assert_eq!(second.xattrs, [(b"user.x".to_vec(), b"\n\0".to_vec())]);
    }

    #[test]
    fn sparse_files_report_their_data_ranges() {
        let map = format!("{:\0<512}", "2\n0\n1\n4096\n2\n");
        let mut archive = tar::Builder::new(Vec::new());
        let keys = [
            ("GNU.sparse.major", "1"),
            ("GNU.sparse.minor", "0"),
            ("GNU.sparse.name", "disk"),
            ("GNU.sparse.realsize", "8192"),
        ];
        archive.append_pax_extensions(keys.map(|(key, value)| (key, value.as_bytes()))).unwrap();
        let mut sparse = header(EntryType::Regular, 515);
        sparse.set_cksum();
        archive.append(&sparse, [map.as_bytes(), b"abc"].concat().as_slice()).unwrap();
        let mut old = header(EntryType::GNUSparse, 3);
        let gnu = old.as_gnu_mut().unwrap();
        gnu.set_real_size(9000);
        gnu.sparse[0].set_offset(4096);
        gnu.sparse[0].set_length(3);
        old.set_path("old").unwrap();
        old.set_cksum();
        archive.append(&old, &b"xyz"[..]).unwrap();
        let found = read_all(&archive.into_inner().unwrap()).unwrap();
        let summary = |at: usize| {
            let (member, data) = &found[at];
            (member.path.clone(), member.size, member.spans.clone(), data.clone())
        };
        assert_eq!(summary(0), (b"disk".to_vec(), 8192, vec![(0, 1), (4096, 2)], b"abc".to_vec()));
        assert_eq!(summary(1), (b"old".to_vec(), 9000, vec![(4096, 3)], b"xyz".to_vec()));
    }

    #[test]
    fn oversized_name_is_rejected_before_allocation() {
        let mut long = header(EntryType::GNULongName, 1 << 40);
        long.set_cksum();
        let error = read_all(long.as_bytes()).unwrap_err().to_string();
        assert!(error.contains("too large"), "{error}");
    }

    #[test]
    fn numbers_are_read_as_tools_write_them() {
        assert_eq!(parse_signed(b"0000755\0").unwrap(), 0o755);
        assert_eq!(parse_signed(b"        ").unwrap(), 0);
        assert_eq!(parse_signed(&[0x80, 0, 0, 0, 0, 0x20, 0, 0]).unwrap(), 1 << 21);
        assert_eq!(parse_signed(&[0xff; 12]).unwrap(), -1);
        assert!(parse_signed(b"12x\0").is_err() && parse_unsigned(&[0xff; 12]).is_err());
    }

    proptest! {
        #[test]
        fn damaged_archives_never_panic(cut in 0usize..2000, at in 0usize..1536, byte in any::<u8>()) {
            let mut archive = tar::Builder::new(Vec::new());
            archive.append_data(&mut header(EntryType::Regular, 3), "a", &b"abc"[..]).unwrap();
            let mut bytes = archive.into_inner().unwrap();
            bytes[at] = byte;
            bytes.truncate(cut);
            let _ = read_all(&bytes);
        }
    }
}
