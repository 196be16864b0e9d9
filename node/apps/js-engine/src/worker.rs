//! The settings, bindings and files of a Workers project.
//!
//! An app's image holds the manifest and the files beside its packed modules. They are part of the version, so a rollback
//! restores them. This is a stored format: add fields with defaults, and never rename one.
#![expect(clippy::disallowed_methods, reason = "runs in the app's process, which is not simulated")]

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::placement::{Placement, StoreId};

/// The [`Manifest`] as JSON.
pub const MANIFEST_FILE: &str = "worker.json";
/// The contents of all [`Blob`]s, concatenated.
pub const BLOBS_FILE: &str = "worker.bin";
/// The node sets this variable for apps that start while the upgrade from 0.6 is held.
pub const UPGRADE_HELD_VARIABLE: &str = "SMARTNODE_UPGRADE_HELD";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    /// `YYYY-MM-DD`.
    pub compatibility_date: String,
    pub compatibility_flags: Vec<String>,
    /// Variables of the wrangler file. The app's own variables and secrets override them.
    pub vars: BTreeMap<String, serde_json::Value>,
    /// The project has assets and no script, so it needs no engine.
    pub is_static: bool,
    /// The main module calls `addEventListener` and exports nothing.
    pub is_service_worker: bool,
    /// Modules besides the app's scripts, by name.
    pub modules: BTreeMap<String, Module>,
    /// Source maps by module name.
    pub source_maps: BTreeMap<String, Blob>,
    /// Exported classes that other apps can bind to.
    pub entrypoints: Vec<String>,
    pub bindings: BTreeMap<String, Binding>,
    /// Durable Object classes by exported name.
    pub objects: BTreeMap<String, ObjectClass>,
    /// Queues that the app consumes, by name.
    pub consumers: BTreeMap<String, Consumer>,
    pub assets: Option<Assets>,
    /// Cron triggers as the project wrote them, by the schedule that runs them, where the two differ. Handlers compare
    /// `event.cron` with the original text.
    pub cron_triggers: BTreeMap<String, String>,
    /// Bindings behave as in Miniflare where that differs from smartnode 0.5, unless [`crate::compatibility::select`]
    /// clears this. Only the cluster sets it for a deployment, since a client cannot tell whether the app is new.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub follows_miniflare: bool,
    /// The identities of stores, by binding. A store without one belongs to this app, under its binding's name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub store_ids: BTreeMap<String, StoreId>,
    /// The names and storage keys of the Durable Object classes that the project's migrations delete.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deleted_classes: Vec<String>,
    /// Only the cluster sets this.
    #[serde(skip_serializing_if = "Placement::is_empty")]
    pub placement: Placement,
}

/// A range of [`BLOBS_FILE`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    pub offset: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Module {
    pub kind: ModuleKind,
    pub content: Blob,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ModuleKind {
    CommonJs,
    Wasm,
    Text,
    Data,
    Json,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum Binding {
    /// A key-value store. `KV` is the app's default store.
    Kv,
    /// A database. `DB` is the app's default database.
    D1 {
        migrations: Vec<Migration>,
        migrations_table: String,
    },
    R2 {
        bucket: String,
    },
    /// Sends to a queue. `consumer_app` is the queue's home, if that is another app.
    Queue {
        queue: String,
        delay_secs: u32,
        consumer_app: Option<String>,
    },
    DurableObject {
        class: String,
    },
    /// An app of the same tenant, or this app if `None`.
    Service {
        app: Option<String>,
        entrypoint: Option<String>,
    },
    Assets,
    /// `wasm_modules`, `text_blobs` or `data_blobs` of a service worker.
    Module {
        module: String,
    },
    VersionMetadata {
        /// When the version was created. The cluster or `app dev` sets this, and the version's id derives from it.
        #[serde(default)]
        created_ms: u64,
    },
    /// Bindings with the same namespace and period share their counts.
    RateLimit {
        namespace: String,
        limit: u32,
        period_secs: u32,
    },
    /// A PostgreSQL or MySQL database. Its connection string is in the secret [`hyperdrive_secret`].
    Hyperdrive,
}

pub fn hyperdrive_secret(binding: &str) -> String {
    format!("HYPERDRIVE_{binding}_URL")
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// The file name, such as `0001_users.sql`.
    pub name: String,
    pub sql: Blob,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectClass {
    /// The class's first name. Object ids and the storage directory depend on it, so it survives renames.
    pub key: String,
    pub has_sql: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consumer {
    pub max_batch_size: u32,
    pub max_batch_timeout_ms: u64,
    pub max_retries: u32,
    pub retry_delay_secs: u32,
    pub dead_letter_queue: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assets {
    /// Files by URL path, decoded and with a leading slash.
    pub files: BTreeMap<String, Asset>,
    pub html_handling: HtmlHandling,
    pub not_found_handling: NotFoundHandling,
    pub run_worker_first: WorkerFirst,
    /// The text of `_headers`.
    pub headers: String,
    /// The text of `_redirects`.
    pub redirects: String,
    /// The files are the output of a Cloudflare Pages project.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_pages: bool,
}

impl Assets {
    /// The assets that an app with these variables serves. A version from before 0.7 can contain files of secrets.
    pub fn to_served(&self, variables: &BTreeMap<String, String>) -> Assets {
        let mut served = self.clone();
        if !variables.contains_key(UPGRADE_HELD_VARIABLE) {
            served.files.retain(|path, _| !is_secret_path(path));
        }
        served
    }
}

/// Whether a file or one of its directories has a name that is used for secrets or local state. Such a file is neither
/// uploaded nor served as an asset. Case is ignored.
pub fn is_secret_path(path: &str) -> bool {
    path.to_lowercase().split('/').any(|name| {
        let is_wrangler_file =
            name.starts_with("wrangler.") && matches!(name.rsplit('.').next(), Some("toml" | "json" | "jsonc"));
        is_wrangler_file
            || name.contains(".dev.vars")
            || name.starts_with(".env")
            || name.rsplit_once('.').is_some_and(|(_, extension)| extension == "env")
            || matches!(name, "secrets.json" | ".npmrc" | ".git" | ".wrangler" | ".smartnode")
    })
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asset {
    pub content: Blob,
    /// A hash of the content, in hexadecimal.
    pub etag: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HtmlHandling {
    #[default]
    AutoTrailingSlash,
    ForceTrailingSlash,
    DropTrailingSlash,
    None,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NotFoundHandling {
    #[default]
    None,
    SinglePageApplication,
    #[serde(rename = "404-page")]
    NotFoundPage,
}

/// The requests that go to the script even if a file matches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum WorkerFirst {
    All(bool),
    Patterns(Vec<String>),
}

impl Default for WorkerFirst {
    fn default() -> Self {
        WorkerFirst::All(false)
    }
}

impl Manifest {
    /// Reads the manifest in a directory. `None` for an app without one.
    pub fn read(directory: &Path) -> io::Result<Option<Self>> {
        match std::fs::read(directory.join(MANIFEST_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
        }
    }

    /// The secrets that hold the connection strings of Hyperdrive bindings.
    pub fn hyperdrive_secrets(&self) -> impl Iterator<Item = String> + '_ {
        let bindings = self.bindings.iter().filter(|(_, binding)| **binding == Binding::Hyperdrive);
        bindings.map(|(name, _)| hyperdrive_secret(name))
    }

    /// Removes the migrations of all databases.
    pub fn remove_migrations(&mut self) {
        for binding in self.bindings.values_mut() {
            if let Binding::D1 { migrations, .. } = binding {
                migrations.clear();
            }
        }
    }

    /// Makes an instance without a volume use the app's own stores like those of another app, named `home`.
    pub fn use_stores_of(&mut self, home: &str, key: String) {
        if !self.follows_miniflare && !self.is_service_worker && !self.vars.contains_key("DB") {
            let database = Binding::D1 { migrations: Vec::new(), migrations_table: String::new() };
            self.bindings.entry("DB".to_owned()).or_insert(database);
        }
        let Placement { database_homes, bucket_homes, queue_homes, keys, .. } = &mut self.placement;
        let add = |homes: &mut BTreeMap<String, String>, name: &String| {
            homes.entry(name.clone()).or_insert_with(|| home.to_owned());
        };
        for (name, binding) in &mut self.bindings {
            match binding {
                Binding::D1 { .. } => add(database_homes, name),
                Binding::R2 { bucket } => add(bucket_homes, bucket),
                Binding::Queue { consumer_app: app @ None, .. } => *app = Some(home.to_owned()),
                _ => {}
            }
        }
        self.consumers.keys().for_each(|queue| add(queue_homes, queue));
        keys.insert(home.to_owned(), key);
    }

    /// Whether the app stores data on its volume, and so runs as one exclusive instance.
    pub fn needs_volume(&self) -> bool {
        let Placement { database_homes, bucket_homes, queue_homes, .. } = &self.placement;
        let is_stored = |(name, binding): (&String, &Binding)| match binding {
            Binding::D1 { .. } => !database_homes.contains_key(name),
            Binding::R2 { bucket } => !bucket_homes.contains_key(bucket),
            Binding::Queue { consumer_app, .. } => consumer_app.is_none(),
            _ => false,
        };
        !self.objects.is_empty()
            || self.consumers.keys().any(|queue| !queue_homes.contains_key(queue))
            || self.bindings.iter().any(is_stored)
    }
}

/// An open [`BLOBS_FILE`].
#[derive(Debug)]
pub struct Blobs(File);

impl Blobs {
    pub fn open(directory: &Path) -> io::Result<Self> {
        File::open(directory.join(BLOBS_FILE)).map(Blobs)
    }

    pub fn read(&self, blob: Blob) -> io::Result<Vec<u8>> {
        // Checked first, because the manifest's numbers decide the allocation.
        if blob.offset.saturating_add(blob.bytes) > self.0.metadata()?.len() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{BLOBS_FILE} is truncated")));
        }
        let mut content = vec![0; blob.bytes as usize];
        self.0.read_exact_at(&mut content, blob.offset)?;
        Ok(content)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn files_of_secrets_are_served_only_while_the_upgrade_is_held() {
        let public = ["/.well-known/a", "/env", "/index.html", "/wrangler.js"];
        let secret = ["/secrets.json", "/prod.env", "/a/.ENV.local", "/.git/config", "/b.dev.vars", "/wrangler.b.toml"];
        let asset = Asset { content: Blob { offset: 0, bytes: 0 }, etag: String::new() };
        let files = public.iter().chain(&secret).map(|path| ((*path).to_owned(), asset.clone())).collect();
        let assets = Assets { files, ..Assets::default() };
        let served: Vec<String> = assets.to_served(&BTreeMap::new()).files.into_keys().collect();
        assert_eq!(served, public);
        let held = BTreeMap::from([(UPGRADE_HELD_VARIABLE.to_owned(), "1".to_owned())]);
        assert_eq!(assets.to_served(&held), assets);
    }

    #[test]
    fn instance_without_a_volume_keeps_the_homes_of_other_apps() {
        let database = json!({ "type": "d1", "migrations": [], "migrations_table": "" });
        let bindings = json!({
            "OWN": database, "OTHER": database, "FILES": { "type": "r2", "bucket": "files" },
            "JOBS": { "type": "queue", "queue": "jobs", "delay_secs": 0, "consumer_app": null },
        });
        let manifest = json!({ "bindings": bindings, "placement": { "database_homes": { "OTHER": "api" } } });
        let mut manifest: Manifest = serde_json::from_value(manifest).unwrap();
        assert!(manifest.needs_volume());
        manifest.use_stores_of("shop", "key".to_owned());
        assert!(!manifest.needs_volume());
        assert_eq!(json!(manifest.placement.database_homes), json!({ "DB": "shop", "OTHER": "api", "OWN": "shop" }));
    }
}
