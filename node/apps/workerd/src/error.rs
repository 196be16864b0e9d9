//! Why an app fails to start or to run.

use std::io;
use std::path::{Path, PathBuf};

use smartnode_js_engine::database::MigrationError;
use smartnode_js_engine::program::{ProgramError, SyntaxError};
use thiserror::Error;

#[derive(Debug, Error)]
pub enum Error {
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    #[error("failed to access {}", .path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("failed to listen on {address}")]
    Listen { address: String, source: io::Error },
    #[error("failed to run {}", .binary.display())]
    Spawn { binary: PathBuf, source: io::Error },
    #[error("the app needs workerd, which is not installed")]
    NoEngine,
    #[error("the app stores data in D1, R2, queues or Durable Objects, but has no data directory")]
    NoDataDirectory,
    #[error("the data in {} is in use by another instance of the app", .0.display())]
    DataInUse(PathBuf),
    #[error("binding {binding} refers to module {module:?}, which is missing or has an unsupported type")]
    MissingModule { binding: String, module: String },
    #[error("the D1 binding {0} requires a module with `export default`, but the app uses addEventListener")]
    DatabaseInServiceWorker(String),
    #[error("invalid connection string in {secret}: {problem}")]
    ConnectionString { secret: String, problem: smartnode_bindings::hyperdrive::UrlError },
    /// A database, bucket or queue failed to open or to migrate.
    #[error(transparent)]
    Storage(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("the scheduled handler failed: {0}")]
    Scheduled(EventError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum StartError {
    #[error("compatibility_date {requested} is newer than this workerd supports; its newest date is {supported}")]
    DateTooNew { requested: String, supported: String },
    #[error("the main module does not export the Durable Object class {0}")]
    MissingClass(String),
    #[error(
        "workerd needs a kernel with 48-bit virtual addresses (CONFIG_ARM64_VA_BITS=48) and no address space limit; \
         Raspberry Pi OS often has 39 bits"
    )]
    AddressSpace,
    #[error("the app failed to start: {0}")]
    InvalidExport(String),
    /// Top-level code threw an exception.
    #[error("the app failed to start: {0}")]
    Exception(String),
    #[error("the app failed to start: {0}")]
    Other(String),
}

#[derive(Debug, Error)]
pub enum EventError {
    #[error("workerd is not running")]
    NotRunning,
    #[error("workerd stopped before the handler finished")]
    Interrupted,
    #[error("the handler did not finish within {minutes} min")]
    Timeout { minutes: u64 },
    #[error("it threw an exception or does not exist")]
    Failed,
}

impl Error {
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self + '_ {
        move |source| Error::File { path: path.to_owned(), source }
    }

    pub(crate) fn storage(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Error::Storage(Box::new(error))
    }

    /// Advice on how to fix the error.
    pub fn hint(&self) -> Option<&'static str> {
        match self {
            Error::Start(StartError::DateTooNew { .. }) => {
                Some("set an earlier compatibility_date, or install a newer engine with `smartnode app engine install`")
            }
            Error::Start(StartError::MissingClass(_)) => {
                Some("export the class, or correct class_name under durable_objects in the wrangler file")
            }
            Error::Start(StartError::InvalidExport(_)) => {
                Some("export only handlers and classes from the main module; move other values to another module")
            }
            Error::Storage(error) if matches!(error.downcast_ref(), Some(MigrationError::Failed { .. })) => {
                Some("fix the migration, or pass --skip-migrations and run the SQL with `smartnode app db exec`")
            }
            Error::NoDataDirectory => Some("deploy the app again, so that it gets a volume"),
            _ => None,
        }
    }
}
