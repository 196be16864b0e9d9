//! Manifests list the files of a folder that were uploaded to its volume. Pure.
//!
//! Files are compared by content, so a fresh checkout on another host counts as unchanged. They are compared with the
//! last upload's manifest and not with the volume, so application writes survive unless the local file changed.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use data_encoding::HEXLOWER;
use fabric::Digest;
use fabric::human::count;

/// Fingerprints by relative path.
pub type Manifest = BTreeMap<String, String>;

/// Content is hashed in blocks of this size.
const BLOCK_BYTES: u64 = 1 << 20;
/// Maximum number of files that a message lists.
const LISTED_MAX: usize = 10;
/// Suffix of the fingerprint of an executable file.
pub const EXECUTABLE_SUFFIX: &str = "x";
/// The fingerprint of a named pipe.
pub const FIFO_FINGERPRINT: &str = "fifo";
const DIGEST_BYTES: usize = 32;

/// Hashes content that arrives in parts. Do not change the format: stored manifests depend on it.
#[derive(Debug)]
pub struct Fingerprinter {
    /// The digest of the earlier blocks, followed by the current block.
    block: Vec<u8>,
}

impl Default for Fingerprinter {
    fn default() -> Self {
        Fingerprinter { block: vec![0; DIGEST_BYTES] }
    }
}

impl Fingerprinter {
    pub fn push(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let free = DIGEST_BYTES + BLOCK_BYTES as usize - self.block.len();
            let (part, rest) = bytes.split_at(free.min(bytes.len()));
            self.block.extend_from_slice(part);
            if part.len() == free {
                self.end_block();
            }
            bytes = rest;
        }
    }

    fn end_block(&mut self) {
        let digest = Digest::of(&self.block);
        self.block.clear();
        self.block.extend(digest.0);
    }

    /// The fingerprint, without an executable flag.
    pub fn finish(mut self) -> String {
        if self.block.len() > DIGEST_BYTES {
            self.end_block();
        }
        HEXLOWER.encode(&self.block[..6])
    }
}

impl Write for Fingerprinter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Hashes a file's content and appends its executable flag.
pub fn fingerprint(mut content: impl Read, is_executable: bool) -> io::Result<String> {
    let mut fingerprinter = Fingerprinter::default();
    io::copy(&mut content, &mut fingerprinter)?;
    Ok(fingerprinter.finish() + if is_executable { EXECUTABLE_SUFFIX } else { "" })
}

/// The fingerprint of a symbolic link.
pub fn link_fingerprint(target: &[u8]) -> String {
    let mut fingerprinter = Fingerprinter::default();
    fingerprinter.push(target);
    fingerprinter.finish() + "l"
}

/// A hash of all paths and fingerprints.
pub fn checksum(manifest: &Manifest) -> Digest {
    Digest::of(&serde_json::to_vec(manifest).unwrap_or_default())
}

/// The part of a manifest below a directory, with paths relative to that directory.
pub fn subtree(manifest: Manifest, subpath: &str) -> Manifest {
    let prefix = path_prefix(subpath);
    manifest.into_iter().filter_map(|(path, hash)| Some((path.strip_prefix(&prefix)?.to_owned(), hash))).collect()
}

/// The prefix of the paths below a directory.
pub fn path_prefix(subpath: &str) -> String {
    if subpath.is_empty() { String::new() } else { format!("{subpath}/") }
}

/// The changes to a folder since its last upload.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// New and changed files.
    pub changed: Manifest,
    /// Deleted files.
    pub removed: Vec<String>,
    /// The last upload has no manifest, so all files count as changed.
    pub is_untracked: bool,
}

impl Changes {
    /// Compares a folder with each of its volumes' last upload. Only projects created by version 0.3 have several
    /// volumes per folder.
    pub fn between<'a>(uploads: impl IntoIterator<Item = Option<&'a Manifest>>, current: &Manifest) -> Self {
        let mut changes = Changes::default();
        for copied in uploads {
            changes.is_untracked |= copied.is_none();
            let changed = current.iter().filter(|(path, hash)| copied.and_then(|it| it.get(*path)) != Some(*hash));
            changes.changed.extend(changed.map(|(path, hash)| (path.clone(), hash.clone())));
            let copied_paths = copied.into_iter().flat_map(Manifest::keys);
            changes.removed.extend(copied_paths.filter(|path| !current.contains_key(*path)).cloned());
        }
        changes.removed.sort();
        changes.removed.dedup();
        changes
    }

    /// Lists the changes for the user, and states whether this `up` applies them.
    pub fn describe(&self, folder: &str, will_copy: bool, will_delete: bool) -> Vec<String> {
        let mut notes = vec![];
        if !self.changed.is_empty() {
            let files = format_files(self.changed.keys());
            notes.push(match (will_copy, self.is_untracked) {
                (true, _) => format!("{folder}: {files} to copy"),
                (false, false) => format!("{folder}: {files} changed but not copied; up --sync copies the changes"),
                (false, true) => format!(
                    "{folder}: {files} not copied; changes cannot be detected because the last copy was not \
                     recorded; up --sync overwrites these files in the volume"
                ),
            });
        }
        if !self.removed.is_empty() {
            let files = format_files(self.removed.iter());
            notes.push(match will_delete {
                true => format!("{folder}: {files} to delete from the volume"),
                false => format!(
                    "{folder}: {files} deleted locally but not in the volume; up --sync=delete applies deletions"
                ),
            });
        }
        notes
    }
}

fn format_files<'a>(paths: impl ExactSizeIterator<Item = &'a String>) -> String {
    let total = paths.len();
    let names: Vec<String> = paths.take(LISTED_MAX).map(|path| path.replace(char::is_control, "?")).collect();
    let more = if total > LISTED_MAX { format!(" and {} more", total - LISTED_MAX) } else { String::new() };
    format!("{} ({}{more})", count(total, "file"), names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(files: &[(&str, &str)]) -> Manifest {
        files.iter().map(|(path, text)| ((*path).to_owned(), fingerprint(text.as_bytes(), false).unwrap())).collect()
    }

    #[test]
    fn changes_are_listed_by_name() {
        let copied = manifest(&[("same", "1"), ("a/edited", "1"), ("gone", "1")]);
        let current = manifest(&[("same", "1"), ("a/edited", "2"), ("new", "")]);
        let notes = Changes::between([Some(&copied)], &current).describe("html", false, false);
        assert!(notes[0].contains("2 files (a/edited, new) changed") && notes[1].contains("(gone)"), "{notes:?}");
        assert_eq!(Changes::between([Some(&current)], &current), Changes::default());
        assert!(Changes::between([None], &current).describe("html", false, false)[0].contains("not recorded"));
        assert_eq!(subtree(copied, "a"), manifest(&[("edited", "1")]));
    }

    #[test]
    fn fingerprints_keep_the_stored_format() {
        let block = vec![1; BLOCK_BYTES as usize];
        let chained = |digest: [u8; 32], bytes: &[u8]| Digest::of(&[&digest[..], bytes].concat());
        let first = chained([0; 32], &block);
        assert_eq!(fingerprint(&block[..], false).unwrap(), first.to_string()[..12]);
        let longer = [&block[..], &b"end"[..]].concat();
        assert_eq!(fingerprint(&longer[..], false).unwrap(), chained(first.0, b"end").to_string()[..12]);
        assert_eq!(fingerprint(io::empty(), true).unwrap(), "000000000000x");
    }

    #[test]
    fn a_fingerprint_covers_every_block() {
        let fingerprint_with = |at: usize| {
            let mut content = vec![0; BLOCK_BYTES as usize + 2];
            content[at] = 1;
            fingerprint(&content[..], false).unwrap()
        };
        assert_ne!(fingerprint_with(0), fingerprint_with(1));
        assert_ne!(fingerprint_with(BLOCK_BYTES as usize), fingerprint_with(BLOCK_BYTES as usize + 1));
    }
}
