//! File system access for the compose loader.
#![expect(clippy::disallowed_methods, reason = "reads files of the user, which no seam covers")]

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;

use smartnode_compose::Files;
use smartnode_compose::files::FileKind;

/// The file system of this host.
pub(crate) struct LocalFiles;

impl Files for LocalFiles {
    fn kind_of(&self, path: &str) -> Option<FileKind> {
        use io::ErrorKind::{InvalidFilename, InvalidInput, NotADirectory, NotFound};
        let kind = match std::fs::metadata(path) {
            Ok(meta) => meta.file_type(),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory | InvalidFilename | InvalidInput) => {
                return None;
            }
            // Reading the path then reports the error. A missing directory would be deployed as an empty volume.
            Err(_) => return Some(FileKind::File),
        };
        Some(match (kind.is_file(), kind.is_dir()) {
            (true, _) => FileKind::File,
            (_, true) => FileKind::Folder,
            _ => FileKind::Special,
        })
    }

    fn read(&self, path: &str, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![];
        File::open(path)?.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn is_executable(&self, path: &str) -> bool {
        std::fs::metadata(path).is_ok_and(|meta| meta.permissions().mode() & 0o111 != 0)
    }
}

pub(crate) fn is_empty_dir(folder: &str) -> bool {
    std::fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_path_is_not_missing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data").display().to_string();
        assert_eq!(LocalFiles.kind_of(&path), None);
        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert_eq!(LocalFiles.kind_of(&path), Some(FileKind::File));
        assert_ne!(LocalFiles.read(&path, 1).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
