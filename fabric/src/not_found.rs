//! File operations for which a missing file is not an error.

use std::io;

/// Turns a `NotFound` error into `None`.
pub fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Turns a `NotFound` error into success.
pub fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    if_found(result).map(drop)
}
