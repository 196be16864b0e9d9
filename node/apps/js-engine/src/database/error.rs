//! Database errors, worded as D1 words them.

use rusqlite::{ErrorCode, ffi};
use thiserror::Error;

use crate::limits::{RESULT_BYTES_MAX, RESULT_VALUE_BYTES};

/// SQLite's messages are passed on unchanged, since apps match on them.
#[derive(Debug, Error)]
pub enum DatabaseError {
    #[error("{}", message(.0))]
    Sqlite(rusqlite::Error),
    /// Also names SQLite's extended result code.
    #[error("{} (extended: {code})", message(.error))]
    Extended { error: rusqlite::Error, code: &'static str },
    #[error(
        "query result exceeds the limit of {} MiB or {} values; select fewer rows, for example with LIMIT",
        RESULT_BYTES_MAX >> 20,
        RESULT_BYTES_MAX / RESULT_VALUE_BYTES
    )]
    TooLarge,
    #[error("Wrong number of parameter bindings for SQL query: got {given}, expected {expected} parameters")]
    Parameters { given: usize, expected: usize },
    #[error("No SQL statements detected.")]
    Empty,
    /// A statement of a script failed. Lines start at 1.
    #[error("line {line}: {error}")]
    AtLine { line: usize, error: Box<DatabaseError> },
    #[error("the database is closed")]
    Closed,
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

pub(super) type Result<T> = std::result::Result<T, DatabaseError>;

impl From<rusqlite::Error> for DatabaseError {
    fn from(error: rusqlite::Error) -> Self {
        DatabaseError::Sqlite(error)
    }
}

impl DatabaseError {
    pub fn without_line(&self) -> &DatabaseError {
        match self {
            DatabaseError::AtLine { error, .. } => error,
            error => error,
        }
    }

    /// Whether a statement failed because its table, index or row exists.
    pub fn is_duplicate(&self) -> bool {
        let text = self.to_string();
        text.contains("already exists") || text.starts_with("UNIQUE constraint failed")
    }

    pub(super) fn with_extended_code(self) -> Self {
        match self {
            DatabaseError::AtLine { line, error } => {
                DatabaseError::AtLine { line, error: Box::new((*error).with_extended_code()) }
            }
            DatabaseError::Sqlite(error) => match extended_code_name(&error) {
                Some(code) => DatabaseError::Extended { error, code },
                None => DatabaseError::Sqlite(error),
            },
            error => error,
        }
    }
}

fn result_code(error: &rusqlite::Error) -> Option<&ffi::Error> {
    match error {
        rusqlite::Error::SqliteFailure(error, _) | rusqlite::Error::SqlInputError { error, .. } => Some(error),
        _ => None,
    }
}

/// The extended result codes that a statement can cause.
fn extended_code_name(error: &rusqlite::Error) -> Option<&'static str> {
    Some(match result_code(error)?.extended_code.get() {
        ffi::SQLITE_CONSTRAINT_CHECK => "SQLITE_CONSTRAINT_CHECK",
        ffi::SQLITE_CONSTRAINT_DATATYPE => "SQLITE_CONSTRAINT_DATATYPE",
        ffi::SQLITE_CONSTRAINT_FOREIGNKEY => "SQLITE_CONSTRAINT_FOREIGNKEY",
        ffi::SQLITE_CONSTRAINT_FUNCTION => "SQLITE_CONSTRAINT_FUNCTION",
        ffi::SQLITE_CONSTRAINT_NOTNULL => "SQLITE_CONSTRAINT_NOTNULL",
        ffi::SQLITE_CONSTRAINT_PINNED => "SQLITE_CONSTRAINT_PINNED",
        ffi::SQLITE_CONSTRAINT_PRIMARYKEY => "SQLITE_CONSTRAINT_PRIMARYKEY",
        ffi::SQLITE_CONSTRAINT_ROWID => "SQLITE_CONSTRAINT_ROWID",
        ffi::SQLITE_CONSTRAINT_TRIGGER => "SQLITE_CONSTRAINT_TRIGGER",
        ffi::SQLITE_CONSTRAINT_UNIQUE => "SQLITE_CONSTRAINT_UNIQUE",
        ffi::SQLITE_CONSTRAINT_VTAB => "SQLITE_CONSTRAINT_VTAB",
        ffi::SQLITE_CORRUPT_VTAB => "SQLITE_CORRUPT_VTAB",
        ffi::SQLITE_ERROR_MISSING_COLLSEQ => "SQLITE_ERROR_MISSING_COLLSEQ",
        _ => return None,
    })
}

/// The name of an error's SQLite result code, which D1 appends to its messages.
fn sqlite_code_name(error: &rusqlite::Error) -> Option<&'static str> {
    Some(match result_code(error)?.code {
        ErrorCode::ConstraintViolation => "SQLITE_CONSTRAINT",
        ErrorCode::DatabaseBusy => "SQLITE_BUSY",
        ErrorCode::DatabaseLocked => "SQLITE_LOCKED",
        ErrorCode::OutOfMemory => "SQLITE_NOMEM",
        ErrorCode::ReadOnly => "SQLITE_READONLY",
        ErrorCode::OperationInterrupted => "SQLITE_INTERRUPT",
        ErrorCode::SystemIoFailure => "SQLITE_IOERR",
        ErrorCode::DatabaseCorrupt => "SQLITE_CORRUPT",
        ErrorCode::DiskFull => "SQLITE_FULL",
        ErrorCode::TooBig => "SQLITE_TOOBIG",
        ErrorCode::TypeMismatch => "SQLITE_MISMATCH",
        ErrorCode::AuthorizationForStatementDenied => "SQLITE_AUTH",
        ErrorCode::ParameterOutOfRange => "SQLITE_RANGE",
        _ => "SQLITE_ERROR",
    })
}

fn message(error: &rusqlite::Error) -> String {
    let base = base_message(error);
    sqlite_code_name(error).map_or_else(|| base.clone(), |code| format!("{base}: {code}"))
}

fn base_message(error: &rusqlite::Error) -> String {
    match (error, error.sqlite_error_code()) {
        (rusqlite::Error::SqlInputError { msg, offset, .. }, _) => format!("{msg} at offset {offset}"),
        (_, Some(ErrorCode::OperationInterrupted)) => "query timed out".to_owned(),
        (_, Some(ErrorCode::AuthorizationForStatementDenied)) => {
            "not authorized (ATTACH, VACUUM and some PRAGMAs are disabled; use batch() instead of BEGIN or SAVEPOINT)"
                .to_owned()
        }
        _ => error.to_string(),
    }
}
