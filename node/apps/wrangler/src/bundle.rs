//! Turns a project's sources into modules, with the fastest tool that gives wrangler's result.

use std::fs;
use std::path::Path;

use smartnode_js_engine::program::{imports, is_installed, is_typescript};

use crate::config::{Config, Script};
use crate::error::{Error, Result, write_error};
use crate::files;
use crate::modules::Modules;
use crate::package::Package;
use crate::tools::{Tools, is_node_module};

pub(crate) struct Bundler<'a> {
    pub(crate) tools: Tools<'a>,
    pub(crate) package: &'a Package,
    pub(crate) config: &'a Config,
    /// The wrangler file, if it names the main module itself.
    pub(crate) config_file: Option<&'a Path>,
    pub(crate) main: &'a Path,
    /// A directory for the tools' output.
    pub(crate) scratch: &'a Path,
}

fn packages(sources: &Modules) -> impl Iterator<Item = &str> {
    let names = sources.external.iter().filter(|name| !name.starts_with("cloudflare:") && !name.starts_with("node:"));
    names.map(|name| imports::package_name(name))
}

/// Whether workerd cannot run the sources without a bundler.
fn requires_bundler(sources: &Modules, script: &Script) -> bool {
    let has_jsx = sources.program.modules.keys().any(|name| name.ends_with(".tsx") || name.ends_with(".jsx"));
    let has_imports = sources.program.modules.len() + sources.data.len() > 1;
    let replaces_code =
        script.esbuild_flags.iter().any(|flag| flag.starts_with("--define") || flag.starts_with("--alias"));
    has_jsx || replaces_code || (has_imports && sources.is_service_worker())
}

/// Whether a bundler may change how the sources behave. For example, it removes imports that only name types.
fn prefers_bundler(sources: &Modules) -> bool {
    let is_special = |(name, source): (&String, &String)| {
        is_typescript(name) || ["require(", "import(`", "process.env.NODE_ENV"].iter().any(|text| source.contains(text))
    };
    sources.has_unresolved_import
        || packages(sources).next().is_some()
        || sources.program.modules.iter().any(is_special)
        || sources.data.keys().any(|name| name.ends_with(".cjs") || name.ends_with(".json"))
}

impl Bundler<'_> {
    pub(crate) fn run(&self, notes: &mut Vec<String>) -> Result<Modules> {
        let modules = self.choose(notes);
        // The next build clears the directory again.
        let _ = fs::remove_dir_all(self.scratch);
        modules
    }

    fn choose(&self, notes: &mut Vec<String>) -> Result<Modules> {
        let script = &self.config.script;
        // Wrangler takes seconds, and only adds polyfills and separate script modules to what esbuild does.
        let prefers_wrangler = !script.no_bundle && (script.has_node_compat || script.find_additional_modules);
        let mut wrangler = self.config_file.filter(|_| self.tools.find_wrangler().is_some());
        if let Some(build) = &script.build {
            if let Some(modules) =
                self.try_wrangler(wrangler.take_if(|_| prefers_wrangler), &Modules::default(), notes)?
            {
                return Ok(modules);
            }
            self.tools.run(&build.command, &build.directory)?;
        }
        if !self.main.is_file() {
            return Err(Error::Missing { what: "the main module", path: self.main.to_owned() });
        }
        let minifies = script.esbuild_flags.iter().any(|flag| flag == "--minify");
        // The limits apply to the bundle, which is one script, and smaller if it is minified.
        let (sources, is_over_limit) = match self.read_sources() {
            Err(Error::TooMany { .. }) if !script.no_bundle => (Modules::default(), true),
            Err(Error::ScriptsTooLarge) if !script.no_bundle && minifies => (Modules::default(), true),
            sources => (sources?, false),
        };
        let is_required = is_over_limit || requires_bundler(&sources, script);
        let uses_node = sources.external.iter().any(|name| is_node_module(name));
        let may_need_polyfills =
            is_over_limit || uses_node || sources.has_unresolved_import || packages(&sources).next().is_some();
        let needs_wrangler = prefers_wrangler && (may_need_polyfills || script.find_additional_modules);
        if let Some(modules) = self.try_wrangler(wrangler.take_if(|_| needs_wrangler), &sources, notes)? {
            return Ok(modules);
        }
        if script.no_bundle || !(is_required || prefers_bundler(&sources)) {
            return self.link(sources);
        }
        let script = &self.script_for(&sources);
        if let Some(name) = script.rules.file_for_wrangler() {
            return match self.try_wrangler(wrangler, &sources, notes)? {
                Some(modules) => Ok(modules),
                None if !is_required && packages(&sources).next().is_none() => self.link(sources),
                None => Err(Error::NoWrangler(name.to_owned())),
            };
        }
        self.clear_scratch()?;
        match self.tools.esbuild(script, self.main, self.scratch) {
            Ok(modules) => self.add_additional(modules).map(|modules| self.with_source_maps(modules)),
            Err(Error::NoBundler(_) | Error::Bundler(_)) if self.lacks_packages(&sources) => Err(Error::NotInstalled),
            Err(Error::NoBundler(_)) if !is_required && !self.has_packages(&sources) => self.link(sources),
            // Wrangler's plugins resolve some imports that esbuild alone cannot.
            Err(error @ (Error::NoBundler(_) | Error::Bundler(_))) => {
                self.try_wrangler(wrangler, &sources, notes)?.ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    /// The settings for a bundler, whose output has other file names than the sources.
    fn script_for(&self, sources: &Modules) -> Script {
        let data = sources.data.iter().map(|(name, (kind, _))| (name.as_str(), *kind));
        Script { rules: self.config.script.rules.for_bundle(data), ..self.config.script.clone() }
    }

    fn has_packages(&self, sources: &Modules) -> bool {
        packages(sources).any(|name| is_installed(self.tools.folder, name))
    }

    fn lacks_packages(&self, sources: &Modules) -> bool {
        packages(sources).any(|name| self.package.depends_on(name) && !is_installed(self.tools.folder, name))
    }

    fn clear_scratch(&self) -> Result<()> {
        if self.scratch.exists() {
            fs::remove_dir_all(self.scratch).map_err(write_error(self.scratch))?;
        }
        fs::create_dir_all(self.scratch).map_err(write_error(self.scratch))
    }

    /// `None` without a wrangler file to pass, or if wrangler fails. It also fails for reasons that do not concern a
    /// cluster, such as an old Node.js or a missing resource id.
    fn try_wrangler(
        &self,
        config_file: Option<&Path>,
        sources: &Modules,
        notes: &mut Vec<String>,
    ) -> Result<Option<Modules>> {
        let Some(config_file) = config_file else { return Ok(None) };
        self.clear_scratch()?;
        match self.tools.wrangler(config_file, &self.script_for(sources), self.main, self.scratch) {
            Err(Error::Bundler(message)) => {
                let reason = message.lines().next().unwrap_or("no output");
                notes.push(format!("wrangler failed, so the app is built without its Node.js polyfills: {reason}"));
                Ok(None)
            }
            modules => Ok(Some(self.with_source_maps(modules?))),
        }
    }

    /// The directory to which the names of additional modules are relative.
    fn base_directory(&self) -> &Path {
        let configured = self.config.script.base_dir.as_deref().filter(|base| self.main.starts_with(base));
        configured.or(self.main.parent()).unwrap_or(self.main)
    }

    fn read_sources(&self) -> Result<Modules> {
        // Names that are relative to the project make the best stack traces.
        let is_in_project = self.main.starts_with(self.tools.folder) && !self.config.script.find_additional_modules;
        let root = if is_in_project { self.tools.folder } else { self.base_directory() };
        Modules::read(root, &files::relative(root, self.main), &self.config.script.rules)
    }

    fn add_additional(&self, mut modules: Modules) -> Result<Modules> {
        if self.config.script.find_additional_modules {
            let assets = self.config.assets_directory.as_deref();
            let is_skipped = |path: &Path| files::is_hidden(path) || Some(path) == assets || path == self.scratch;
            modules.add_matching(self.base_directory(), &self.config.script.rules, &is_skipped)?;
        }
        Ok(modules)
    }

    fn link(&self, sources: Modules) -> Result<Modules> {
        let mut modules = self.add_additional(sources)?;
        modules.link()?;
        Ok(self.with_source_maps(modules))
    }

    fn with_source_maps(&self, mut modules: Modules) -> Modules {
        modules.read_source_maps(self.tools.folder);
        modules
    }
}
