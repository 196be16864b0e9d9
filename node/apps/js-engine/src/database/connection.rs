//! An open SQLite connection, which runs statements within the limits of an app.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::hooks::{AuthAction, AuthContext};
use rusqlite::limits::Limit;
use rusqlite::{Batch, Connection, OpenFlags, params_from_iter};

use super::error::{DatabaseError, Result};
use super::math;
use super::rules::{Author, TEMPORARY_PRAGMAS, authorize, is_listed, line_of_token, may_be_several, starts_statement};
use super::value::{Meta, SqlValue, Statement, StatementResult};
use crate::limits::{QUERY_TIMEOUT, RESULT_BYTES_MAX, ROW_BYTES_MAX};

/// Number of SQLite VM instructions between timeout checks.
const INSTRUCTIONS_PER_CHECK: i32 = 10_000;

/// State shared with SQLite's progress and authorizer callbacks.
struct CallbackState {
    deadline: Instant,
    author: Author,
    has_temporary_pragmas: bool,
}

pub(super) fn elapsed_ms(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1000.0
}

/// Runs one statement of a script.
type Step<'a> = &'a mut dyn FnMut(&mut rusqlite::Statement<'_>) -> Result<()>;

fn run_without_rows(statement: &mut rusqlite::Statement<'_>) -> Result<()> {
    let mut rows = statement.raw_query();
    while rows.next()?.is_some() {}
    Ok(())
}

/// Opens or creates a database file, without rules for its statements.
pub(super) fn connect(path: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE;
    let connection = Connection::open_with_flags(path, flags | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
    connection.busy_timeout(QUERY_TIMEOUT)?;
    // Sync every commit, so that an acknowledged write survives a power cut.
    connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;")?;
    // Shrinks the log that an interrupted import leaves.
    connection.execute_batch("PRAGMA journal_size_limit = 67108864")?;
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, ROW_BYTES_MAX)?;
    math::register(&connection)?;
    Ok(connection)
}

pub(super) struct OpenDatabase {
    pub connection: Connection,
    /// See [`crate::compatibility`].
    pub follows_miniflare: bool,
    state: Arc<Mutex<CallbackState>>,
}

impl OpenDatabase {
    pub(super) fn open(path: &Path, follows_miniflare: bool) -> rusqlite::Result<Self> {
        let mut connection = connect(path)?;
        let state = CallbackState { deadline: Instant::now(), author: Author::App, has_temporary_pragmas: false };
        let state = Arc::new(Mutex::new(state));
        let shared = state.clone();
        connection.authorizer(Some(move |context: AuthContext<'_>| {
            let mut state = shared.lock();
            if let AuthAction::Pragma { pragma_name, .. } = context.action {
                state.has_temporary_pragmas |= is_listed(&TEMPORARY_PRAGMAS, pragma_name);
            }
            authorize(context.action, state.author)
        }))?;
        let shared = state.clone();
        connection.progress_handler(INSTRUCTIONS_PER_CHECK, Some(move || Instant::now() >= shared.lock().deadline))?;
        Ok(OpenDatabase { connection, follows_miniflare, state })
    }

    pub(super) fn set_deadline(&self, timeout: Duration) {
        self.state.lock().deadline = Instant::now() + timeout;
    }

    /// Undoes the settings of the last request.
    pub(super) fn reset(&self) -> Result<()> {
        if self.state.lock().has_temporary_pragmas {
            self.run_internal(&TEMPORARY_PRAGMAS.map(|name| format!("PRAGMA {name} = OFF;")).concat())?;
            self.state.lock().has_temporary_pragmas = false;
        }
        Ok(())
    }

    fn run_as<T>(&self, author: Author, work: impl FnOnce() -> T) -> T {
        let previous = std::mem::replace(&mut self.state.lock().author, author);
        let result = work();
        self.state.lock().author = previous;
        result
    }

    fn run_internal(&self, sql: &str) -> Result<()> {
        Ok(self.run_as(Author::Internal, || self.connection.execute_batch(sql))?)
    }

    /// Runs `work` in a transaction, which is rolled back unless `work` succeeds and `should_commit` is set.
    pub(super) fn transaction<T>(&self, should_commit: bool, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.run_internal("BEGIN IMMEDIATE")?;
        let result = match work() {
            Ok(value) if should_commit => self.run_internal("COMMIT").map(|()| value),
            result => result,
        };
        // SQLite rolls back automatically after some errors, so check that the transaction is still open.
        if !self.connection.is_autocommit() {
            self.run_internal("ROLLBACK")?;
        }
        result
    }

    pub(super) fn query(&self, mut statements: Vec<Statement>) -> Result<Vec<StatementResult>> {
        if self.follows_miniflare {
            statements.iter_mut().for_each(Statement::bind_numbers_as_real);
        }
        let mut bytes_left = RESULT_BYTES_MAX;
        let mut run_all = || statements.iter().map(|statement| self.query_one(statement, &mut bytes_left)).collect();
        let results = match &statements[..] {
            [] => Ok(Vec::new()),
            // A single statement is a transaction by itself.
            [only] if !may_be_several(&only.sql) => run_all(),
            _ => self.transaction(true, run_all),
        };
        Ok(self.with_size(results?))
    }

    /// Reads a number for the `meta` of a result. A failure must not fail a request whose statements have succeeded.
    fn pragma(&self, sql: &str) -> u64 {
        let read = || self.connection.query_row(sql, [], |row| row.get::<_, u32>(0));
        self.run_as(Author::Internal, read).map_or(0, u64::from)
    }

    fn used_pages(&self) -> u64 {
        self.pragma("PRAGMA page_count").saturating_sub(self.pragma("PRAGMA freelist_count"))
    }

    fn with_size(&self, mut results: Vec<StatementResult>) -> Vec<StatementResult> {
        let size = self.pragma("PRAGMA page_count") * self.pragma("PRAGMA page_size");
        results.iter_mut().for_each(|result| result.meta.size_after = size);
        results
    }

    /// As in D1, the text may hold several statements, and the result is that of the last one.
    fn query_one(&self, Statement { sql, params }: &Statement, bytes_left: &mut usize) -> Result<StatementResult> {
        let rewritten = super::limit_clause::rewrite(sql);
        let mut statements = Batch::new(&self.connection, rewritten.as_ref().unwrap_or(sql));
        let (mut last, mut is_bound) = (None, params.is_empty());
        while let Some(mut statement) = statements.next()? {
            let is_unbound = statement.parameter_count() == 0 && may_be_several(sql);
            is_bound |= !is_unbound;
            last = Some(self.run_statement(&mut statement, if is_unbound { &[] } else { params }, bytes_left)?);
        }
        let result = last.ok_or(DatabaseError::Empty)?;
        if is_bound { Ok(result) } else { Err(DatabaseError::Parameters { given: params.len(), expected: 0 }) }
    }

    fn run_statement(
        &self,
        statement: &mut rusqlite::Statement<'_>,
        params: &[SqlValue],
        bytes_left: &mut usize,
    ) -> Result<StatementResult> {
        if params.len() != statement.parameter_count() {
            return Err(DatabaseError::Parameters { given: params.len(), expected: statement.parameter_count() });
        }
        let (start, before) = (Instant::now(), self.connection.total_changes());
        let pages_before = (self.follows_miniflare && !statement.readonly()).then(|| self.used_pages());
        let mut rows = Vec::new();
        let mut cursor = statement.query(params_from_iter(params))?;
        while let Some(row) = cursor.next()? {
            let count = row.as_ref().column_count();
            let mut values = Vec::with_capacity(count);
            for at in 0..count {
                let value = SqlValue::from(row.get_ref(at)?);
                *bytes_left = bytes_left.checked_sub(value.charged_bytes()).ok_or(DatabaseError::TooLarge)?;
                values.push(value);
            }
            rows.push(values);
        }
        drop(cursor);
        let rows_written = self.connection.total_changes() - before;
        let (changes, changed_db) = if self.follows_miniflare {
            (rows_written, rows_written > 0 || pages_before.is_some_and(|pages| pages != self.used_pages()))
        } else {
            // SQLite reports the change count of the last writing statement, so report 0 if this one changed nothing.
            (if rows_written == 0 { 0 } else { self.connection.changes() }, !statement.readonly())
        };
        let meta = Meta {
            duration: elapsed_ms(start),
            changes,
            last_row_id: self.connection.last_insert_rowid(),
            changed_db,
            rows_read: rows.len() as u64,
            rows_written,
            size_after: 0,
        };
        // Read last, because running the statement recompiles it if another process has changed the schema.
        Ok(StatementResult { columns: statement.column_names().map(str::to_owned).collect(), rows, meta })
    }

    /// Runs an app's statements, and returns their number.
    pub(super) fn exec(&self, text: &str) -> Result<usize> {
        let mut count = 0;
        self.for_each_statement(text, &mut |statement| run_without_rows(statement).map(|()| count += 1))?;
        Ok(count)
    }

    /// Runs a script inside the caller's transaction.
    pub(super) fn script(&self, text: &str) -> Result<()> {
        self.run_as(Author::Script, || self.for_each_statement(text, &mut run_without_rows))
    }

    /// As [`Self::script`], with one result for each statement.
    pub(super) fn script_with_results(&self, text: &str) -> Result<Vec<StatementResult>> {
        let (mut results, mut bytes_left) = (Vec::new(), RESULT_BYTES_MAX);
        let mut step = |statement: &mut rusqlite::Statement<'_>| {
            self.run_statement(statement, &[], &mut bytes_left).map(|result| results.push(result))
        };
        self.run_as(Author::Script, || self.for_each_statement(text, &mut step))?;
        Ok(self.with_size(results))
    }

    /// As in D1, a newline may end a statement in place of a semicolon. Errors include the line.
    fn for_each_statement(&self, text: &str, step: Step<'_>) -> Result<()> {
        // Without a terminator, SQLite copies the remaining text for each statement.
        let text = &format!("{text}\0");
        let at_line =
            |offset, error| DatabaseError::AtLine { line: line_of_token(text, offset), error: Box::new(error) };
        let mut position = 0;
        loop {
            let Err(error) = self.run_from(text, &mut position, step) else { return Ok(()) };
            let DatabaseError::Sqlite(rusqlite::Error::SqlInputError { sql, offset, .. }) = &error else {
                return Err(at_line(position, error));
            };
            // The error contains the remaining text and the offset where parsing stopped.
            position = text.len().saturating_sub(sql.len());
            let end = position + usize::try_from(*offset).unwrap_or(0);
            let is_complete = |sql: &str| self.connection.prepare(sql).is_ok();
            if end == position || !starts_statement(text, end) || !text.get(position..end).is_some_and(is_complete) {
                return Err(at_line(end, error));
            }
            self.run_from(&text[..end], &mut position, step).map_err(|error| at_line(position, error))?;
            position = end;
        }
    }

    /// Runs the statements after `position`, and advances it past each one that succeeds.
    fn run_from(&self, text: &str, position: &mut usize, step: Step<'_>) -> Result<()> {
        let mut statements = Batch::new(&self.connection, text.get(*position..).unwrap_or_default());
        while let Some(mut statement) = statements.next()? {
            step(&mut statement)?;
            // Without parameters, this is the statement's source, including the comments before it.
            let source = statement.expanded_sql().filter(|_| statement.parameter_count() == 0);
            *position += source.map_or(0, |source| source.len());
        }
        Ok(())
    }
}
