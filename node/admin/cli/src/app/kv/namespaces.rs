//! Relates an app's key-value stores to its bindings. The node accepts any store name, and stores outlive their app.

use std::collections::BTreeMap;

use fabric::model::KvLink;
use smartnode_api_types::ops;
use smartnode_api_types::types::App;
use smartnode_js_engine::compatibility;
use smartnode_kv::namespace::DEFAULT_BINDING;
use smartnode_settings::error::{CliError, Exit, Result};

use super::StoreArgs;
use crate::app::view::get_app;
use crate::lists::list_all;
use crate::session::Session;

const ADD_HINT: &str = "to add one, list it under kv_namespaces and deploy the app";

fn declared(app: &App) -> Vec<&str> {
    app.bindings.iter().filter(|binding| binding.kind == "kv").map(|binding| binding.name.as_str()).collect()
}

/// The app's KV bindings, starting with the default one.
pub(super) fn bound(app: &App) -> Vec<&str> {
    std::iter::once(DEFAULT_BINDING).chain(declared(app).into_iter().filter(|name| *name != DEFAULT_BINDING)).collect()
}

/// The namespace that a command without `--namespace` uses, if `owner` has only the `declared` ones.
pub(super) fn choose<'a>(owner: &str, declared: &[&'a str]) -> Result<&'a str> {
    match declared {
        _ if declared.contains(&DEFAULT_BINDING) => Ok(DEFAULT_BINDING),
        [only] => Ok(only),
        [] => Err(CliError::new(Exit::NotFound, format!("{owner} has no KV namespace")).hint(ADD_HINT)),
        _ => Err(CliError::new(Exit::Usage, format!("{owner} has several KV namespaces: {}", declared.join(", ")))
            .hint("select one with --namespace")),
    }
}

/// Selects a namespace that the app can read, if the command names none. A default store that has keys stays selected.
pub(super) async fn with_default(session: &mut Session, store: StoreArgs) -> Result<StoreArgs> {
    if store.namespace.is_some() {
        return Ok(store);
    }
    let app = match get_app(session, &store.app).await {
        Err(error) if is_unknown(&error) => return Ok(store),
        app => app?,
    };
    let has_default = !app.declared_bindings_only || app.variables.iter().any(|name| name == compatibility::VARIABLE);
    if has_default || has_keys(session, &store).await? {
        return Ok(store);
    }
    Ok(StoreArgs::new(&store.app, choose(&format!("app {}", app.name), &declared(&app))?))
}

/// Not every store belongs to an app, and a worker may not know the service.
fn is_unknown(error: &CliError) -> bool {
    matches!(error.exit, Exit::NotFound | Exit::Usage | Exit::Denied)
}

async fn has_keys(session: &mut Session, store: &StoreArgs) -> Result<bool> {
    let page = session
        .client
        .call(ops::ListKeys::at(session.tenant(), &store.name()?).with(ops::ListKeysQuery::LIMIT, 1))
        .await?;
    Ok(!page.items.is_empty() || page.next_cursor.is_some())
}

fn require_bound(app: &App, namespace: &str) -> Result<()> {
    let names = bound(app);
    if names.contains(&namespace) {
        return Ok(());
    }
    let message = format!("app {} has no KV namespace {namespace:?} (available: {})", app.name, names.join(", "));
    Err(CliError::new(Exit::NotFound, message).hint(ADD_HINT))
}

/// The stores of the bindings that an app has renamed or shares with another app. They come from its service, since an
/// app lists no bindings while its image is unavailable.
pub(super) async fn links(session: &mut Session, app: &str) -> Result<BTreeMap<String, KvLink>> {
    let service = match session.client.call(ops::GetService::at(session.tenant(), app)).await.map_err(CliError::from) {
        Err(error) if is_unknown(&error) => return Ok(BTreeMap::new()),
        service => service?.item,
    };
    let machine = service.spec.machine;
    let links = machine.kv_links.into_iter().filter(|_| machine.kv == app);
    Ok(links.filter_map(|(binding, link)| Some((binding, KvLink::parse(&link)?))).collect())
}

/// Finds the store of a namespace. Refuses one that the app does not bind, unless an earlier version has left keys in it.
pub(super) async fn resolve(session: &mut Session, store: StoreArgs) -> Result<StoreArgs> {
    let store = with_default(session, store).await?;
    let store = StoreArgs { link: links(session, &store.app).await?.remove(store.binding()), ..store };
    if store.link.is_some() || store.binding() == DEFAULT_BINDING {
        return Ok(store);
    }
    let checked = match get_app(session, &store.app).await {
        Err(error) if error.exit == Exit::NotFound => return Ok(store),
        app => require_bound(&app?, store.binding()),
    };
    if checked.is_err() && has_keys(session, &store).await? { Ok(store) } else { checked.map(|()| store) }
}

/// Refuses an app that does not exist, unless it has left keys in the store.
pub(super) async fn check_app(session: &mut Session, store: &StoreArgs) -> Result<()> {
    if !has_keys(session, store).await? {
        get_app(session, &store.app).await?;
    }
    Ok(())
}

/// Names the stores of a deleted app that still have keys and that no app binds, since no command lists them afterwards.
pub(in crate::app) async fn report_kept_stores(session: &mut Session, app: &App) {
    let services = list_all(session, ops::ListServices::at(session.tenant()).full_page()).await;
    let links = services.iter().flat_map(|list| &list.items).flat_map(|service| service.spec.machine.kv_links.values());
    let shared: Vec<KvLink> = links.filter_map(|link| KvLink::parse(link)).collect();
    for namespace in bound(app) {
        let binding = app.bindings.iter().find(|binding| binding.kind == "kv" && binding.name == namespace);
        if binding.is_some_and(|binding| binding.app.as_ref().is_some_and(|home| *home != app.name)) {
            continue;
        }
        // Without the app, a store is found only by its original name.
        let name = binding.and_then(|binding| binding.store.as_deref()).unwrap_or(namespace);
        let is_shared = shared.iter().any(|link| link.home.as_str() == app.name && link.binding == name);
        if !is_shared && has_keys(session, &StoreArgs::new(&app.name, name)).await.unwrap_or(false) {
            let flag = if name == DEFAULT_BINDING { String::new() } else { format!(" --namespace {name}") };
            let command = format!("smartnode app kv delete {}{flag} --prefix ''", app.name);
            session.info(&format!("kept the keys of env.{namespace}; to delete them, run `{command}`"));
        }
    }
}

#[cfg(test)]
mod tests {
    use smartnode_api_types::types::AppBinding;

    use super::*;

    #[test]
    fn default_namespace_is_kv_or_the_only_one() {
        assert_eq!(choose("app shop", &["CACHE", "KV"]).unwrap(), "KV");
        assert_eq!(choose("app shop", &["CACHE"]).unwrap(), "CACHE");
        assert_eq!(choose("app shop", &["A", "B"]).unwrap_err().cause, "app shop has several KV namespaces: A, B");
        assert_eq!(choose("app shop", &[]).unwrap_err().exit, Exit::NotFound);
    }

    #[test]
    fn only_kv_bindings_are_namespaces() {
        let binding =
            |(name, kind): (&str, &str)| AppBinding { name: name.into(), kind: kind.into(), ..AppBinding::default() };
        let bindings = [("DB", "d1"), ("KV", "kv"), ("SESSIONS", "kv")].map(binding).into();
        let app = App { name: "shop".to_owned(), bindings, ..App::default() };
        assert!(require_bound(&app, "SESSIONS").is_ok() && require_bound(&app, "DB").is_err());
        let expected = r#"app shop has no KV namespace "sessions" (available: KV, SESSIONS)"#;
        assert_eq!(require_bound(&app, "sessions").unwrap_err().cause, expected);
    }
}
