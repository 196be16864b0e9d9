//! Collects the SQL migrations of a D1 database.

use std::path::{Path, PathBuf};

use smartnode_js_engine::worker::{Binding, Migration};

use crate::blobs::BlobWriter;
use crate::error::{Error, Result};
use crate::files;
use crate::glob::Glob;

const MIGRATIONS_MAX: usize = 10_000;
const MIGRATION_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Clone)]
pub(crate) struct Database {
    pub(crate) directory: PathBuf,
    /// The wrangler file names the directory, so it is expected to exist.
    pub(crate) is_directory_configured: bool,
    /// Selects the migrations by their path in the directory.
    pub(crate) pattern: String,
    pub(crate) table: String,
}

/// Sorts by leading number, so that `2_a.sql` precedes `10_b.sql`. Names without a number come last.
fn sort_key(name: &str) -> (u128, &str) {
    let digits = name.find(|c: char| !c.is_ascii_digit()).unwrap_or(name.len());
    (name[..digits].parse().unwrap_or(u128::MAX), name)
}

impl Database {
    /// A database with wrangler's default settings.
    pub(crate) fn new(folder: &Path) -> Self {
        Database {
            directory: folder.join("migrations"),
            is_directory_configured: false,
            pattern: "*.sql".into(),
            table: "d1_migrations".into(),
        }
    }

    /// Whether the wrangler file names a directory that does not exist.
    pub(crate) fn is_missing(&self) -> bool {
        self.is_directory_configured && !self.directory.is_dir()
    }

    /// The names of the migrations, in the order in which they apply.
    pub(crate) fn names(&self, notes: &mut Vec<String>) -> Result<Vec<String>> {
        if !self.directory.is_dir() {
            if self.is_directory_configured {
                notes.push(format!("the migrations directory {} does not exist", self.directory.display()));
            }
            return Ok(Vec::new());
        }
        let (paths, glob) = (files::list(&self.directory, &files::is_hidden)?, Glob::new(&self.pattern));
        let names = paths.iter().map(|path| files::relative(&self.directory, path));
        let (mut names, others): (Vec<_>, Vec<_>) = names.partition(|name| glob.matches(name));
        // Beside matching files, others are usually left out on purpose, such as those in `down/`.
        let looks_like_migration = |name: &&String| {
            let name = name.to_ascii_lowercase();
            glob.matches(&name) || (names.is_empty() && name.ends_with(".sql"))
        };
        if let Some(name) = others.iter().find(looks_like_migration) {
            let pattern = &self.pattern;
            notes.push(format!(
                "skipped the migration {name}: it does not match {pattern}; rename it, or set migrations_pattern"
            ));
        }
        if names.len() > MIGRATIONS_MAX {
            return Err(Error::TooMany { what: "migrations", max: MIGRATIONS_MAX });
        }
        names.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
        Ok(names)
    }

    pub(crate) fn binding(&self, blobs: &mut BlobWriter, notes: &mut Vec<String>) -> Result<Binding> {
        let mut migrations = Vec::new();
        for name in self.names(notes)? {
            let sql = files::read_lines(&self.directory.join(&name), MIGRATION_BYTES_MAX)?;
            migrations.push(Migration { name, sql: blobs.add(sql.as_bytes())?.content });
        }
        Ok(Binding::D1 { migrations, migrations_table: self.table.clone() })
    }
}
