//! `app deploy`: bundles the sources, test-starts them, and uploads them to the cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use fabric::model::Name;
use smartnode_api_types::backend::Method;
use smartnode_api_types::types::{AppCode, AppEngine, AppInstances, AppLimits, AppSettings, PutApp};
use smartnode_api_types::types::{PutSiteDeployment, SiteDeploymentKind};
use smartnode_platform::engine::Engine;
use smartnode_platform::export;
use smartnode_platform::program::Program;
use smartnode_settings::error::{CliError, Exit, Result};

use super::args::DeployArgs;
use super::change::submit_change;
use super::process::{app_error, dev_settings};
use super::view::get_app_with_urls;
use crate::output;
use crate::session::Session;
use crate::site::deployments::Rollout;
use crate::upload::upload;

/// Derives an app's name from its folder.
fn default_app_name(folder: &Path) -> Option<String> {
    let folder = std::path::absolute(folder).ok()?;
    let folder = if folder.is_file() { folder.parent()?.to_owned() } else { folder };
    let name = folder.file_name()?.to_string_lossy().to_lowercase();
    let name: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
    Some(name.trim_matches('-').to_owned()).filter(|name| !name.is_empty())
}

/// Loads the app's code and test-starts it, since an app that fails here would also fail in the cluster. The app's
/// output is discarded.
async fn load_and_check(args: &DeployArgs) -> Result<AppCode> {
    let program = Program::load(&args.source.folder).map_err(app_error)?;
    let code = serde_json::from_str(&program.pack()).map_err(app_error)?;
    if args.engine.is_some() {
        // Skip the test start, since the app may use features that the built-in engine lacks.
        let files = export::files(&program, &BTreeMap::new(), None);
        return files.map(|_| code).map_err(|error| CliError::new(Exit::Failed, error.to_string()));
    }
    let mut settings = dev_settings(args.limits.limits(), &args.source.environment);
    settings.log = Arc::new(|_, _| {});
    let started = Engine::start(Arc::new(program), settings).await;
    started.map(|_| code).map_err(|fault| CliError::from_error(Exit::Failed, &fault))
}

/// Uploads the binary of an external engine, if the app uses one.
#[expect(clippy::disallowed_methods, reason = "reads a file of the user, which no seam covers")]
async fn upload_engine(session: &Session, args: &DeployArgs) -> Result<Option<AppEngine>> {
    let Some(engine) = args.engine else { return Ok(None) };
    let (name, program) = (engine.name().to_owned(), std::fs::File::open(engine.find_binary(&args.source.folder)?)?);
    let chunks = if session.global.dry_run { vec![] } else { upload(session, &name, program).await? };
    Ok(Some(AppEngine { name, chunks }))
}

pub(crate) async fn run(session: &mut Session, args: DeployArgs) -> Result<()> {
    let name = args.name.clone().or_else(|| default_app_name(&args.source.folder));
    let name = name.ok_or_else(|| CliError::new(Exit::Usage, "an app name is required").hint("pass --name NAME"))?;
    if let Err(error) = name.parse::<Name>() {
        return Err(CliError::new(Exit::Usage, format!("failed to name the app: {error}")).hint("pass --name NAME"));
    }
    let sites = PutSiteDeployment { shared_kv: args.shared_kv, ..args.sites.request() };
    let rollout = Rollout::check(session, (SiteDeploymentKind::App, &name), sites).await?;
    let (code, engine, limits) = (load_and_check(&args).await?, upload_engine(session, &args).await?, &args.limits);
    let settings = AppSettings {
        env: args.source.environment.iter().cloned().collect(),
        port: args.port,
        instances: args.instances.map(|(min, max)| AppInstances { min, max }),
        db: args.db,
        limits: AppLimits {
            cpu_ms: limits.cpu_time.as_millis() as u64,
            memory_bytes: limits.memory,
            run_ms: limits.run_time.as_millis() as u64,
            body_bytes: limits.body,
            subrequests: limits.subrequests,
        },
        domains: args.domains,
        networks: args.networks,
        schedules: args.schedules,
        engine,
    };
    let request = PutApp { code, settings, preview: args.preview };
    let Some(operation) = submit_change(session, &name, (Method::PUT, ""), &request).await? else { return Ok(()) };
    let app = get_app_with_urls(session, &name).await?;
    if !request.preview {
        rollout.finish(session, true).await?;
        return output::print_object(session.global.output, &app, &name, || format!("{}\n", app.url));
    }
    let preview = app.previews.iter().find(|preview| Some(preview.version.into()) == operation.version);
    let preview =
        preview.ok_or_else(|| CliError::new(Exit::Conflict, format!("the preview of {name} no longer exists")))?;
    output::print_object(session.global.output, preview, &name, || format!("{}\n", preview.url))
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
