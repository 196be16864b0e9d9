//! Exit codes and errors of commands.

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use fabric::{Code, Refusal};
use smartnode_api_types::failure::{Class, FIELDS_HINT, Failure};

use crate::config::ConfigError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    Ok = 0,
    /// A failure without a more specific code.
    Failed = 1,
    /// The command line is wrong.
    Usage = 2,
    /// The named object does not exist.
    NotFound = 3,
    /// Not allowed.
    Denied = 4,
    /// The current state does not allow the operation.
    Conflict = 5,
    /// A response or an awaited state did not arrive in time.
    Timeout = 6,
    /// The daemon or the quorum cannot be reached.
    Unreachable = 7,
    /// The node's data is damaged or was written by a newer version. Used only under systemd, to prevent it from
    /// restarting the daemon.
    BadData = 8,
    /// The user interrupted the command. Shells use this code for SIGINT.
    Interrupted = 130,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

impl From<Class> for Exit {
    fn from(class: Class) -> Exit {
        match class.exit_code() {
            3 => Exit::NotFound,
            4 => Exit::Denied,
            5 => Exit::Conflict,
            6 => Exit::Timeout,
            7 => Exit::Unreachable,
            _ => Exit::Failed,
        }
    }
}

pub type Result<T, E = CliError> = std::result::Result<T, E>;

/// A command's user-facing error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CliError {
    pub exit: Exit,
    /// The message, including its chain of causes.
    pub cause: String,
    /// The next command to try.
    pub hint: Option<String>,
    pub is_disk_full: bool,
}

fn is_disk_full(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::StorageFull
}

impl CliError {
    /// An error without a hint.
    pub fn new(exit: Exit, cause: impl Into<String>) -> Self {
        CliError { exit, cause: cause.into(), hint: None, is_disk_full: false }
    }

    /// Builds an error from `error` and its sources, joined by colons.
    pub fn from_error(exit: Exit, error: &dyn std::error::Error) -> Self {
        let (mut cause, mut is_full) = (error.to_string(), false);
        let mut source = error.source();
        while let Some(inner) = source {
            is_full |= inner.downcast_ref::<io::Error>().is_some_and(is_disk_full);
            let message = inner.to_string();
            if !cause.ends_with(&message) {
                cause.push_str(": ");
                cause.push_str(&message);
            }
            source = inner.source();
        }
        CliError { is_disk_full: is_full, ..CliError::new(exit, cause) }
    }

    /// The error for a data directory that another daemon has locked.
    pub fn data_dir_in_use(data_dir: &Path) -> Self {
        CliError::new(Exit::Conflict, format!("data directory {} is in use by another daemon", data_dir.display()))
            .hint(format!("stop it (smartnode stop --data-dir {}), or choose another --data-dir", data_dir.display()))
    }

    /// A path in the data directory cannot be read or written.
    pub fn unusable_path(path: &Path, error: &io::Error) -> Self {
        let exit = if error.kind() == io::ErrorKind::PermissionDenied { Exit::Denied } else { Exit::Failed };
        let unusable = CliError::new(exit, format!("failed to access {}: {error}", path.display()));
        CliError { is_disk_full: is_disk_full(error), ..unusable }.hint("choose another directory: --data-dir PATH")
    }

    /// Adds the next command to try.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// The lines for stderr.
    pub fn render(&self, quiet: bool) -> String {
        crate::escape::plain(&match &self.hint {
            Some(hint) if !quiet => format!("error: {}\n\nhint: {hint}\n", self.cause),
            _ => format!("error: {}\n", self.cause),
        })
    }

    /// Prints the error to stderr.
    pub fn print(&self, quiet: bool) {
        // There is nowhere to report the error when stderr is closed.
        let _ = anstream::stderr().write_all(self.render(quiet).as_bytes());
    }
}

impl std::fmt::Display for CliError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.cause)
    }
}

impl std::error::Error for CliError {}

impl From<Failure> for CliError {
    fn from(failure: Failure) -> Self {
        // Drop `FIELDS_HINT`, which only makes sense to direct API users.
        let hint = match failure.refusal.code {
            Code::UnknownField => {
                Some("the node may be too old for this option; compare: smartnode node list".to_owned())
            }
            _ => failure.refusal.hint.filter(|hint| hint != FIELDS_HINT),
        };
        CliError { hint, ..CliError::new(failure.class.into(), failure.refusal.message) }
    }
}

impl From<Refusal> for CliError {
    fn from(refusal: Refusal) -> Self {
        Failure::from(refusal).into()
    }
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> Self {
        CliError::from_error(Exit::Usage, &error).hint("list all options: smartnode start --help")
    }
}

impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        let exit = if error.kind() == io::ErrorKind::PermissionDenied { Exit::Denied } else { Exit::Failed };
        CliError { is_disk_full: is_disk_full(&error), ..CliError::from_error(exit, &error) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_file::DataDirError;

    #[test]
    fn a_full_disk_is_noticed_behind_other_errors() {
        let failed = |kind: io::ErrorKind| DataDirError::Disk { what: "write", file: "cluster", source: kind.into() };
        assert!(CliError::from_error(Exit::Failed, &failed(io::ErrorKind::StorageFull)).is_disk_full);
        assert!(!CliError::from_error(Exit::Failed, &failed(io::ErrorKind::NotFound)).is_disk_full);
        assert!(CliError::from(io::Error::from(io::ErrorKind::StorageFull)).is_disk_full);
    }
}
