//! `app dev` on workerd: builds the app, runs the supervisor in this process, and replaces the version when the
//! sources change.
#![expect(clippy::disallowed_methods, reason = "reads and writes files of the user, which no seam covers")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use smartnode_api_types::types::AppLimits;
use smartnode_app_server::console_logger;
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_js_engine::program::Program;
use smartnode_js_engine::worker::{Binding, Manifest, hyperdrive_secret};
use smartnode_settings::error::{CliError, Result};
use smartnode_workerd::{Bundle, Endpoint, Listener, PACKED_FILE, Peers, Settings};
use smartnode_wrangler::Build;

use super::args::{DevArgs, Engine};
use super::errors::{app_error, build_error, program_error, workerd_error};
use super::process::{app_folder, dev_variables, find_project};
use super::store::LocalStore;
use super::watch::Watcher;
use super::workerd::{configured_binary, local_binary};
use crate::output;

/// A version that has passed its test start.
#[derive(Clone)]
struct Version {
    bundle: Bundle,
    settings: Settings,
}

enum Failure {
    /// The user can fix this by editing the app.
    Build(CliError),
    NoEngine(CliError),
}

impl From<CliError> for Failure {
    fn from(error: CliError) -> Self {
        Failure::Build(error)
    }
}

struct Builder<'a> {
    args: &'a DevArgs,
    store: &'a LocalStore,
    quiet: bool,
    binary: Option<PathBuf>,
    watcher: Watcher,
    printed_notes: BTreeSet<String>,
}

pub(crate) fn print_error(error: &CliError) {
    console_logger()(true, error.render(false).trim_end());
}

/// Runs the app until the future is dropped. Returns why workerd is unavailable, if it is.
pub(crate) async fn run(args: &DevArgs, store: &LocalStore, quiet: bool) -> Result<CliError> {
    let watcher = Watcher::new(&args.source);
    let mut builder = Builder { args, store, quiet, binary: None, watcher, printed_notes: BTreeSet::new() };
    let mut version = match builder.build().await {
        Ok(version) => version,
        Err(Failure::NoEngine(error)) => return Ok(error),
        Err(Failure::Build(error)) => {
            print_error(&error);
            builder.next_version().await
        }
    };
    let (mut previous, mut listener) = (None, None);
    loop {
        let open = match listener.take() {
            Some(open) => open,
            None => Listener::bind(&args.listen.listen).await.map_err(workerd_error)?,
        };
        let mut next = None;
        let rebuilt = Box::pin(async {
            next = Some(builder.next_version().await);
            (version.settings.log)(true, "source files changed; restarting the app");
        });
        let endpoint = Endpoint::Listener(&open);
        let result = smartnode_workerd::serve(version.bundle.clone(), &version.settings, endpoint, None, rebuilt).await;
        if let Err(error) = result {
            print_error(&workerd_error(error));
        }
        // A migration can pass the test start, and still fail on real data.
        match (next, previous.take()) {
            (Some(next), _) => previous = Some(std::mem::replace(&mut version, next)),
            (None, Some(working)) => version = working,
            (None, None) => {
                drop(open);
                version = builder.next_version().await;
                continue;
            }
        }
        listener = Some(open);
    }
}

impl Builder<'_> {
    /// Waits for a change that builds and starts.
    async fn next_version(&mut self) -> Version {
        loop {
            self.watcher.changed().await;
            match self.build().await {
                Ok(version) => return version,
                Err(Failure::Build(error) | Failure::NoEngine(error)) => print_error(&error),
            }
        }
    }

    async fn build(&mut self) -> Result<Version, Failure> {
        let directory = self.store.temp_dir().join("build");
        // The running version keeps its files open.
        let _ = fs::remove_dir_all(&directory);
        let built = self.run_tools(&directory).await;
        self.watcher.build_finished(&self.args.source);
        let build = built?;
        let mut variables = local_secrets(&build);
        variables.extend(dev_variables(&self.args.source)?);
        for note in notes(&build, &variables).into_iter().filter(|_| !self.quiet) {
            if self.printed_notes.insert(note.clone()) {
                output::print_diagnostic(&note);
            }
        }
        let default = AppLimits::for_engine(true);
        let limits =
            self.args.limits.limits_over(AppLimits { cpu_ms: build.cpu_ms.unwrap_or(default.cpu_ms), ..default });
        let mut bundle = Bundle::read(&directory.join(PACKED_FILE)).map_err(workerd_error)?;
        bundle.manifest.follows_miniflare = find_project(&self.args.source)?.is_some();
        set_created(&mut bundle.manifest);
        if !bundle.manifest.is_static {
            let binary = self.find_binary().await.map_err(Failure::NoEngine)?;
            let checked = smartnode_workerd::check(&directory, &binary, limits, &variables).await;
            let checked = checked.map_err(workerd_error)?;
            // Unlike a deployment's test start, this one had all secrets.
            if let Some(error) = checked.inconclusive {
                return Err(workerd_error(error.into()).into());
            }
            checked.apply(std::sync::Arc::make_mut(&mut bundle.program), &mut bundle.manifest);
        }
        let folder_name =
            || Some(std::path::absolute(&self.args.source.folder).ok()?.file_name()?.to_str()?.to_owned());
        let settings = Settings {
            binary: self.binary.clone(),
            limits,
            egress_policy: EgressPolicy { allow_loopback: true },
            variables,
            kv_socket: Some(self.store.socket()),
            data_dir: self.store.database().parent().map(Path::to_owned),
            peers: local_peers(build.name.or_else(folder_name).unwrap_or_default(), self.store),
            is_development: true,
            log: console_logger(),
        };
        Ok(Version { bundle, settings })
    }

    /// Builds on another thread, so that the running version keeps serving.
    async fn run_tools(&self, directory: &Path) -> Result<Build> {
        let (project, app, directory) =
            (find_project(&self.args.source)?, self.args.source.folder.clone(), directory.to_owned());
        let skips_migrations = self.args.skip_migrations;
        let build = move || {
            fs::create_dir_all(&directory)?;
            let built = match project {
                Some(project) => project.build(&directory),
                None => Build::without_config(&app, &Program::load(&app).map_err(program_error)?, true, &directory),
            };
            let mut build = built.map_err(build_error)?;
            if skips_migrations {
                build.manifest.remove_migrations();
            }
            build.write(&directory).map(|()| build).map_err(build_error)
        };
        tokio::task::spawn_blocking(build).await.map_err(app_error)?
    }

    /// `--engine workerd` prefers a workerd that the user has installed. Otherwise that is the last resort, since only
    /// the pinned version is tested.
    async fn find_binary(&mut self) -> Result<PathBuf> {
        let installed = || super::engine::find_binary(Engine::Workerd, &self.args.source.folder).ok();
        let preferred =
            self.binary.clone().or(configured_binary()?).or_else(|| self.args.engine.and_then(|_| installed()));
        let binary = match preferred {
            Some(binary) => binary,
            None => local_binary(app_folder(&self.args.source.folder), self.quiet)
                .await
                .or_else(|error| installed().ok_or(error))?,
        };
        Ok(self.binary.insert(binary).clone())
    }
}

/// The connection strings of Hyperdrive bindings. As in wrangler, the environment overrides the wrangler file.
fn local_secrets(build: &Build) -> BTreeMap<String, String> {
    let mut secrets = build.local_secrets.clone();
    for (name, _) in build.manifest.bindings.iter().filter(|(_, binding)| **binding == Binding::Hyperdrive) {
        let read = |prefix: &str| std::env::var(format!("{prefix}_HYPERDRIVE_LOCAL_CONNECTION_STRING_{name}")).ok();
        secrets.extend(read("CLOUDFLARE").or_else(|| read("WRANGLER")).map(|url| (hyperdrive_secret(name), url)));
    }
    secrets
}

/// Makes each build a new version for version metadata.
fn set_created(manifest: &mut Manifest) {
    for binding in manifest.bindings.values_mut() {
        if let Binding::VersionMetadata { created_ms } = binding {
            *created_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        }
    }
}

fn notes(build: &Build, variables: &BTreeMap<String, String>) -> Vec<String> {
    let mut notes: Vec<String> = build.notes.iter().map(|note| format!("note: {note}")).collect();
    notes.extend(build.unsupported.iter().map(|binding| format!("warning: unsupported binding: {binding}")));
    let missing = build.required_secrets.iter().filter(|name| !variables.contains_key(*name));
    notes.extend(missing.map(|name| format!("warning: the required secret {name} is not set; add it to .dev.vars")));
    notes.extend(build.manifest.bindings.values().filter_map(|binding| match binding {
        Binding::Queue { queue, .. } if !build.manifest.consumers.contains_key(queue) => {
            Some(format!("note: queue {queue} has no consumer in this app; `app dev` stores its messages undelivered"))
        }
        _ => None,
    }));
    notes.extend(build.crons.first().map(|_| "note: to run a cron trigger, request /__scheduled?cron=...".to_owned()));
    notes
}

/// The directory through which this user's `app dev` processes call each other. If another user has taken its name,
/// the app gets a private one.
fn local_peers(name: String, store: &LocalStore) -> Peers {
    let user = nix::unistd::geteuid().as_raw();
    let shared = std::env::temp_dir().join(format!("smartnode-dev-{user}"));
    let _ = DirBuilder::new().mode(0o700).create(&shared);
    let is_private = |meta: fs::Metadata| meta.is_dir() && meta.uid() == user && meta.mode() & 0o077 == 0;
    let directory = if fs::symlink_metadata(&shared).is_ok_and(is_private) { shared } else { store.temp_dir().into() };
    Peers::Local { directory, name }
}
