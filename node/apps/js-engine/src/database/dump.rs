//! Writes a database as SQL that `app db import` and `wrangler d1 execute --file` can load.

use std::io::{self, Write};
use std::path::Path;

use data_encoding::HEXLOWER;
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use thiserror::Error;

use super::connection::connect;
use super::rules::quote_name;

/// D1 refuses statements above 100,000 bytes. The large values of a longer row are assembled in [`PARTS_TABLE`].
const INSERT_BYTES_MAX: usize = 90_000;
const PART_BYTES: usize = 40_000;
/// D1 allows 100 columns, so a row of such values fits in a statement.
const SMALL_VALUE_BYTES: usize = 256;
const PARTS_TABLE: &str = "_smartnode_export";
const SCHEMA: &str = "SELECT s.name, coalesce(l.type, s.type), s.sql, coalesce(l.wr, 0) FROM sqlite_schema AS s
    LEFT JOIN pragma_table_list AS l ON l.schema = 'main' AND l.name = s.name AND s.type = 'table'
    WHERE s.sql NOT NULL AND s.name NOT GLOB 'sqlite_stat*' ORDER BY s.rowid";

#[derive(Debug, Error)]
pub enum DumpError {
    #[error("table {0} is a contentless full-text index, whose text cannot be read")]
    Contentless(String),
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error(transparent)]
    Write(#[from] io::Error),
}

struct SchemaEntry {
    name: String,
    /// `table`, `virtual`, `shadow`, `index`, `view` or `trigger`.
    kind: String,
    sql: String,
    is_without_rowid: bool,
}

impl SchemaEntry {
    fn is_table(&self) -> bool {
        matches!(self.kind.as_str(), "table" | "virtual") && self.name != "sqlite_sequence"
    }

    /// Foreign keys need their parent's table and unique indexes before the first row.
    fn precedes_rows(&self) -> bool {
        self.is_table() || self.sql.starts_with("CREATE UNIQUE ")
    }

    fn is_contentless(&self) -> bool {
        let sql = self.sql.replace(char::is_whitespace, "").replace('"', "'").to_lowercase();
        self.kind == "virtual" && sql.contains("content=''")
    }

    fn write(&self, output: &mut impl Write) -> io::Result<()> {
        // The definition may end with a comment.
        writeln!(output, "{}{};", self.sql, if self.sql.contains("--") { "\n" } else { "" })
    }
}

/// Writes one consistent state of the database at `path`, and returns the number of rows. Blocks the thread.
pub fn dump(path: &Path, mut output: impl Write) -> Result<u64, DumpError> {
    let connection = connect(path)?;
    connection.execute_batch("BEGIN")?;
    let schema = read_schema(&connection)?;
    if let Some(entry) = schema.iter().find(|entry| entry.is_contentless()) {
        return Err(DumpError::Contentless(entry.name.clone()));
    }
    let has_shadow = |table: &SchemaEntry, suffixes: [&str; 2]| {
        let suffix_matches = |name: &str| name.strip_prefix(&table.name).is_some_and(|rest| suffixes.contains(&rest));
        schema.iter().any(|entry| entry.kind == "shadow" && suffix_matches(&entry.name))
    };
    writeln!(output, "PRAGMA defer_foreign_keys=TRUE;")?;
    schema.iter().filter(|entry| entry.precedes_rows()).try_for_each(|entry| entry.write(&mut output))?;
    // Full-text indexes refer to rows by their rowid.
    let needs_rowids = schema.iter().any(|entry| entry.kind == "virtual");
    let (mut count, mut external_indexes) = (0, Vec::new());
    for table in schema.iter().filter(|entry| entry.is_table()) {
        if table.kind == "table" || has_shadow(table, ["_content", "_node"]) {
            count += write_rows(&connection, &table.name, needs_rowids && !table.is_without_rowid, &mut output)?;
        } else if has_shadow(table, ["_data", "_segdir"]) {
            external_indexes.push(quote_name(&table.name));
        }
    }
    let has_counters = schema.iter().any(|entry| entry.name == "sqlite_sequence");
    if has_counters && connection.prepare("SELECT 1 FROM sqlite_sequence")?.exists([])? {
        writeln!(output, "DELETE FROM sqlite_sequence;")?;
        write_rows(&connection, "sqlite_sequence", false, &mut output)?;
    }
    let is_late = |entry: &&SchemaEntry| matches!(entry.kind.as_str(), "index" | "view" | "trigger");
    let mut late = schema.iter().filter(is_late).filter(|entry| !entry.precedes_rows());
    late.try_for_each(|entry| entry.write(&mut output))?;
    for name in external_indexes {
        writeln!(output, "INSERT INTO {name} ({name}) VALUES('rebuild');")?;
    }
    output.flush()?;
    Ok(count)
}

fn read_schema(connection: &Connection) -> rusqlite::Result<Vec<SchemaEntry>> {
    let mut statement = connection.prepare(SCHEMA)?;
    let entries = statement.query_map([], |row| {
        Ok(SchemaEntry { name: row.get(0)?, kind: row.get(1)?, sql: row.get(2)?, is_without_rowid: row.get(3)? })
    });
    entries?.collect()
}

fn write_rows(
    connection: &Connection,
    table: &str,
    with_rowid: bool,
    output: &mut impl Write,
) -> Result<u64, DumpError> {
    // This list omits generated columns.
    let mut names = connection.prepare("SELECT name FROM pragma_table_info(?)")?;
    let names = names.query_map([table], |row| row.get::<_, String>(0))?.collect::<Result<Vec<_>, _>>()?;
    let rowid = (with_rowid && !names.iter().any(|name| name.eq_ignore_ascii_case("rowid"))).then(|| "rowid".into());
    let columns: Vec<String> = rowid.into_iter().chain(names.iter().map(|name| quote_name(name))).collect();
    let (table, list) = (quote_name(table), columns.join(","));
    let start = format!("INSERT INTO {table} ({list}) VALUES(");
    let mut select = connection.prepare(&format!("SELECT {list} FROM {table}"))?;
    let (mut rows, mut line, mut count) = (select.raw_query(), Vec::new(), 0);
    while let Some(row) = rows.next()? {
        let values = (0..columns.len()).map(|at| row.get_ref(at)).collect::<Result<Vec<_>, _>>()?;
        line.clear();
        line.extend_from_slice(start.as_bytes());
        for (at, value) in values.iter().enumerate() {
            line.extend((at > 0).then_some(b','));
            write_literal(*value, &mut line)?;
        }
        if line.len() > INSERT_BYTES_MAX {
            write_large_row(&start, &values, output)?;
        } else {
            output.write_all(&line)?;
            output.write_all(b");\n")?;
        }
        count += 1;
    }
    Ok(count)
}

fn write_large_row(start: &str, values: &[ValueRef<'_>], output: &mut impl Write) -> io::Result<()> {
    writeln!(output, "CREATE TABLE {PARTS_TABLE} (id INTEGER PRIMARY KEY, value);")?;
    let mut line = start.as_bytes().to_vec();
    for (at, value) in values.iter().enumerate() {
        line.extend((at > 0).then_some(b','));
        let (bytes, kind) = match *value {
            ValueRef::Text(bytes) if bytes.len() > SMALL_VALUE_BYTES => (bytes, "TEXT"),
            ValueRef::Blob(bytes) if bytes.len() > SMALL_VALUE_BYTES => (bytes, "BLOB"),
            value => {
                write_literal(value, &mut line)?;
                continue;
            }
        };
        writeln!(output, "INSERT INTO {PARTS_TABLE} VALUES({at},X'');")?;
        for part in bytes.chunks(PART_BYTES) {
            writeln!(
                output,
                "UPDATE {PARTS_TABLE} SET value=CAST(value||X'{}' AS BLOB) WHERE id={at};",
                HEXLOWER.encode(part)
            )?;
        }
        write!(line, "(SELECT CAST(value AS {kind}) FROM {PARTS_TABLE} WHERE id={at})")?;
    }
    output.write_all(&line)?;
    writeln!(output, ");\nDROP TABLE {PARTS_TABLE};")
}

fn write_literal(value: ValueRef<'_>, line: &mut Vec<u8>) -> io::Result<()> {
    match value {
        ValueRef::Null => write!(line, "NULL"),
        ValueRef::Integer(number) => write!(line, "{number}"),
        ValueRef::Real(number) if number.is_infinite() => write!(line, "{}9e999", if number < 0.0 { "-" } else { "" }),
        ValueRef::Real(number) => write!(line, "{number:?}"),
        ValueRef::Blob(bytes) => write!(line, "X'{}'", HEXLOWER.encode(bytes)),
        ValueRef::Text(bytes) => match str::from_utf8(bytes) {
            // Wrangler removes the words BEGIN TRANSACTION even from strings, and the sqlite3 shell removes a CR.
            Ok(text) if !text.contains(['\0', '\r']) && !text.contains("BEGIN TRANSACTION") => {
                write!(line, "'{}'", text.replace('\'', "''"))
            }
            _ => write!(line, "CAST(X'{}' AS TEXT)", HEXLOWER.encode(bytes)),
        },
    }
}
