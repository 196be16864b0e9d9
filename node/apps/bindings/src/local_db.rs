//! A SQLite database on the app's volume, for the records of buckets and queues.
//!
//! Even a deletion needs disk space, for the write-ahead log. A reserve file holds that space: it is deleted when the disk
//! is full, and nothing new is stored until it has been written again.
#![expect(clippy::disallowed_methods, reason = "runs in the app's process, which is not simulated")]

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use data_encoding::HEXLOWER;
use ring::rand::{SecureRandom, SystemRandom};
use rusqlite::{Connection, ErrorCode, ffi};
use tokio::sync::Mutex;

const RESERVE_BYTES: u64 = 4 << 20;
/// Unused pages that stay in the file for reuse.
const FREE_PAGES_MAX: i64 = 256;
/// Every commit is synced. The log is kept well below the size of the reserve.
const SETTINGS: &str = "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
    PRAGMA wal_autocheckpoint = 256; PRAGMA journal_size_limit = 2097152; PRAGMA temp_store = MEMORY;";

#[derive(Debug, thiserror::Error)]
pub(crate) enum DiskError {
    #[error("the app's volume is full; delete data or enlarge the volume")]
    Full,
    #[error("failed to access the app's volume: {0}")]
    Io(io::Error),
    #[error("failed to access the app's volume: {0}")]
    Sqlite(rusqlite::Error),
}

impl From<io::Error> for DiskError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => DiskError::Full,
            _ => DiskError::Io(error),
        }
    }
}

impl From<rusqlite::Error> for DiskError {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error() {
            Some(cause) if cause.code == ErrorCode::DiskFull => DiskError::Full,
            Some(cause) if cause.extended_code.get() == ffi::SQLITE_IOERR_SHMSIZE => DiskError::Full,
            _ => DiskError::Sqlite(error),
        }
    }
}

/// A handle to a database, which is created or opened on first use.
#[derive(Clone)]
pub(crate) struct LocalDb(Arc<Mutex<State>>);

struct State {
    directory: PathBuf,
    schema: &'static str,
    connection: Option<Connection>,
}

impl State {
    fn connect(&mut self) -> Result<&mut Connection, DiskError> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                create_directory(&self.directory)?;
                let connection = Connection::open(self.directory.join("index.sqlite"))?;
                let is_new = connection.query_row("PRAGMA page_count", [], |row| row.get::<_, i64>(0))? == 0;
                if is_new {
                    connection.execute_batch("PRAGMA auto_vacuum = INCREMENTAL")?;
                }
                connection.execute_batch(SETTINGS)?;
                connection.execute_batch(&format!("BEGIN; {} COMMIT;", self.schema))?;
                connection
            }
        };
        Ok(self.connection.insert(connection))
    }

    fn reserve_path(&self) -> PathBuf {
        self.directory.join("reserve")
    }

    fn restore_reserve(&self) -> io::Result<()> {
        let path = self.reserve_path();
        if fs::metadata(&path).is_ok_and(|file| file.len() == RESERVE_BYTES) {
            return Ok(());
        }
        let written = io::copy(&mut io::repeat(0).take(RESERVE_BYTES), &mut File::create(&path)?);
        written.map(drop).inspect_err(|_| drop(fs::remove_file(&path)))
    }
}

impl LocalDb {
    /// `schema` runs at each start, so its statements must be idempotent.
    pub(crate) fn new(directory: PathBuf, schema: &'static str) -> Self {
        LocalDb(Arc::new(Mutex::new(State { directory, schema, connection: None })))
    }

    /// Runs work that reads, updates or deletes. On a full disk, it runs again with the space of the reserve.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        mut work: impl FnMut(&mut Connection) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        let mut state = self.0.clone().lock_owned().await;
        blocking(move || match state.connect().and_then(&mut work) {
            Err(DiskError::Full) => {
                remove_file(&state.reserve_path())?;
                let connection = state.connect()?;
                // Lets the next commit overwrite the log instead of extending it.
                let _ = connection.execute_batch("PRAGMA wal_checkpoint(RESTART)");
                work(connection)
            }
            result => result,
        })
        .await
    }

    /// Returns unused pages to the file system, in steps that fit in the reserve.
    pub(crate) async fn shrink(&self) -> Result<(), DiskError> {
        let step = |connection: &mut Connection| {
            let free_pages = || connection.query_row("PRAGMA freelist_count", [], |row| row.get::<_, i64>(0));
            let before = free_pages()?;
            if before <= FREE_PAGES_MAX {
                return Ok(false);
            }
            connection.pragma(None, "incremental_vacuum", 256, |_| Ok(()))?;
            Ok(free_pages()? < before)
        };
        while self.run(step).await? {}
        Ok(())
    }

    /// Runs work that adds data.
    pub(crate) async fn store<T: Send + 'static, E: From<DiskError> + Send + 'static>(
        &self,
        work: impl FnOnce(&mut Connection) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        let mut state = self.0.clone().lock_owned().await;
        blocking(move || {
            state.connect()?;
            state.restore_reserve().map_err(DiskError::from)?;
            work(state.connect()?)
        })
        .await
    }
}

/// Runs file system calls on another thread. They finish even if the caller is cancelled.
pub(crate) async fn blocking<T: Send + 'static, E: From<DiskError> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    tokio::task::spawn_blocking(work).await.map_err(|error| DiskError::Io(io::Error::other(error)))?
}

pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Creates a directory durably, unless it exists.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(path)?;
    sync_directory(&path.join(".."))
}

/// Removes a file, unless it is absent.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

pub(crate) fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

/// 128 random bits in hexadecimal.
pub(crate) fn random_id() -> Result<String, DiskError> {
    let mut bytes = [0; 16];
    SystemRandom::new().fill(&mut bytes).map_err(|_| io::Error::other("no random numbers are available"))?;
    Ok(HEXLOWER.encode(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn full_disk_releases_the_reserve_until_the_next_store() {
        let directory = tempfile::tempdir().unwrap();
        let (database, reserve) = (LocalDb::new(directory.path().to_owned(), ""), directory.path().join("reserve"));
        database.store(|_| Ok::<_, DiskError>(())).await.unwrap();
        let path = reserve.clone();
        database.run(move |_| if path.exists() { Err(DiskError::Full) } else { Ok(()) }).await.unwrap();
        assert!(!reserve.exists());
        database.store(|_| Ok::<_, DiskError>(())).await.unwrap();
        assert_eq!(fs::metadata(reserve).unwrap().len(), RESERVE_BYTES);
    }

    #[tokio::test]
    async fn shrink_releases_the_pages_of_deleted_rows() {
        let directory = tempfile::tempdir().unwrap();
        let database = LocalDb::new(directory.path().to_owned(), "CREATE TABLE t (b);");
        let churn = "INSERT INTO t VALUES (zeroblob(4000000)); DELETE FROM t;";
        database.run(|connection| Ok(connection.execute_batch(churn)?)).await.unwrap();
        database.shrink().await.unwrap();
        let pages = database.run(|connection| Ok(connection.query_row("PRAGMA page_count", [], |row| row.get(0))?));
        assert!((1..FREE_PAGES_MAX + 9).contains(&pages.await.unwrap()));
    }
}
