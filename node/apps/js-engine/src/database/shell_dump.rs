//! Statements with which `.dump` in the `sqlite3` shell writes to SQLite's own tables, which scripts may not do.

use rusqlite::Connection;

use super::rules::quote_name;

/// These restore statistics, which a later `ANALYZE` recreates, or prepare what an import has already done.
const SKIPPED: [&str; 3] =
    ["PRAGMA writable_schema=", "INSERT INTO sqlite_stat4 ", "CREATE TABLE IF NOT EXISTS sqlite_"];
const SCHEMA_INSERTS: [&str; 2] = [
    "INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)",
    "INSERT INTO sqlite_master(type,name,tbl_name,rootpage,sql)",
];

/// The virtual tables of a dump, such as full-text indexes. It has their data as ordinary tables.
#[derive(Default)]
pub(super) struct VirtualTables {
    /// Names and definitions.
    entries: Vec<(String, String)>,
}

impl VirtualTables {
    /// Returns whether `sql` is one of the shell's statements, which then must not run.
    pub(super) fn intercept(&mut self, connection: &Connection, sql: &str) -> rusqlite::Result<bool> {
        let Some(values) = SCHEMA_INSERTS.iter().find_map(|start| sql.strip_prefix(start)) else {
            return Ok(SKIPPED.iter().any(|start| sql.starts_with(start)));
        };
        let select = format!("SELECT column2, column5 FROM ({})", values.trim_end_matches(';'));
        let (name, definition): (String, String) = connection.query_row(&select, [], |row| row.try_into())?;
        let is_virtual = definition.starts_with("CREATE VIRTUAL TABLE ");
        self.entries.extend(is_virtual.then_some((name, definition)));
        Ok(is_virtual)
    }

    /// Adds the tables to the schema. Fails if one is unusable, so that the import is rolled back.
    pub(super) fn declare(self, connection: &Connection) -> rusqlite::Result<()> {
        for (name, definition) in self.entries {
            connection.execute_batch("PRAGMA writable_schema = ON")?;
            connection.execute("INSERT INTO sqlite_schema VALUES ('table', ?1, ?1, 0, ?2)", [&name, &definition])?;
            connection.execute_batch("PRAGMA writable_schema = RESET")?;
            connection.prepare(&format!("SELECT 1 FROM {} LIMIT 0", quote_name(&name)))?;
        }
        Ok(())
    }
}
