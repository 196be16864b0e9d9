//! Builds and test-starts the version that `app deploy` uploads.
//!
//! A version is refused unless it has all that its project declares, or a flag leaves that out.
#![expect(clippy::disallowed_methods, reason = "reads the user's files, which no seam covers")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use smartnode_api_types::ops;
use smartnode_api_types::types::{App, AppBinding, AppEngine, AppEngines, SetSecret};
use smartnode_js_engine::program::Program;
use smartnode_js_engine::worker::Binding;
use smartnode_js_engine::{engine, export};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_wrangler::{Build, Error, Project, Unsupported};

use super::args::{DeployArgs, Engine};
use super::engine::find_binary;
use super::errors::{app_error, build_error, program_error, start_error, unsupported_error, workerd_error};
use super::installed::{self, Package};
use super::process::{app_folder, dev_settings};
use super::workerd::{self, Release};
use super::{choice, declared};
use crate::session::Session;
use crate::upload::upload;

pub(crate) struct Version {
    pub program: Program,
    /// `None` for a version without a manifest.
    pub build: Option<Build>,
    pub engine: Option<AppEngine>,
}

pub(crate) struct Builder<'a> {
    pub session: &'a mut Session,
    pub args: &'a DeployArgs,
    pub name: &'a str,
    /// The app that is updated.
    pub app: Option<&'a App>,
    pub project: Option<Project>,
    /// The secrets that the deployment sets.
    pub secrets: &'a BTreeMap<String, SetSecret>,
    /// The names of the secrets that were stored before the first deployment.
    pub staged: &'a [String],
    /// The directory for the version's files.
    pub out: &'a Path,
}

fn named(engine: Engine) -> Option<AppEngine> {
    Some(AppEngine { name: engine.name().to_owned(), chunks: Vec::new() })
}

/// The installed or pinned release for an architecture. `None` if the cluster's engine cannot be downloaded.
fn release_for(engines: &AppEngines, architecture: &str) -> Option<Release> {
    let pinned = Release::pinned(architecture).ok()?;
    let Some(active) = engines.items.first() else { return Some(pinned) };
    match active.integrity.clone().filter(|_| architecture == engines.architecture) {
        Some(integrity) => Some(Release { version: active.version.clone(), integrity, ..pinned }),
        None => (active.version == pinned.version).then_some(pinned),
    }
}

/// The cached copy of an engine that was installed from a binary on this host.
fn cached_binary(engines: &AppEngines) -> Option<PathBuf> {
    let active = engines.items.first().filter(|active| active.integrity.is_none())?;
    Release::pinned(&engines.architecture).ok()?.of_binary(&active.version).cached()
}

fn refuse_unsupported(unsupported: &[Unsupported]) -> Result<()> {
    if unsupported.is_empty() { Ok(()) } else { Err(unsupported_error(unsupported)) }
}

/// Whether another engine would deploy other files than the user expects, such as a failed command's earlier output.
fn rules_out_fallback(error: &Error) -> bool {
    matches!(
        error,
        Error::CommandFailed { .. }
            | Error::CommandForbidden { .. }
            | Error::OtherEnvironment { .. }
            | Error::UnselectedEnvironment(_)
            | Error::IgnoredEnvironment(_)
            | Error::MisplacedIgnoreFile(_)
            | Error::PublicSecretsFile(_)
    )
}

impl Builder<'_> {
    pub(crate) async fn run(mut self) -> Result<Version> {
        let uses_production = self.uses_production();
        self.project
            .iter_mut()
            .filter(|_| uses_production)
            .try_for_each(Project::select_production)
            .map_err(app_error)?;
        match &mut self.project {
            Some(project) => project.omit_bindings(&self.args.omitted_bindings),
            None if self.args.omitted_bindings.is_empty() => {}
            None => return Err(CliError::new(Exit::Usage, "--without-binding requires a wrangler file")),
        }
        let engine = choice::engine(self.args.engine, self.app, self.project.is_some());
        if matches!(engine, Engine::Deno | Engine::Bun) {
            return self.with_uploaded_engine(engine, &format!("{} does not support it", engine.name())).await;
        }
        let has_migrations = self.has_database() && smartnode_wrangler::has_migrations(&self.args.source.folder);
        if engine == Engine::Quickjs && self.project.is_none() && !has_migrations {
            return self.without_manifest().await;
        }
        let engines = self.session.client.call(ops::ListAppEngines::at(self.session.tenant())).await?;
        let has_database = self.has_database();
        self.project.iter_mut().filter(|_| has_database).for_each(Project::add_default_database);
        match engine {
            Engine::Workerd => self.on_workerd(&engines).await,
            _ => self.on_quickjs().await,
        }
    }

    /// Whether to deploy the `env.production` of a Pages project, as wrangler does. Only the apps that the cluster
    /// marks as new get it, so that no app changes its settings between deployments.
    fn uses_production(&self) -> bool {
        let is_candidate = |project: &Project| project.has_unused_production() && project.name().is_some();
        if self.args.source.wrangler_env.is_some() || !self.project.as_ref().is_some_and(is_candidate) {
            return false;
        }
        self.app.is_none_or(|app| app.declared_bindings_only)
    }

    fn folder(&self) -> &Path {
        self.project.as_ref().map_or(app_folder(&self.args.source.folder), Project::folder)
    }

    fn warn(&self, message: &str) {
        self.session.info(&format!("warning: {message}"));
    }

    /// Whether the app has `env.DB` without a binding in a wrangler file.
    fn has_database(&self) -> bool {
        let is_default = |it: &AppBinding| it.name == "DB" && it.kind == "d1" && it.id.is_none();
        let has_default = |app: &App| choice::is_plain(app) || app.bindings.iter().any(is_default);
        self.args.db || self.app.is_some_and(|app| app.volume.is_some() && has_default(app))
    }

    fn has_many(&self) -> bool {
        self.args.instances.is_some_and(|(_, max)| max > 1)
    }

    /// Loads the code as QuickJS takes it, without the project's build.
    fn load(&self) -> Result<Program> {
        let from_project = self.project.as_ref().and_then(|project| Some((project.folder(), project.main()?)));
        match from_project.filter(|(folder, main)| folder.join(main).is_file()) {
            Some((folder, main)) => Program::load_main(folder, &main),
            None => Program::load(self.project.as_ref().map_or(&self.args.source.folder, Project::folder)),
        }
        .map_err(program_error)
    }

    /// Loads the code and test-starts it, since an app that fails here would also fail in the cluster. The app's output
    /// is discarded.
    async fn start_on_quickjs(&self) -> Result<Program> {
        let program = self.load()?;
        let limits = self.args.limits.limits_over(choice::limits(self.app, false));
        let mut settings = dev_settings(limits, &self.args.source.environment);
        settings.log = Arc::new(|_, _| {});
        let started = engine::Engine::start(Arc::new(program.clone()), settings).await;
        started.map_err(|fault| start_error(fault, &program)).map(|_| program)
    }

    async fn without_manifest(&self) -> Result<Version> {
        // A request that names no engine would keep the current manifest.
        let engine = named(Engine::Quickjs).filter(|_| self.app.is_some_and(|app| !choice::is_plain(app)));
        Ok(Version { program: self.start_on_quickjs().await?, build: None, engine })
    }

    /// Uploads an engine of this host with the version. `reason` explains why a wrangler file is ignored.
    async fn with_uploaded_engine(&self, engine: Engine, reason: &str) -> Result<Version> {
        if self.args.preview || self.args.db {
            let message = format!("--preview and --db cannot be used with this host's {}", engine.name());
            return Err(CliError::new(Exit::Usage, message).hint("pass --engine quickjs"));
        }
        let program = self.load()?;
        // There is no test start, since the app may use features that the built-in engine lacks.
        export::files(&program, &BTreeMap::new(), None).map_err(app_error)?;
        let name = engine.name();
        let binary = std::fs::File::open(find_binary(engine, &self.args.source.folder)?)?;
        if self.project.is_some() {
            self.warn(&format!("the wrangler file is ignored: {reason}"));
        }
        let chunks = if self.session.global.dry_run { vec![] } else { upload(self.session, name, binary).await? };
        Ok(Version { program, build: None, engine: Some(AppEngine { name: name.to_owned(), chunks }) })
    }

    fn describe(&self, project: &Project) -> smartnode_wrangler::Result<Build> {
        project.check_assets()?;
        project.describe(self.out)
    }

    async fn on_quickjs(&self) -> Result<Version> {
        let started = self.start_on_quickjs().await;
        let mut build = match &self.project {
            Some(project) => self.describe(project),
            None => {
                Build::without_config(&self.args.source.folder, started.as_ref().map_err(Clone::clone)?, true, self.out)
            }
        }
        .map_err(app_error)?;
        self.select_migrations(&mut build)?;
        if let (Some(project), true, Err(_)) = (&self.project, build.manifest.is_static, &started) {
            let mut build = project.build(self.out).map_err(app_error)?;
            self.select_migrations(&mut build)?;
            refuse_unsupported(&build.unsupported)?;
            return Ok(Version { program: build.program.clone(), build: Some(build), engine: named(Engine::Quickjs) });
        }
        let suggest = |error: CliError| match error.hint {
            Some(_) => error,
            None => error.hint("run the project on the Workers runtime: --engine workerd"),
        };
        let program = started.map_err(suggest)?;
        build.manifest.is_static = false;
        refuse_unsupported(&build.unsupported)?;
        let unused_secrets: Vec<String> = build.manifest.hyperdrive_secrets().collect();
        build.required_secrets.retain(|name| !unused_secrets.contains(name));
        self.accept_removal(&choice::remove_workerd_bindings(&mut build.manifest), "--engine workerd")?;
        // A database would reduce a running app to one instance.
        if !self.args.db && (self.has_many() || self.app.is_some_and(|app| app.volume.is_none())) {
            let removed = choice::remove_bindings(&mut build.manifest, &|it| matches!(it, Binding::D1 { .. }));
            self.accept_removal(&removed, "--db, with one instance")?;
        }
        self.require_secrets(&build)?;
        // The description has no code, and the schedules depend on its handlers.
        build.program = program.clone();
        self.check_rights(&build).await?;
        Ok(Version { program, build: Some(build), engine: named(Engine::Quickjs) })
    }

    /// Only `--engine quickjs` deploys a project without the bindings that it would lack there.
    fn accept_removal(&self, removed: &[String], remedy: &str) -> Result<()> {
        if removed.is_empty() {
            return Ok(());
        }
        if self.args.engine != Some(Engine::Quickjs) {
            return Err(declared::unserved_on_quickjs(removed, remedy));
        }
        self.warn(&format!("the app lacks {}; to add them, pass {remedy}", removed.join(", ")));
        Ok(())
    }

    fn select_migrations(&self, build: &mut Build) -> Result<()> {
        if self.args.skip_migrations {
            build.manifest.remove_migrations();
        } else if let Some(directory) = &build.missing_migrations {
            return Err(declared::missing_migrations(directory));
        }
        Ok(())
    }

    async fn check_rights(&self, build: &Build) -> Result<()> {
        super::rights::check(self.session, self.args, (self.name, self.app), self.secrets, Some(build)).await
    }

    fn require_secrets(&self, build: &Build) -> Result<()> {
        let is_stored = |name: &String| {
            let has_variable = |app: &App| app.variables.contains(name) && !self.args.remove_env.contains(name);
            self.app.is_some_and(|app| app.secrets.contains(name) || has_variable(app))
        };
        let is_set = |name: &String| {
            is_stored(name)
                || self.secrets.contains_key(name)
                || self.staged.contains(name)
                || self.args.source.environment.iter().any(|(key, _)| key == name)
        };
        declared::check_secrets(self.name, &build.required_secrets, is_set)
    }

    async fn on_workerd(&self, engines: &AppEngines) -> Result<Version> {
        let built = match &self.project {
            Some(project) => {
                refuse_unsupported(&project.unsupported())?;
                project.build(self.out)
            }
            None => Build::without_config(&self.args.source.folder, &self.load()?, self.has_database(), self.out),
        };
        let mut build = match built {
            Ok(build) => build,
            Err(error) if rules_out_fallback(&error) => return Err(app_error(error)),
            Err(error) => return self.fall_back(build_error(error)).await,
        };
        self.select_migrations(&mut build)?;
        refuse_unsupported(&build.unsupported)?;
        self.require_secrets(&build)?;
        self.check_rights(&build).await?;
        let (dry_run, mut engine) = (self.session.global.dry_run, named(Engine::Workerd));
        if !build.manifest.is_static {
            let is_missing = engines.items.is_empty() && self.app.is_none_or(|app| app.engine_version.is_none());
            if is_missing {
                super::rights::check_install(self.session).await?;
            }
            let download = async {
                let release = Release::pinned(installed::default_architecture(engines))?;
                Package::download(release, self.folder(), self.session.global.quiet).await
            };
            let package = match is_missing && !dry_run {
                true => match download.await {
                    Ok(package) => Some(package),
                    Err(error) => return self.fall_back(error).await,
                },
                false => None,
            };
            if let Some(active) = engines.items.first() {
                super::installed::report_missing(self.session, active, engines);
            }
            self.start_on_workerd(&mut build, engines).await?;
            if let Some(package) = package {
                match package.install(self.session, self.folder(), engines).await {
                    Ok(installed) => self.session.info(&format!("installed workerd {}", installed.version)),
                    Err(error) => return self.fall_back(error).await,
                }
            } else if is_missing {
                self.session.info(&format!("workerd {} would be installed", workerd::PINNED_VERSION));
                engine = named(Engine::Quickjs);
            }
        }
        Ok(Version { program: build.program.clone(), build: Some(build), engine })
    }

    /// Deploys on another engine, or else fails with the `error` that rules out the installed workerd.
    async fn fall_back(&self, error: CliError) -> Result<Version> {
        if self.app.is_some_and(|app| !choice::is_plain(app)) {
            return Err(error);
        }
        if let Some(project) = self.project.as_ref().filter(|_| self.app.is_none()) {
            let Ok(build) = self.describe(project) else { return Err(error) };
            // This host's workerd ignores the wrangler file.
            let lacks =
                |it: &Binding| self.args.engine.is_some() || (self.has_many() && matches!(it, Binding::D1 { .. }));
            let unserved = choice::unserved_bindings(build.manifest, &lacks);
            if !unserved.is_empty() {
                let cause = format!(
                    "{}; nothing was deployed, because other engines lack {}",
                    error.cause,
                    unserved.join(", ")
                );
                return Err(CliError { cause, ..error });
            }
        }
        if self.args.engine.is_some() || self.app.is_some() {
            let has_binary = !self.has_database() && find_binary(Engine::Workerd, &self.args.source.folder).is_ok();
            if !has_binary {
                return Err(error);
            }
            self.warn(&format!("using this host's workerd, without request limits: {}", error.cause));
            return self.with_uploaded_engine(Engine::Workerd, "it needs an installed workerd").await;
        }
        if self.start_on_quickjs().await.is_err() {
            return Err(error);
        }
        self.warn(&format!("{}; the app runs on QuickJS until you deploy with --engine workerd", error.cause));
        self.on_quickjs().await
    }

    /// This host's copy of the cluster's workerd. A dry run downloads nothing.
    async fn matching_binary(&self, engines: &AppEngines) -> Result<PathBuf> {
        if let Some(path) = workerd::configured_binary()?.or_else(|| cached_binary(engines)) {
            return Ok(path);
        }
        let missing = |reason: &str| CliError::new(Exit::NotFound, reason);
        match release_for(engines, &workerd::local_platform()) {
            Some(release) if self.session.global.dry_run => {
                release.cached().ok_or_else(|| missing("a dry run does not download workerd"))
            }
            Some(release) => release.binary(self.folder(), self.session.global.quiet).await,
            None => Err(missing("set SMARTNODE_WORKERD to a local binary of the cluster's version of workerd")),
        }
    }

    /// Test-starts the build, and records its entrypoints.
    async fn start_on_workerd(&self, build: &mut Build, engines: &AppEngines) -> Result<()> {
        let binary = match self.matching_binary(engines).await {
            Ok(binary) => binary,
            Err(error) => {
                self.session.info(&format!("skipped the test start: {}", error.cause));
                let main = build.program.modules.get(&build.program.main).map_or("", String::as_str);
                build.manifest.entrypoints = smartnode_workerd::guess_entrypoints(main);
                return Ok(());
            }
        };
        build.write(self.out).map_err(app_error)?;
        let secrets = self.secrets.iter().map(|(key, secret)| (key.clone(), secret.value.clone()));
        let variables = self.args.source.environment.iter().cloned().chain(secrets).collect();
        let limits = self.args.limits.limits_over(choice::limits(self.app, true));
        let checked = smartnode_workerd::check(self.out, &binary, limits, &variables).await;
        let checked = checked.map_err(workerd_error)?;
        if let Some(error) = &checked.inconclusive {
            self.warn(&format!("the test start failed, possibly for lack of a secret (see --secrets-file): {error}"));
        }
        checked.apply(&mut build.program, &mut build.manifest);
        build.crons = declared::usable_crons(&build.crons, checked.has_scheduled, !self.args.schedules.is_empty())?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::types::InstalledAppEngine;

    use super::*;

    #[test]
    fn test_start_uses_the_version_of_the_cluster() {
        let select = |version: &str, integrity: Option<&str>, architecture| {
            let (version, integrity) = (version.to_owned(), integrity.map(str::to_owned));
            let items = vec![InstalledAppEngine { version, integrity, ..InstalledAppEngine::default() }];
            release_for(&AppEngines { architecture: "x86_64".to_owned(), items, ..AppEngines::default() }, architecture)
                .map(|it| it.version)
        };
        assert_eq!(select("1.2.3", Some("sha512-x"), "x86_64").as_deref(), Some("1.2.3"));
        assert_eq!((select("1.2.3", Some("sha512-x"), "aarch64"), select("1.2.3", None, "x86_64")), (None, None));
        assert!(select(workerd::PINNED_VERSION, None, "aarch64").is_some());
    }
}
