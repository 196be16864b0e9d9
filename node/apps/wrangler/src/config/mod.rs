//! Interprets a wrangler file for one environment. Pure.

mod bindings;
mod crons;
mod keys;
mod objects;
mod scope;
mod script;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use smartnode_js_engine::worker::{Assets, Binding, HtmlHandling, Manifest, ModuleKind, NotFoundHandling, WorkerFirst};

use crate::document::{Document, Field};
use crate::error::Result;
use crate::files;
use crate::migrations::Database;
use scope::Scope;
pub(crate) use script::Script;

/// The date of apps that configure none.
pub(crate) const DEFAULT_COMPATIBILITY_DATE: &str = "2025-01-01";
const CPU_MS_MAX: u32 = 300_000;

/// A binding or feature of the project that smartnode does not provide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unsupported {
    /// The binding's name, such as `AI`.
    pub name: String,
    /// The key in the wrangler file, such as `ai`.
    pub kind: String,
}

impl Unsupported {
    pub(crate) const PAGES_FUNCTIONS: &str = "Pages Functions";

    pub fn new(name: &str, kind: &str) -> Self {
        Unsupported { name: name.to_owned(), kind: kind.to_owned() }
    }

    /// Whether this is only a name in `env`. Other features, such as `access`, change what the app exposes or stores.
    pub fn is_binding(&self) -> bool {
        let features = ["access", "site", "transferred_classes", "triggers.events", Self::PAGES_FUNCTIONS];
        let kind = self.kind.as_str();
        !(features.contains(&kind) || kind.starts_with("exports ") || kind.ends_with(" queue consumer"))
    }

    pub fn is_pages_functions(&self) -> bool {
        self.kind == Self::PAGES_FUNCTIONS
    }
}

impl fmt::Display for Unsupported {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} ({})", self.name, self.kind)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct ModuleFile {
    pub(crate) module: String,
    pub(crate) kind: ModuleKind,
    pub(crate) path: PathBuf,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Config {
    pub(crate) file: PathBuf,
    /// The directory of the wrangler file, against which its paths are resolved.
    pub(crate) directory: PathBuf,
    pub(crate) name: Option<String>,
    /// Lacks everything that needs a file's content.
    pub(crate) manifest: Manifest,
    pub(crate) databases: BTreeMap<String, Database>,
    pub(crate) module_files: Vec<ModuleFile>,
    pub(crate) assets_directory: Option<PathBuf>,
    /// `assets_directory` is the output of a Cloudflare Pages project.
    pub(crate) is_pages: bool,
    /// A Pages project has `env.production`, but no environment is selected.
    pub(crate) has_unused_production: bool,
    /// The selected environment, if the file defines none.
    pub(crate) undefined_environment: Option<String>,
    /// The directory of Pages Functions, if they are the script and wrangler is installed to compile them.
    pub(crate) functions: Option<PathBuf>,
    pub(crate) is_private: bool,
    pub(crate) routes: Vec<String>,
    /// The file of secrets that the deployment sets.
    pub(crate) secrets_file: Option<PathBuf>,
    pub(crate) script: Script,
    pub(crate) crons: Vec<String>,
    pub(crate) cpu_ms: Option<u64>,
    pub(crate) required_secrets: Vec<String>,
    pub(crate) local_secrets: BTreeMap<String, String>,
    pub(crate) notes: Vec<String>,
    pub(crate) unsupported: Vec<Unsupported>,
}

/// Converts a Worker's name, which can contain capitals and underscores.
pub(crate) fn app_name(name: &str) -> String {
    let name = name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    name.trim_matches('-').to_owned()
}

fn is_date(text: &str) -> bool {
    let is_in = |part: &str, digits, max| {
        let is_numeric = part.len() == digits && part.bytes().all(|byte| byte.is_ascii_digit());
        is_numeric && part.parse().is_ok_and(|number: u32| (1..=max).contains(&number))
    };
    let parts: Vec<&str> = text.split('-').collect();
    matches!(parts[..], [year, month, day] if is_in(year, 4, 9999) && is_in(month, 2, 12) && is_in(day, 2, 31))
}

fn worker_first(field: &Field<'_>) -> Result<WorkerFirst> {
    if let Ok(flag) = field.flag() {
        return Ok(WorkerFirst::All(flag.unwrap_or(false)));
    }
    for item in field.items().map_err(|_| field.error("must be true, false or an array of patterns"))? {
        if !["/", "!/"].iter().any(|start| item.required_text().is_ok_and(|pattern| pattern.starts_with(start))) {
            return Err(item.error("must start with / or !/"));
        }
    }
    field.texts().map(WorkerFirst::Patterns)
}

/// The patterns of `route` and `routes` as `HOST[/PATH]`. Malformed entries are skipped, since they are only proposed.
fn routes(scope: &Scope<'_>) -> Result<Vec<String>> {
    let mut entries = scope.inherited("routes")?.items().unwrap_or_default();
    entries.push(scope.inherited("route")?);
    let to_address = |entry: &Field<'_>| {
        let pattern = entry.get("pattern").unwrap_or_else(|_| entry.clone()).text().ok()??;
        let address = pattern.split_once("://").map_or(pattern, |(_, address)| address);
        // `*example.org` also matches the domain itself.
        let address = if address.starts_with("*.") { address } else { address.trim_start_matches('*') };
        Some(address.trim_end_matches(['*', '/']).to_owned()).filter(|address| !address.is_empty())
    };
    Ok(entries.iter().filter_map(to_address).collect())
}

impl Config {
    pub(crate) fn read(document: &Document, path: &Path, environment: Option<&str>) -> Result<Self> {
        let scope = Scope::new(document.root(), environment)?;
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        let name = match (scope.inherited("name")?.text()?, environment) {
            (Some(name), Some(environment)) if scope.environment.is_none() || !scope.own("name")?.is_present() => {
                Some(format!("{name}-{environment}"))
            }
            (name, _) => name.map(str::to_owned),
        };
        let mut config = Config {
            file: path.to_owned(),
            directory: path.parent().unwrap_or(path).to_owned(),
            name: name.map(|name| app_name(&name)).filter(|name| !name.is_empty()),
            cpu_ms: scope.inherited("limits")?.get("cpu_ms")?.number(1, CPU_MS_MAX)?.map(|ms| ms as u64),
            is_private: scope.inherited("workers_dev")?.flag()? == Some(false),
            routes: routes(&scope)?,
            required_secrets: scope.own("secrets")?.get("required")?.texts()?,
            notes: keys::notes(&scope, &file)?,
            unsupported: keys::unsupported(&scope)?,
            ..Config::default()
        };
        if let (Some(environment), None) = (environment, &scope.environment) {
            config.notes.push(format!("{file} has no environment {environment:?}; using the top-level settings"));
            config.undefined_environment = Some(environment.to_owned());
        }
        for trigger in scope.inherited("triggers")?.get("crons")?.texts()? {
            let schedule = crons::schedule(&trigger);
            config.manifest.cron_triggers.extend((schedule != trigger).then(|| (schedule.clone(), trigger)));
            config.crons.push(schedule);
        }
        config.read_compatibility(&scope, &file)?;
        config.script = Script::read(&scope, &config.directory, &config.manifest.compatibility_flags)?;
        config.read_bindings(&scope)?;
        config.read_assets(&scope)?;
        config.has_unused_production =
            config.is_pages && environment.is_none() && !scope.top.get("env")?.get("production")?.is_empty();
        if config.has_unused_production {
            config.notes.push(format!("{file}: env.production is not used; to use it, pass --wrangler-env production"));
        }
        Ok(config)
    }

    /// Reads the settings that `wrangler pages deploy` uses: those of `env.production`, under the top-level name.
    pub(crate) fn read_production(document: &Document, path: &Path) -> Result<Self> {
        let top = Config::read(document, path, None)?;
        if !top.has_unused_production {
            return Ok(top);
        }
        Ok(Config { name: top.name, ..Config::read(document, path, Some("production"))? })
    }

    fn read_compatibility(&mut self, scope: &Scope<'_>, file: &str) -> Result<()> {
        let field = scope.inherited("compatibility_date")?;
        let date = field.text()?.unwrap_or(DEFAULT_COMPATIBILITY_DATE);
        if !is_date(date) {
            return Err(field.error(&format!("is {date:?}: expected a date such as {DEFAULT_COMPATIBILITY_DATE}")));
        }
        if !field.is_present() {
            self.notes.push(format!("{file} has no compatibility_date; using {date}"));
        }
        self.manifest.compatibility_date = date.to_owned();
        self.manifest.compatibility_flags = scope.inherited("compatibility_flags")?.texts()?;
        Ok(())
    }

    /// An empty path is probably a template's unset variable, and would publish the whole project.
    fn published_directory(&self, field: &Field<'_>) -> Result<Option<PathBuf>> {
        match field.text()? {
            Some("") => Err(field.error("is empty: expected the directory to publish, such as \"public\"")),
            path => Ok(path.map(|path| files::join(&self.directory, path))),
        }
    }

    fn read_assets(&mut self, scope: &Scope<'_>) -> Result<()> {
        use HtmlHandling::{AutoTrailingSlash, DropTrailingSlash, ForceTrailingSlash};
        use NotFoundHandling::{NotFoundPage, SinglePageApplication};

        if let Some(directory) = self.published_directory(&scope.top.get("pages_build_output_dir")?)? {
            (self.assets_directory, self.is_pages) = (Some(directory), true);
            return Ok(());
        }
        let assets = scope.inherited("assets")?;
        if !assets.is_present() {
            return Ok(());
        }
        self.assets_directory = self.published_directory(&assets.get("directory")?)?;
        if assets.get("binding")?.is_present() {
            self.bind(&assets.get("binding")?, Binding::Assets)?;
        }
        let html = ["auto-trailing-slash", "force-trailing-slash", "drop-trailing-slash", "none"];
        let html = assets.get("html_handling")?.choice(&html)?.unwrap_or(0);
        let not_found = assets.get("not_found_handling")?.choice(&["none", "single-page-application", "404-page"])?;
        self.manifest.assets = Some(Assets {
            html_handling: [AutoTrailingSlash, ForceTrailingSlash, DropTrailingSlash, HtmlHandling::None][html],
            not_found_handling: [NotFoundHandling::None, SinglePageApplication, NotFoundPage][not_found.unwrap_or(0)],
            run_worker_first: worker_first(&assets.get("run_worker_first")?)?,
            ..Assets::default()
        });
        Ok(())
    }
}
