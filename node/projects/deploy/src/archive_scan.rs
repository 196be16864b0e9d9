//! Fingerprints the entries of a tar archive while it streams in. Does no I/O.
//!
//! The `tar` crate reads only from a blocking source, and an archive may be too large for memory.

use std::collections::BTreeSet;
use std::io;

use smartnode_project::manifest::{FIFO_FINGERPRINT, Fingerprinter, Manifest, link_fingerprint};
use tar::{EntryType, Header, PaxExtensions};

const BLOCK_BYTES: usize = 512;
/// Limit for a long name or another extended header.
const EXTENSION_BYTES_MAX: u64 = 1 << 20;
/// Limit for the paths and fingerprints of one archive.
const FOUND_BYTES_MAX: usize = 64 << 20;
/// Equals the fingerprint of no file.
const OTHER_FINGERPRINT: &str = "other";

/// The content that follows a header.
enum Body {
    Skipped,
    File { path: String, content: Fingerprinter },
    Extension { kind: EntryType, bytes: Vec<u8> },
}

pub(crate) struct ArchiveScan<'a> {
    /// The directory to which the archive's names are relative.
    directory: &'a str,
    /// `None` selects everything but directories.
    wanted: Option<&'a BTreeSet<String>>,
    /// An incomplete block.
    pending: Vec<u8>,
    body: Body,
    body_bytes_left: u64,
    /// Replace the name and link target in the next header.
    long_name: Option<Vec<u8>>,
    long_link: Option<Vec<u8>>,
    has_ended: bool,
    found: Manifest,
    found_bytes: usize,
}

impl<'a> ArchiveScan<'a> {
    pub(crate) fn new(directory: &'a str, wanted: Option<&'a BTreeSet<String>>) -> Self {
        ArchiveScan {
            directory,
            wanted,
            pending: Vec::new(),
            body: Body::Skipped,
            body_bytes_left: 0,
            long_name: None,
            long_link: None,
            has_ended: false,
            found: Manifest::new(),
            found_bytes: 0,
        }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut pending = std::mem::take(&mut self.pending);
        pending.extend_from_slice(bytes);
        let (blocks, rest) = pending.as_chunks::<BLOCK_BYTES>();
        for block in blocks {
            if self.body_bytes_left > 0 {
                self.read_body(block)?;
            } else if self.has_ended || block.iter().all(|byte| *byte == 0) {
                self.has_ended = true;
            } else {
                self.read_header(Header::from_byte_slice(block))?;
            }
        }
        self.pending = rest.to_vec();
        Ok(())
    }

    /// The fingerprints by path, without executable flags. Fails if the archive stops within an entry.
    pub(crate) fn finish(self) -> io::Result<Manifest> {
        if self.body_bytes_left > 0 || (!self.has_ended && !self.pending.is_empty()) {
            return Err(io::Error::other("the archive is truncated"));
        }
        Ok(self.found)
    }

    fn path_of(&self, name: &[u8]) -> String {
        let name = String::from_utf8_lossy(name);
        let parts = self.directory.split('/').chain(name.split('/'));
        parts.filter(|part| !matches!(*part, "" | ".")).collect::<Vec<_>>().join("/")
    }

    fn read_header(&mut self, header: &Header) -> io::Result<()> {
        let kind = header.entry_type();
        self.body_bytes_left = header.entry_size()?;
        if matches!(kind, EntryType::GNULongName | EntryType::GNULongLink | EntryType::XHeader) {
            if self.body_bytes_left > EXTENSION_BYTES_MAX {
                return Err(io::Error::other(format!("a header exceeds the limit of {EXTENSION_BYTES_MAX} bytes")));
            }
            self.body = Body::Extension { kind, bytes: Vec::new() };
            return Ok(());
        }
        self.body = Body::Skipped;
        let name = self.long_name.take().unwrap_or_else(|| header.path_bytes().into_owned());
        let target = self.long_link.take().unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into_owned());
        let path = self.path_of(&name);
        let is_wanted = match self.wanted {
            Some(wanted) => wanted.contains(&path),
            None => !matches!(kind, EntryType::Directory | EntryType::XGlobalHeader),
        };
        if !is_wanted {
            return Ok(());
        }
        let fingerprint = match kind {
            EntryType::Regular | EntryType::Continuous if self.body_bytes_left > 0 => {
                self.body = Body::File { path, content: Fingerprinter::default() };
                return Ok(());
            }
            EntryType::Regular | EntryType::Continuous => Fingerprinter::default().finish(),
            EntryType::Symlink => link_fingerprint(&target),
            EntryType::Fifo => FIFO_FINGERPRINT.to_owned(),
            EntryType::Link => {
                self.found.get(&self.path_of(&target)).map_or(OTHER_FINGERPRINT, String::as_str).to_owned()
            }
            _ => OTHER_FINGERPRINT.to_owned(),
        };
        self.add(path, fingerprint)
    }

    fn read_body(&mut self, block: &[u8]) -> io::Result<()> {
        let data = &block[..self.body_bytes_left.min(BLOCK_BYTES as u64) as usize];
        self.body_bytes_left -= data.len() as u64;
        match &mut self.body {
            Body::Skipped => {}
            Body::File { content, .. } => content.push(data),
            Body::Extension { bytes, .. } => bytes.extend_from_slice(data),
        }
        if self.body_bytes_left > 0 {
            return Ok(());
        }
        match std::mem::replace(&mut self.body, Body::Skipped) {
            Body::Skipped => Ok(()),
            Body::File { path, content } => self.add(path, content.finish()),
            Body::Extension { kind, bytes } => self.read_extension(kind, &bytes),
        }
    }

    fn read_extension(&mut self, kind: EntryType, bytes: &[u8]) -> io::Result<()> {
        let text = bytes.strip_suffix(b"\0").unwrap_or(bytes);
        match kind {
            EntryType::GNULongName => self.long_name = Some(text.to_vec()),
            EntryType::GNULongLink => self.long_link = Some(text.to_vec()),
            // As when unpacking, a record that does not parse is ignored.
            _ => {
                for record in PaxExtensions::new(bytes).flatten() {
                    match record.key_bytes() {
                        b"path" => self.long_name = Some(record.value_bytes().to_vec()),
                        b"linkpath" => self.long_link = Some(record.value_bytes().to_vec()),
                        _ => {}
                    }
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, path: String, fingerprint: String) -> io::Result<()> {
        self.found_bytes += path.len() + fingerprint.len();
        if self.found_bytes > FOUND_BYTES_MAX {
            return Err(io::Error::other(format!("the file names exceed the limit of {FOUND_BYTES_MAX} bytes")));
        }
        self.found.insert(path, fingerprint);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use smartnode_project::manifest::fingerprint;

    use super::*;

    fn header(kind: EntryType, size: usize) -> Header {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(size as u64);
        header
    }

    fn archive_of(files: &[(&str, &[u8])]) -> tar::Builder<Vec<u8>> {
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_data(&mut header(EntryType::Directory, 0), "d", io::empty()).unwrap();
        for (path, content) in files {
            archive.append_data(&mut header(EntryType::Regular, content.len()), path, *content).unwrap();
        }
        archive
    }

    fn scan_all(mut scan: ArchiveScan<'_>, archive: &[u8]) -> io::Result<Manifest> {
        archive.chunks(700).try_for_each(|part| scan.push(part))?;
        scan.finish()
    }

    #[test]
    fn entries_get_the_fingerprints_that_a_client_computes() {
        let long_name = format!("d/{}", "n".repeat(200));
        let large = vec![7; (1 << 20) + 513];
        let files = [("empty", &b""[..]), ("d/small", &b"text"[..]), (long_name.as_str(), &large[..])];
        let mut archive = archive_of(&files);
        archive.append_link(&mut header(EntryType::Symlink, 0), "symbolic", &long_name).unwrap();
        archive.append_link(&mut header(EntryType::Link, 0), "hard", "d/small").unwrap();
        let mut expected: Manifest =
            files.iter().map(|(path, content)| ((*path).to_owned(), fingerprint(*content, false).unwrap())).collect();
        expected.insert("symbolic".to_owned(), link_fingerprint(long_name.as_bytes()));
        expected.insert("hard".to_owned(), expected["d/small"].clone());
        assert_eq!(scan_all(ArchiveScan::new("", None), &archive.into_inner().unwrap()).unwrap(), expected);
    }

    #[test]
    fn only_wanted_paths_are_reported_even_if_they_are_directories() {
        let archive = archive_of(&[("a", &b"1"[..]), ("b", &b"2"[..])]).into_inner().unwrap();
        let wanted = BTreeSet::from(["top/a", "top/d", "top/missing"].map(str::to_owned));
        let found = scan_all(ArchiveScan::new("top", Some(&wanted)), &archive).unwrap();
        assert_eq!(found.keys().collect::<Vec<_>>(), ["top/a", "top/d"]);
    }

    #[test]
    fn a_truncated_archive_is_an_error() {
        let archive = archive_of(&[("a", &[1; 2000][..])]).into_inner().unwrap();
        let error = scan_all(ArchiveScan::new("", None), &archive[..3 * BLOCK_BYTES]).unwrap_err();
        assert!(error.to_string().contains("truncated"), "{error}");
    }
}
