//! Reads entries from the output of two git commands, without a checkout. No path of the repository reaches a file
//! system unchecked, and the sizes are known before any content is read.

use std::collections::BTreeMap;

use crate::entry::{COMPOSE_FILE, Entry, EntryFile, check_size};
use crate::error::{EntryError, RepositoryError};
use crate::paths::{check_name, excerpt, is_skipped};

/// The arguments of git whose output [`Listing::parse`] reads.
pub const LIST_ARGUMENTS: [&str; 5] = ["ls-tree", "-r", "-z", "--long", "HEAD"];
/// The arguments of git that turn [`Listing::object_ids`] into the input of [`Listing::entries`].
pub const READ_ARGUMENTS: [&str; 2] = ["cat-file", "--batch"];

const FILES_MAX: usize = 10_000;
const ENTRIES_MAX: usize = 200;
const BYTES_MAX: usize = 16 << 20;

#[derive(Debug)]
struct ListedFile {
    /// Relative to the entry.
    path: String,
    mode: String,
    object_id: String,
    size: usize,
}

/// The entries of a repository: each top-level directory with a compose file.
#[derive(Debug)]
pub struct Listing(Vec<(String, Result<Vec<ListedFile>, EntryError>)>);

/// Parses `MODE TYPE ID SIZE\tPATH`.
fn parse_record(record: &[u8]) -> Option<ListedFile> {
    let record = String::from_utf8_lossy(record);
    let (head, path) = record.split_once('\t')?;
    let [mode, _, id, size] = head.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    // A submodule has no size.
    let size = if size == "-" { 0 } else { size.parse().ok()? };
    let is_id = id.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_id.then(|| ListedFile { path: path.to_owned(), mode: mode.to_owned(), object_id: id.to_owned(), size })
}

fn check_files(name: &str, files: Vec<ListedFile>) -> Result<Vec<ListedFile>, EntryError> {
    check_name(name)?;
    check_size(files.iter().map(|file| file.size))?;
    match files.iter().find(|file| !file.mode.starts_with("100")) {
        Some(file) => Err(EntryError::NotAFile(excerpt(&file.path))),
        None => Ok(files),
    }
}

/// Removes `ID blob SIZE\nCONTENT\n` from the start of `output`.
fn take_content(output: &mut &[u8], file: ListedFile) -> Option<EntryFile> {
    let rest = output.strip_prefix(format!("{} blob {}\n", file.object_id, file.size).as_bytes())?;
    let (bytes, rest) = rest.split_at_checked(file.size)?;
    *output = rest.strip_prefix(b"\n")?;
    Some(EntryFile { is_executable: file.mode == "100755", ..EntryFile::new(&file.path, bytes) })
}

impl Listing {
    /// Parses the output of [`LIST_ARGUMENTS`], and checks the limits.
    pub fn parse(output: &[u8]) -> Result<Self, RepositoryError> {
        let records = || output.split(|byte| *byte == 0).filter(|record| !record.is_empty());
        if records().count() > FILES_MAX {
            return Err(RepositoryError::TooManyFiles(FILES_MAX));
        }
        let mut directories: BTreeMap<String, Vec<ListedFile>> = BTreeMap::new();
        for record in records() {
            let mut file = parse_record(record).ok_or(RepositoryError::Malformed)?;
            let Some((name, path)) = file.path.split_once('/').filter(|_| !is_skipped(&file.path)) else { continue };
            let (name, path) = (excerpt(name), path.to_owned());
            file.path = path;
            directories.entry(name).or_default().push(file);
        }
        directories.retain(|_, files| files.iter().any(|file| file.path == COMPOSE_FILE));
        match directories.len() {
            0 => return Err(RepositoryError::Empty),
            count if count > ENTRIES_MAX => return Err(RepositoryError::TooManyEntries(ENTRIES_MAX)),
            _ => {}
        }
        let checked = directories.into_iter().map(|(name, files)| (name.clone(), check_files(&name, files)));
        let listing = Listing(checked.collect());
        if listing.files().map(|file| file.size).sum::<usize>() > BYTES_MAX {
            return Err(RepositoryError::TooLarge(BYTES_MAX));
        }
        Ok(listing)
    }

    fn files(&self) -> impl Iterator<Item = &ListedFile> {
        self.0.iter().filter_map(|(_, files)| files.as_ref().ok()).flatten()
    }

    /// The standard input for [`READ_ARGUMENTS`].
    pub fn object_ids(&self) -> String {
        self.files().flat_map(|file| [file.object_id.as_str(), "\n"]).collect()
    }

    /// Parses the output of [`READ_ARGUMENTS`], and returns the entries by name. An invalid one affects no other.
    pub fn entries(self, mut output: &[u8]) -> Result<BTreeMap<String, Result<Entry, EntryError>>, RepositoryError> {
        let mut entries = BTreeMap::new();
        for (name, files) in self.0 {
            let entry = match files {
                Ok(files) => {
                    let files: Option<_> = files.into_iter().map(|file| take_content(&mut output, file)).collect();
                    Entry::parse(&name, files.ok_or(RepositoryError::Malformed)?)
                }
                Err(error) => Err(error),
            };
            entries.insert(name, entry);
        }
        Ok(entries)
    }
}
