//! Collects the SQL migrations of a D1 database.

use std::path::{Path, PathBuf};

use smartnode_platform::worker::{Binding, Migration};

use crate::blobs::BlobWriter;
use crate::error::{Error, Result};
use crate::files;
use crate::glob::Glob;

const MIGRATIONS_MAX: usize = 10_000;
const MIGRATION_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Clone)]
pub(crate) struct Database {
    pub(crate) directory: PathBuf,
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
        Database { directory: folder.join("migrations"), pattern: "*.sql".into(), table: "d1_migrations".into() }
    }

    /// The names of the migrations, in the order in which they apply.
    pub(crate) fn names(&self) -> Result<Vec<String>> {
        if !self.directory.is_dir() {
            return Ok(Vec::new());
        }
        let (paths, glob) = (files::list(&self.directory, &files::is_hidden)?, Glob::new(&self.pattern));
        let mut names: Vec<String> = paths.iter().map(|path| files::relative(&self.directory, path)).collect();
        names.retain(|name| glob.matches(name));
        if names.len() > MIGRATIONS_MAX {
            return Err(Error::TooMany { what: "migrations", max: MIGRATIONS_MAX });
        }
        names.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
        Ok(names)
    }

    pub(crate) fn binding(&self, blobs: &mut BlobWriter) -> Result<Binding> {
        let mut migrations = Vec::new();
        for name in self.names()? {
            let sql = files::read_text(&self.directory.join(&name), MIGRATION_BYTES_MAX)?;
            migrations.push(Migration { name, sql: blobs.add(sql.as_bytes())?.content });
        }
        Ok(Binding::D1 { migrations, migrations_table: self.table.clone() })
    }
}
