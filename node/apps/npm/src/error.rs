//! Installation errors. Each message includes its cause, since the build script prints only the top-level message.

use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    #[error("failed to access {}: {cause}", .path.display())]
    Io { path: PathBuf, cause: io::Error },
    #[error("invalid {}: expected lockfile version 3 with a version and an integrity hash for each package", .path.display())]
    Lockfile { path: PathBuf },
    #[error("failed to download {package} with npm:\n{stderr}")]
    Npm { package: String, stderr: String },
    #[error("failed to download {package}: {cause}")]
    Http { package: String, cause: Box<ureq::Error> },
    #[error("integrity check failed for {package}: expected {expected}, found {found}")]
    Integrity { package: String, expected: String, found: String },
}

pub(crate) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> InstallError + '_ {
    move |cause| InstallError::Io { path: path.to_owned(), cause }
}
