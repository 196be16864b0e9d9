//! Loads an SQL dump in one transaction, with memory use that does not depend on its size.

use std::fs;
use std::io::{self, BufRead};
use std::path::Path;

use nix::sys::statvfs::statvfs;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, ErrorCode, OptionalExtension};
use thiserror::Error;

use super::connection::connect;
use super::error::DatabaseError;
use super::rules::{Author, authorize, quote_name};
use super::shell_dump::VirtualTables;
use super::splitter::{SplitError, Splitter, strip_keyword};
use crate::limits::ROW_BYTES_MAX;

/// Foreign keys are checked at the end, since a dump may fill a table before it creates the parent. Dumps also expect
/// `sqlite_sequence`, which SQLite creates only with the first AUTOINCREMENT column.
const BEGIN: &str = "PRAGMA foreign_keys = OFF; PRAGMA cache_size = -32768; BEGIN IMMEDIATE;
    CREATE TABLE _smartnode_import (id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE _smartnode_import;";
/// A dump without a schema inserts a second counter for each table.
const MERGE_COUNTERS: &str = "DELETE FROM sqlite_sequence
    WHERE rowid NOT IN (SELECT id FROM (SELECT rowid AS id, max(seq) FROM sqlite_sequence GROUP BY name))";
/// A dump of wrangler's local file has these. D1 reserves their names, and would refuse a later export.
const DROP_RESERVED_TABLES: &str = "DROP TABLE IF EXISTS _cf_METADATA; DROP TABLE IF EXISTS _cf_KV";
const TABLES: &str =
    "SELECT name, type FROM pragma_table_list WHERE schema = 'main' AND type <> 'shadow' AND name NOT GLOB 'sqlite_*'";
/// Triggers that maintain a full-text index stay active, since wrangler exports no virtual tables.
const TRIGGERS_TO_SUSPEND: &str = "SELECT name, sql FROM sqlite_schema AS t WHERE type = 'trigger' AND NOT EXISTS (
    SELECT 1 FROM sqlite_schema AS v WHERE v.sql GLOB 'CREATE VIRTUAL *' AND instr(lower(t.sql), lower(v.name)))
    ORDER BY rowid";

#[derive(Debug, Clone)]
pub struct ImportOptions {
    /// Deletes the current data first, and the schema too if the dump starts with one.
    pub should_replace: bool,
    pub is_dry_run: bool,
    pub migrations_table: String,
}

#[derive(Debug, Error)]
pub enum ImportError {
    #[error(transparent)]
    Input(#[from] SplitError),
    #[error("line {line}: {error}")]
    Statement { line: usize, error: DatabaseError },
    #[error("line {0}: the row exceeds the limit of {max} MiB", max = ROW_BYTES_MAX >> 20)]
    RowTooLarge(usize),
    #[error("the input contains no tables or rows")]
    Empty,
    #[error("line {0}: the input ends before the COMMIT of this transaction")]
    Uncommitted(usize),
    #[error("a row of table {table} refers to a missing row of table {parent}")]
    ForeignKey { table: String, parent: String },
    #[error("the data does not fit in the {} MiB that are free on the volume", .free_bytes >> 20)]
    Full { free_bytes: u64 },
    #[error(transparent)]
    Database(DatabaseError),
    #[error("failed to read the free space of the volume: {0}")]
    Space(#[from] io::Error),
}

impl From<rusqlite::Error> for ImportError {
    fn from(error: rusqlite::Error) -> Self {
        ImportError::Database(error.into())
    }
}

type Result<T> = std::result::Result<T, ImportError>;

fn free_bytes(path: &Path) -> io::Result<u64> {
    let volume = statvfs(path)?;
    Ok(u64::try_from(u128::from(volume.blocks_available()) * u128::from(volume.fragment_size())).unwrap_or(u64::MAX))
}

/// Runs the statements of `input` on the database at `path`, and returns their number. Blocks the thread.
///
/// # Errors
/// The database is unchanged after any error.
pub fn import(path: &Path, input: impl BufRead, options: &ImportOptions) -> Result<u64> {
    let mut connection = connect(path)?;
    let free_bytes = free_bytes(path)?;
    connection.execute_batch(BEGIN)?;
    // If the import fills the volume, the log can be truncated only if it holds no earlier writes.
    let _ = connect(path)?.execute_batch("PRAGMA wal_checkpoint(PASSIVE)");
    let result = load(&mut connection, input, options).and_then(|count| {
        // The commit only completes the log. Without space for the checkpoint, the volume would stay full.
        let size = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size";
        let size = connection.query_row(size, [], |row| row.get::<_, i64>(0))?.unsigned_abs();
        connection.cache_flush()?;
        if size.saturating_sub(fs::metadata(path)?.len()) > self::free_bytes(path)? {
            return Err(ImportError::Full { free_bytes });
        }
        connection.execute_batch(if options.is_dry_run { "ROLLBACK" } else { "COMMIT" })?;
        Ok(count)
    });
    // The log is as large as the import. If a reader prevents its truncation, a later checkpoint does that.
    let rollback = if connection.is_autocommit() { "" } else { "ROLLBACK;" };
    let _ = connection.execute_batch(&format!("{rollback} PRAGMA wal_checkpoint(TRUNCATE);"));
    result.map_err(|error| match error {
        ImportError::Database(DatabaseError::Sqlite(cause))
        | ImportError::Statement { error: DatabaseError::Sqlite(cause), .. }
            if cause.sqlite_error_code() == Some(ErrorCode::DiskFull) =>
        {
            ImportError::Full { free_bytes }
        }
        error => error,
    })
}

/// Runs in an open transaction.
fn load(connection: &mut Connection, input: impl BufRead, options: &ImportOptions) -> Result<u64> {
    let mut virtual_tables = VirtualTables::default();
    let result = run_statements(connection, Splitter::new(input), options, &mut virtual_tables);
    allow_all(connection)?;
    let (count, suspended_triggers) = result?;
    virtual_tables.declare(connection)?;
    connection.execute_batch(DROP_RESERVED_TABLES)?;
    suspended_triggers.iter().try_for_each(|sql| connection.execute_batch(sql))?;
    connection.execute_batch(MERGE_COUNTERS)?;
    check_foreign_keys(connection)?;
    Ok(count)
}

/// Returns the number of statements, and the definitions of the suspended triggers.
fn run_statements(
    connection: &mut Connection,
    mut splitter: Splitter<impl BufRead>,
    options: &ImportOptions,
    virtual_tables: &mut VirtualTables,
) -> Result<(u64, Vec<String>)> {
    let (mut count, mut suspended_triggers, mut begin_line) = (0, None, None);
    restrict(connection, None)?;
    while let Some((line, sql)) = splitter.next_statement()? {
        let starts_with = |keywords: &[&str]| strip_keyword(sql.as_bytes(), keywords).is_some();
        let failed = |error: rusqlite::Error| match error.sqlite_error_code() {
            Some(ErrorCode::TooBig) => ImportError::RowTooLarge(line),
            _ => ImportError::Statement { line, error: error.into() },
        };
        count += 1;
        if virtual_tables.intercept(connection, &sql).map_err(failed)? {
            continue;
        } else if starts_with(&["BEGIN", "COMMIT", "END"]) {
            begin_line = starts_with(&["BEGIN"]).then_some(line);
        } else if suspended_triggers.is_none() && sql != ";" && !starts_with(&["PRAGMA"]) {
            suspended_triggers = Some(prepare(connection, starts_with(&["CREATE", "DROP"]), options)?);
        }
        connection.execute_batch(&sql).map_err(failed)?;
    }
    match begin_line {
        Some(line) => Err(ImportError::Uncommitted(line)),
        None => Ok((count, suspended_triggers.ok_or(ImportError::Empty)?)),
    }
}

fn allow_all(connection: &mut Connection) -> rusqlite::Result<()> {
    connection.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)
}

/// Applies the rules for scripts, and skips inserts into `kept_table`.
fn restrict(connection: &mut Connection, kept_table: Option<String>) -> rusqlite::Result<()> {
    connection.authorizer(Some(move |context: AuthContext<'_>| match (context.action, &kept_table) {
        (AuthAction::Insert { table_name }, Some(kept)) if table_name.eq_ignore_ascii_case(kept) => {
            Authorization::Ignore
        }
        (action, _) => authorize(action, Author::Script),
    }))
}

fn query_pairs(connection: &Connection, sql: &str) -> rusqlite::Result<Vec<(String, String)>> {
    connection.prepare(sql)?.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
}

/// Runs before the first table or row. Returns the definitions of the triggers that it has dropped.
fn prepare(connection: &mut Connection, has_schema: bool, options: &ImportOptions) -> Result<Vec<String>> {
    allow_all(connection)?;
    // The rows that triggers once wrote are part of the dump.
    let triggers = if has_schema { Vec::new() } else { query_pairs(connection, TRIGGERS_TO_SUSPEND)? };
    for (name, _) in &triggers {
        connection.execute_batch(&format!("DROP TRIGGER {}", quote_name(name)))?;
    }
    // The migration history describes the schema, so they are kept or replaced together.
    let history = &options.migrations_table;
    if options.should_replace {
        for (name, kind) in query_pairs(connection, TABLES)? {
            let verb = match (has_schema, kind.as_str()) {
                (true, "view") => "DROP VIEW",
                (true, _) => "DROP TABLE",
                (false, "table") if !name.eq_ignore_ascii_case(history) => "DELETE FROM",
                (false, _) => continue,
            };
            connection.execute_batch(&format!("{verb} {}", quote_name(&name)))?;
            connection.execute("DELETE FROM sqlite_sequence WHERE name = ?", [&name])?;
        }
    }
    restrict(connection, (!has_schema).then(|| history.clone()))?;
    Ok(triggers.into_iter().map(|(_, sql)| sql).collect())
}

fn check_foreign_keys(connection: &Connection) -> Result<()> {
    for (table, kind) in query_pairs(connection, TABLES)? {
        // The check fails for an invalid foreign key, which a table without rows may have.
        if kind != "table" || !connection.prepare(&format!("SELECT 1 FROM {}", quote_name(&table)))?.exists([])? {
            continue;
        }
        let check = format!("PRAGMA foreign_key_check({})", quote_name(&table));
        if let Some(parent) = connection.query_row(&check, [], |row| row.get(2)).optional()? {
            return Err(ImportError::ForeignKey { table, parent });
        }
    }
    Ok(())
}
