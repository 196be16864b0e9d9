//! The databases of an app, by binding name.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::path::Path;

use super::Database;
use super::migrations::{MigrationError, MigrationReport, Migrations};
use crate::worker::{Binding, Blobs, Manifest};

/// The binding of the database that an app has without declaring it.
pub const DEFAULT_BINDING: &str = "DB";

/// The name of a database's file in the data directory. This is a stored format.
pub fn file_name(name: &str) -> String {
    if name == DEFAULT_BINDING {
        return "app.sqlite".to_owned();
    }
    format!("d1-{}.sqlite", url::form_urlencoded::byte_serialize(name.as_bytes()).collect::<String>())
}

/// The names of a manifest's D1 bindings.
pub fn declared_databases(manifest: &Manifest) -> Vec<&str> {
    let databases = manifest.bindings.iter().filter(|(_, binding)| matches!(binding, Binding::D1 { .. }));
    databases.map(|(name, _)| name.as_str()).collect()
}

#[derive(Debug, Clone, Default)]
pub struct Databases(BTreeMap<String, Database>);

impl Databases {
    /// Opens the databases on the app's own volume, with `DB` unless the manifest follows Miniflare. Each file is created
    /// on first use.
    pub fn open(data_dir: &Path, manifest: &Manifest) -> io::Result<Self> {
        let (mut databases, mut by_name) = (BTreeMap::new(), BTreeMap::<&str, Database>::new());
        let default = (!manifest.follows_miniflare).then_some(DEFAULT_BINDING);
        for binding in declared_databases(manifest).into_iter().chain(default) {
            if manifest.placement.database_homes.contains_key(binding) {
                continue;
            }
            let name = manifest.placement.database_name(binding);
            let database = match by_name.entry(name) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(Database::open(data_dir.join(file_name(name)))?),
            };
            databases.insert(binding.to_owned(), database.clone());
        }
        Ok(Databases(databases))
    }

    pub fn get(&self, binding: &str) -> Option<&Database> {
        self.0.get(binding)
    }

    pub fn bindings(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Applies the manifest's pending migrations. Those before a failing one stay applied.
    pub async fn migrate(&self, manifest: &Manifest, blobs: &Blobs) -> Result<MigrationReport, MigrationError> {
        let mut report = MigrationReport::default();
        for migrations in Migrations::read_all(manifest, blobs)? {
            if let Some(database) = self.get(&migrations.binding) {
                report.extend(database.migrate(migrations).await?);
            }
        }
        Ok(report)
    }
}
