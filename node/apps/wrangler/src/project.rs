//! Finds a project's wrangler file, and runs the steps of its build.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use smartnode_js_engine::program::{Program, is_installed, is_script, locate_main};

use crate::bundle::Bundler;
use crate::config::{Config, Unsupported};
use crate::document::Document;
use crate::error::{Error, Result, read_error, write_error};
use crate::migrations::Database;
use crate::modules::Modules;
use crate::output::Build;
use crate::package::Package;
use crate::tools::Tools;
use crate::{files, pages};

/// In wrangler's order of precedence.
const CONFIG_FILES: [&str; 3] = ["wrangler.json", "wrangler.jsonc", "wrangler.toml"];
const CONFIG_BYTES_MAX: u64 = 1 << 20;
/// A framework's build writes this file, which points to the configuration to deploy.
const REDIRECT_FILE: &str = ".wrangler/deploy/config.json";
/// Directories that build tools write to.
const OUTPUT_DIRECTORIES: [&str; 5] = ["build", "coverage", "dist", "out", "target"];
/// Every Pages project has these, also if its wrangler file does not define them.
const PAGES_ENVIRONMENTS: [&str; 2] = ["preview", "production"];
/// Stands in for the script of a static site, since every app has a main module.
const STATIC_MAIN: &str = "export default { fetch: () => new Response(null, { status: 404 }) };\n";

/// A directory with a wrangler file.
#[derive(Debug, Clone)]
pub struct Project {
    folder: PathBuf,
    environment: Option<String>,
    config: Config,
    package: Package,
    has_default_database: bool,
    uses_production: bool,
    allows_commands: bool,
    /// Notes about the other wrangler files in the directory.
    file_notes: Vec<String>,
    omitted_bindings: BTreeSet<String>,
    secrets_file: Option<PathBuf>,
}

/// A wrangler file that a framework generated.
struct Generated {
    config: Config,
    environment: Option<String>,
    /// The wrangler file that the framework read.
    source: Option<PathBuf>,
}

fn read_document(folder: &Path, path: &Path) -> Result<Document> {
    Document::parse(&files::relative(folder, path), files::read_lines(path, CONFIG_BYTES_MAX)?)
}

/// The wrangler file that `path` names, or those in that directory in order of precedence.
pub(crate) fn config_files(path: &Path) -> Vec<PathBuf> {
    let is_config = |end: &OsStr| ["toml", "json", "jsonc"].iter().any(|known| end.eq_ignore_ascii_case(known));
    if path.extension().is_some_and(is_config) && path.is_file() {
        return vec![path.to_owned()];
    }
    CONFIG_FILES.iter().filter_map(|name| files::find(path, name)).collect()
}

/// The wrangler files for a script: those beside it, or else the nearest ones up to the `current` directory. A file
/// above that may belong to someone else, and can name a build command.
pub(crate) fn config_files_for_script(script: &Path, current: &Path) -> Vec<PathBuf> {
    let directories = script.ancestors().skip(1).enumerate();
    let directories = directories.take_while(|(depth, directory)| *depth == 0 || directory.starts_with(current));
    directories.map(|(_, directory)| config_files(directory)).find(|found| !found.is_empty()).unwrap_or_default()
}

fn file_name(path: &Path) -> Cow<'_, str> {
    path.file_name().unwrap_or_default().to_string_lossy()
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

fn check_assets(config: &Config) -> Result<()> {
    match &config.assets_directory {
        Some(path) if !path.is_dir() => Err(Error::Missing { what: "the assets directory", path: path.clone() }),
        _ => Ok(()),
    }
}

impl Project {
    /// Reads the wrangler file in a directory, or the one that `path` names. If `path` is a script, it replaces the
    /// main module of its project. `None` if there is no wrangler file.
    pub fn find(path: &Path, environment: Option<&str>) -> Result<Option<Project>> {
        let script = path.canonicalize().ok().filter(|script| script.is_file() && is_script(&file_name(script)));
        let found = match &script {
            Some(script) => config_files_for_script(script, &std::env::current_dir().map_err(read_error(path))?),
            None => config_files(path),
        };
        let Some((file, others)) = found.split_first() else { return Ok(None) };
        let file = std::path::absolute(file).map_err(read_error(file))?;
        let folder = file.parent().unwrap_or(&file).canonicalize().map_err(read_error(&file))?;
        let file = folder.join(file.file_name().unwrap_or_default());
        let environment = environment.filter(|name| !name.is_empty());
        let mut config = Config::read(&read_document(&folder, &file)?, &file, environment)?;
        let note = |other: &PathBuf| format!("{} is ignored: {} takes precedence", file_name(other), file_name(&file));
        let file_notes: Vec<String> = others.iter().map(note).collect();
        config.notes.extend(file_notes.clone());
        if script.is_some() && script != config.script.main {
            (config.script.main, config.script.is_main_replaced) = (script, true);
        }
        let (package, environment) = (Package::read(&folder), environment.map(str::to_owned));
        Ok(Some(Project {
            folder,
            environment,
            config,
            package,
            has_default_database: false,
            uses_production: false,
            allows_commands: true,
            file_notes,
            omitted_bindings: BTreeSet::new(),
            secrets_file: None,
        }))
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The wrangler file.
    pub fn file(&self) -> &Path {
        &self.config.file
    }

    /// The same as [`Build::name`], without a build.
    pub fn name(&self) -> Option<&str> {
        self.config.name.as_deref()
    }

    /// The bindings that smartnode lacks, as far as they are known before the build.
    pub fn unsupported(&self) -> Vec<Unsupported> {
        let is_needed = |it: &&Unsupported| !(it.is_binding() && self.omitted_bindings.contains(&it.name));
        self.config.unsupported.iter().filter(is_needed).cloned().collect()
    }

    /// Refuses an environment that the file does not define. Its app would have another name, but the top-level ids of
    /// all stores. Local commands accept it, since it also selects a file such as `.dev.vars.staging`.
    pub fn check_environment(&self) -> Result<()> {
        let Some(name) = &self.config.undefined_environment else { return Ok(()) };
        if self.config.is_pages && PAGES_ENVIRONMENTS.contains(&name.as_str()) {
            return Ok(());
        }
        Err(Error::UndefinedEnvironment(name.clone()))
    }

    /// Refuses a missing assets directory, which [`Project::describe`] tolerates for local commands.
    pub fn check_assets(&self) -> Result<()> {
        check_assets(&self.config)
    }

    /// Leaves bindings out of the build, also if only a framework's output declares them.
    pub fn omit_bindings(&mut self, names: &[String]) {
        self.omitted_bindings.extend(names.iter().cloned());
    }

    /// Makes the build fail if this file of secrets is among the assets.
    pub fn set_secrets_file(&mut self, path: Option<&Path>) {
        self.secrets_file = path.map(Path::to_owned);
    }

    /// Makes a build fail instead of running the project's shell commands, which would have the caller's rights.
    pub fn forbid_commands(&mut self) {
        self.allows_commands = false;
    }

    /// `main` of the wrangler file, relative to the project's directory.
    pub fn main(&self) -> Option<String> {
        self.config.script.main.as_ref().map(|main| files::relative(&self.folder, main))
    }

    /// Whether this is a Pages project with `env.production`, and no environment is selected.
    pub fn has_unused_production(&self) -> bool {
        self.config.has_unused_production && !self.config.script.is_main_replaced
    }

    /// Selects the `env.production` of a Pages project. The name stays the same.
    pub fn select_production(&mut self) -> Result<()> {
        self.config = Config::read_production(&read_document(&self.folder, self.file())?, self.file())?;
        self.config.notes.extend(self.file_notes.clone());
        self.config.notes.push("using env.production; for the top-level settings, pass --wrangler-env ''".to_owned());
        self.uses_production = true;
        Ok(())
    }

    /// Adds `env.DB` with `migrations/*.sql`, unless the wrangler file uses that name.
    pub fn add_default_database(&mut self) {
        self.has_default_database = true;
    }

    /// The files and directories whose changes need a new build. Output directories are left out, since each build
    /// would trigger the next.
    pub fn watched_paths(&self) -> Vec<PathBuf> {
        let mut paths = match &self.config.script.build {
            Some(build) => [&build.watched[..], std::slice::from_ref(&self.config.file)].concat(),
            None if self.package.framework().is_some() => self.source_paths(),
            None => vec![self.folder.clone()],
        };
        paths.extend([".dev.vars", ".env"].map(|name| self.folder.join(name)));
        paths
    }

    fn source_paths(&self) -> Vec<PathBuf> {
        let is_output = |path: &Path| OUTPUT_DIRECTORIES.iter().any(|name| path.ends_with(name));
        let mut paths = files::entries(&self.folder).unwrap_or_default();
        paths.retain(|path| !files::is_hidden(path) && !is_output(path));
        paths
    }

    fn tools(&self) -> Tools<'_> {
        Tools { folder: &self.folder, environment: self.environment.as_deref(), allows_commands: self.allows_commands }
    }

    /// Reads the configuration that the last framework build wrote, if it still exists.
    fn read_generated(&self) -> Result<Option<Generated>> {
        let redirect = self.folder.join(REDIRECT_FILE);
        if !redirect.is_file() {
            return Ok(None);
        }
        let target = read_document(&self.folder, &redirect)?.root().get("configPath")?.required_text()?.to_owned();
        let file = files::join(redirect.parent().unwrap_or(&redirect), &target);
        if !file.is_file() {
            return Ok(None);
        }
        let document = read_document(&self.folder, &file)?;
        let environment = document.root().get("targetEnvironment")?.text()?.filter(|name| !name.is_empty());
        // Some frameworks copy all environments instead of applying one.
        let copied = match self.environment.as_deref() {
            Some(name) if environment.is_none() && document.root().get("env")?.get(name)?.is_present() => Some(name),
            _ => None,
        };
        let mut config = match self.uses_production {
            true => Config::read_production(&document, &file)?,
            false => Config::read(&document, &file, copied)?,
        };
        // The user can only act on notes about their own file. Generators also copy migration paths unchanged.
        config.notes.clone_from(&self.config.notes);
        for (name, database) in &mut config.databases {
            *database = self.config.databases.get(name).unwrap_or(database).clone();
        }
        let source = document.root().get("userConfigPath")?.text()?.map(|path| files::join(&self.folder, path));
        Ok(Some(Generated { config, environment: environment.map(str::to_owned), source }))
    }

    /// Checks that a framework used the selected file and environment. Its build script may select another file.
    fn accept(&self, Generated { mut config, environment, source }: Generated) -> Result<Config> {
        match (environment, self.environment.clone()) {
            (Some(built), Some(selected)) if built != selected => {
                return Err(Error::OtherEnvironment { built, selected });
            }
            (Some(built), None) if !(self.uses_production && built == "production") => {
                return Err(Error::UnselectedEnvironment(built));
            }
            // Some frameworks do not record the environment, but it is part of the name.
            (None, Some(selected))
                if config.name != self.config.name && self.config.undefined_environment.is_none() =>
            {
                return Err(Error::IgnoredEnvironment(selected));
            }
            _ => {}
        }
        let own = file_name(self.file());
        if let Some(source) = source.as_deref().map(file_name).filter(|source| !source.eq_ignore_ascii_case(&own)) {
            config.notes.push(format!("the build output has the settings of {source}, not those of {own}"));
        }
        Ok(config)
    }

    fn has_sources_newer_than(&self, time: SystemTime, outputs: &[&PathBuf]) -> Result<bool> {
        let is_skipped = |path: &Path| files::is_hidden(path) || outputs.iter().any(|output| *output == path);
        for path in self.source_paths().into_iter().filter(|path| !is_skipped(path)) {
            let files = if path.is_dir() { files::list(&path, &is_skipped)? } else { vec![path] };
            // Deleting a file only changes its directory.
            let directories = files.iter().filter_map(|file| file.parent()).filter(|parent| *parent != self.folder);
            if files.iter().map(PathBuf::as_path).chain(directories).any(|path| modified(path) > Some(time)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the output of the project's build script is missing, or a framework's output is out of date.
    fn needs_build_script(&self, generated: Option<&Generated>) -> Result<bool> {
        let outputs: Vec<&PathBuf> = match generated {
            Some(generated) if generated.environment != self.environment => return Ok(true),
            Some(generated) => vec![&generated.config.file],
            None if self.package.generates_config() => return Ok(true),
            None if self.config.script.build.is_some() => return Ok(false),
            None => self.config.assets_directory.iter().chain(&self.config.script.main).collect(),
        };
        if outputs.iter().any(|path| !path.exists()) {
            return Ok(true);
        }
        let sources = self.source_paths();
        let is_built = |path: &&PathBuf| generated.is_some() || !sources.iter().any(|source| path.starts_with(source));
        let is_assets = |path: &&PathBuf| Some(*path) == self.config.assets_directory.as_ref();
        let outputs: Vec<&PathBuf> = outputs.into_iter().filter(|path| is_built(path) || is_assets(path)).collect();
        match outputs.iter().filter_map(|path| modified(path)).max() {
            Some(built) if self.package.framework().is_some() => self.has_sources_newer_than(built, &outputs),
            _ => Ok(false),
        }
    }

    /// Runs the project's build script if necessary, and returns the configuration to deploy.
    fn prepare(&self) -> Result<Config> {
        if self.config.script.is_main_replaced {
            return Ok(self.config.clone());
        }
        let mut generated = self.read_generated()?;
        if let Some(command) = self.package.build_command()
            && self.needs_build_script(generated.as_ref())?
        {
            if self.package.framework().is_some_and(|framework| !is_installed(&self.folder, framework)) {
                return Err(Error::NotInstalled);
            }
            self.tools().run(command, &self.folder)?;
            generated = self.read_generated()?;
        }
        generated.map_or_else(|| Ok(self.config.clone()), |generated| self.accept(generated))
    }

    fn assemble(&self, mut config: Config, modules: Modules, out_dir: &Path) -> Result<Build> {
        for name in &self.omitted_bindings {
            let note = match config.remove_binding(name) {
                true => format!("env.{name} is omitted; code that uses it will fail"),
                false => format!("warning: the project has no binding {name} to omit"),
            };
            config.notes.push(note);
        }
        if self.has_default_database && !config.has_binding("DB") {
            config.databases.insert("DB".to_owned(), Database::new(&self.folder));
        }
        config.secrets_file.clone_from(&self.secrets_file);
        Build::assemble(config, modules, &self.folder, out_dir)
    }

    /// Builds the project for workerd, and writes its blobs to `out_dir`. Can run the project's tools, and blocks until
    /// they exit.
    pub fn build(&self, out_dir: &Path) -> Result<Build> {
        let mut config = self.prepare()?;
        if config.manifest.assets.is_some() && config.assets_directory.is_none() && !self.package.generates_config() {
            config.notes.push("no static assets are published: assets.directory is not set".to_owned());
        }
        if config.is_pages || config.script.main.is_none() {
            // The command's output decides whether there is a script.
            if let Some(build) = config.script.build.take() {
                self.tools().run(&build.command, &build.directory)?;
            }
        }
        let names_main = config.script.main.is_some() && !config.is_pages;
        match config.assets_directory.clone() {
            Some(output) if config.is_pages => pages::configure(&mut config, &self.tools(), &output)?,
            // Projects from before wrangler 2 name their main module in package.json.
            None if config.script.main.is_none() => {
                config.script.main = Some(locate_main(&self.folder).map(|(folder, main)| folder.join(main))?);
            }
            _ => {}
        }
        let (mut modules, mut notes) = (Modules::default(), Vec::new());
        std::fs::create_dir_all(out_dir).map_err(write_error(out_dir))?;
        let scratch = &out_dir.canonicalize().map_err(write_error(out_dir))?.join(".bundle");
        if let Some(functions) = config.functions.clone() {
            modules = pages::compile(&mut config, &self.tools(), &functions, scratch)?;
        } else if let Some(main) = &config.script.main {
            let (tools, package, config_file) = (self.tools(), &self.package, names_main.then_some(&*config.file));
            modules = Bundler { tools, package, config: &config, config_file, main, scratch }.run(&mut notes)?;
        } else {
            config.manifest.is_static = true;
            let main = "main.js".to_owned();
            modules.program = Program { modules: [(main.clone(), STATIC_MAIN.to_owned())].into(), main, map: None };
        }
        config.notes.append(&mut notes);
        check_assets(&config)?;
        self.assemble(config, modules, out_dir)
    }

    /// The same as [`Project::build`], but runs no tools and returns an empty program. The caller loads the code for
    /// the embedded engine.
    pub fn describe(&self, out_dir: &Path) -> Result<Build> {
        let mut config = self.config.clone();
        if let Some(path) = config.assets_directory.take_if(|directory| !directory.is_dir()) {
            config.notes.push(format!("the assets directory {} does not exist", files::relative(&self.folder, &path)));
        }
        if let Some(output) = config.assets_directory.clone().filter(|_| config.is_pages) {
            pages::configure(&mut config, &self.tools(), &output)?;
        }
        config.manifest.is_static =
            config.script.main.is_none() && config.functions.is_none() && config.assets_directory.is_some();
        self.assemble(config, Modules::default(), out_dir)
    }
}
