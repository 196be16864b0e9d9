//! Bounded file reads, directory listings and path arithmetic.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Component, Path, PathBuf};

use crate::error::{Error, Result, read_error};

/// Maximum number of directory entries that one listing visits.
pub(crate) const ENTRIES_MAX: usize = 200_000;

pub(crate) fn read(path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    let too_large = || Error::TooLarge { what: path.display().to_string(), bytes_max };
    let file = File::open(path).map_err(read_error(path))?;
    let size = file.metadata().map_err(read_error(path))?.len();
    if size > bytes_max {
        return Err(too_large());
    }
    let mut content = Vec::with_capacity(size as usize);
    file.take(bytes_max + 1).read_to_end(&mut content).map_err(read_error(path))?;
    if content.len() as u64 > bytes_max { Err(too_large()) } else { Ok(content) }
}

pub(crate) fn read_text(path: &Path, bytes_max: u64) -> Result<String> {
    let bytes = read(path, bytes_max)?;
    smartnode_text::decode_allowing_nul(&bytes).map_err(|error| Error::NotText { path: path.to_owned(), error })
}

/// Reads a file with line comments. If its lines end with a carriage return alone, the first comment would hide the rest.
pub(crate) fn read_lines(path: &Path, bytes_max: u64) -> Result<String> {
    read_text(path, bytes_max).map(|text| if text.contains('\n') { text } else { text.replace('\r', "\n") })
}

/// Finds a file by name, ignoring case as macOS and Windows do. A broken link is found too, so that reading it fails.
pub(crate) fn find(directory: &Path, name: &str) -> Option<PathBuf> {
    let is_file = |path: &PathBuf| path.symlink_metadata().is_ok() && !path.is_dir();
    let has_name = |path: &PathBuf| path.file_name().is_some_and(|found| found.eq_ignore_ascii_case(name));
    let exact = Some(directory.join(name)).filter(is_file);
    exact.or_else(|| entries(directory).ok()?.into_iter().filter(has_name).find(is_file))
}

/// The entries of a directory, sorted by name.
pub(crate) fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory).map_err(read_error(directory))? {
        paths.push(entry.map_err(read_error(directory))?.path());
    }
    paths.sort();
    Ok(paths)
}

/// Whether a path names a hidden entry or the directory of installed packages.
pub(crate) fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".") || name == "node_modules")
}

/// The files below a directory, except those in or at a skipped path. Links to directories are not followed.
pub(crate) fn list(directory: &Path, is_skipped: &dyn Fn(&Path) -> bool) -> Result<Vec<PathBuf>> {
    let (mut pending, mut files, mut visited) = (vec![directory.to_owned()], Vec::new(), 0);
    while let Some(directory) = pending.pop() {
        for path in entries(&directory)?.into_iter().filter(|path| !is_skipped(path)) {
            visited += 1;
            if visited > ENTRIES_MAX {
                return Err(Error::TooMany { what: "files and directories", max: ENTRIES_MAX });
            }
            if path.is_file() {
                files.push(path);
            } else if path.is_dir() && !path.is_symlink() {
                pending.push(path);
            }
        }
    }
    Ok(files)
}

/// Joins a configured path, which may have been written on Windows, and removes `.` and `..`.
pub(crate) fn join(base: &Path, path: &str) -> PathBuf {
    let mut joined = PathBuf::new();
    for component in base.join(path.replace('\\', "/")).components() {
        if component == Component::ParentDir {
            joined.pop();
        } else {
            joined.push(component);
        }
    }
    joined
}

/// The path from a directory to a file. Both must be absolute and normalized.
pub(crate) fn relative(directory: &Path, path: &Path) -> String {
    let shared = directory.components().zip(path.components()).take_while(|(a, b)| a == b).count();
    let rest: PathBuf = path.components().skip(shared).collect();
    format!("{}{}", "../".repeat(directory.components().count() - shared), rest.display())
}
