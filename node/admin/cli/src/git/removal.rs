//! Deletes previews with all their data, and ends a source.

use std::time::Duration;

use fabric::human;
use smartnode_api_types::failure::Failure;
use smartnode_api_types::ops;
use smartnode_api_types::types::{DownProject, GitBranchStatus, GitKind, GitSource, GitState};
use smartnode_compose::preview::Preview;
use smartnode_kv::namespace::{DEFAULT_BINDING, store_name};
use smartnode_settings::error::{CliError, Exit, Result};
use tokio::time::Instant;

use super::preview::{Deployed, find_deployed, found};
use super::view;
use crate::deployment;
use crate::lists::list_all;
use crate::session::Session;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Deletes the preview of a branch, and whatever an earlier commit or an interrupted deletion has left of it.
///
/// # Errors
/// A conflict, without any change, if the preview's name belongs to something else.
pub(crate) async fn remove_preview(session: &mut Session, source: &str, branch: &str) -> Result<()> {
    let (preview, deadline) = (Preview::new(source, branch), Instant::now() + session.global.timeout);
    loop {
        let deployed = find_deployed(session, &preview).await?;
        if session.global.dry_run {
            session.info(&format!("preview {} would be deleted", preview.name));
            return Ok(());
        }
        match remove(session, &preview, deployed).await {
            // Another deployment is running, or a machine that uses a resource is still stopping.
            Err(error) if error.exit == Exit::Conflict && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) if error.exit == Exit::Conflict => return Err(CliError { exit: Exit::Timeout, ..error }),
            result => return result,
        }
    }
}

async fn remove(session: &mut Session, preview: &Preview, deployed: Deployed) -> Result<()> {
    let (name, tenant) = (&preview.name, &session.tenant().to_owned());
    let mut namespaces = vec![DEFAULT_BINDING.to_owned()];
    if deployed.has_app {
        let app = found(session.client.call(ops::GetApp::at(tenant, name)).await)?;
        let bindings = app.into_iter().flat_map(|app| app.item.bindings).filter(|binding| binding.kind == "kv");
        namespaces.extend(bindings.map(|binding| binding.store.unwrap_or(binding.name)));
        // Only the app names its stores, so an interrupted deletion could not find them again.
        delete_keys(session, name, &namespaces).await?;
        let deleted = deployment::execute(session, ops::DeleteApp::at(tenant, name), "smartnode app list").await;
        match deleted.map_err(CliError::from) {
            Err(error) if error.exit != Exit::NotFound => return Err(error),
            _ => {}
        }
    }
    delete_keys(session, name, &namespaces).await?;
    let down = ops::DownProject::at(tenant, name).body(&DownProject { volumes: true, ..DownProject::default() });
    // A failed first build leaves only its cache.
    if deployed.has_project || !deployment::fetch_plan(session, down.clone()).await?.changes.is_empty() {
        deployment::execute(session, down, "smartnode projects").await?;
    }
    for kind in ["project", "app"] {
        found(session.client.call_only(ops::UnsetProtection::at(tenant, &format!("{kind}/{name}"))).await)?;
    }
    sweep(session, preview).await
}

async fn delete_keys(session: &mut Session, app: &str, namespaces: &[String]) -> Result<()> {
    let (app, tenant) = (smartnode_api_types::types::parse_name("app", app)?, &session.tenant().to_owned());
    for namespace in namespaces {
        let store = store_name(&app, namespace).map_err(Failure::from)?;
        for stored in list_all(session, ops::ListKeys::at(tenant, store.as_str())).await?.items {
            let call = ops::DeleteKey::at(tenant, store.as_str()).with(ops::DeleteKeyQuery::KEY, &stored.key);
            session.client.call_only(call).await?;
        }
    }
    Ok(())
}

/// Deletes the resources that the last commit does not name, and those that outlast a project or an app.
async fn sweep(session: &mut Session, preview: &Preview) -> Result<()> {
    let tenant = &session.tenant().to_owned();
    let report = |session: &Session, kind: &str, name: &str, response: Result<(), Failure>| {
        found(response).map(|deleted| deleted.map(|()| session.info(&format!("{kind} {name} deleted"))))
    };
    let volumes = list_all(session, ops::ListVolumes::at(tenant).full_page().linearizable()).await?.items;
    for name in volumes.iter().map(|it| &it.name).filter(|name| preview.owns(name)) {
        let response = session.client.call_only(ops::DeleteVolume::at(tenant, name)).await;
        report(session, "volume", name, response)?;
    }
    let secrets = list_all(session, ops::ListSecrets::at(tenant).full_page().linearizable()).await?.items;
    for name in secrets.iter().map(|it| &it.name).filter(|name| preview.owns(name)) {
        let response = session.client.call_only(ops::DeleteSecret::at(tenant, name)).await;
        report(session, "secret", name, response)?;
    }
    let networks = list_all(session, ops::ListNetworks::at(tenant).full_page().linearizable()).await?.items;
    for name in networks.iter().map(|it| &it.name).filter(|name| preview.owns(name)) {
        let response = session.client.call_only(ops::DeleteNetwork::at(tenant, name)).await;
        report(session, "network", name, response)?;
    }
    let images = list_all(session, ops::ListImages::at(tenant).full_page().linearizable()).await?.items;
    for name in images.iter().map(|it| &it.name).filter(|name| preview.owns(name)) {
        let response = session.client.call_only(ops::DeleteImage::at(tenant, name)).await;
        report(session, "image", name, response)?;
    }
    Ok(())
}

pub(super) fn previews(source: &GitSource) -> impl Iterator<Item = &GitBranchStatus> {
    source.status.branches.iter().filter(|it| !it.name.is_empty() && it.name != source.name)
}

fn describe_end(source: &GitSource) -> String {
    let previews = match previews(source).count() {
        0 => String::new(),
        count => format!(", and {} with all data", human::count(count, "preview")),
    };
    let (name, branch, url) = (&source.name, &source.settings.branch, &source.settings.url);
    format!("this deletes git source {name} (branch {branch} of {url}) with its variables and domain setting{previews}")
}

/// Reports that the deletion of a project or app also ends its source. Returns that source for [`finish_end`]. The
/// caller asks for confirmation.
pub(crate) async fn announce_end(session: &mut Session, name: &str, kind: GitKind) -> Option<GitSource> {
    let source = view::lookup(session, name).await?;
    // A project and an app can have the same name.
    let detected = source.followed().map(|it| it.kind).filter(|_| source.settings.kind == GitKind::Auto);
    if ![kind, GitKind::Auto].contains(&detected.unwrap_or(source.settings.kind)) {
        return None;
    }
    session.info(&describe_end(&source));
    Some(source)
}

/// Waits until the previews of a deleted source are gone. A failure is a warning, since the cluster deletes their
/// services and volumes itself.
pub(crate) async fn finish_end(session: &mut Session, source: Option<GitSource>) {
    if let Some(source) = source
        && let Err(error) = remove_all(session, &source).await
    {
        session.info(&format!("warning: {}", error.cause));
    }
}

/// Attempts every preview, and returns the last error.
async fn remove_all(session: &mut Session, source: &GitSource) -> Result<()> {
    let mut result = Ok(());
    for preview in previews(source) {
        if let Err(error) = remove_preview(session, &source.name, &preview.branch).await {
            let cause = format!("failed to delete preview {}: {}", preview.name, error.cause);
            result = Err(CliError { cause, ..error });
        }
    }
    result
}

pub(super) async fn unfollow(session: &mut Session, name: &str) -> Result<()> {
    let source = view::get(session, name).await?;
    if previews(&source).next().is_some() {
        session.explain_and_confirm(&describe_end(&source), &format!("Unfollow {name}"))?;
    }
    let delete = ops::DeleteGitSource::at(session.tenant(), name);
    // Checks the caller's rights before any preview is deleted.
    session.client.call_only(delete.clone().dry_run(true)).await?;
    // An app's key-value stores can be found only while it exists. A failure is retried below.
    let is_real = !session.global.dry_run;
    for preview in previews(&source).filter(|it| is_real && it.state == GitState::Released) {
        let _ = remove_preview(session, name, &preview.branch).await;
    }
    session.write_no_response(delete).await?;
    remove_all(session, &source).await?;
    let settings = &source.settings;
    let hook = settings.hook.as_ref().map(|hook| &hook.secret);
    let values = settings.previews.as_ref().and_then(|previews| previews.secrets.as_ref());
    for secret in [settings.credential.as_ref(), hook, values].into_iter().flatten() {
        session.info(&format!("kept secret {secret}; to delete it, run `smartnode secret delete {secret}`"));
    }
    session.report_done(&format!("{name} no longer follows branch {}", settings.branch))
}
