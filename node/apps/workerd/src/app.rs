//! An app's code, and the settings with which it runs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_js_engine::engine::Log;
use smartnode_js_engine::limits::Limits;
use smartnode_js_engine::program::Program;
use smartnode_js_engine::worker::{BLOBS_FILE, Binding, Blobs, MANIFEST_FILE, Manifest};

use crate::error::Error;

/// The packed modules in the directory of a bundle.
pub const PACKED_FILE: &str = "app.json";

/// One version of an app.
#[derive(Debug, Clone)]
pub struct Bundle {
    pub program: Arc<Program>,
    pub manifest: Manifest,
    pub blobs: Arc<Blobs>,
}

#[derive(Clone)]
pub struct Settings {
    /// The workerd binary. Only a static site runs without one.
    pub binary: Option<PathBuf>,
    pub limits: Limits,
    pub egress_policy: EgressPolicy,
    /// Variables and secrets. They override the manifest's variables.
    pub variables: BTreeMap<String, String>,
    /// The socket of the app's key-value stores.
    pub kv_socket: Option<PathBuf>,
    /// The directory of databases, buckets, queues and Durable Objects.
    pub data_dir: Option<PathBuf>,
    pub peers: Peers,
    /// Logs each request, and serves `/__scheduled`.
    pub is_development: bool,
    pub log: Log,
}

/// How the app finds other apps, and how they find it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peers {
    /// By name on the tenant's network.
    Network { accepts_calls: bool },
    /// Through a socket per app, in a directory that all `app dev` processes of a user share.
    Local { directory: PathBuf, name: String },
}

impl Bundle {
    /// Reads a packed program, and the manifest and blobs beside it.
    pub fn read(packed: &Path) -> Result<Self, Error> {
        let directory = packed.parent().unwrap_or(Path::new("."));
        let manifest = Manifest::read(directory).and_then(|found| found.ok_or(std::io::ErrorKind::NotFound.into()));
        let manifest = manifest.map_err(Error::file(&directory.join(MANIFEST_FILE)))?;
        let blobs = Blobs::open(directory).map_err(Error::file(&directory.join(BLOBS_FILE)))?;
        let mut program = Program::unpack(packed)?;
        // Linking searches all sources, which would slow down the start of a large bundle.
        if program.modules.len() > 1 || program.modules.keys().any(|name| !name.ends_with(".js")) {
            program = program.link()?;
        }
        Ok(Bundle { program: Arc::new(program), manifest, blobs: Arc::new(blobs) })
    }

    /// Whether any script contains the text.
    pub(crate) fn mentions(&self, text: &str) -> bool {
        self.program.modules.values().any(|source| source.contains(text))
    }
}

/// Adds `env.KV` and `env.DB`, which apps have on the embedded engine too, unless the names are taken.
pub(crate) fn add_default_bindings(manifest: &mut Manifest, settings: &Settings) {
    if manifest.follows_miniflare {
        return;
    }
    let database = Binding::D1 { migrations: vec![], migrations_table: "d1_migrations".to_owned() };
    let has_database = settings.data_dir.is_some() && !manifest.is_service_worker;
    let defaults = [("KV", Binding::Kv, settings.kv_socket.is_some()), ("DB", database, has_database)];
    for (name, binding, is_available) in defaults {
        if is_available && !manifest.vars.contains_key(name) && !settings.variables.contains_key(name) {
            manifest.bindings.entry(name.to_owned()).or_insert(binding);
        }
    }
}
