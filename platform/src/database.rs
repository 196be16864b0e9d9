//! `env.DB`: a SQLite database, in the shape of Cloudflare's D1.
//!
//! The database runs on its own thread, so that a slow statement blocks no engine, and has a single connection, so that
//! there is one writer. The library in `web/database.js` sends its questions as JSON and gets JSON back.
#![expect(clippy::disallowed_methods, reason = "runs and times a tenant's statements in a process of its own")]

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Batch, Connection, ErrorCode, OpenFlags, params_from_iter};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use thiserror::Error;
use tokio::sync::oneshot;

use crate::limits::{FOUND_BYTES_MAX, ROW_BYTES_MAX, STATEMENTS_TIMEOUT};

/// Pragmas that apps may use. Others would change how the file is written, or what the next request sees.
const PRAGMAS: [&str; 14] = [
    "data_version",
    "defer_foreign_keys",
    "foreign_key_check",
    "foreign_key_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "optimize",
    "page_count",
    "page_size",
    "quick_check",
    "table_info",
    "table_list",
    "table_xinfo",
];
/// SQLite instructions between two checks of the time-out.
const INSTRUCTIONS: i32 = 10_000;

/// A handle to a database and its thread.
#[derive(Debug, Clone)]
pub struct Database {
    questions: Sender<Question>,
}

struct Question {
    ask: String,
    answer: oneshot::Sender<String>,
}

impl Database {
    /// Opens the database in this file. The file is created at the first question.
    ///
    /// # Errors
    /// When the host refuses another thread.
    pub fn at(path: PathBuf) -> io::Result<Self> {
        Database::with_timeout(path, STATEMENTS_TIMEOUT)
    }

    fn with_timeout(path: PathBuf, timeout: Duration) -> io::Result<Self> {
        let (questions, asked) = channel();
        thread::Builder::new().name("database".to_owned()).spawn(move || serve(&path, timeout, &asked))?;
        Ok(Database { questions })
    }

    /// Sends a question. A caller that no longer needs the answer drops the receiver, and the question is then skipped.
    pub(crate) fn ask(&self, ask: String) -> oneshot::Receiver<String> {
        let (answer, answered) = oneshot::channel();
        // If the thread has ended, the sender of the answer is dropped here, and the receiver notices that.
        let _ = self.questions.send(Question { ask, answer });
        answered
    }
}

/// Answers questions one after the other, until all handles are dropped.
fn serve(path: &Path, timeout: Duration, questions: &Receiver<Question>) {
    let mut open = None;
    while let Ok(Question { ask, answer }) = questions.recv() {
        if answer.is_closed() {
            continue;
        }
        let told = match open.take().map_or_else(|| Writer::open(path, timeout), Ok) {
            Ok(writer) => {
                let told = writer.answer(&ask);
                open = Some(writer);
                told
            }
            Err(error) => Err(error.into()),
        };
        let _ = answer.send(told.unwrap_or_else(|error| json!({ "error": error.to_string() }).to_string()));
    }
}

/// The reason why a question failed. Messages of SQLite are passed on unchanged, since apps look for them.
#[derive(Debug, Error)]
enum DatabaseError {
    #[error("{}", words(.0))]
    Sqlite(#[from] rusqlite::Error),
    #[error("the result takes more than {} MiB: ask for less, for example with LIMIT", FOUND_BYTES_MAX >> 20)]
    Large,
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

type Result<T> = std::result::Result<T, DatabaseError>;

/// The name of SQLite's code for an error, with which D1 ends its messages.
fn code(error: &rusqlite::Error) -> Option<&'static str> {
    let error = match error {
        rusqlite::Error::SqliteFailure(error, _) | rusqlite::Error::SqlInputError { error, .. } => error,
        _ => return None,
    };
    Some(match error.code {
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

fn words(error: &rusqlite::Error) -> String {
    let words = plain_words(error);
    code(error).map_or_else(|| words.clone(), |code| format!("{words}: {code}"))
}

fn plain_words(error: &rusqlite::Error) -> String {
    match (error, error.sqlite_error_code()) {
        (rusqlite::Error::SqlInputError { msg, offset, .. }, _) => format!("{msg} at offset {offset}"),
        (_, Some(ErrorCode::OperationInterrupted)) => "the statements have taken too long, and were ended".to_owned(),
        (_, Some(ErrorCode::AuthorizationForStatementDenied)) => {
            "not authorized: there is batch() instead of BEGIN and SAVEPOINT, and no ATTACH, VACUUM or PRAGMA of this kind"
                .to_owned()
        }
        _ => error.to_string(),
    }
}

/// State that the callbacks of SQLite read: the time-out, and whose statement is running.
struct Watch {
    begun: Instant,
    /// End of the present question's time, in milliseconds since `begun`.
    end_ms: AtomicU64,
    /// The running statement was issued by this module, not by the app.
    is_ours: AtomicBool,
}

impl Watch {
    fn now_ms(&self) -> u64 {
        self.begun.elapsed().as_millis() as u64
    }
}

/// Decides whether a statement may do something. Only this module opens transactions: one that an app left open would
/// block other requests.
fn judge(action: AuthAction<'_>, is_ours: bool) -> Authorization {
    match action {
        AuthAction::Transaction { .. } if is_ours => Authorization::Allow,
        AuthAction::Transaction { .. }
        | AuthAction::Savepoint { .. }
        | AuthAction::Attach { .. }
        | AuthAction::Detach { .. }
        | AuthAction::Unknown { .. } => Authorization::Deny,
        // Migrations turn foreign keys off and on. Workers ignore that, too.
        AuthAction::Pragma { pragma_name, .. } if pragma_name.eq_ignore_ascii_case("foreign_keys") => {
            Authorization::Ignore
        }
        AuthAction::Pragma { pragma_name, .. } => {
            let is_known = PRAGMAS.iter().any(|known| known.eq_ignore_ascii_case(pragma_name));
            if is_known { Authorization::Allow } else { Authorization::Deny }
        }
        _ => Authorization::Allow,
    }
}

/// A question from the library.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Ask {
    /// Statements with their values. Several of them form one transaction.
    Query(Vec<Prepared>),
    /// Any number of statements in one text.
    Exec(String),
}

#[derive(Deserialize)]
struct Prepared {
    sql: String,
    values: Vec<Json>,
}

/// The result of a statement.
#[derive(Serialize)]
struct Found {
    columns: Vec<String>,
    rows: Vec<Vec<Json>>,
    meta: Meta,
}

#[derive(Serialize)]
struct Meta {
    /// Milliseconds.
    duration: f64,
    changes: u64,
    last_row_id: i64,
    changed_db: bool,
}

/// Converts a JSON value for SQLite. Bytes are an object with their base64, in both directions.
fn value(json: Json) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(is) => Value::Integer(is.into()),
        Json::Number(number) => match number.as_i64() {
            Some(integer) => Value::Integer(integer),
            None => Value::Real(number.as_f64().unwrap_or_default()),
        },
        Json::String(text) => Value::Text(text),
        other => {
            Value::Blob(other["base64"].as_str().and_then(|bytes| STANDARD.decode(bytes).ok()).unwrap_or_default())
        }
    }
}

/// The reverse of [`value`], with the memory that the value takes.
fn found(value: ValueRef<'_>) -> (Json, usize) {
    let (json, more) = match value {
        ValueRef::Null => (Json::Null, 0),
        ValueRef::Integer(number) => (number.into(), 0),
        ValueRef::Real(number) => (number.into(), 0),
        ValueRef::Text(text) => (String::from_utf8_lossy(text).into(), text.len()),
        ValueRef::Blob(bytes) => (json!({ "base64": STANDARD.encode(bytes) }), 2 * bytes.len()),
    };
    (json, size_of::<Json>() + more)
}

fn millis(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1000.0
}

/// The open database.
struct Writer {
    connection: Connection,
    watch: Arc<Watch>,
    timeout: Duration,
}

impl Writer {
    fn open(path: &Path, timeout: Duration) -> rusqlite::Result<Self> {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE;
        let mut connection = Connection::open_with_flags(path, flags | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
        // An answered write is on the disk, and survives a power cut.
        connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;")?;
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, ROW_BYTES_MAX)?;
        let watch = Watch { begun: Instant::now(), end_ms: AtomicU64::new(0), is_ours: AtomicBool::new(false) };
        let watch = Arc::new(watch);
        let known = watch.clone();
        let authorizer = move |asked: AuthContext<'_>| judge(asked.action, known.is_ours.load(Ordering::Relaxed));
        connection.authorizer(Some(authorizer))?;
        let known = watch.clone();
        let is_over = move || known.now_ms() >= known.end_ms.load(Ordering::Relaxed);
        connection.progress_handler(INSTRUCTIONS, Some(is_over))?;
        Ok(Writer { connection, watch, timeout })
    }

    fn answer(&self, ask: &str) -> Result<String> {
        let (ask, begun): (Ask, Instant) = (serde_json::from_str(ask)?, Instant::now());
        self.watch.end_ms.store(self.watch.now_ms() + self.timeout.as_millis() as u64, Ordering::Relaxed);
        let answer = match ask {
            Ask::Query(statements) => serde_json::to_string(&self.query(statements)?)?,
            Ask::Exec(text) => json!({ "count": self.exec(&text)?, "duration": millis(begun) }).to_string(),
        };
        Ok(answer)
    }

    /// Begins or ends a transaction.
    fn transact(&self, statement: &str) -> rusqlite::Result<()> {
        self.watch.is_ours.store(true, Ordering::Relaxed);
        let done = self.connection.execute_batch(statement);
        self.watch.is_ours.store(false, Ordering::Relaxed);
        done
    }

    fn query(&self, statements: Vec<Prepared>) -> Result<Vec<Found>> {
        // A single statement is a transaction by itself.
        let are_many = statements.len() > 1;
        if are_many {
            self.transact("BEGIN IMMEDIATE")?;
        }
        let mut room = FOUND_BYTES_MAX;
        let done = statements.into_iter().map(|statement| self.run(statement, &mut room)).collect::<Result<Vec<_>>>();
        let done = match done {
            Ok(found) if are_many => self.transact("COMMIT").map(|()| found).map_err(DatabaseError::from),
            done => done,
        };
        // Some errors end the transaction by themselves.
        if done.is_err() && !self.connection.is_autocommit() {
            self.transact("ROLLBACK")?;
        }
        done
    }

    fn run(&self, Prepared { sql, values }: Prepared, room: &mut usize) -> Result<Found> {
        let (begun, before) = (Instant::now(), self.connection.total_changes());
        let mut statement = self.connection.prepare(&sql)?;
        let columns: Vec<String> = statement.column_names().map(str::to_owned).collect();
        let changed_db = !statement.readonly();
        let mut found_rows = Vec::new();
        let mut rows = statement.query(params_from_iter(values.into_iter().map(value)))?;
        while let Some(row) = rows.next()? {
            let mut found_row = Vec::with_capacity(columns.len());
            for at in 0..columns.len() {
                let (json, bytes) = found(row.get_ref(at)?);
                *room = room.checked_sub(bytes).ok_or(DatabaseError::Large)?;
                found_row.push(json);
            }
            found_rows.push(found_row);
        }
        // SQLite reports the changes of the last statement that wrote, so statements of other kinds must report none.
        let changes = if self.connection.total_changes() == before { 0 } else { self.connection.changes() };
        let last_row_id = self.connection.last_insert_rowid();
        let meta = Meta { duration: millis(begun), changes, last_row_id, changed_db };
        Ok(Found { columns, rows: found_rows, meta })
    }

    /// Runs all statements of a text. As with D1, one that ends with its line needs no semicolon.
    fn exec(&self, text: &str) -> Result<u32> {
        let (mut rest, mut count) = (text.to_owned(), 0);
        loop {
            let Err(error) = self.exec_all(&rest, &mut count) else { return Ok(count) };
            // SQLite tells the rest of the text, and where it has stopped reading that.
            let split = match &error {
                rusqlite::Error::SqlInputError { sql, offset, .. } => split_lines(sql, *offset),
                _ => None,
            };
            let Some((line, others)) = split.filter(|(line, _)| self.connection.prepare(line).is_ok()) else {
                return Err(error.into());
            };
            self.exec_all(line, &mut count)?;
            rest = others.to_owned();
        }
    }

    fn exec_all(&self, text: &str, count: &mut u32) -> rusqlite::Result<()> {
        let mut statements = Batch::new(&self.connection, text);
        while let Some(mut statement) = statements.next()? {
            let mut rows = statement.raw_query();
            while rows.next()?.is_some() {}
            *count += 1;
        }
        Ok(())
    }
}

/// Splits a text at the beginning of a line, if a statement begins there. What only goes on, after a mistake such as `WERE`,
/// belongs to the statement before: that must not run without its condition.
fn split_lines(text: &str, offset: i32) -> Option<(&str, &str)> {
    const BEGINNINGS: [&str; 11] =
        ["ALTER", "ANALYZE", "CREATE", "DELETE", "DROP", "INSERT", "PRAGMA", "REPLACE", "SELECT", "UPDATE", "WITH"];
    let (before, others) = text.split_at_checked(usize::try_from(offset).ok()?)?;
    let is_line = before.trim_end_matches([' ', '\t', '\r']).ends_with('\n');
    let word = others.split_whitespace().next()?;
    let begins = is_line && BEGINNINGS.iter().any(|beginning| beginning.eq_ignore_ascii_case(word));
    begins.then_some((before, others))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(database: &Database, ask: Json) -> Json {
        serde_json::from_str(&database.ask(ask.to_string()).blocking_recv().unwrap()).unwrap()
    }

    fn query(database: &Database, sql: &str, values: Json) -> Json {
        ask(database, json!({ "query": [{ "sql": sql, "values": values }] }))
    }

    #[test]
    fn statements_of_a_batch_succeed_or_fail_together() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("app.sqlite");
        let database = Database::at(path.clone()).unwrap();
        let made = ask(&database, json!({ "exec": "CREATE TABLE t (a UNIQUE, b);\n CREATE INDEX i ON t (b);" }));
        assert_eq!(made["count"], 2);
        let insert = |a: Json| json!({ "sql": "INSERT INTO t VALUES (?, ?2)", "values": [a, { "base64": "AP8=" }] });
        let told = ask(&database, json!({ "query": [insert(json!(1)), insert(json!(1))] }));
        assert_eq!(told["error"], "UNIQUE constraint failed: t.a: SQLITE_CONSTRAINT");
        let told = ask(&database, json!({ "query": [insert(json!(1.5)), insert(json!("ü"))] }));
        assert_eq!((&told[1]["meta"]["changes"], &told[1]["meta"]["last_row_id"]), (&json!(1), &json!(2)));
        drop(database);

        let database = Database::at(path).unwrap();
        let told = query(&database, "SELECT a, b, typeof(a) AS kind FROM t", json!([]));
        assert_eq!(told[0]["columns"], json!(["a", "b", "kind"]));
        let bytes = json!({ "base64": "AP8=" });
        assert_eq!(told[0]["rows"], json!([[1.5, bytes, "real"], ["ü", bytes, "text"]]));
    }

    #[test]
    fn a_line_may_be_a_statement() {
        let folder = tempfile::tempdir().unwrap();
        let database = Database::at(folder.path().join("app.sqlite")).unwrap();
        let exec = |text: &str| ask(&database, json!({ "exec": text }));
        assert_eq!(exec("DROP TABLE IF EXISTS t\nCREATE TABLE t (a)")["count"], 2);
        assert_eq!(exec("INSERT INTO t\n  VALUES (1), (2)\n\nINSERT INTO t VALUES (3);\nSELECT 1")["count"], 3);
        assert!(exec("DELETE FROM t\nWERE a = 1")["error"].as_str().unwrap().ends_with(": SQLITE_ERROR"));
        assert_eq!(query(&database, "SELECT count(*) FROM t", json!([]))[0]["rows"], json!([[3]]));
    }

    #[test]
    fn an_app_stays_in_its_file_and_in_its_time() {
        let folder = tempfile::tempdir().unwrap();
        let database =
            Database::with_timeout(folder.path().join("app.sqlite"), fabric::testing::scaled(Duration::from_secs(3)))
                .unwrap();
        let other = folder.path().join("other.sqlite");
        let attach = format!("ATTACH '{}' AS other", other.display());
        let vacuum = format!("VACUUM INTO '{}'", other.display());
        for closed in ["BEGIN", "SAVEPOINT a", "PRAGMA journal_mode = OFF", &attach, &vacuum] {
            let told = query(&database, closed, json!([]));
            assert!(
                told["error"].as_str().is_some_and(|words| words.starts_with("not authorized")),
                "{closed}: {told}"
            );
        }
        assert!(!other.exists());
        for open in ["PRAGMA foreign_keys = OFF", "PRAGMA table_info(t)", "CREATE VIRTUAL TABLE s USING fts5(words)"] {
            assert_eq!(query(&database, open, json!([]))["error"], Json::Null, "{open}");
        }

        let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";
        let told = query(&database, endless, json!([]));
        assert!(told["error"].as_str().unwrap().contains("too long"), "{told}");
        let large = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT zeroblob(1000000) FROM n";
        assert!(query(&database, large, json!([]))["error"].as_str().unwrap().contains("LIMIT"));
        assert_eq!(query(&database, "SELECT 1", json!([]))[0]["rows"], json!([[1]]));
        assert!(query(&database, "SELEC 1", json!([]))["error"].as_str().unwrap().contains("offset"));
        assert!(query(&database, "SELECT ?", json!([]))["error"].as_str().unwrap().contains("parameters"));
    }
}
