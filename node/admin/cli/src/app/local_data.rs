//! The data that `app dev` keeps for a project, for the commands that have `--local`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use smartnode_app_server::data::Location;
use smartnode_js_engine::compatibility;
use smartnode_js_engine::program::Program;
use smartnode_js_engine::worker::Manifest;
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_wrangler::{Build, Project};

use super::errors::app_error;
use super::store::LocalStore;

pub(super) struct LocalData {
    /// Its temporary directory holds the manifest's file.
    pub store: LocalStore,
    pub manifest: Manifest,
    pub data_dir: PathBuf,
    /// Empty unless the command needs them.
    pub variables: BTreeMap<String, String>,
}

impl LocalData {
    pub(super) fn open(folder: &Path) -> Result<Self> {
        if !folder.exists() {
            return Err(CliError::new(Exit::NotFound, format!("directory {} not found", folder.display())));
        }
        // The store opens its file on first use, so this does not conflict with a running `app dev`.
        let store = LocalStore::for_app(folder)?;
        let bundle_dir = store.temp_dir();
        let environment = std::env::var("CLOUDFLARE_ENV").ok();
        let project = Project::find(folder, environment.as_deref()).map_err(app_error)?;
        let build = match &project {
            Some(project) => project.describe(bundle_dir),
            None => Build::without_config(folder, &Program::default(), true, bundle_dir),
        };
        let manifest = build.and_then(|build| build.write(bundle_dir).map(|()| build.manifest));
        let mut manifest = manifest.map_err(app_error)?;
        let data_dir = store.database().parent().unwrap_or(folder).to_owned();
        // This command may create the first data, before `app dev` has run.
        manifest.follows_miniflare = project.is_some();
        compatibility::select(&mut manifest, &Default::default(), Some(&data_dir)).map_err(app_error)?;
        Ok(LocalData { store, manifest, data_dir, variables: BTreeMap::new() })
    }

    pub(super) fn location(&self) -> Location<'_> {
        Location { data_dir: &self.data_dir, bundle_dir: self.store.temp_dir(), store: None }
    }
}
