//! SQLite databases with the behaviour of Cloudflare's D1, for both engines and for `app db`.
//!
//! Each database runs on its own thread, so that a slow statement does not block the app. A process has a single
//! connection. `app db` opens the file from a second process, and SQLite's file locks serialize the two writers.
#![expect(clippy::disallowed_methods, reason = "runs in the app's process, which is not simulated")]

mod connection;
mod dump;
mod error;
mod import;
#[cfg(test)]
mod import_tests;
mod limit_clause;
mod math;
mod migrations;
mod rules;
mod set;
mod shell_dump;
mod splitter;
#[cfg(test)]
mod tests;
mod value;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::json;
use tokio::sync::oneshot;

use self::connection::{OpenDatabase, elapsed_ms};
pub use self::dump::{DumpError, dump};
pub use self::error::DatabaseError;
use self::error::Result;
pub use self::import::{ImportError, ImportOptions, import};
pub use self::migrations::{MigrationError, MigrationFile, MigrationReport, Migrations, migrations_table};
pub use self::set::{DEFAULT_BINDING, Databases, declared_databases, file_name};
pub use self::splitter::SplitError;
pub use self::value::{Meta, SqlValue, Statement, StatementResult};
use crate::compatibility;
use crate::limits::{QUERY_TIMEOUT, SCRIPT_TIMEOUT};

/// A handle to a database and its thread.
#[derive(Debug, Clone)]
pub struct Database {
    jobs: Sender<Job>,
}

type Job = Box<dyn FnOnce(Result<&OpenDatabase>) + Send>;

/// A request from `web/database.js`.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum LibraryRequest {
    Query(Vec<Statement>),
    Exec(String),
}

impl Database {
    /// Opens the database at `path`. The file is created on the first request.
    ///
    /// # Errors
    /// If the directory cannot be read, or the thread cannot be spawned.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        Database::with_timeout(path, QUERY_TIMEOUT)
    }

    fn with_timeout(path: PathBuf, timeout: Duration) -> io::Result<Self> {
        let follows_miniflare = compatibility::is_marked(path.parent().unwrap_or(Path::new("")))?;
        let (jobs, receiver) = channel();
        let run = move || serve(&path, timeout, follows_miniflare, &receiver);
        thread::Builder::new().name("database".to_owned()).spawn(run)?;
        Ok(Database { jobs })
    }

    /// Queues `work` at once, so that calls run in order. If the caller drops the future first, the work is skipped.
    fn submit<T: Send + 'static, F: FnOnce(&OpenDatabase) -> Result<T> + Send + 'static>(
        &self,
        work: F,
    ) -> impl Future<Output = Result<T>> + use<T, F> {
        let (reply, receiver) = oneshot::channel();
        // If the thread has exited, `reply` is dropped here, which closes the receiver.
        let _ = self.jobs.send(Box::new(move |database| {
            if !reply.is_closed() {
                let _ = reply.send(database.and_then(|database| match work(database) {
                    Err(error) if database.follows_miniflare => Err(error.with_extended_code()),
                    result => result,
                }));
            }
        }));
        async { receiver.await.unwrap_or(Err(DatabaseError::Closed)) }
    }

    /// Runs statements in one transaction.
    pub async fn query(&self, statements: Vec<Statement>) -> Result<Vec<StatementResult>> {
        self.submit(move |database| database.query(statements)).await
    }

    /// Runs each statement of `sql` in its own transaction, and stops at the first error. Returns their number.
    pub async fn exec(&self, sql: String) -> Result<usize> {
        self.submit(move |database| database.exec(&sql)).await
    }

    /// Runs an operator's script in one transaction, which a dry run rolls back.
    pub async fn run_script(&self, sql: String, is_dry_run: bool) -> Result<Vec<StatementResult>> {
        self.submit(move |database| {
            database.set_deadline(SCRIPT_TIMEOUT);
            database.transaction(!is_dry_run, || database.script_with_results(&sql))
        })
        .await
    }

    /// Applies the migrations that the database has not recorded yet.
    pub async fn migrate(&self, migrations: Migrations) -> std::result::Result<MigrationReport, MigrationError> {
        let binding = migrations.binding.clone();
        let result = self.submit(move |database| Ok(migrations.apply(database))).await;
        result.map_err(|error| MigrationError::Database { binding, error })?
    }

    /// Queues a JSON request of the JavaScript library. The response is JSON too.
    pub(crate) fn request(&self, request: String) -> impl Future<Output = String> + use<> {
        let pending = self.submit(move |database| {
            let start = Instant::now();
            Ok(match serde_json::from_str(&request)? {
                LibraryRequest::Query(statements) => serde_json::to_string(&database.query(statements)?)?,
                LibraryRequest::Exec(sql) => {
                    json!({ "count": database.exec(&sql)?, "duration": elapsed_ms(start) }).to_string()
                }
            })
        });
        async { pending.await.unwrap_or_else(|error| json!({ "error": error.without_line().to_string() }).to_string()) }
    }
}

/// Runs jobs sequentially until all handles are dropped.
fn serve(path: &Path, timeout: Duration, follows_miniflare: bool, jobs: &Receiver<Job>) {
    let mut cached = None;
    while let Ok(job) = jobs.recv() {
        match cached.take().map_or_else(|| OpenDatabase::open(path, follows_miniflare), Ok) {
            Ok(database) => {
                database.set_deadline(timeout);
                job(Ok(&database));
                // A connection that cannot be reset is opened again.
                cached = database.reset().is_ok().then_some(database);
            }
            Err(error) => job(Err(error.into())),
        }
    }
}
