//! Why an entry or a whole repository is unusable. Untrusted names are quoted and escaped.

use smartnode_compose::ComposeError;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    #[error("invalid name: expected up to {0} lowercase letters, digits and hyphens, starting with a letter")]
    Name(usize),
    #[error("invalid path {0:?}: expected a short relative path of letters, digits and -._@+, with no part named HEAD")]
    Path(String),
    #[error("{0:?} is a symbolic link or a submodule: expected a regular file")]
    NotAFile(String),
    #[error("the entry has more than {0} files")]
    TooManyFiles(usize),
    #[error("the entry's files exceed {} KiB", .0 >> 10)]
    TooLarge(usize),
    #[error("the compose file refers to {0:?}, which is outside the entry")]
    Outside(String),
    /// The user's environment could point such a path outside the entry.
    #[error("{0:?} has a variable in a path: expected a literal path")]
    VariablePath(String),
    #[error("{0}")]
    Compose(Box<ComposeError>),
    /// The compose file is valid, but `up` would reject it or need more than the entry provides.
    #[error("{0}")]
    NotRunnable(String),
}

impl From<ComposeError> for EntryError {
    fn from(error: ComposeError) -> Self {
        EntryError::Compose(Box::new(error))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RepositoryError {
    #[error("the repository has more than {0} files")]
    TooManyFiles(usize),
    #[error("the repository has more than {0} entries")]
    TooManyEntries(usize),
    #[error("the repository's entries exceed {} MiB", .0 >> 20)]
    TooLarge(usize),
    #[error("the repository has no entries: expected files such as NAME/compose.yaml")]
    Empty,
    #[error("failed to parse the output of git")]
    Malformed,
}
