//! `app-server`: the process of an app, in a machine or under `app dev`.

use std::path::{Path, PathBuf};

use smartnode_api_types::types::{APP_PORT, APP_RESPONSES_VARIABLE, APP_STORES_KEY_VARIABLE};
use smartnode_bindings::embedded;
use smartnode_js_engine::compatibility;
use smartnode_js_engine::database::Database;
use smartnode_js_engine::egress::policy::EgressPolicy;
use smartnode_js_engine::engine::{Bindings, Settings, unsupported_features};
use smartnode_js_engine::server::{self, Listen, Options, Source};
use smartnode_js_engine::worker::{MANIFEST_FILE, Manifest};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_workerd::{Bundle, Endpoint, Peers};

use crate::args::{AppServerArgs, Engine};
use crate::cron::{latest_event, spawn_schedules};
use crate::engine;
use crate::errors::{app_error, workerd_error};
use crate::process::{console_logger, load_variables, stop_signal};

/// The image of a version that runs on workerd has this file.
const WORKERD_IN_IMAGE: &str = "/opt/engine/workerd";

/// The image decides which engine runs, since a rollback does not change the command line.
pub async fn serve(args: AppServerArgs) -> Result<()> {
    if args.serve_stores {
        let (settings, key) = (workerd_settings(&args, None)?, stores_key()?);
        let served = smartnode_workerd::serve_stores(&settings, key, args.follows_miniflare, stop_signal()?).await;
        return served.map_err(workerd_error);
    }
    if let Some(socket) = std::env::var_os(APP_RESPONSES_VARIABLE) {
        smartnode_js_engine::responses::start_reporting(socket.into());
    }
    let packed = args.packed.as_deref().filter(|packed| packed.with_file_name(MANIFEST_FILE).exists());
    let Some(packed) = packed else {
        return match args.engine.filter(|engine| *engine != Engine::Quickjs && args.once.is_none()) {
            Some(engine) => engine::exec_engine(engine, args),
            None => serve_embedded(args).await,
        };
    };
    let is_workerd = matches!(args.engine, None | Some(Engine::Workerd));
    let named = args.engine_program.clone().filter(|path| is_workerd && path != Path::new(WORKERD_IN_IMAGE));
    let binary = named.or_else(|| Some(PathBuf::from(WORKERD_IN_IMAGE)).filter(|path| path.exists()));
    let directory = packed.parent().unwrap_or(packed).to_owned();
    if binary.is_none() && !Manifest::read(&directory)?.is_some_and(|manifest| manifest.is_static) {
        return serve_embedded(AppServerArgs { manifest_dir: Some(directory), ..args }).await;
    }
    let bundle = Bundle::read(packed).map_err(workerd_error)?;
    supervise(args, bundle, binary).await
}

fn data_dir(args: &AppServerArgs) -> Option<&Path> {
    args.db.as_deref()?.parent().map(|parent| if parent == Path::new("") { Path::new(".") } else { parent })
}

fn stores_key() -> Result<String> {
    let missing = |_| CliError::new(Exit::Usage, format!("{APP_STORES_KEY_VARIABLE} is not set"));
    std::env::var(APP_STORES_KEY_VARIABLE).map_err(missing)
}

fn workerd_settings(args: &AppServerArgs, binary: Option<PathBuf>) -> Result<smartnode_workerd::Settings> {
    let is_in_machine =
        matches!(args.listen.listen, Listen::Tcp(it) if it.ip().is_unspecified() && it.port() == APP_PORT);
    Ok(smartnode_workerd::Settings {
        binary,
        limits: args.limits.limits(),
        egress_policy: EgressPolicy { allow_loopback: args.loopback },
        variables: load_variables(args.secrets.as_deref())?,
        data_dir: data_dir(args).map(Path::to_owned),
        kv_socket: args.kv.clone(),
        peers: Peers::Network { accepts_calls: is_in_machine },
        is_development: false,
        log: console_logger(),
    })
}

async fn supervise(args: AppServerArgs, mut bundle: Bundle, binary: Option<PathBuf>) -> Result<()> {
    let (settings, manifest) = (workerd_settings(&args, binary)?, &mut bundle.manifest);
    if args.preview {
        manifest.consumers.clear();
    }
    if args.copy {
        manifest.consumers.retain(|queue, _| !manifest.placement.queue_homes.contains_key(queue));
    }
    if let Some(home) = &args.home {
        compatibility::select(manifest, &settings.variables, None).map_err(app_error)?;
        manifest.use_stores_of(home, stores_key()?);
    } else if args.db.is_some() {
        manifest.placement.own_key = stores_key().ok();
    }
    let triggers = &bundle.manifest.cron_triggers;
    if let Some(cron) = args.once {
        let event = latest_event(cron, triggers);
        return smartnode_workerd::run_once(bundle, &settings, event).await.map_err(workerd_error);
    }
    let stop = stop_signal()?;
    let due = (!args.schedules.is_empty()).then(|| spawn_schedules(args.schedules, triggers));
    let endpoint = Endpoint::Address(&args.listen.listen);
    smartnode_workerd::serve(bundle, &settings, endpoint, due, stop).await.map_err(workerd_error)
}

/// Gives the embedded engine the bindings of the manifest in `bundle_dir`.
pub async fn configure_bindings(
    settings: &mut Settings,
    manifest: &Manifest,
    bundle_dir: &Path,
    data_dir: Option<&Path>,
) -> Result<()> {
    embedded::configure(settings, manifest, bundle_dir, data_dir).await.map_err(app_error)
}

async fn serve_embedded(args: AppServerArgs) -> Result<()> {
    let mut settings = Settings {
        limits: args.limits.limits(),
        egress_policy: EgressPolicy { allow_loopback: args.loopback },
        variables: load_variables(args.secrets.as_deref())?,
        store: args.kv.clone(),
        database: None,
        bindings: Bindings::default(),
        log: console_logger(),
    };
    let mut triggers = Default::default();
    if let Some(directory) = &args.manifest_dir
        && let Some(manifest) = Manifest::read(directory)?
    {
        let missing = unsupported_features(&manifest);
        if !missing.is_empty() {
            (settings.log)(true, &format!("warning: unavailable on QuickJS: {}", missing.join(", ")));
        }
        configure_bindings(&mut settings, &manifest, directory, data_dir(&args)).await?;
        triggers = manifest.cron_triggers;
    } else {
        settings.database = args.db.map(Database::open).transpose()?;
    }
    let source = match (args.packed, args.folder) {
        (Some(file), _) => Source::Packed(file),
        (None, folder) => Source::Folder(folder.unwrap_or_else(|| PathBuf::from("."))),
    };
    let result = match args.once {
        Some(cron) => server::run_once(&source, settings, latest_event(cron, &triggers)).await,
        None => {
            let options = Options { source, listen: args.listen.listen, settings };
            server::serve(options, spawn_schedules(args.schedules, &triggers)).await
        }
    };
    result.map_err(app_error)
}
