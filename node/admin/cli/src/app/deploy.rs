//! `app deploy`: bundles the sources, test-starts them, and uploads them to the cluster.
#![expect(clippy::disallowed_methods, reason = "reads the user's files, which no seam covers")]

use std::path::Path;

use fabric::model::{Domain, Name};
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    APP_AUTOMATIC_PORT, APP_MANIFEST_BYTES_MAX, App, AppEngine, AppInstances, AppLimits, AppSettings, AppWorker,
    PutApp, PutSiteDeployment, SiteDeploymentKind,
};
use smartnode_js_engine::worker::{BLOBS_FILE, Binding, Blobs};
use smartnode_settings::error::{CliError, Exit, Result};
use smartnode_wrangler::{Build, Project};

use super::args::{DeployArgs, Engine};
use super::change::{check_change, submit_change};
use super::errors::app_error;
use super::version::{Builder, Version};
use super::view::{get_app, get_app_with_urls};
use super::workerd::Scratch;
use super::{choice, db, declared, secrets, source};
use crate::output;
use crate::session::Session;
use crate::site::deployments::Rollout;
use crate::update_helpers::{has_none, values};
use crate::upload::upload;

/// Derives an app's name from its folder.
fn default_app_name(folder: &Path) -> Option<String> {
    let folder = std::path::absolute(folder).ok()?;
    let folder = if folder.is_file() { folder.parent()?.to_owned() } else { folder };
    let name = folder.file_name()?.to_string_lossy().to_lowercase();
    let name: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
    Some(name.trim_matches('-').to_owned()).filter(|name| !name.is_empty())
}

/// The app that a deployment creates or updates.
struct Target {
    name: String,
    app: Option<App>,
}

impl Target {
    async fn named(session: &mut Session, name: Option<String>) -> Result<Self> {
        let name =
            name.ok_or_else(|| CliError::new(Exit::Usage, "an app name is required").hint("pass --name NAME"))?;
        if let Err(error) = name.parse::<Name>() {
            return Err(CliError::new(Exit::Usage, format!("failed to name the app: {error}")).hint("pass --name NAME"));
        }
        match get_app(session, &name).await {
            Err(error) if error.exit == Exit::NotFound => Ok(Target { name, app: None }),
            app => Ok(Target { name, app: Some(app?) }),
        }
    }

    async fn find(session: &mut Session, args: &DeployArgs, project: Option<&Project>) -> Result<Self> {
        let directory = default_app_name(&args.source.folder);
        let Some(wanted) = project.and_then(Project::name).filter(|_| args.name.is_none()) else {
            return Target::named(session, args.name.clone().or(directory)).await;
        };
        let target = Target::named(session, Some(wanted.to_owned())).await;
        // Each environment is an app of its own.
        if args.source.wrangler_env.is_none()
            && directory.as_deref() != Some(wanted)
            && let Ok(Target { name, app: Some(app) }) = Target::named(session, directory).await
        {
            let by_project = target.as_ref().ok().and_then(|it| it.app.as_ref());
            if choice::keeps_directory_name(wanted, &app, by_project, &values(&args.domains)) {
                session.info(&format!(
                    "updating app {name}, which is named after the directory; for {wanted}, pass --name"
                ));
                return Ok(Target { name, app: Some(app) });
            }
            if by_project.is_none() && choice::is_plain(&app) {
                session
                    .info(&format!("warning: creating app {wanted}; to update app {name} instead, pass --name {name}"));
            }
        }
        target
    }
}

/// Reads the wrangler file, and finds the app.
async fn find_project(session: &mut Session, args: &DeployArgs) -> Result<(Option<Project>, Target)> {
    let error = match Project::find(&args.source.folder, args.source.wrangler_env.as_deref()) {
        Ok(project) => {
            project.iter().try_for_each(Project::check_environment).map_err(app_error)?;
            return Target::find(session, args, project.as_ref()).await.map(|target| (project, target));
        }
        Err(error) => app_error(error),
    };
    // An app that was deployed while the file was ignored can still be updated.
    let is_meant = |app: &App| {
        choice::is_plain(app) && (args.name.is_some() || choice::serves_domain(app, &values(&args.domains)))
    };
    match Target::find(session, args, None).await {
        Ok(target) if args.source.wrangler_env.is_none() && target.app.as_ref().is_some_and(is_meant) => {
            session.info(&format!("warning: the wrangler file is ignored: {}", error.cause));
            Ok((None, target))
        }
        _ => Err(error),
    }
}

/// Whether neither the wrangler file nor a flag gives the app an address.
fn stays_private(args: &DeployArgs, build: Option<&Build>) -> bool {
    let has_no_address = build.is_some_and(|build| build.is_private && build.routes.is_empty());
    has_no_address && args.port.is_none() && values(&args.domains).is_empty()
}

/// Whether the app has or would get a port that `workers_dev = false` rules out, unless it was requested earlier.
fn declines_port(args: &DeployArgs, app: Option<&App>, build: Option<&Build>) -> bool {
    let may_have_port = match app {
        Some(app) => app.port.is_some(),
        None => !stays_private(args, build) && values(&args.domains).is_empty(),
    };
    build.is_some_and(|build| build.is_private) && args.port.is_none() && may_have_port
}

/// Explains why an app has no address, and proposes the routes of the wrangler file.
fn report_address(session: &Session, app: &App, build: &Build) {
    let routes = build.routes.iter().filter_map(|route| Domain::parse(route));
    let flags = Vec::from_iter(routes.map(|route| format!("--domain '{route}'"))).join(" ");
    let is_unpublished = build.is_private && app.url.is_empty();
    if is_unpublished {
        session.info("the app is not published, because workers_dev is false");
    }
    if app.url.is_empty() && !flags.is_empty() {
        session.info(&format!("hint: to serve the routes of the wrangler file, pass {flags}"));
    } else if is_unpublished {
        session.info("hint: to publish it, pass --port or --domain");
    }
}

/// Asks before the files beside the wrangler file become public.
fn confirm_assets(session: &Session, build: &Build) -> Result<()> {
    if !build.publishes_project {
        return Ok(());
    }
    let count = build.manifest.assets.as_ref().map_or(0, |assets| assets.files.len());
    let files = fabric::human::count(count, "file");
    session.info(&format!("the assets directory contains the whole project, so {files} would be public"));
    session.confirm("Publish the project's directory").map_err(|error| {
        error.hint("move the site to its own directory, list private files in .assetsignore, or pass --yes")
    })
}

pub(super) fn settings(
    args: &DeployArgs,
    app: Option<&App>,
    build: Option<&Build>,
    engine: Option<AppEngine>,
) -> AppSettings {
    let is_workerd = build.is_some_and(|build| !build.manifest.is_static)
        && engine.as_ref().is_some_and(|engine| engine.name == Engine::Workerd.name());
    let current = choice::limits(app, is_workerd);
    let cpu_ms = build.and_then(|build| build.cpu_ms).unwrap_or(current.cpu_ms);
    let cleared = [
        ("port", has_none(args.port.as_slice()) || (app.is_none() && stays_private(args, build))),
        (APP_AUTOMATIC_PORT, declines_port(args, app, build)),
        ("domains", has_none(&args.domains)),
        ("networks", has_none(&args.networks)),
        ("schedules", has_none(&args.schedules)),
        ("health_path", has_none(args.health_path.as_slice())),
    ];
    AppSettings {
        env: args.source.environment.iter().cloned().collect(),
        remove_env: args.remove_env.clone(),
        clear: cleared.into_iter().filter(|(_, is_cleared)| *is_cleared).map(|(name, _)| name.to_owned()).collect(),
        port: args.port.as_ref().and_then(|port| port.0).map(u16::from),
        instances: args.instances.map(|(min, max)| AppInstances { min, max }),
        db: args.db,
        replication: args.replication.map(Into::into),
        limits: Some(args.limits.applied_to(AppLimits { cpu_ms, ..current })),
        domains: values(&args.domains),
        networks: values(&args.networks),
        schedules: values(&args.schedules),
        health_path: args.health_path.clone().and_then(|path| path.0),
        unbind: Some(args.unbind.clone()).filter(|names| !names.is_empty()),
        private_stores: args.private_stores,
        engine,
    }
}

/// The request for a version, without its files and secrets.
fn request_for(session: &Session, args: &DeployArgs, app: Option<&App>, version: &Version) -> Result<PutApp> {
    let Version { program, build, engine } = version;
    let to_worker = |build: &Build| {
        let manifest = serde_json::to_string(&build.manifest).map_err(app_error)?;
        if manifest.len() > APP_MANIFEST_BYTES_MAX {
            return Err(CliError::new(Exit::Failed, "the app's variables and file names exceed the limit of 8 MiB")
                .hint("list unneeded assets in .assetsignore"));
        }
        let has_handler = program.modules.values().any(|source| source.contains("scheduled"));
        let crons = declared::usable_crons(&build.crons, has_handler, !args.schedules.is_empty())?;
        Ok(AppWorker { project: build.name.clone(), manifest, files: Vec::new(), crons })
    };
    Ok(PutApp {
        code: serde_json::from_str(&program.pack()).map_err(app_error)?,
        worker: build.as_ref().map(to_worker).transpose()?,
        settings: settings(args, app, build.as_ref(), engine.clone()),
        secrets: Default::default(),
        preview: args.preview,
        wait: session.global.wait && !args.preview,
        stable_ms: args.stable_for.map(|time| time.as_millis().try_into().unwrap_or(u64::MAX)),
        commit: args.commit.to_commit(),
    })
}

/// Applies new migrations in the running instance, so that a failing one does not interrupt the app.
async fn migrate(session: &mut Session, app: &App, request: &PutApp, build: &Build, out: &Path) -> Result<()> {
    let has_migrations =
        |binding: &Binding| matches!(binding, Binding::D1 { migrations, .. } if !migrations.is_empty());
    // With --unbind, a binding may leave the database that it has now.
    if request.settings.unbind.iter().flatten().next().is_some()
        || !build.manifest.bindings.values().any(has_migrations)
    {
        return Ok(());
    }
    // A migration cannot be undone, so the cluster validates the version first.
    check_change(session, ops::PutApp::at(session.tenant(), &app.name).body(request)).await?;
    let migrated = db::migrate_running(session, app, &build.manifest, &Blobs::open(out)?).await;
    migrated.map_err(|error| match choice::is_plain(app) {
        true => error.hint("if the app created its tables itself, use CREATE TABLE IF NOT EXISTS in the migrations"),
        false => error,
    })
}

pub(crate) async fn run(session: &mut Session, mut args: DeployArgs) -> Result<()> {
    let mut secrets = args.secrets_file.as_deref().map(secrets::read_file).transpose()?.unwrap_or_default().set;
    let isolation = args.isolation.to_isolation(&args.commit)?;
    secrets.extend(source::adapt(session, &mut args, isolation.as_ref()).await?);
    let (mut project, target) = find_project(session, &args).await?;
    let (name, app) = (&target.name, target.app.as_ref());
    project.iter_mut().filter(|_| args.from_source || isolation.is_some()).for_each(Project::forbid_commands);
    project.iter_mut().for_each(|project| project.set_secrets_file(args.secrets_file.as_deref()));
    if app.is_some() && !args.from_source && !args.preview {
        crate::git::warn_if_followed(session, name).await;
    }
    if args.preview && app.is_none() {
        get_app(session, name).await?;
    }
    let staged = secrets::staged_for(session, name, app).await;
    super::rights::check(session, &args, (name, app), &secrets, None).await?;
    let sites = PutSiteDeployment { shared_kv: args.shared_kv, ..args.sites.request() };
    let rollout = Rollout::check(session, (SiteDeploymentKind::App, name), sites).await?;
    if project.is_none() && args.engine.is_none() {
        app.map_or(Ok(()), declared::check_without_project)?;
    }
    let out = Scratch::within(&std::env::temp_dir())?;
    let builder = Builder { session, args: &args, name, app, project, secrets: &secrets, staged: &staged, out: &out.0 };
    let mut version = builder.run().await?;
    if let Some((isolation, build)) = isolation.as_ref().zip(version.build.as_mut()) {
        for binding in source::isolate_manifest(&mut build.manifest, &isolation.preview) {
            session.info(&format!("warning: the preview lacks {binding}, because it would call another app"));
        }
    }
    let mut request = PutApp { secrets, ..request_for(session, &args, app, &version)? };
    // Without the field, a 0.6 node only warns of data that the version leaves unbound.
    request.settings.unbind.get_or_insert_default();
    if let Some(build) = &version.build {
        build.notes.iter().for_each(|note| session.info(note));
        // A checkout has only committed files, and its follower cannot respond.
        if !args.from_source && isolation.is_none() {
            confirm_assets(session, build)?;
        }
        if let Some(worker) = request.worker.as_mut().filter(|_| !session.global.dry_run) {
            worker.files = upload(session, "files", std::fs::File::open(out.0.join(BLOBS_FILE))?).await?;
        }
        if let Some(app) = app.filter(|_| !session.global.dry_run) {
            migrate(session, app, &request, build, &out.0).await?;
        }
    }
    drop(out);
    let Some(operation) = submit_change(session, name, ops::PutApp::at(session.tenant(), name).body(&request)).await?
    else {
        return Ok(());
    };
    let app = get_app_with_urls(session, name).await?;
    if let Some(isolation) = &isolation {
        source::remove_stale_secrets(session, &app, isolation).await?;
    }
    if !request.preview {
        version.build.iter().for_each(|build| report_address(session, &app, build));
        rollout.finish(session, true).await?;
        return output::print_object(session.global.output, &app, name, || format!("{}\n", app.url));
    }
    print_preview(session, &app, operation.version)
}

fn print_preview(session: &Session, app: &App, version: Option<u64>) -> Result<()> {
    let name = &app.name;
    let preview = app.previews.iter().find(|preview| Some(u64::from(preview.version)) == version);
    let preview =
        preview.ok_or_else(|| CliError::new(Exit::Conflict, format!("the preview of {name} no longer exists")))?;
    output::print_object(session.global.output, preview, name, || format!("{}\n", preview.url))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn app_is_named_after_its_folder() {
        assert_eq!(default_app_name(Path::new("/srv/My Shop_2")).as_deref(), Some("my-shop-2"));
        assert_eq!(default_app_name(Path::new("/")), None);
    }
}
