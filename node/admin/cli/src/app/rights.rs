//! Finds out whether the caller may deploy an app, before a deployment downloads or uploads anything.
//!
//! The cluster decides, in a dry run. Only denials are reported, since the requests are incomplete.

use std::collections::BTreeMap;

use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{App, AppCode, AppEngine, AppWorker, InstallAppEngine, PutApp, SetSecret};
use smartnode_settings::error::{CliError, Result};
use smartnode_wrangler::Build;

use super::args::{DeployArgs, Engine};
use super::deploy::settings;
use crate::deployment::fetch_plan;
use crate::session::Session;

/// Stands in for the code. Schedules require this word.
const SOURCE: &str = "// scheduled";

/// Checks the flags, and the bindings and schedules of `build`.
pub(super) async fn check(
    session: &Session,
    args: &DeployArgs,
    (name, app): (&str, Option<&App>),
    secrets: &BTreeMap<String, SetSecret>,
    build: Option<&Build>,
) -> Result<()> {
    let to_worker = |build: &Build| AppWorker {
        project: build.name.clone(),
        manifest: serde_json::to_string(&build.manifest).unwrap_or_default(),
        files: Vec::new(),
        crons: usable_crons(build),
    };
    // The built-in engine needs the same rights, and is always installed.
    let engine = build.map(|_| AppEngine { name: Engine::Quickjs.name().to_owned(), chunks: Vec::new() });
    let main = "main.js".to_owned();
    let request = PutApp {
        code: AppCode { modules: [(main.clone(), SOURCE.to_owned())].into(), main, map: None },
        worker: build.map(to_worker),
        settings: settings(args, app, build, engine),
        secrets: secrets.clone(),
        preview: args.preview,
        ..PutApp::default()
    };
    match fetch_plan(session, ops::PutApp::at(session.tenant(), name).body(&request)).await {
        Err(failure) if failure.class == Class::Denied => Err(failure.into()),
        _ => Ok(()),
    }
}

/// The cron triggers that can run.
fn usable_crons(build: &Build) -> Vec<String> {
    let has_handler = build.program.modules.values().any(|source| source.contains("scheduled"));
    build.crons.iter().filter(|cron| super::declared::cron_problem(cron, has_handler).is_none()).cloned().collect()
}

/// Checks that the caller may install workerd.
pub(super) async fn check_install(session: &Session) -> Result<()> {
    let request = InstallAppEngine { version: String::new(), integrity: None, chunks: Vec::new(), variant: false };
    match session
        .client
        .duplicate()
        .call(ops::InstallAppEngine::at(session.tenant()).dry_run(true).body(&request))
        .await
    {
        Err(failure) if failure.class == Class::Denied => {
            Err(CliError::from(failure).hint("with a token of the whole tenant, run: smartnode app engine install"))
        }
        _ => Ok(()),
    }
}
