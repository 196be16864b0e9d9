//! Helpers for the user's files: I/O error messages, a permission check and atomic writes.
#![expect(clippy::disallowed_methods, reason = "writes files of the user, which no seam covers")]

use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use smartnode_settings::error::{CliError, Exit};

/// Builds a `failed to VERB PATH` error with the matching exit code.
pub(crate) fn file_error(verb: &str, path: &Path, error: &io::Error) -> CliError {
    let exit = match error.kind() {
        io::ErrorKind::NotFound => Exit::NotFound,
        io::ErrorKind::PermissionDenied => Exit::Denied,
        _ => Exit::Failed,
    };
    CliError::new(exit, format!("failed to {verb} {}: {error}", path.display()))
}

/// Rejects a file that other users can access. `kind` names its content, such as `token`.
pub(crate) fn check_private(kind: &str, path: &Path, meta: &Metadata) -> Result<(), CliError> {
    if meta.is_file() && meta.mode() & 0o077 != 0 {
        let message = format!("{kind} file {} is accessible to other users", path.display());
        return Err(CliError::new(Exit::Denied, message).hint(format!("chmod 600 {}", path.display())));
    }
    Ok(())
}

/// A temporary file that is renamed when it is complete, and removed otherwise.
pub(crate) struct AtomicFile {
    path: PathBuf,
    target: PathBuf,
}

impl AtomicFile {
    /// Creates a temporary file that will be renamed to `target`.
    pub(crate) fn create(target: &Path, mode: u32) -> Result<(Self, File), CliError> {
        let mut path = target.to_owned().into_os_string();
        path.push(format!(".{}.tmp", std::process::id()));
        let guard = AtomicFile { path: path.into(), target: target.to_owned() };
        let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&guard.path);
        match file {
            Ok(file) => Ok((guard, file)),
            Err(error) => Err(file_error("write", target, &error)),
        }
    }

    /// Syncs the file to the disk, and renames it.
    pub(crate) fn commit(self, file: &File) -> Result<(), CliError> {
        let renamed = file.sync_all().and_then(|()| fs::rename(&self.path, &self.target));
        renamed.map_err(|error| file_error("write", &self.target, &error))
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        // A no-op after the rename.
        let _ = fs::remove_file(&self.path);
    }
}
