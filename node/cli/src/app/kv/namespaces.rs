//! Relates an app's key-value stores to its bindings. The node accepts any store name, and stores outlive their app.

use std::collections::BTreeMap;

use fabric::model::KvLink;
use smartnode_api_types::ops;
use smartnode_api_types::types::App;
use smartnode_kv::namespace::DEFAULT_BINDING;
use smartnode_settings::error::{CliError, Exit, Result};

use super::StoreArgs;
use crate::app::view::get_app;
use crate::session::Session;

/// The app's KV bindings, starting with the default one.
pub(super) fn bound(app: &App) -> Vec<&str> {
    let others = app.bindings.iter().filter(|binding| binding.kind == "kv" && binding.name != DEFAULT_BINDING);
    std::iter::once(DEFAULT_BINDING).chain(others.map(|binding| binding.name.as_str())).collect()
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
    Err(CliError::new(Exit::NotFound, message).hint("to add one, list it under kv_namespaces and deploy the app"))
}

/// The stores of the bindings that an app has renamed or shares with another app. They come from its service, since an
/// app lists no bindings while its image is unavailable.
pub(super) async fn links(session: &mut Session, app: &str) -> Result<BTreeMap<String, KvLink>> {
    let service = match session.client.call(ops::GetService::at(session.tenant(), app)).await.map_err(CliError::from) {
        // Not every store belongs to an app, and a worker may not know the service.
        Err(error) if matches!(error.exit, Exit::NotFound | Exit::Usage | Exit::Denied) => return Ok(BTreeMap::new()),
        service => service?.item,
    };
    let machine = service.spec.machine;
    let links = machine.kv_links.into_iter().filter(|_| machine.kv == app);
    Ok(links.filter_map(|(binding, link)| Some((binding, KvLink::parse(&link)?))).collect())
}

/// Finds the store of a namespace. Refuses one that the app does not bind, unless an earlier version has left keys in it.
pub(super) async fn resolve(session: &mut Session, store: StoreArgs) -> Result<StoreArgs> {
    let store = StoreArgs { link: links(session, &store.app).await?.remove(&store.namespace), ..store };
    if store.link.is_some() || store.namespace == DEFAULT_BINDING {
        return Ok(store);
    }
    let checked = match get_app(session, &store.app).await {
        Err(error) if error.exit == Exit::NotFound => return Ok(store),
        app => require_bound(&app?, &store.namespace),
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

/// Names the stores of a deleted app that still have keys, since no command lists them afterwards.
pub(in crate::app) async fn report_kept_stores(session: &mut Session, app: &App) {
    for namespace in bound(app) {
        let binding = app.bindings.iter().find(|binding| binding.kind == "kv" && binding.name == namespace);
        if binding.is_some_and(|binding| binding.app.as_ref().is_some_and(|home| *home != app.name)) {
            continue;
        }
        // Without the app, a store is found only by its original name.
        let name = binding.and_then(|binding| binding.store.as_deref()).unwrap_or(namespace);
        if has_keys(session, &StoreArgs::new(&app.name, name)).await.unwrap_or(false) {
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
