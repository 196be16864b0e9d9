//! Adapts `app deploy` to a git source: its releases, and the previews of its branches.

use std::collections::BTreeMap;

use fabric::model::{Domain, RouteOptions};
use smartnode_api_types::failure::Class;
use smartnode_api_types::ops;
use smartnode_api_types::types::{
    APP_PORT, APP_VARIABLE_PREFIX, App, Attachment, MachineSpec, SetSecret, UpdateAppSecrets,
};
use smartnode_compose::preview::Preview;
use smartnode_js_engine::worker::{Binding, Manifest};
use smartnode_settings::error::{CliError, Exit, Result};

use super::args::{DeployArgs, Engine};
use super::change::submit_change;
use super::choice;
use super::view::get_app;
use crate::git::{Isolation, source_variables};
use crate::session::Session;
use crate::update_helpers::{OrNone, values};

/// The app's variable that lists those which its source has set, so that a later release can remove them.
const NAMES_VARIABLE: &str = "SMARTNODE_SOURCE_VARIABLES";
/// The app's variable with its source's domain, so that a later release can remove that route.
const HOST_VARIABLE: &str = "SMARTNODE_SOURCE_HOST";

async fn machine_of(session: &mut Session, app: &str) -> Result<Option<MachineSpec>> {
    match session.client.call(ops::GetService::at(session.tenant(), app).linearizable()).await {
        Err(failure) if failure.class == Class::NotFound => Ok(None),
        service => Ok(Some(service?.item.spec.machine)),
    }
}

fn options_of(route: &Domain) -> RouteOptions {
    RouteOptions::parse(&route.options).unwrap_or_default()
}

/// The routes for a new `host`. They have the paths and options of the host `model`, or else of the app's main host, so
/// that they bypass no access rule.
fn routes_like(host: &str, routes: &[String], model: Option<&String>) -> Vec<Domain> {
    let routes = Vec::from_iter(routes.iter().filter_map(|it| Domain::parse(it)));
    let served = routes.iter().filter(|it| options_of(it).redirect.is_none());
    let main = served.min_by_key(|it| (Some(&it.host) != model, it.path.len()));
    let options = main.map(|route| route.options.clone()).unwrap_or_default();
    // At the root, the other paths would be reachable without their prefix.
    let path = main.filter(|it| options_of(it).strip_prefix).map(|it| it.path.clone()).unwrap_or_default();
    let first = Domain { host: host.to_owned(), path, port: Some(APP_PORT), options };
    let others = routes.iter().filter(|it| main.is_some_and(|main| it.host == main.host && it.path != main.path));
    let copies = others.filter(|it| !it.path.is_empty()).map(|it| Domain { host: host.to_owned(), ..it.clone() });
    std::iter::once(first).chain(copies).collect()
}

/// Access rules exist only in routes, so previews and a later domain would lack those of a removed host.
fn check_removal(app: &str, routes: &[String], host: &str) -> Result<()> {
    let is_protected = |route: &Domain| route.host == host && !options_of(route).protections().is_empty();
    let Some(route) = routes.iter().filter_map(|it| Domain::parse(it)).find(is_protected) else { return Ok(()) };
    Err(CliError::new(Exit::Usage, format!("--domain none would delete the access rules of {}", route.host_path()))
        .hint(format!(
            "pass another --domain, or first run in a checkout: smartnode app deploy --name {app} --domain none"
        )))
}

/// An app's routes, and the host that its source has set.
fn routes_of(machine: Option<MachineSpec>) -> (Vec<String>, Option<String>) {
    let (mut env, routes) = machine.map(|machine| (machine.env, machine.domains)).unwrap_or_default();
    (routes, env.remove(&format!("{APP_VARIABLE_PREFIX}{HOST_VARIABLE}")))
}

/// Removes the variables that an earlier release has set and this one lacks.
fn track_variables(args: &mut DeployArgs, machine: Option<&MachineSpec>) {
    let names = Vec::from_iter(args.source.environment.iter().map(|(name, _)| name.clone()));
    let earlier = machine.and_then(|it| it.env.get(&format!("{APP_VARIABLE_PREFIX}{NAMES_VARIABLE}")));
    let earlier = earlier.into_iter().flat_map(|list| list.split(',').chain([NAMES_VARIABLE]));
    // A variable that is both set and removed is set.
    args.remove_env.extend(earlier.map(str::to_owned));
    args.source.environment.extend((!names.is_empty()).then(|| (NAMES_VARIABLE.to_owned(), names.join(","))));
}

/// Changes the flags of a source's release or of a preview. Returns further secrets.
pub(super) async fn adapt(
    session: &mut Session,
    args: &mut DeployArgs,
    isolation: Option<&Isolation>,
) -> Result<BTreeMap<String, SetSecret>> {
    if args.from_source {
        args.source.environment = source_variables(session, args.name.as_deref(), isolation).await?;
    }
    match isolation {
        Some(isolation) => adapt_preview(session, args, isolation).await,
        None if args.from_source => adapt_release(session, args).await.map(|()| BTreeMap::new()),
        None => Ok(BTreeMap::new()),
    }
}

/// The routes after a source's host has changed from `earlier` to `wanted`. Those of other hosts stay.
fn replace_host(routes: &[String], earlier: Option<&String>, wanted: Option<&String>) -> Vec<String> {
    let has_host = |route: &String, host: &String| Domain::parse(route).is_some_and(|it| it.host == *host);
    let new = wanted.filter(|host| !routes.iter().any(|route| has_host(route, host)));
    let ended = earlier.filter(|_| earlier != wanted);
    let kept = routes.iter().filter(|route| ended.is_none_or(|host| !has_host(route, host))).cloned();
    let added = new.into_iter().flat_map(|host| routes_like(host, routes, earlier));
    kept.chain(added.map(|route| route.to_string())).collect()
}

/// Makes `--domain` and the variables replace those of the previous release.
async fn adapt_release(session: &mut Session, args: &mut DeployArgs) -> Result<()> {
    let Some(name) = args.name.clone() else { return Ok(()) };
    let machine = machine_of(session, &name).await?;
    let host = values(&std::mem::take(&mut args.domains)).first().and_then(|it| Domain::parse(it)).map(|it| it.host);
    args.source.environment.extend(host.clone().map(|host| (HOST_VARIABLE.to_owned(), host)));
    track_variables(args, machine.as_ref());
    let (routes, earlier) = routes_of(machine);
    if let (Some(earlier), None) = (&earlier, &host) {
        check_removal(&name, &routes, earlier)?;
    }
    let replaced = replace_host(&routes, earlier.as_ref(), host.as_ref());
    if replaced != routes {
        args.domains = replaced.into_iter().map(|route| OrNone(Some(route))).collect();
        args.domains.extend(args.domains.is_empty().then_some(OrNone(None)));
    }
    Ok(())
}

/// Points the deployment at the preview's own app, network and stores. Returns its secrets.
async fn adapt_preview(
    session: &mut Session,
    args: &mut DeployArgs,
    isolation: &Isolation,
) -> Result<BTreeMap<String, SetSecret>> {
    let Isolation { preview, domain, secrets, .. } = isolation;
    isolation.check_name(session).await?;
    let source = match get_app(session, &preview.source).await {
        Err(error) if error.exit == Exit::NotFound => None,
        app => Some(app?),
    };
    let (routes, model) = routes_of(machine_of(session, &preview.source).await?);
    let network = isolation.prepare_app(session, source.as_ref().and_then(|app| app.volume.as_deref())).await?;
    args.source.environment.extend(preview.variables(domain));
    track_variables(args, machine_of(session, &preview.name).await?.as_ref());
    args.name = Some(preview.name.clone());
    let mut routes = routes_like(&preview.host(domain), &routes, model.as_ref());
    // A redirect would send visitors to the source's domain.
    routes.retain(|route| options_of(route).redirect.is_none());
    args.domains = routes.iter().map(|route| OrNone(Some(route.to_string()))).collect();
    args.networks = vec![OrNone(Some(Attachment { network, addresses: Vec::new() }))];
    args.private_stores = Some(true);
    if let Some(source) = &source {
        args.db |= source.volume.is_some() && choice::is_plain(source);
        let engine = choice::engine(None, Some(source), true);
        args.engine = args.engine.or(Some(engine).filter(|it| *it == Engine::Quickjs && !choice::is_plain(source)));
    }
    Ok(secrets.iter().map(|(name, value)| (name.clone(), SetSecret { value: value.clone(), hex: false })).collect())
}

/// Deletes the secrets that the previews' file no longer has.
pub(super) async fn remove_stale_secrets(session: &mut Session, app: &App, isolation: &Isolation) -> Result<()> {
    let delete = Vec::from_iter(app.secrets.iter().filter(|name| !isolation.secrets.contains_key(*name)).cloned());
    if !delete.is_empty() {
        let change = UpdateAppSecrets { delete, ..UpdateAppSecrets::default() };
        submit_change(session, &app.name, ops::UpdateAppSecrets::at(session.tenant(), &app.name).body(&change)).await?;
    }
    Ok(())
}

/// Cuts a preview's links to other apps, and returns the bindings that it loses. Private stores do not cover queues,
/// whose producers follow any consumer of the same name.
pub(super) fn isolate_manifest(manifest: &mut Manifest, preview: &Preview) -> Vec<String> {
    for binding in manifest.bindings.values_mut() {
        match binding {
            Binding::Queue { queue, .. } => *queue = preview.resource(queue),
            Binding::Service { app, .. } => drop(app.take_if(|app| *app == preview.source)),
            _ => {}
        }
    }
    for (queue, mut consumer) in std::mem::take(&mut manifest.consumers) {
        consumer.dead_letter_queue = consumer.dead_letter_queue.map(|queue| preview.resource(&queue));
        manifest.consumers.insert(preview.resource(&queue), consumer);
    }
    choice::remove_bindings(manifest, &|binding| matches!(binding, Binding::Service { app: Some(_), .. }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn preview_reaches_no_queue_or_service_of_another_app() {
        let manifest = |jobs: &str, dead: &str, own: Option<&str>| -> Manifest {
            let consumer = json!({
                "max_batch_size": 1, "max_batch_timeout_ms": 1, "max_retries": 1, "retry_delay_secs": 0,
                "dead_letter_queue": dead,
            });
            let bindings = json!({
                "JOBS": { "type": "queue", "queue": jobs, "delay_secs": 0 }, "OWN": { "type": "service", "app": own },
            });
            serde_json::from_value(json!({ "bindings": bindings, "consumers": { jobs: consumer } })).unwrap()
        };
        let (preview, mut isolated) = (Preview::new("shop", "cart"), manifest("jobs", "dead", Some("shop")));
        isolated.bindings.insert("AUTH".to_owned(), Binding::Service { app: Some("auth".into()), entrypoint: None });
        assert_eq!(isolate_manifest(&mut isolated, &preview), ["env.AUTH"]);
        assert_eq!(json!(isolated), json!(manifest(&preview.resource("jobs"), &preview.resource("dead"), None)));
    }

    #[test]
    fn release_replaces_only_the_route_of_its_source() {
        let routes = ["a.test=8080 allow=10.0.0.0/8", "manual.test/x=8080"].map(str::to_owned);
        let [a, b] = &["a.test", "b.test"].map(str::to_owned);
        assert_eq!(replace_host(&routes, Some(a), Some(a)), routes);
        assert_eq!(replace_host(&routes, None, None), routes);
        assert_eq!(replace_host(&routes, Some(a), None), routes[1..]);
        assert_eq!(replace_host(&routes, Some(a), Some(b)), [&routes[1], "b.test=8080 allow=10.0.0.0/8"]);
    }

    #[test]
    fn new_host_has_the_access_rules_of_the_replaced_one() {
        let routes = ["m.test=8080", "a.test=8080 allow=10.0.0.0/8", "a.test/admin=8080 allow=10.1.0.0/16"];
        let [a, b] = &["a.test", "b.test"].map(str::to_owned);
        assert_eq!(
            replace_host(&routes.map(str::to_owned), Some(a), Some(b)),
            [routes[0], "b.test=8080 allow=10.0.0.0/8", "b.test/admin=8080 allow=10.1.0.0/16"]
        );
    }

    #[test]
    fn new_host_otherwise_has_the_access_rules_of_the_main_one() {
        let routes = ["www.test=8080 redirect=a.test", "a.test/api=8080", "a.test=8080 allow=10.0.0.0/8", "m.test/x"];
        let added = |routes: &[&str]| {
            let routes = Vec::from_iter(routes.iter().map(|it| (*it).to_owned()));
            Vec::from_iter(routes_like("b.test", &routes, None).iter().map(Domain::to_string))
        };
        assert_eq!(added(&routes), ["b.test=8080 allow=10.0.0.0/8", "b.test/api=8080"]);
        assert_eq!(added(&[]), ["b.test=8080"]);
        assert_eq!(
            added(&["a.test/a=8080 strip-prefix", "a.test/a/old=8080 redirect=z.test"]),
            ["b.test/a=8080 strip-prefix", "b.test/a/old=8080 redirect=z.test"]
        );
    }

    #[test]
    fn host_with_access_rules_is_not_removed() {
        let routes = ["a.test=8080", "a.test/admin=8080 allow=10.0.0.0/8", "b.test=8080 sticky"].map(str::to_owned);
        assert!(check_removal("shop", &routes, "a.test").unwrap_err().to_string().contains("a.test/admin"));
        assert!(check_removal("shop", &routes, "b.test").is_ok());
    }
}
