//! The requests of `app db`, and their execution next to the database files.
//!
//! The command line and the instance may run different versions: add fields with defaults, and never rename one.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use smartnode_js_engine::database::{
    DEFAULT_BINDING, Database, DatabaseError, MigrationError, MigrationReport, Migrations, StatementResult,
    declared_databases, file_name,
};
use smartnode_js_engine::worker::{Blobs, Manifest};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_settings::stdio;
use thiserror::Error;

/// Maximum size of a request or response, as JSON.
pub const MESSAGE_BYTES_MAX: usize = 128 << 20;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    Exec {
        database: Option<String>,
        sql: String,
        is_dry_run: bool,
    },
    /// Applies the migrations of the running version.
    Migrate {
        database: Option<String>,
        baseline: Option<String>,
    },
    /// Reads the migrations of the running version, for a database in another machine.
    ReadMigrations {
        database: Option<String>,
    },
    /// Applies the migrations of the next version.
    Apply(Vec<Migrations>),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    Results(Vec<StatementResult>),
    Migrated(MigrationReport),
    Migrations(Migrations),
    NotFound(String),
    Ambiguous(String),
    Failed(String),
    /// The number of statements, rows or objects of a transfer.
    Transferred(u64),
    Rejected {
        message: String,
        hint: String,
    },
}

impl Outcome {
    pub fn into_result(self) -> Result<Self> {
        match self {
            Outcome::Failed(message) => Err(CliError::new(Exit::Failed, message)),
            Outcome::Rejected { message, hint } => Err(CliError::new(Exit::Failed, message).hint(hint)),
            Outcome::NotFound(message) => Err(CliError::new(Exit::NotFound, message)),
            Outcome::Ambiguous(message) => Err(CliError::new(Exit::Usage, message).hint("pass --database BINDING")),
            outcome => Ok(outcome),
        }
    }
}

impl From<RequestError> for Outcome {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::UnknownDatabase { .. }
            | RequestError::NoMigrations(_)
            | RequestError::Migration(MigrationError::UnknownBaseline { .. }) => Outcome::NotFound(error.to_string()),
            RequestError::Ambiguous(_) => Outcome::Ambiguous(error.to_string()),
            _ => Outcome::Failed(error.to_string()),
        }
    }
}

#[derive(Debug, Error)]
pub enum RequestError {
    #[error("database {name} not found; the app has {known}")]
    UnknownDatabase { name: String, known: String },
    #[error("the app has several databases: {0}")]
    Ambiguous(String),
    #[error("database {0} has no migrations")]
    NoMigrations(String),
    #[error("the SQL failed and was rolled back: {0}")]
    Sql(#[from] DatabaseError),
    #[error(transparent)]
    Migration(#[from] MigrationError),
    #[error("failed to open the app's files: {0}")]
    Io(#[from] io::Error),
}

#[derive(Debug, Clone, Copy)]
pub struct Location<'a> {
    pub data_dir: &'a Path,
    /// Holds the manifest, if the app has one.
    pub bundle_dir: &'a Path,
    /// The name of a store on the volume, which replaces the binding in a request.
    pub store: Option<&'a str>,
}

impl Location<'_> {
    /// The binding for a request's `database`. Empty if the app does not bind the named store.
    pub(super) fn binding(
        &self,
        manifest: &Manifest,
        database: Option<String>,
    ) -> std::result::Result<String, RequestError> {
        let declared = declared_databases(manifest);
        let Some(store) = self.store else { return select(&declared, database) };
        let is_own = |binding: &&str| !manifest.placement.database_homes.contains_key(*binding);
        let found =
            declared.into_iter().filter(is_own).find(|binding| manifest.placement.database_name(binding) == store);
        Ok(found.unwrap_or_default().to_owned())
    }

    pub(super) fn database_file(&self, manifest: &Manifest, binding: &str) -> PathBuf {
        self.data_dir.join(file_name(self.store.unwrap_or(manifest.placement.database_name(binding))))
    }

    fn migrations(
        &self,
        manifest: &Manifest,
        database: Option<String>,
    ) -> std::result::Result<Migrations, RequestError> {
        let binding = self.binding(manifest, database)?;
        let all = match declared_databases(manifest).is_empty() {
            true => Vec::new(),
            false => Migrations::read_all(manifest, &Blobs::open(self.bundle_dir)?)?,
        };
        all.into_iter().find(|migrations| migrations.binding == binding).ok_or(RequestError::NoMigrations(binding))
    }
}

/// Picks a database. Every app with a data directory has `DB`, but it is the default only if no other is declared.
pub fn select(declared: &[&str], requested: Option<String>) -> std::result::Result<String, RequestError> {
    let known = if declared.is_empty() { &[DEFAULT_BINDING] } else { declared };
    match (requested, known) {
        (Some(name), _) if name == DEFAULT_BINDING || known.contains(&name.as_str()) => Ok(name),
        (Some(name), _) => Err(RequestError::UnknownDatabase { name, known: known.join(", ") }),
        (None, [only]) => Ok((*only).to_owned()),
        (None, _) if known.contains(&DEFAULT_BINDING) => Ok(DEFAULT_BINDING.to_owned()),
        (None, _) => Err(RequestError::Ambiguous(known.join(", "))),
    }
}

impl Request {
    pub async fn execute(self, location: Location<'_>) -> Outcome {
        self.try_execute(location).await.unwrap_or_else(Outcome::from)
    }

    async fn try_execute(self, location: Location<'_>) -> std::result::Result<Outcome, RequestError> {
        let manifest = Manifest::read(location.bundle_dir)?.unwrap_or_default();
        let open = |binding: &str| Database::open(location.database_file(&manifest, binding));
        let all = match self {
            Request::Exec { database, sql, is_dry_run } => {
                let database = open(&location.binding(&manifest, database)?)?;
                return Ok(Outcome::Results(database.run_script(sql, is_dry_run).await?));
            }
            Request::Migrate { database, baseline } => {
                vec![Migrations { baseline, is_requested: true, ..location.migrations(&manifest, database)? }]
            }
            Request::ReadMigrations { database } => {
                return location.migrations(&manifest, database).map(Outcome::Migrations);
            }
            Request::Apply(all) => all,
        };
        let mut report = MigrationReport::default();
        for migrations in all {
            report.extend(open(&migrations.binding)?.migrate(migrations).await?);
        }
        Ok(Outcome::Migrated(report))
    }
}

/// Reads a request from standard input, and writes the outcome to standard output.
pub async fn serve_request(location: Location<'_>) -> Result<()> {
    let mut json = Vec::new();
    io::stdin().lock().take(MESSAGE_BYTES_MAX as u64).read_to_end(&mut json)?;
    let invalid = |error| CliError::new(Exit::Usage, format!("invalid database request: {error}"));
    let request: Request = serde_json::from_slice(&json).map_err(invalid)?;
    drop(json);
    let outcome = serde_json::to_vec(&request.execute(location).await).map_err(invalid)?;
    stdio::try_write(io::stdout().lock(), outcome).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_db_or_the_only_database() {
        let pick = |declared: &[&str], name: Option<&str>| {
            select(declared, name.map(str::to_owned)).unwrap_or_else(|error| error.to_string())
        };
        assert_eq!([pick(&[], None), pick(&["MAIN"], None), pick(&["A", "DB"], None)], ["DB", "MAIN", "DB"]);
        assert_eq!([pick(&["A", "B"], Some("B")), pick(&["A"], Some("DB"))], ["B", "DB"]);
        assert_eq!(pick(&["A", "B"], None), "the app has several databases: A, B");
        assert_eq!(pick(&["A"], Some("a")), "database a not found; the app has A");
    }

    #[tokio::test]
    async fn app_without_a_manifest_has_the_default_database() {
        let folder = tempfile::tempdir().unwrap();
        let location = Location { data_dir: folder.path(), bundle_dir: folder.path(), store: None };
        let exec = Request::Exec { database: None, sql: "CREATE TABLE t (a)".into(), is_dry_run: false };
        assert!(matches!(exec.execute(location).await, Outcome::Results(_)));
        assert!(folder.path().join("app.sqlite").exists());
        let migrate = Request::Migrate { database: None, baseline: None };
        assert!(matches!(migrate.execute(location).await, Outcome::NotFound(_)));
    }
}
