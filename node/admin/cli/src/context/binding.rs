//! Binds a directory tree to a context. The file holds only a context's name, so a cloned repository cannot send the
//! user's token to another address.
#![expect(clippy::disallowed_methods, reason = "handles files of the user, which no seam covers")]

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use smartnode_settings::config::text;
use smartnode_settings::error::{CliError, Exit, Result};

use crate::files::{AtomicFile, file_error};

const BINDING_FILE: &str = ".smartnode-context";
const FILE_BYTES_MAX: u64 = 4096;
const STICKY_BIT: u32 = 0o1000;

/// The nearest binding file in `start` or a parent. Skips other users' files in shared directories such as `/tmp`.
pub(crate) fn find(start: &Path) -> Option<PathBuf> {
    let start = fs::canonicalize(start).ok()?;
    start.ancestors().find_map(|directory| {
        let path = directory.join(BINDING_FILE);
        let is_own = fs::symlink_metadata(&path).ok()?.uid() == nix::unistd::geteuid().as_raw();
        (is_own || fs::metadata(directory).ok()?.mode() & STICKY_BIT == 0).then_some(path)
    })
}

/// Reads the context name. Errors do not quote the file, which may be a link to a secret.
pub(crate) fn read(path: &Path) -> Result<String> {
    let invalid = |cause: &str| {
        CliError::new(Exit::Usage, format!("invalid context binding {}: {cause}", path.display()))
            .hint("delete the file, or replace it from its directory: smartnode context bind NAME")
    };
    if !path.is_file() {
        return Err(invalid("not a regular file"));
    }
    let content = text::read(path, FILE_BYTES_MAX).map_err(|error| invalid(&error.to_string()))?;
    let mut lines = content.split(['\r', '\n']).map(str::trim).filter(|it| !it.is_empty() && !it.starts_with('#'));
    match (lines.next(), lines.next()) {
        (Some(name), None) if super::saved::is_valid_name(name) && !fabric::contains_token(name) => Ok(name.to_owned()),
        _ => Err(invalid("expected one line with the name of a context")),
    }
}

/// Binds `directory`, and returns the path of the file.
pub(crate) fn write(directory: &Path, name: &str) -> Result<PathBuf> {
    let path = directory.join(BINDING_FILE);
    let (atomic_file, mut file) = AtomicFile::create(&path, 0o644)?;
    writeln!(file, "{name}").map_err(|error| file_error("write", &path, &error))?;
    atomic_file.commit(&file)?;
    Ok(path)
}

/// Removes the binding of `directory` itself. A parent's binding may protect other projects, so it stays.
pub(crate) fn remove(directory: &Path) -> Result<()> {
    let path = directory.join(BINDING_FILE);
    if fs::symlink_metadata(&path).is_ok() {
        return fs::remove_file(&path).map_err(|error| file_error("remove", &path, &error));
    }
    let hint = match find(directory) {
        Some(inherited) => format!("run the command in the directory that contains {}", inherited.display()),
        None => "smartnode context list".to_owned(),
    };
    Err(CliError::new(Exit::NotFound, format!("{} not found", path.display())).hint(hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_binding_applies_to_subdirectories() {
        let root = tempfile::tempdir().unwrap();
        let inner = root.path().join("a/b");
        fs::create_dir_all(&inner).unwrap();
        let bound = || read(&find(&inner).unwrap()).unwrap();
        write(root.path(), "production").unwrap();
        write(&inner, "staging").unwrap();
        assert_eq!(bound(), "staging");
        remove(&inner).unwrap();
        assert_eq!(remove(&inner).unwrap_err().exit, Exit::NotFound);
        assert_eq!(bound(), "production");
    }

    #[test]
    fn file_holds_exactly_one_name() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join(BINDING_FILE);
        for content in ["lab", "\u{feff}lab\r\n", "# shop\r\n\r\n lab \r"] {
            fs::write(&path, content).unwrap();
            assert_eq!(read(&path).unwrap(), "lab", "{content:?}");
        }
        let oversized = format!("lab{}", "\n".repeat(FILE_BYTES_MAX as usize));
        for content in ["", "a\nb", "../lab", "https://n1", "l\0a\0b\0", oversized.as_str()] {
            fs::write(&path, content).unwrap();
            assert_eq!(read(&path).unwrap_err().exit, Exit::Usage, "{content:?}");
        }
        assert!(read(root.path()).is_err());
    }
}
