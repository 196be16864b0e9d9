//! The result of a build: an app's modules and manifest.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use smartnode_js_engine::program::Program;
use smartnode_js_engine::worker::{Binding, MANIFEST_FILE, Manifest, Module};

use crate::assets::{self, Layout};
use crate::blobs::BlobWriter;
use crate::config::{Config, DEFAULT_COMPATIBILITY_DATE, Unsupported};
use crate::error::{Result, write_error};
use crate::migrations::Database;
use crate::modules::Modules;

/// The packed [`Program`].
const PROGRAM_FILE: &str = "app.json";

#[derive(Debug, Clone)]
pub struct Build {
    /// The Worker's name in the selected environment, in lower case and with hyphens.
    pub name: Option<String>,
    /// JavaScript modules that import each other by exact name.
    pub program: Program,
    pub manifest: Manifest,
    pub crons: Vec<String>,
    pub cpu_ms: Option<u64>,
    /// `workers_dev` is false, so the Worker has no address apart from its routes.
    pub is_private: bool,
    /// The routes of the wrangler file, as `HOST[/PATH]`.
    pub routes: Vec<String>,
    /// The assets directory contains the project, and no `.assetsignore` selects the files to publish.
    pub publishes_project: bool,
    /// The names in `secrets.required`, and those that bindings need.
    pub required_secrets: Vec<String>,
    /// A `migrations_dir` that does not exist.
    pub missing_migrations: Option<PathBuf>,
    /// Defaults for `app dev`, from `localConnectionString`. They are never deployed.
    pub local_secrets: BTreeMap<String, String>,
    /// One-line messages about settings and files that were left out.
    pub notes: Vec<String>,
    pub unsupported: Vec<Unsupported>,
}

/// The directory of an app that is given as a directory or as its main module.
fn app_folder(path: &Path) -> &Path {
    if path.is_file() { path.parent().unwrap_or(path) } else { path }
}

/// Whether an app without a wrangler file has `migrations/*.sql`.
pub fn has_migrations(path: &Path) -> bool {
    Database::new(app_folder(path)).names(&mut Vec::new()).is_ok_and(|names| !names.is_empty())
}

impl Build {
    /// Describes an app without a wrangler file, and writes its blobs to `out_dir`. The app gets `env.KV`, and with
    /// `has_database` also `env.DB` and `migrations/*.sql`. The result runs on both engines.
    pub fn without_config(path: &Path, program: &Program, has_database: bool, out_dir: &Path) -> Result<Self> {
        let mut config = Config::default();
        config.manifest.compatibility_date = DEFAULT_COMPATIBILITY_DATE.to_owned();
        config.manifest.compatibility_flags = vec!["nodejs_compat".to_owned()];
        config.manifest.bindings.insert("KV".to_owned(), Binding::Kv);
        config.databases.extend(has_database.then(|| ("DB".to_owned(), Database::new(app_folder(path)))));
        let mut modules = Modules::default();
        modules.program = program.link()?;
        modules.source_maps.extend(program.map.clone().map(|map| (program.main.clone(), map)));
        Build::assemble(config, modules, path, out_dir)
    }

    /// Reads the files that the configuration names, and writes all blobs to `out_dir`.
    pub(crate) fn assemble(config: Config, mut modules: Modules, project: &Path, out_dir: &Path) -> Result<Self> {
        let Config { mut manifest, mut notes, .. } = config;
        let mut blobs = BlobWriter::create(out_dir)?;
        let mut publishes_project = false;
        // Assets come first, so that a change to the code leaves the start of the file as it was uploaded.
        if let (Some(directory), Some(assets)) = (&config.assets_directory, &mut manifest.assets) {
            let (wrangler_file, is_pages) = (&config.file, config.is_pages);
            let secrets_file = config.secrets_file.as_deref();
            let layout = Layout { assets: directory, project, out: out_dir, wrangler_file, secrets_file, is_pages };
            publishes_project = layout.publishes_project()?;
            assets::collect(&layout, assets, &mut blobs, &mut notes)?;
        }
        for (name, database) in &config.databases {
            manifest.bindings.insert(name.clone(), database.binding(&mut blobs, &mut notes)?);
        }
        let missing_migrations = config.databases.values().find(|it| it.is_missing()).map(|it| it.directory.clone());
        manifest.is_service_worker = modules.is_service_worker();
        for module in modules.data.keys().filter(|_| manifest.is_service_worker) {
            // The global name by which a bundled service worker refers to a file that it imported.
            let name = format!("./{module}").replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            manifest.bindings.insert(name, Binding::Module { module: module.clone() });
        }
        for file in config.module_files {
            modules.add_data(file.module, file.kind, &file.path)?;
        }
        for (name, (kind, content)) in modules.data {
            manifest.modules.insert(name, Module { kind, content: blobs.add(&content)?.content });
        }
        for (name, map) in modules.source_maps {
            manifest.source_maps.insert(name, blobs.add(map.as_bytes())?.content);
        }
        blobs.finish()?;
        let Config { name, crons, cpu_ms, is_private, routes, required_secrets, local_secrets, unsupported, .. } =
            config;
        let mut build = Build {
            name,
            program: modules.program,
            manifest,
            crons,
            cpu_ms,
            is_private,
            routes,
            publishes_project,
            required_secrets,
            missing_migrations,
            local_secrets,
            notes,
            unsupported,
        };
        if build.manifest.is_service_worker {
            // workerd loads the modules that implement these only for other modules.
            build.reject_bindings(
                |it| matches!(it, Binding::RateLimit { .. } | Binding::Hyperdrive),
                "requires `export default`",
            );
        }
        build.required_secrets.extend(build.manifest.hyperdrive_secrets());
        Ok(build)
    }

    /// Moves the matching bindings to [`Build::unsupported`], with a `reason` in place of their kind.
    pub fn reject_bindings(&mut self, matches: fn(&Binding) -> bool, reason: &str) {
        let rejected = self.manifest.bindings.extract_if(.., |_, binding| matches(binding));
        self.unsupported.extend(rejected.map(|(name, _)| Unsupported::new(&name, reason)));
    }

    /// Writes `app.json` and `worker.json` beside the blobs.
    pub fn write(&self, out_dir: &Path) -> Result<()> {
        let manifest = serde_json::to_string(&self.manifest).unwrap_or_default();
        for (name, content) in [(PROGRAM_FILE, self.program.pack()), (MANIFEST_FILE, manifest)] {
            let path = out_dir.join(name);
            fs::write(&path, content).map_err(write_error(&path))?;
        }
        Ok(())
    }
}
