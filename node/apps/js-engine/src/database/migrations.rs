//! Applies a project's migrations, and records them in the table that wrangler uses.

use std::io;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::connection::OpenDatabase;
use super::error::{DatabaseError, Result};
use super::rules::quote_name;
use crate::limits::SCRIPT_TIMEOUT;
use crate::worker::{Binding, Blobs, Manifest};

const DEFAULT_TABLE: &str = "d1_migrations";

/// The migrations of one database, in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migrations {
    pub binding: String,
    pub table: String,
    pub files: Vec<MigrationFile>,
    /// Records the files up to and including this one as applied, without running them.
    pub baseline: Option<String>,
    /// The operator asked for the migrations, so they also run on a database that has tables but no history.
    pub is_requested: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationFile {
    pub name: String,
    pub sql: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationReport {
    /// Names of the files that ran.
    pub applied: Vec<String>,
    /// Names of the files that a baseline recorded without running them.
    pub recorded: Vec<String>,
    /// Bindings whose migrations did not run, because the database has tables but no migration history.
    pub skipped: Vec<String>,
}

#[derive(Debug, Error)]
pub enum MigrationError {
    #[error("migration {name} of database {binding} failed and was rolled back: {error}")]
    Failed { binding: String, name: String, error: DatabaseError },
    #[error("failed to migrate database {binding}: {error}")]
    Database { binding: String, error: DatabaseError },
    #[error("failed to read migration {name}: {error}")]
    Read { name: String, error: io::Error },
    #[error("database {binding} has no migration named {name:?}")]
    UnknownBaseline { binding: String, name: String },
}

/// The table that records the migrations of a database.
pub fn migrations_table<'a>(manifest: &'a Manifest, binding: &str) -> &'a str {
    match manifest.bindings.get(binding) {
        Some(Binding::D1 { migrations_table, .. }) if !migrations_table.is_empty() => migrations_table,
        _ => DEFAULT_TABLE,
    }
}

impl MigrationReport {
    pub fn extend(&mut self, other: MigrationReport) {
        self.applied.extend(other.applied);
        self.recorded.extend(other.recorded);
        self.skipped.extend(other.skipped);
    }

    /// Lines for the app's log or the terminal.
    pub fn messages(&self) -> Vec<String> {
        let recorded = self.recorded.iter().map(|name| format!("recorded migration {name} without running it"));
        let applied = self.applied.iter().map(|name| format!("applied migration {name}"));
        let skipped = self.skipped.iter().map(|binding| {
            format!(
                "warning: skipped the migrations of database {binding}: it has tables but no migration history; to \
                 enable them, run `smartnode app db migrate APP --database {binding}`, with `--baseline FILE` for the \
                 last migration that the database already contains"
            )
        });
        recorded.chain(applied).chain(skipped).collect()
    }
}

impl Migrations {
    /// Reads the migrations of each database that has any.
    pub fn read_all(manifest: &Manifest, blobs: &Blobs) -> std::result::Result<Vec<Self>, MigrationError> {
        let mut all = Vec::new();
        for (binding, kind) in &manifest.bindings {
            let Binding::D1 { migrations, .. } = kind else { continue };
            let mut files = Vec::new();
            for migration in migrations {
                let name = migration.name.clone();
                match blobs.read(migration.sql).and_then(|sql| String::from_utf8(sql).map_err(io::Error::other)) {
                    Ok(sql) => files.push(MigrationFile { name, sql }),
                    Err(error) => return Err(MigrationError::Read { name, error }),
                }
            }
            let table = migrations_table(manifest, binding).to_owned();
            all.push(Migrations { binding: binding.clone(), table, files, baseline: None, is_requested: false });
        }
        all.retain(|migrations| !migrations.files.is_empty());
        Ok(all)
    }

    pub(super) fn apply(&self, database: &OpenDatabase) -> std::result::Result<MigrationReport, MigrationError> {
        let binding = || self.binding.clone();
        let failed = |error| MigrationError::Database { binding: binding(), error };
        let mut report = MigrationReport::default();
        if !self.is_requested && self.is_unmanaged(database).map_err(failed)? {
            report.skipped.push(binding());
            return Ok(report);
        }
        if let Some(name) = &self.baseline {
            let last = self.files.iter().position(|file| file.name == *name);
            let last =
                last.ok_or_else(|| MigrationError::UnknownBaseline { binding: binding(), name: name.clone() })?;
            // One transaction: after a partial baseline, the next start would run the remaining files.
            let record_all = || {
                for file in &self.files[..=last] {
                    report.recorded.extend(self.record(database, file)?.then(|| file.name.clone()));
                }
                Ok(())
            };
            database.transaction(true, record_all).map_err(failed)?;
        }
        for file in &self.files {
            let name = file.name.clone();
            match self.apply_file(database, file) {
                Ok(is_new) => report.applied.extend(is_new.then_some(name)),
                Err(error) => return Err(MigrationError::Failed { binding: binding(), name, error }),
            }
        }
        Ok(report)
    }

    /// Whether the schema was created by other means. The migrations would then fail, or drop tables that hold data.
    fn is_unmanaged(&self, database: &OpenDatabase) -> Result<bool> {
        let sql = "SELECT count(*) > 0 AND total(name = ?1 COLLATE NOCASE) = 0 FROM sqlite_schema \
                   WHERE type = 'table' AND name NOT GLOB 'sqlite_*'";
        Ok(database.connection.query_row(sql, [&self.table], |row| row.get(0))?)
    }

    /// Returns false if the file was applied before.
    fn apply_file(&self, database: &OpenDatabase, file: &MigrationFile) -> Result<bool> {
        database.set_deadline(SCRIPT_TIMEOUT);
        // The check is inside the transaction, since a deployment and a starting instance may both migrate.
        database.transaction(true, || {
            let is_new = self.record(database, file)?;
            if is_new {
                database.script(&file.sql)?;
            }
            Ok(is_new)
        })
    }

    /// Adds a file to the history. Returns false if it is already there.
    fn record(&self, database: &OpenDatabase, file: &MigrationFile) -> Result<bool> {
        let (connection, table) = (&database.connection, quote_name(&self.table));
        connection.execute_batch(&format!(
            "CREATE TABLE IF NOT EXISTS {table} (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, \
             applied_at TIMESTAMP DEFAULT CURRENT_TIMESTAMP NOT NULL)"
        ))?;
        if connection.prepare(&format!("SELECT 1 FROM {table} WHERE name = ?"))?.exists([&file.name])? {
            return Ok(false);
        }
        connection.execute(&format!("INSERT INTO {table} (name) VALUES (?)"), [&file.name])?;
        Ok(true)
    }
}
